//! Assigns whole tasks to the workers of a group.
//!
//! Invariant: the partitions of a task go to one member. If all members run the same topology, their task counts differ
//! by one at most.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Weak},
};

use kauri_client::{Bytes, CustomAssignor, Member, Str};

use crate::{Storage, store::StorePartition, topology::Graph};

/// What a member tells the leader: store, partition, and the changelog position of its local state.
type Positions = Vec<(String, i32, i64)>;

pub(super) struct TaskAssignor {
    pub(super) graph: Arc<Graph>,
    pub(super) storage: Weak<dyn Storage>,
}

impl CustomAssignor for TaskAssignor {
    fn name(&self) -> Str {
        Str::from_static("kauri-streams")
    }

    fn user_data(&self) -> Bytes {
        let Some(storage) = self.storage.upgrade() else { return Bytes::new() };
        // This is only a hint, and the next restore reports a storage that fails.
        let position = |(store, partition): (String, i32)| {
            let checkpoint = StorePartition::new(&storage, &store, partition).checkpoint().ok()??;
            Some((store, partition, checkpoint.position))
        };
        let held = StorePartition::list(&*storage).unwrap_or_default();
        serde_json::to_vec(&held.into_iter().filter_map(position).collect::<Positions>()).unwrap_or_default().into()
    }

    fn assign(&self, members: &[Member], partitions: &BTreeMap<Str, i32>) -> BTreeMap<(Str, i32), usize> {
        assign(&self.graph, members, partitions)
    }
}

impl fmt::Debug for TaskAssignor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TaskAssignor")
    }
}

/// A task's partition number and group of topics. The groups are the subtopologies, and then each other topic.
type TaskKey = (i32, usize);

/// Prefers the present owner, then the member with the most advanced local state, then the least loaded member.
fn assign(graph: &Graph, members: &[Member], partitions: &BTreeMap<Str, i32>) -> BTreeMap<(Str, i32), usize> {
    let mut tasks: BTreeMap<TaskKey, Vec<&Str>> = BTreeMap::new();
    for (index, (topic, count)) in partitions.iter().enumerate() {
        // During an upgrade, other members may read topics that this topology lacks.
        let group = graph.subtopology_of(topic).unwrap_or(graph.subtopologies.len() + index);
        (0..*count).for_each(|partition| tasks.entry((partition, group)).or_default().push(topic));
    }
    let can_run = |member: &Member, task: &TaskKey| tasks[task].iter().all(|topic| member.topics.contains(*topic));

    let mut preferences = Vec::new();
    for (index, member) in members.iter().enumerate() {
        let mut state: BTreeMap<TaskKey, i64> = BTreeMap::new();
        for (store, partition, position) in serde_json::from_slice::<Positions>(&member.user_data).unwrap_or_default() {
            let sum = graph.store(&store).map(|store| state.entry((partition, store.subtopology)).or_default());
            sum.into_iter().for_each(|sum| *sum = sum.saturating_add(position));
        }
        for (task, topics) in tasks.iter().filter(|(task, _)| can_run(member, task)) {
            let owns = topics.iter().any(|topic| member.owned.contains(&((*topic).clone(), task.0)));
            let position = state.get(task).copied().unwrap_or(0);
            if owns || position > 0 {
                preferences.push((Reverse((owns, position)), *task, index));
            }
        }
    }
    preferences.sort();

    let (least, more) = (tasks.len() / members.len().max(1), tasks.len() % members.len().max(1));
    let mut shares = vec![BTreeSet::<TaskKey>::new(); members.len()];
    let mut owners = BTreeMap::new();
    for (_, task, index) in preferences {
        let larger = shares.iter().filter(|share| share.len() > least).count();
        if shares[index].len() < least + usize::from(larger < more) && !owners.contains_key(&task) {
            owners.insert(task, index);
            shares[index].insert(task);
        }
    }
    for task in tasks.keys().filter(|task| !owners.contains_key(*task)).collect::<Vec<_>>() {
        // Spread the tasks of a subtopology, because they cost about the same.
        let load = |index: &usize| (shares[*index].len(), shares[*index].iter().filter(|it| it.1 == task.1).count());
        if let Some(index) = (0..members.len()).filter(|index| can_run(&members[*index], task)).min_by_key(load) {
            owners.insert(*task, index);
            shares[index].insert(*task);
        }
    }
    let topic_partitions =
        |(task, index): (TaskKey, usize)| tasks[&task].iter().map(move |it| (((*it).clone(), task.0), index));
    owners.into_iter().flat_map(topic_partitions).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Store, Topic, Topology};

    /// The topics a and b are joined, and c is counted.
    fn graph() -> Graph {
        let topic = Topic::<String, String>::new;
        let topology = |t: &Topology| {
            drop(t.stream(topic("a")).join(t.table(topic("b"), Store::<String, String>::new("table")), |a, _| a));
            drop(t.stream(topic("c")).count(Store::<String, u64>::new("counts")));
        };
        Topology::build("app", topology).unwrap()
    }

    fn member(positions: &[(&str, i32, i64)]) -> Member {
        let user_data = serde_json::to_vec(positions).unwrap().into();
        let mut member = Member::default();
        member.topics = ["a", "b", "c"].map(Str::from).into();
        member.user_data = user_data;
        member
    }

    fn counts(joined: i32, counted: i32) -> BTreeMap<Str, i32> {
        [("a".into(), joined), ("b".into(), joined), ("c".into(), counted)].into()
    }

    #[test]
    fn the_owner_wins_over_local_state_and_local_state_over_none() {
        let mut members = [member(&[("counts", 0, 5)]), member(&[("counts", 0, 9)]), member(&[("table", 0, 1)])];
        let owners = assign(&graph(), &members, &counts(1, 1));
        assert_eq!(Vec::from_iter(owners.into_values()), [2, 2, 1]);
        members[0].owned.insert(("c".into(), 0));
        assert_eq!(assign(&graph(), &members, &counts(1, 1))[&("c".into(), 0)], 0);
    }

    proptest! {
        #[test]
        fn tasks_stay_whole_and_even_and_a_new_member_moves_only_its_share(
            joined in 1..9, counted in 1..9,
            states in prop::collection::vec(prop::collection::vec((Just("counts"), 0..9, 0..5i64), 0..9), 1..6),
        ) {
            let mut members: Vec<_> = states.iter().map(|positions| member(positions)).collect();
            let before = assign(&graph(), &members, &counts(joined, counted));
            for (key, index) in &before {
                members[*index].owned.insert(key.clone());
            }
            prop_assert_eq!(&assign(&graph(), &members, &counts(joined, counted)), &before);
            members.push(member(&[]));
            members.last_mut().unwrap().user_data = "malformed".into();
            let after = assign(&graph(), &members, &counts(joined, counted));
            prop_assert_eq!(after.len() as i32, 2 * joined + counted);
            let mut loads = vec![0; members.len()];
            for (key @ (topic, partition), index) in &after {
                prop_assert!(*topic != "a" || after[&("b".into(), *partition)] == *index);
                prop_assert!(before[key] == *index || *index == members.len() - 1);
                loads[*index] += i32::from(*topic != "b");
            }
            prop_assert!(loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1);
        }
    }
}

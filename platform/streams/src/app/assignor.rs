//! Assigns whole tasks to the workers of a group.
//!
//! Only members of the newest version of the topology get tasks. A task with much state moves only after its next owner
//! has restored that state (as in KIP-441). Invariant: the partitions of a task go to one member, and once no member
//! warms up, their task counts differ by one at most.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex, MutexGuard, Weak},
};

use kauri_client::{Bytes, CustomAssignor, Member, Str};
use serde::{Deserialize, Serialize};

use super::instance::Instance;
use crate::{store::StorePartition, task::TaskId};

/// A member whose changelog positions are at most this far behind takes a task at once. Each record may have 1 MB.
pub(super) const CAUGHT_UP: i64 = 100;

/// What a member tells the leader.
#[derive(Default, Serialize, Deserialize)]
struct Report {
    version: u64,
    /// The inputs of each subtopology, so that a leader of any version can assign them.
    inputs: Vec<Vec<String>>,
    /// The sum of the changelog positions of each task's local state.
    positions: Vec<(TaskId, i64)>,
    warm: BTreeSet<TaskId>,
}

/// What a worker and its assignor share.
#[derive(Default)]
pub(super) struct WarmUps {
    /// The tasks that this member gets once it has restored them, and those of them that it has restored.
    pub(super) wanted: BTreeSet<TaskId>,
    pub(super) warm: BTreeSet<TaskId>,
    /// No rebalance has ended since this member asked for one.
    pub(super) has_rejoined: bool,
    /// On the leader: what each member is to restore.
    planned: BTreeMap<Str, BTreeSet<TaskId>>,
}

#[derive(Clone)]
pub(super) struct TaskAssignor {
    instance: Weak<Instance>,
    warm_ups: Arc<Mutex<WarmUps>>,
}

impl TaskAssignor {
    pub(super) fn new(instance: &Arc<Instance>) -> Self {
        Self { instance: Arc::downgrade(instance), warm_ups: Arc::default() }
    }

    /// Do not use the subscription while this is held: it calls the assignor under its own lock.
    pub(super) fn warm_ups(&self) -> MutexGuard<'_, WarmUps> {
        self.warm_ups.lock().expect("nothing panics while the warm-ups are locked")
    }
}

impl CustomAssignor for TaskAssignor {
    fn name(&self) -> Str {
        Str::from_static("kauri-streams")
    }

    fn user_data(&self) -> Bytes {
        let Some(instance) = self.instance.upgrade() else { return Bytes::new() };
        let (Instance { graph, storage, version, .. }, mut positions) = (&*instance, BTreeMap::<_, i64>::new());
        // This is only a hint, and the next restore reports a storage that fails.
        for (store, partition) in StorePartition::list(&**storage).unwrap_or_default() {
            let checkpoint = StorePartition::new(storage, &store, partition).checkpoint().ok().flatten();
            if let Some((store, checkpoint)) = graph.store(&store).zip(checkpoint) {
                *positions.entry(TaskId { partition, subtopology: store.subtopology }).or_default() +=
                    checkpoint.position;
            }
        }
        let inputs = graph.subtopologies.iter().map(|it| it.inputs.iter().map(|it| it.topic.to_string()).collect());
        let (positions, warm) = (positions.into_iter().collect(), self.warm_ups().warm.clone());
        let report = Report { version: version.number(), inputs: inputs.collect(), positions, warm };
        serde_json::to_vec(&report).unwrap_or_default().into()
    }

    fn assign(&self, members: &[Member], partitions: &BTreeMap<Str, i32>) -> BTreeMap<(Str, i32), usize> {
        let (owners, warm_ups) = assign(members, partitions);
        self.warm_ups().planned = members.iter().map(|member| member.id.clone()).zip(warm_ups).collect();
        owners
    }

    fn assignment_data(&self, member_id: &Str) -> Bytes {
        serde_json::to_vec(&self.warm_ups().planned.get(member_id)).unwrap_or_default().into()
    }

    fn on_assignment(&self, data: Bytes) {
        let (wanted, mut shared) = (serde_json::from_slice(&data).unwrap_or_default(), self.warm_ups());
        shared.warm = shared.warm.intersection(&wanted).copied().collect();
        (shared.wanted, shared.has_rejoined) = (wanted, false);
    }
}

impl fmt::Debug for TaskAssignor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TaskAssignor")
    }
}

type Owners = BTreeMap<(Str, i32), usize>;

/// Prefers a member that has warmed up, then the present owner, then the member with the most advanced local state, then
/// the least loaded one. Also returns the tasks that each member is to warm up.
fn assign(members: &[Member], partitions: &BTreeMap<Str, i32>) -> (Owners, Vec<BTreeSet<TaskId>>) {
    let report = |member: &Member| serde_json::from_slice::<Report>(&member.user_data).unwrap_or_default();
    let reports = Vec::from_iter(members.iter().map(report));
    let mut warm_ups = vec![BTreeSet::new(); members.len()];
    let Some(newest) = reports.iter().max_by_key(|report| report.version) else { return (Owners::new(), warm_ups) };
    let runners = Vec::from_iter((0..members.len()).filter(|index| reports[*index].version == newest.version));
    let mut tasks: BTreeMap<TaskId, Vec<&Str>> = BTreeMap::new();
    for (topic, count) in partitions {
        let Some(subtopology) = newest.inputs.iter().position(|inputs| inputs.iter().any(|it| **it == **topic)) else {
            continue;
        };
        (0..*count).for_each(|partition| tasks.entry(TaskId { partition, subtopology }).or_default().push(topic));
    }
    let owns = |index: usize, task: &TaskId| {
        tasks[task].iter().any(|topic| members[index].owned.contains(&((*topic).clone(), task.partition)))
    };
    let positions = Vec::from_iter(reports.iter().map(|report| BTreeMap::from_iter(report.positions.iter().copied())));
    let position = |index: usize, task: &TaskId| positions[index].get(task).copied().unwrap_or(0);

    let mut preferences = Vec::new();
    for (index, task) in runners.iter().flat_map(|index| tasks.keys().map(move |task| (*index, task))) {
        let preference = (reports[index].warm.contains(task), owns(index, task), 0, position(index, task));
        if preference > (false, false, 0, 0) {
            preferences.push((Reverse(preference), *task, index));
        }
    }
    preferences.sort();
    // An owner keeps the same fraction of each subtopology. By state alone, a new member would get only stateless tasks.
    let mut ranks = BTreeMap::<_, i64>::new();
    for (Reverse((_, is_owned, priority, _)), task, index) in &mut preferences {
        if *is_owned {
            let rank = ranks.entry((*index, task.subtopology)).or_default();
            *priority = (i64::from(partitions[tasks[task][0]]) << 16) / (2 * *rank + 1);
            *rank += 1;
        }
    }
    preferences.sort();

    let (least, more) = (tasks.len() / runners.len(), tasks.len() % runners.len());
    let mut shares = vec![BTreeSet::<TaskId>::new(); members.len()];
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
        let alike = |index: usize| shares[index].iter().filter(|it| it.subtopology == task.subtopology).count();
        let index = runners.iter().copied().min_by_key(|index| (shares[*index].len(), alike(*index)));
        let index = index.expect("a member has the newest version");
        owners.insert(*task, index);
        shares[index].insert(*task);
    }
    for (task, next) in &mut owners {
        let Some(present) = runners.iter().copied().find(|index| owns(*index, task)) else { continue };
        let behind = position(present, task).saturating_sub(position(*next, task));
        if behind > CAUGHT_UP && !reports[*next].warm.contains(task) {
            warm_ups[std::mem::replace(next, present)].insert(*task);
        }
    }
    let topic_partitions =
        |(task, index): (TaskId, usize)| tasks[&task].iter().map(move |it| (((*it).clone(), task.partition), index));
    (owners.into_iter().flat_map(topic_partitions).collect(), warm_ups)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The topics a and b are joined, and c is counted. The positions are those of the count's partitions.
    fn report(positions: &[(i32, i64)]) -> Report {
        let inputs = vec![vec!["a".to_owned(), "b".to_owned()], vec!["c".to_owned()]];
        let positions = positions.iter().map(|(partition, position)| (count(*partition), *position)).collect();
        Report { version: 1, inputs, positions, warm: BTreeSet::new() }
    }

    fn count(partition: i32) -> TaskId {
        TaskId { partition, subtopology: 1 }
    }

    fn member(report: &Report, owned: &[(&str, i32)]) -> Member {
        let mut member = Member::default();
        member.user_data = serde_json::to_vec(report).unwrap().into();
        member.owned = owned.iter().map(|(topic, partition)| ((*topic).into(), *partition)).collect();
        member
    }

    fn counts(joined: i32, counted: i32) -> BTreeMap<Str, i32> {
        [("a".into(), joined), ("b".into(), joined), ("c".into(), counted)].into()
    }

    #[test]
    fn the_owner_wins_over_local_state_and_local_state_over_none() {
        let mut members = [&[(0, 5)][..], &[(0, 9)], &[]].map(|positions| member(&report(positions), &[]));
        assert_eq!(assign(&members, &counts(1, 1)).0[&("c".into(), 0)], 1);
        members[0].owned.insert(("c".into(), 0));
        assert_eq!(assign(&members, &counts(1, 1)).0[&("c".into(), 0)], 0);
    }

    #[test]
    fn a_task_with_much_state_moves_after_its_next_owner_has_restored_it() {
        let owner = member(&report(&[(0, 90_000), (1, 50_000)]), &[("c", 0), ("c", 1)]);
        let (owners, warm_ups) = assign(&[owner.clone(), member(&report(&[]), &[])], &counts(0, 2));
        assert_eq!((Vec::from_iter(owners.into_values()), &warm_ups[1]), (vec![0, 0], &[count(1)].into()));
        let warm = Report { warm: [count(1)].into(), ..report(&[(1, 30_000)]) };
        let (owners, warm_ups) = assign(&[owner, member(&warm, &[])], &counts(0, 2));
        assert_eq!((Vec::from_iter(owners.into_values()), warm_ups[1].len()), (vec![0, 1], 0));
    }

    #[test]
    fn a_new_member_gets_its_share_of_the_tasks_with_state() {
        let all = Vec::from_iter([("a", 8), ("c", 4)].into_iter().flat_map(|(it, n)| (0..n).map(move |p| (it, p))));
        let owner = report(&[(0, 9000), (1, 8000), (2, 7000), (3, 6000)]);
        let mut members = [member(&owner, &all), member(&report(&[]), &[])];
        // The tasks without state move at once, and the next rebalance keeps the plan.
        for _ in 0..2 {
            let (owners, warm_ups) = assign(&members, &counts(8, 4));
            assert_eq!(warm_ups[1], [count(2), count(3)].into());
            assert_eq!(owners.iter().filter(|((topic, _), index)| *topic == "a" && **index == 1).count(), 4);
            for (index, member) in members.iter_mut().enumerate() {
                member.owned = owners.keys().filter(|key| owners[*key] == index).cloned().collect();
            }
        }
    }

    #[test]
    fn only_the_newest_version_gets_tasks_as_it_defines_them() {
        let old = Report { inputs: vec![vec!["a".to_owned()]], ..report(&[]) };
        let new = member(&Report { version: 2, ..report(&[]) }, &[]);
        let (owners, _) = assign(&[member(&old, &[("a", 0), ("a", 1)]), new.clone(), new], &counts(2, 0));
        assert_eq!(Vec::from_iter(owners.into_values()), [1, 2, 1, 2]);
    }

    proptest! {
        #[test]
        fn tasks_stay_whole_and_even_and_a_new_member_moves_only_its_share(
            joined in 1..9, counted in 1..9,
            states in prop::collection::vec(prop::collection::vec((0..9, 0..5i64), 0..9), 1..6),
        ) {
            let mut members: Vec<_> = states.iter().map(|positions| member(&report(positions), &[])).collect();
            let (before, _) = assign(&members, &counts(joined, counted));
            for (key, index) in &before {
                members[*index].owned.insert(key.clone());
            }
            let mut malformed = Member::default();
            malformed.user_data = "malformed".into();
            prop_assert_eq!(&assign(&[&members[..], &[malformed]].concat(), &counts(joined, counted)).0, &before);
            members.push(member(&report(&[]), &[]));
            let (after, _) = assign(&members, &counts(joined, counted));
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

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
        let Instance { graph, storage, version, .. } = &*instance;
        let mut positions = BTreeMap::<_, i64>::new();
        // This is only a hint, and the next restore reports a storage that fails.
        for (store, partition) in StorePartition::list(&**storage).unwrap_or_default() {
            let checkpoint = StorePartition::new(storage, &store, partition).checkpoint().ok().flatten();
            if let Some((store, checkpoint)) = graph.store(&store).zip(checkpoint) {
                *positions.entry(TaskId { partition, subtopology: store.subtopology }).or_default() +=
                    checkpoint.position;
            }
        }
        let inputs = graph.subtopologies.iter().map(|it| it.inputs.iter().map(|it| it.topic.to_string()).collect());
        let positions = positions.into_iter().collect();
        let warm = self.warm_ups().warm.clone();
        let report = Report { version: version.number(), inputs: inputs.collect(), positions, warm };
        serde_json::to_vec(&report).unwrap_or_default().into()
    }

    fn assign(&self, members: &[Member], partitions: &BTreeMap<Str, i32>) -> BTreeMap<(Str, i32), usize> {
        let Assignment { owners, warm_ups } = assign(members, partitions);
        self.warm_ups().planned = members.iter().map(|member| member.id.clone()).zip(warm_ups).collect();
        owners
    }

    fn assignment_data(&self, member_id: &Str) -> Bytes {
        serde_json::to_vec(&self.warm_ups().planned.get(member_id)).unwrap_or_default().into()
    }

    fn on_assignment(&self, data: Bytes) {
        let wanted = serde_json::from_slice(&data).unwrap_or_default();
        let mut shared = self.warm_ups();
        shared.warm = shared.warm.intersection(&wanted).copied().collect();
        shared.wanted = wanted;
        shared.has_rejoined = false;
    }
}

impl fmt::Debug for TaskAssignor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TaskAssignor")
    }
}

/// The result of a rebalance. Here and below, a member is its index in the group.
struct Assignment {
    /// By topic and partition.
    owners: BTreeMap<(Str, i32), usize>,
    /// By member: the tasks that it is to restore.
    warm_ups: Vec<BTreeSet<TaskId>>,
}

/// Why a member should get a task. An earlier field outweighs all later ones, and the default is no reason.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    is_warm: bool,
    is_owner: bool,
    /// Which of its tasks an owner keeps first; see [`Group::rank_owned_tasks`].
    priority: i64,
    /// That of the member's local state.
    position: i64,
}

/// The strongest claim sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    preference: Reverse<Preference>,
    task: TaskId,
    member: usize,
}

/// What the leader knows in a rebalance.
struct Group<'a> {
    members: &'a [Member],
    /// By member.
    reports: &'a [Report],
    /// By member: [`Report::positions`].
    positions: Vec<BTreeMap<TaskId, i64>>,
    /// The members that have the newest version.
    runners: Vec<usize>,
    /// The partition count of each topic.
    partitions: &'a BTreeMap<Str, i32>,
    /// The topics that each task reads.
    tasks: BTreeMap<TaskId, Vec<&'a Str>>,
}

/// Prefers a member that has warmed up, then the present owner, then the member with the most advanced local state,
/// then the least loaded one.
fn assign(members: &[Member], partitions: &BTreeMap<Str, i32>) -> Assignment {
    let report = |member: &Member| serde_json::from_slice::<Report>(&member.user_data).unwrap_or_default();
    let reports = Vec::from_iter(members.iter().map(report));
    let mut assignment = Assignment { owners: BTreeMap::new(), warm_ups: vec![BTreeSet::new(); members.len()] };
    let Some(group) = Group::new(members, &reports, partitions) else { return assignment };
    let mut shares = group.grant_claims();
    group.spread_other_tasks(&mut shares);
    for (task, next) in shares.owners {
        let owner = match group.owner_during_warm_up(task, next) {
            Some(present) => {
                assignment.warm_ups[next].insert(task);
                present
            }
            None => next,
        };
        for &topic in &group.tasks[&task] {
            assignment.owners.insert((topic.clone(), task.partition), owner);
        }
    }
    assignment
}

impl<'a> Group<'a> {
    /// `None` if there are no members.
    fn new(members: &'a [Member], reports: &'a [Report], partitions: &'a BTreeMap<Str, i32>) -> Option<Self> {
        let newest = reports.iter().max_by_key(|report| report.version)?;
        let runners = (0..members.len()).filter(|member| reports[*member].version == newest.version).collect();
        let positions = reports.iter().map(|report| report.positions.iter().copied().collect()).collect();
        let mut tasks = BTreeMap::<TaskId, Vec<&Str>>::new();
        for (topic, count) in partitions {
            let subtopology = newest.inputs.iter().position(|inputs| inputs.iter().any(|it| **it == **topic));
            // Members of earlier versions may subscribe to other topics.
            let Some(subtopology) = subtopology else { continue };
            for partition in 0..*count {
                tasks.entry(TaskId { partition, subtopology }).or_default().push(topic);
            }
        }
        Some(Self { members, reports, positions, runners, partitions, tasks })
    }

    /// Gives each task to the member with the strongest claim that has room for it.
    fn grant_claims(&self) -> Shares {
        let least = self.tasks.len() / self.runners.len();
        let remainder = self.tasks.len() % self.runners.len();
        let mut shares = Shares { tasks: vec![Vec::new(); self.members.len()], owners: BTreeMap::new() };
        for Claim { task, member, .. } in self.claims() {
            let larger_shares = shares.tasks.iter().filter(|share| share.len() > least).count();
            let limit = if larger_shares < remainder { least + 1 } else { least };
            if shares.tasks[member].len() < limit && !shares.owners.contains_key(&task) {
                shares.give(task, member);
            }
        }
        shares
    }

    /// The strongest comes first.
    fn claims(&self) -> Vec<Claim> {
        let mut claims = Vec::new();
        for &member in &self.runners {
            for &task in self.tasks.keys() {
                let preference = Preference {
                    is_warm: self.reports[member].warm.contains(&task),
                    is_owner: self.owns(member, task),
                    priority: 0,
                    position: self.position(member, task),
                };
                if preference > Preference::default() {
                    claims.push(Claim { preference: Reverse(preference), task, member });
                }
            }
        }
        claims.sort();
        self.rank_owned_tasks(&mut claims);
        claims.sort();
        claims
    }

    /// Lets an owner keep the same fraction of each subtopology. By state alone, a new member would get only stateless
    /// tasks. The priorities of an owner's sorted claims are the subtopology's size divided by 1, 3, 5 and so on.
    fn rank_owned_tasks(&self, claims: &mut [Claim]) {
        let mut ranks = BTreeMap::<_, i64>::new();
        for Claim { preference: Reverse(preference), task, member } in claims {
            if preference.is_owner {
                let rank = ranks.entry((*member, task.subtopology)).or_default();
                let size = i64::from(self.partitions[self.tasks[task][0]]);
                // The shift keeps the quotient's fraction.
                preference.priority = (size << 16) / (2 * *rank + 1);
                *rank += 1;
            }
        }
    }

    /// Gives each task without an owner to the least loaded member.
    fn spread_other_tasks(&self, shares: &mut Shares) {
        for &task in self.tasks.keys() {
            if shares.owners.contains_key(&task) {
                continue;
            }
            let least_loaded = self.runners.iter().copied().min_by_key(|member| {
                let share = &shares.tasks[*member];
                // Spread the tasks of a subtopology, because they cost about the same.
                let alike = share.iter().filter(|it| it.subtopology == task.subtopology).count();
                (share.len(), alike)
            });
            shares.give(task, least_loaded.expect("a member has the newest version"));
        }
    }

    /// The present owner, if it keeps the task until the member `next` has restored it.
    fn owner_during_warm_up(&self, task: TaskId, next: usize) -> Option<usize> {
        let present = self.runners.iter().copied().find(|member| self.owns(*member, task))?;
        let behind = self.position(present, task).saturating_sub(self.position(next, task));
        (behind > CAUGHT_UP && !self.reports[next].warm.contains(&task)).then_some(present)
    }

    fn owns(&self, member: usize, task: TaskId) -> bool {
        self.tasks[&task].iter().any(|&topic| self.members[member].owned.contains(&(topic.clone(), task.partition)))
    }

    fn position(&self, member: usize, task: TaskId) -> i64 {
        self.positions[member].get(&task).copied().unwrap_or(0)
    }
}

/// Where the tasks will be once all warm-ups have ended.
struct Shares {
    /// By member.
    tasks: Vec<Vec<TaskId>>,
    owners: BTreeMap<TaskId, usize>,
}

impl Shares {
    fn give(&mut self, task: TaskId, member: usize) {
        self.tasks[member].push(task);
        self.owners.insert(task, member);
    }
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
        assert_eq!(assign(&members, &counts(1, 1)).owners[&("c".into(), 0)], 1);
        members[0].owned.insert(("c".into(), 0));
        assert_eq!(assign(&members, &counts(1, 1)).owners[&("c".into(), 0)], 0);
    }

    #[test]
    fn a_task_with_much_state_moves_after_its_next_owner_has_restored_it() {
        let owner = member(&report(&[(0, 90_000), (1, 50_000)]), &[("c", 0), ("c", 1)]);
        let Assignment { owners, warm_ups } = assign(&[owner.clone(), member(&report(&[]), &[])], &counts(0, 2));
        assert_eq!((Vec::from_iter(owners.into_values()), &warm_ups[1]), (vec![0, 0], &[count(1)].into()));
        let warm = Report { warm: [count(1)].into(), ..report(&[(1, 30_000)]) };
        let Assignment { owners, warm_ups } = assign(&[owner, member(&warm, &[])], &counts(0, 2));
        assert_eq!((Vec::from_iter(owners.into_values()), warm_ups[1].len()), (vec![0, 1], 0));
    }

    #[test]
    fn a_new_member_gets_its_share_of_the_tasks_with_state() {
        let all = Vec::from_iter([("a", 8), ("c", 4)].into_iter().flat_map(|(it, n)| (0..n).map(move |p| (it, p))));
        let owner = report(&[(0, 9000), (1, 8000), (2, 7000), (3, 6000)]);
        let mut members = [member(&owner, &all), member(&report(&[]), &[])];
        // The tasks without state move at once, and the next rebalance keeps the plan.
        for _ in 0..2 {
            let Assignment { owners, warm_ups } = assign(&members, &counts(8, 4));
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
        let Assignment { owners, .. } = assign(&[member(&old, &[("a", 0), ("a", 1)]), new.clone(), new], &counts(2, 0));
        assert_eq!(Vec::from_iter(owners.into_values()), [1, 2, 1, 2]);
    }

    proptest! {
        #[test]
        fn tasks_stay_whole_and_even_and_a_new_member_moves_only_its_share(
            joined in 1..9, counted in 1..9,
            states in prop::collection::vec(prop::collection::vec((0..9, 0..5i64), 0..9), 1..6),
        ) {
            let mut members: Vec<_> = states.iter().map(|positions| member(&report(positions), &[])).collect();
            let Assignment { owners: before, .. } = assign(&members, &counts(joined, counted));
            for (key, index) in &before {
                members[*index].owned.insert(key.clone());
            }
            let mut malformed = Member::default();
            malformed.user_data = "malformed".into();
            prop_assert_eq!(&assign(&[&members[..], &[malformed]].concat(), &counts(joined, counted)).owners, &before);
            members.push(member(&report(&[]), &[]));
            let Assignment { owners: after, .. } = assign(&members, &counts(joined, counted));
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

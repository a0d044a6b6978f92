//! The sticky assignor: as even as possible, with few moves.
//!
//! Members keep their partitions, and unowned partitions go to the least loaded subscriber. Then load moves along
//! chains (A gives a partition to B, B another to C) until no chain improves the balance. The result is optimal even if
//! subscriptions differ (Harvey et al., "Semi-matchings for bipartite graphs and load balancing", 2006).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kauri_protocol::wire::Str;

use super::{super::protocol::TopicPartition, Member, partitions_of};

pub(super) fn assign(members: &[Member], partitions: &BTreeMap<Str, i32>) -> Vec<BTreeSet<TopicPartition>> {
    let mut shares = kept(members, partitions);
    let taken: BTreeSet<TopicPartition> = shares.iter().flatten().cloned().collect();
    for topic in partitions {
        let readers: Vec<usize> = (0..members.len()).filter(|index| members[*index].topics.contains(topic.0)).collect();
        for partition in partitions_of(topic).filter(|partition| !taken.contains(partition)) {
            if let Some(least) = readers.iter().min_by_key(|index| shares[**index].len()) {
                shares[*least].insert(partition);
            }
        }
    }
    Balance { members, topics: partitions, shares }.rebalance()
}

/// The owned partitions that members keep. The newest generation wins a conflict; a tie leaves no owner.
fn kept(members: &[Member], partitions: &BTreeMap<Str, i32>) -> Vec<BTreeSet<TopicPartition>> {
    let mut claims: BTreeMap<&TopicPartition, (i32, Option<usize>)> = BTreeMap::new();
    for (index, member) in members.iter().enumerate() {
        let exists = |partition: &&TopicPartition| {
            partitions.get(&partition.0).is_some_and(|count| (0..*count).contains(&partition.1))
        };
        for partition in member.owned.iter().filter(|partition| member.topics.contains(&partition.0)).filter(exists) {
            let claim = claims.entry(partition).or_insert((member.generation, Some(index)));
            if member.generation > claim.0 {
                *claim = (member.generation, Some(index));
            } else if member.generation == claim.0 && claim.1 != Some(index) {
                claim.1 = None;
            }
        }
    }
    let mut shares = vec![BTreeSet::new(); members.len()];
    for (partition, (_, owner)) in claims {
        if let Some(owner) = owner {
            shares[owner].insert(partition.clone());
        }
    }
    shares
}

struct Balance<'a> {
    members: &'a [Member],
    topics: &'a BTreeMap<Str, i32>,
    shares: Vec<BTreeSet<TopicPartition>>,
}

impl Balance<'_> {
    fn rebalance(mut self) -> Vec<BTreeSet<TopicPartition>> {
        // Marks members that cannot pass load to a less loaded member, even indirectly. Later searches skip them.
        let mut settled = vec![false; self.members.len()];
        while let Some(from) =
            (0..self.members.len()).filter(|index| !settled[*index]).max_by_key(|index| self.shares[*index].len())
        {
            self.shift_load_from(from, &mut settled);
        }
        self.shares
    }

    /// Shifts one partition's load from `from`, through as few members as possible, to a member with at least two
    /// partitions fewer. If there is no such member, marks all members that the search reached as settled.
    fn shift_load_from(&mut self, from: usize, settled: &mut [bool]) {
        let load = self.shares[from].len();
        // The predecessor and topic by which the search reached each member.
        let mut predecessors: BTreeMap<usize, Option<(usize, Str)>> = BTreeMap::from([(from, None)]);
        let mut waiting = VecDeque::from([from]);
        while let Some(donor) = waiting.pop_front() {
            let mut last = None;
            for topic in self.shares[donor].iter().map(|(topic, _)| topic) {
                if last.replace(topic) == Some(topic) {
                    continue;
                }
                for (recipient, member) in self.members.iter().enumerate() {
                    if settled[recipient] || predecessors.contains_key(&recipient) || !member.topics.contains(topic) {
                        continue;
                    }
                    predecessors.insert(recipient, Some((donor, topic.clone())));
                    if self.shares[recipient].len() + 2 <= load {
                        self.shift(recipient, &predecessors);
                        return;
                    }
                    waiting.push_back(recipient);
                }
            }
        }
        predecessors.into_keys().for_each(|member| settled[member] = true);
    }

    fn shift(&mut self, last: usize, predecessors: &BTreeMap<usize, Option<(usize, Str)>>) {
        let mut recipient = last;
        while let Some((donor, topic)) = &predecessors[&recipient] {
            let partition = self.partition_to_move(*donor, recipient, topic);
            self.shares[*donor].remove(&partition);
            self.shares[recipient].insert(partition);
            recipient = *donor;
        }
    }

    /// Picks the partition to move. To minimize moves, prefers one that `recipient` owned, then one that `donor` did not.
    fn partition_to_move(&self, donor: usize, recipient: usize, topic: &Str) -> TopicPartition {
        let count = self.topics.get(topic).copied().unwrap_or_default();
        let of_topic = || self.shares[donor].range((topic.clone(), 0)..(topic.clone(), count));
        let returns = of_topic().find(|partition| self.members[recipient].owned.contains(partition));
        let partition = returns.or_else(|| of_topic().find(|partition| !self.members[donor].owned.contains(partition)));
        partition
            .or_else(|| of_topic().next_back())
            .expect("a donor on the path owns a partition of the topic to move")
            .clone()
    }
}

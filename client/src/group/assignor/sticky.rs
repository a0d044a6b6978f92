//! The sticky assignor: as even as possible, with few moves.
//!
//! Members keep their partitions, and unowned partitions go to the least loaded subscriber. Then load moves along
//! chains (A gives a partition to B, B another to C) until no chain improves the balance. The result is optimal even if
//! subscriptions differ (Harvey et al., "Semi-matchings for bipartite graphs and load balancing", 2006).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kauri_protocol::wire::Str;

use super::{super::protocol::TopicPartition, Member, places};

pub(super) fn assign(members: &[Member], partitions: &BTreeMap<Str, i32>) -> Vec<BTreeSet<TopicPartition>> {
    let mut shares = kept(members, partitions);
    let taken: BTreeSet<TopicPartition> = shares.iter().flatten().cloned().collect();
    for topic in partitions {
        let readers: Vec<usize> = (0..members.len()).filter(|index| members[*index].topics.contains(topic.0)).collect();
        for place in places(topic).filter(|place| !taken.contains(place)) {
            if let Some(least) = readers.iter().min_by_key(|index| shares[**index].len()) {
                shares[*least].insert(place);
            }
        }
    }
    Balance { members, topics: partitions, shares }.reach()
}

/// The owned partitions that members keep. The newest generation wins a conflict; a tie leaves no owner.
fn kept(members: &[Member], partitions: &BTreeMap<Str, i32>) -> Vec<BTreeSet<TopicPartition>> {
    let mut claims: BTreeMap<&TopicPartition, (i32, Option<usize>)> = BTreeMap::new();
    for (index, member) in members.iter().enumerate() {
        let exists =
            |place: &&TopicPartition| partitions.get(&place.0).is_some_and(|count| (0..*count).contains(&place.1));
        for place in member.owned.iter().filter(|place| member.topics.contains(&place.0)).filter(exists) {
            let claim = claims.entry(place).or_insert((member.generation, Some(index)));
            if member.generation > claim.0 {
                *claim = (member.generation, Some(index));
            } else if member.generation == claim.0 && claim.1 != Some(index) {
                claim.1 = None;
            }
        }
    }
    let mut shares = vec![BTreeSet::new(); members.len()];
    for (place, (_, owner)) in claims {
        if let Some(owner) = owner {
            shares[owner].insert(place.clone());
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
    fn reach(mut self) -> Vec<BTreeSet<TopicPartition>> {
        // Marks members that cannot pass load to a less loaded member, even indirectly. Later searches skip them.
        let mut settled = vec![false; self.members.len()];
        while let Some(from) =
            (0..self.members.len()).filter(|index| !settled[*index]).max_by_key(|index| self.shares[*index].len())
        {
            self.relieve(from, &mut settled);
        }
        self.shares
    }

    /// Shifts one partition's load from `from`, through as few members as possible, to a member with at least two
    /// partitions fewer. If there is no such member, marks all members that the search reached as settled.
    fn relieve(&mut self, from: usize, settled: &mut [bool]) {
        let load = self.shares[from].len();
        // The predecessor and topic by which the search reached each member.
        let mut ways: BTreeMap<usize, Option<(usize, Str)>> = BTreeMap::from([(from, None)]);
        let mut waiting = VecDeque::from([from]);
        while let Some(giver) = waiting.pop_front() {
            let mut last = None;
            for topic in self.shares[giver].iter().map(|(topic, _)| topic) {
                if last.replace(topic) == Some(topic) {
                    continue;
                }
                for (taker, member) in self.members.iter().enumerate() {
                    if settled[taker] || ways.contains_key(&taker) || !member.topics.contains(topic) {
                        continue;
                    }
                    ways.insert(taker, Some((giver, topic.clone())));
                    if self.shares[taker].len() + 2 <= load {
                        self.shift(taker, &ways);
                        return;
                    }
                    waiting.push_back(taker);
                }
            }
        }
        ways.into_keys().for_each(|member| settled[member] = true);
    }

    fn shift(&mut self, last: usize, ways: &BTreeMap<usize, Option<(usize, Str)>>) {
        let mut taker = last;
        while let Some((giver, topic)) = &ways[&taker] {
            let place = self.to_give(*giver, taker, topic);
            self.shares[*giver].remove(&place);
            self.shares[taker].insert(place);
            taker = *giver;
        }
    }

    /// Picks the partition to move. To minimize moves, prefers one that `taker` owned, then one that `giver` did not.
    fn to_give(&self, giver: usize, taker: usize, topic: &Str) -> TopicPartition {
        let count = self.topics.get(topic).copied().unwrap_or_default();
        let of_topic = || self.shares[giver].range((topic.clone(), 0)..(topic.clone(), count));
        let returns = of_topic().find(|place| self.members[taker].owned.contains(place));
        let place = returns.or_else(|| of_topic().find(|place| !self.members[giver].owned.contains(place)));
        place.or_else(|| of_topic().next_back()).expect("the way leads over a topic of the giver").clone()
    }
}

//! The assignors that run on the coordinator's leader.
//!
//! Invariant: each gives every partition to exactly one of its subscribers, and returns the same target when it is run
//! on its own result. The time grows with partitions plus subscriptions, not with their product.

use std::collections::{BTreeMap, BTreeSet};

use kauri_base::ids::{PartitionIndex, TopicId};

use super::member::{Member, Partition, Partitions};

/// How often `uniform` goes over all pools at most. With equal subscriptions, once is enough.
const BALANCING_PASSES_MAX: usize = 32;

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Assignor {
        Uniform = 0,
        Range = 1,
    }
}

/// The members of a group, ordered by id, and the topics that they subscribe to.
#[derive(Debug)]
pub struct Input<'a> {
    pub members: Vec<&'a Member>,
    pub pools: Vec<Pool>,
}

/// Topics with the same subscribers. Every topic is in one pool.
#[derive(Debug)]
pub struct Pool {
    /// Each topic with its number of partitions.
    pub topics: Vec<(TopicId, u32)>,
    /// Ascending indexes into [`Input::members`]; at least one.
    pub members: Vec<usize>,
}

impl Assignor {
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range].into_iter().find(|known| known.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// The target of each member.
    pub fn assign(self, input: &Input<'_>) -> Vec<Partitions> {
        match self {
            Self::Uniform => uniform(input),
            Self::Range => range(input),
        }
    }
}

impl Pool {
    pub fn partitions(&self) -> impl Iterator<Item = Partition> {
        self.topics.iter().flat_map(|(id, count)| (0..count.cast_signed()).map(|index| (*id, PartitionIndex(index))))
    }
}

/// Divides each topic into consecutive ranges. Static members are ordered by instance id, so a restart moves nothing.
fn range(input: &Input<'_>) -> Vec<Partitions> {
    let mut targets = vec![Partitions::new(); input.members.len()];
    for pool in &input.pools {
        let mut members = pool.members.clone();
        members.sort_by_key(|member| {
            let instance = input.members[*member].settings.profile.instance.as_ref();
            (instance.is_none(), instance)
        });
        for &(topic, count) in &pool.topics {
            let (mut indexes, count) = ((0..).map(PartitionIndex), count as usize);
            for (rank, member) in members.iter().enumerate().take(count) {
                let share = count / members.len() + usize::from(rank < count % members.len());
                targets[*member].extend(indexes.by_ref().take(share).map(|index| (topic, index)));
            }
        }
    }
    targets
}

/// Keeps every partition with its owner, gives the others to the subscribers that have the fewest, and then moves
/// partitions while one member has two more than another that could take one.
fn uniform(input: &Input<'_>) -> Vec<Partitions> {
    let pools = input.pools.iter().enumerate();
    let topics = pools.flat_map(|(pool, it)| it.topics.iter().map(move |(id, count)| (*id, (pool, *count))));
    let topics: BTreeMap<TopicId, (usize, u32)> = topics.collect();
    // The partitions of each pool, by the owner's place among the pool's members.
    let mut shares: Vec<Vec<Vec<Partition>>> =
        input.pools.iter().map(|pool| vec![Vec::new(); pool.members.len()]).collect();
    let (mut loads, mut kept) = (vec![0; input.members.len()], Partitions::new());
    for (index, member) in input.members.iter().enumerate() {
        for partition in &member.target {
            if let Some(&(pool, count)) = topics.get(&partition.0)
                && partition.1.0.cast_unsigned() < count
                && let Ok(rank) = input.pools[pool].members.binary_search(&index)
                && kept.insert(*partition)
            {
                shares[pool][rank].push(*partition);
                loads[index] += 1;
            }
        }
    }
    // Start with the topics that have the fewest subscribers: the others can even out what these leave.
    let mut pools: Vec<_> = input.pools.iter().zip(&mut shares).collect();
    pools.sort_by_key(|(pool, _)| pool.members.len());
    for (pool, shares) in &mut pools {
        let mut recipients = by_load(pool, &loads);
        for partition in pool.partitions().filter(|partition| !kept.contains(partition)) {
            let (load, rank) = recipients.pop_first().expect("a pool of topics has a subscriber");
            shares[rank].push(partition);
            loads[pool.members[rank]] += 1;
            recipients.insert((load + 1, rank));
        }
        // A member gives its highest partitions first, so that it gives some of each topic.
        shares.iter_mut().for_each(|share| share.sort_by_key(|(topic, index)| (*index, *topic)));
    }
    for _ in 0..BALANCING_PASSES_MAX {
        if pools.iter_mut().map(|(pool, shares)| balance(pool, shares, &mut loads)).sum::<usize>() == 0 {
            break;
        }
    }
    let mut targets = vec![Partitions::new(); input.members.len()];
    for (pool, shares) in pools {
        pool.members.iter().zip(shares.iter()).for_each(|(member, share)| targets[*member].extend(share));
    }
    targets
}

/// The load and the place of each member of a pool.
fn by_load(pool: &Pool, loads: &[usize]) -> BTreeSet<(usize, usize)> {
    pool.members.iter().enumerate().map(|(rank, member)| (loads[*member], rank)).collect()
}

/// Moves partitions of one pool from the fullest members to the emptiest. Returns the number of moves.
fn balance(pool: &Pool, shares: &mut [Vec<Partition>], loads: &mut [usize]) -> usize {
    let least = pool.members.iter().map(|member| loads[*member]).min().unwrap_or(0);
    let donors = pool.members.iter().enumerate().map(|(rank, member)| (loads[*member], rank));
    let mut donors: BTreeSet<_> =
        donors.filter(|(load, rank)| *load > least + 1 && !shares[*rank].is_empty()).collect();
    if donors.is_empty() {
        return 0;
    }
    let (mut recipients, mut moves) = (by_load(pool, loads), 0);
    while let Some((most, donor)) = donors.pop_last()
        && let Some(&(least, recipient)) = recipients.first().filter(|(least, _)| most > least + 1)
    {
        let partition = shares[donor].pop().expect("the most loaded member has a partition");
        shares[recipient].push(partition);
        donors.remove(&(least, recipient));
        donors.extend((!shares[donor].is_empty()).then_some((most - 1, donor)));
        for (rank, before, after) in [(donor, most, most - 1), (recipient, least, least + 1)] {
            recipients.remove(&(before, rank));
            recipients.insert((after, rank));
            loads[pool.members[rank]] = after;
        }
        moves += 1;
    }
    moves
}

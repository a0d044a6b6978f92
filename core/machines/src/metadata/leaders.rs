//! The table of group leaders, which nodes spread by gossip.
//!
//! Leadership changes often, and a stale entry costs a client only a retry, so it bypasses the metadata group. A node
//! broadcasts the changes of its own leaderships, and sends a full digest to each peer that connects.
//!
//! Invariant: a group's record never goes backwards. The higher term wins, then the higher sequence number. Deleted
//! groups never come back.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    ids::{GroupId, LeaderEpoch, NodeId, ReplicaId, Term},
    limits::{CLUSTER_NODES_MAX, CLUSTER_PARTITIONS_MAX},
};

use super::image::MetadataImage;

/// The most records in one gossip message. A larger digest is split.
const LEADER_RECORDS_MAX: usize = 4096;

/// The latest announcement from a group's leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// See [`GroupCreation::origin`](super::GroupCreation::origin). Terms of different origins are not comparable.
    origin: ReplicaId,
    pub term: Term,
    /// Orders the announcements within a term.
    pub sequence: u32,
    /// The leader of this term, even after it has stepped down.
    pub node: NodeId,
    /// False once the node has stepped down and no later term is known.
    pub leads: bool,
    /// Nodes whose replicas keep up, the leader's own included; sorted.
    pub in_sync: Vec<NodeId>,
    /// The replicas that are voters, or may be after the membership change in progress.
    pub voters: Vec<ReplicaId>,
}

/// One node's view of the leaders of all groups.
#[derive(Clone, Debug)]
pub struct Leaders {
    own: NodeId,
    known: BTreeMap<GroupId, Leader>,
    /// Groups with changes that this node has not broadcast yet.
    unsent: BTreeSet<GroupId>,
    generation: u64,
}

const VERSION: u8 = 1;

impl Leader {
    pub fn epoch(&self) -> LeaderEpoch {
        LeaderEpoch::from_term(self.term)
    }

    fn position(&self) -> (ReplicaId, Term, u32) {
        (self.origin, self.term, self.sequence)
    }
}

impl Leaders {
    pub fn new(own: NodeId) -> Self {
        Self { own, known: BTreeMap::new(), unsent: BTreeSet::new(), generation: 0 }
    }

    /// A group's latest announcement. Kept after the leader steps down, so that the leader epoch never decreases.
    pub fn record(&self, group: GroupId) -> Option<&Leader> {
        self.known.get(&group)
    }

    /// The leader of a group, as far as is known.
    pub fn leader(&self, group: GroupId) -> Option<&Leader> {
        self.record(group).filter(|leader| leader.leads)
    }

    /// Increases with every change of the table, to invalidate cached responses.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// A replica of this node leads `group`, with these nodes in sync. Called when it starts to lead and whenever the
    /// in-sync nodes or the voters change.
    pub fn announce(
        &mut self,
        group: GroupId,
        origin: ReplicaId,
        term: Term,
        mut in_sync: Vec<NodeId>,
        voters: Vec<ReplicaId>,
    ) {
        in_sync.sort_unstable();
        in_sync.dedup();
        self.update_own(group, origin, term, true, in_sync, voters);
    }

    /// Announces that this node has stopped leading `group` in `term`.
    pub fn withdraw(&mut self, group: GroupId, term: Term) {
        if let Some(known) = self.known.get(&group).filter(|known| known.node == self.own) {
            self.update_own(group, known.origin, term, false, Vec::new(), Vec::new());
        }
    }

    fn update_own(
        &mut self,
        group: GroupId,
        origin: ReplicaId,
        term: Term,
        leads: bool,
        in_sync: Vec<NodeId>,
        voters: Vec<ReplicaId>,
    ) {
        let sequence = match self.known.get(&group) {
            // Gossip overtook the Raft messages: a later term already has a leader.
            Some(known) if (known.origin, known.term) > (origin, term) => return,
            Some(known) if (known.origin, known.term) == (origin, term) => {
                assert_eq!(known.node, self.own, "a term has one leader");
                if known.leads == leads && known.in_sync == in_sync && known.voters == voters {
                    return;
                }
                known.sequence + 1
            }
            Some(_) | None if !leads => return,
            Some(_) | None => 0,
        };
        self.known.insert(group, Leader { origin, term, sequence, node: self.own, leads, in_sync, voters });
        self.unsent.insert(group);
        self.generation += 1;
    }

    /// Removes the records of deleted groups.
    pub fn forget(&mut self, groups: impl IntoIterator<Item = GroupId>) {
        for group in groups {
            self.generation += u64::from(self.known.remove(&group).is_some());
            self.unsent.remove(&group);
        }
    }

    /// The messages to broadcast since the last call. A disconnected peer gets the digest when it reconnects.
    pub fn take_delta(&mut self) -> Vec<Bytes> {
        if self.unsent.is_empty() {
            return Vec::new();
        }
        let groups = std::mem::take(&mut self.unsent);
        // Skip groups that another node leads by now.
        let records = groups.iter().filter_map(|group| self.known.get(group).map(|leader| (*group, leader)));
        self.messages(records.filter(|(_, leader)| leader.node == self.own))
    }

    /// Messages that announce all groups that this node leads, for a peer that just connected.
    pub fn digest(&self) -> Vec<Bytes> {
        let own = self.known.iter().filter(|(_, leader)| leader.node == self.own && leader.leads);
        self.messages(own.map(|(group, leader)| (*group, leader)))
    }

    fn messages<'a>(&self, records: impl Iterator<Item = (GroupId, &'a Leader)>) -> Vec<Bytes> {
        let records: Vec<_> = records.collect();
        let message = |records: &[(GroupId, &Leader)]| {
            let mut out = vec![VERSION];
            out.put_i32(self.own.0);
            out.put_count(records.len());
            for (group, leader) in records {
                out.put_u64(group.0);
                out.put_u64(leader.origin.0);
                out.put_u64(leader.term.0);
                out.put_u32(leader.sequence);
                out.put_bool(leader.leads);
                leader.in_sync.encode(&mut out);
                leader.voters.encode(&mut out);
            }
            Bytes::from(out)
        };
        records.chunks(LEADER_RECORDS_MAX).map(message).collect()
    }

    /// Merges a peer's message, and returns the changed groups. Deleted groups are skipped. Unknown groups are kept,
    /// because gossip may overtake the metadata.
    pub fn merge(&mut self, from: NodeId, message: &[u8], image: &MetadataImage) -> Result<Vec<GroupId>, CodecError> {
        let mut changed = Vec::new();
        for (group, leader) in decode(from, message)? {
            let is_newer = self.known.get(&group).is_none_or(|known| known.position() < leader.position());
            let room = self.known.len() < CLUSTER_PARTITIONS_MAX || self.known.contains_key(&group);
            if is_newer && room && !image.is_deleted(group) {
                self.known.insert(group, leader);
                self.generation += 1;
                changed.push(group);
            }
        }
        Ok(changed)
    }
}

/// Decodes a message. A node may only announce its own leaderships.
fn decode(sender: NodeId, message: &[u8]) -> Result<Vec<(GroupId, Leader)>, CodecError> {
    let mut from = Decoder::new(message);
    from.version("a message about leaders", VERSION)?;
    if NodeId(from.i32()?) != sender {
        return Err(CodecError::Value("the sender of a message about leaders"));
    }
    let records = from.list(37, |from| {
        let group = GroupId(from.u64()?);
        let origin = ReplicaId(from.u64()?);
        let term = Term(from.u64()?);
        let sequence = from.u32()?;
        let leads = from.bool()?;
        let in_sync: Vec<NodeId> = from.read()?;
        let voters = from.read()?;
        // A valid term fits into a leader epoch.
        if i32::try_from(term.0).is_err() || in_sync.len() > CLUSTER_NODES_MAX {
            return Err(CodecError::Value("a record about a leader"));
        }
        Ok((group, Leader { origin, term, sequence, node: sender, leads, in_sync, voters }))
    })?;
    from.finish()?;
    Ok(records)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GROUP: GroupId = GroupId(7);

    fn nodes(nodes: &[i32]) -> Vec<NodeId> {
        nodes.iter().map(|node| NodeId(*node)).collect()
    }

    fn deliver(from: &[Bytes], sender: i32, to: &mut Leaders) -> Vec<GroupId> {
        let image = MetadataImage::empty();
        from.iter().flat_map(|message| to.merge(NodeId(sender), message, &image).unwrap()).collect()
    }

    #[test]
    fn golden_bytes() {
        let mut one = Leaders::new(NodeId(1));
        one.announce(GROUP, ReplicaId(1), Term(3), nodes(&[2, 1, 2]), vec![ReplicaId(9)]);
        #[rustfmt::skip]
        let golden = [
            &[1][..], &[0, 0, 0, 1], &[0, 0, 0, 1],
            &[0, 0, 0, 0, 0, 0, 0, 7], &[0, 0, 0, 0, 0, 0, 0, 1], &[0, 0, 0, 0, 0, 0, 0, 3], &[0; 4], &[1],
            &[0, 0, 0, 2], &[0, 0, 0, 1], &[0, 0, 0, 2],
            &[0, 0, 0, 1], &[0, 0, 0, 0, 0, 0, 0, 9],
        ]
        .concat();
        assert_eq!(one.take_delta(), [Bytes::from(golden)]);
    }

    #[test]
    fn peers_learn_each_new_leader() {
        let mut one = Leaders::new(NodeId(1));
        let mut two = Leaders::new(NodeId(2));
        let mut three = Leaders::new(NodeId(3));
        one.announce(GROUP, ReplicaId(1), Term(4), nodes(&[1, 2]), Vec::new());
        let first = one.take_delta();
        assert_eq!(deliver(&first, 1, &mut three), [GROUP]);
        assert_eq!(three.leader(GROUP).unwrap().node, NodeId(1));
        assert_eq!(three.leader(GROUP).unwrap().epoch(), LeaderEpoch(4));

        two.announce(GROUP, ReplicaId(1), Term(5), nodes(&[2]), Vec::new());
        deliver(&two.take_delta(), 2, &mut three);
        assert_eq!(three.leader(GROUP).unwrap().node, NodeId(2));
        assert!(deliver(&first, 1, &mut three).is_empty(), "an old message changes nothing");
        assert_eq!(three.leader(GROUP).unwrap().node, NodeId(2));

        // The deposed leader's node gets the gossip before its replica steps down.
        deliver(&two.digest(), 2, &mut one);
        one.announce(GROUP, ReplicaId(1), Term(4), nodes(&[1]), Vec::new());
        one.withdraw(GROUP, Term(4));
        assert_eq!(one.leader(GROUP).unwrap().node, NodeId(2));
        assert!(one.take_delta().is_empty());
        assert!(one.digest().is_empty());
    }

    #[test]
    fn stepping_down_clears_the_leader_and_keeps_the_term() {
        let mut one = Leaders::new(NodeId(1));
        let mut two = Leaders::new(NodeId(2));
        one.announce(GROUP, ReplicaId(1), Term(4), nodes(&[1]), Vec::new());
        let announced = one.take_delta();
        one.withdraw(GROUP, Term(4));
        deliver(&one.take_delta(), 1, &mut two);
        deliver(&announced, 1, &mut two);
        assert_eq!(two.leader(GROUP), None, "messages may overtake each other");
        assert_eq!(two.record(GROUP).unwrap().epoch(), LeaderEpoch(4));
        assert!(one.digest().is_empty());
        one.withdraw(GroupId(8), Term(4));
        assert_eq!(one.record(GroupId(8)), None, "a node that never led withdraws nothing");
    }

    #[test]
    fn only_changes_are_broadcast() {
        let mut one = Leaders::new(NodeId(1));
        one.announce(GROUP, ReplicaId(1), Term(4), nodes(&[1, 2]), Vec::new());
        one.take_delta();
        let generation = one.generation();
        one.announce(GROUP, ReplicaId(1), Term(4), nodes(&[2, 1]), Vec::new());
        assert!(one.take_delta().is_empty());
        assert_eq!(one.generation(), generation);
        one.announce(GROUP, ReplicaId(1), Term(4), nodes(&[1]), Vec::new());
        assert_eq!(one.take_delta().len(), 1);
        assert_ne!(one.generation(), generation);
    }

    #[test]
    fn deleted_groups_do_not_come_back() {
        let mut one = Leaders::new(NodeId(1));
        one.announce(GROUP, ReplicaId(1), Term(4), nodes(&[1]), Vec::new());
        let announced = one.take_delta();
        let mut image = MetadataImage::empty();
        std::sync::Arc::make_mut(&mut image.deleted).insert(GROUP, GROUP);
        let mut two = Leaders::new(NodeId(2));
        deliver(&announced, 1, &mut two);
        two.forget([GROUP]);
        assert_eq!(two.merge(NodeId(1), &announced[0], &image), Ok(Vec::new()));
        assert_eq!(two.record(GROUP), None);
    }

    #[test]
    fn a_large_digest_comes_in_pieces() {
        let mut one = Leaders::new(NodeId(1));
        for group in 0..LEADER_RECORDS_MAX as u64 + 1 {
            one.announce(GroupId(group), ReplicaId(1), Term(1), nodes(&[1]), Vec::new());
        }
        let digest = one.digest();
        assert_eq!(digest.len(), 2);
        let mut two = Leaders::new(NodeId(2));
        assert_eq!(deliver(&digest, 1, &mut two).len(), LEADER_RECORDS_MAX + 1);
    }

    #[test]
    fn a_message_with_a_wrong_sender_is_rejected() {
        let mut one = Leaders::new(NodeId(1));
        one.announce(GROUP, ReplicaId(1), Term(4), nodes(&[1]), Vec::new());
        let mut two = Leaders::new(NodeId(2));
        assert!(two.merge(NodeId(3), &one.take_delta()[0], &MetadataImage::empty()).is_err());
        assert_eq!(two.record(GROUP), None);
    }

    proptest! {
        #[test]
        fn gossip_is_monotonic_and_converges(
            // Leaders of growing terms on three nodes; messages arrive in any order, some twice, some never.
            steps in proptest::collection::vec((0usize..3, 0u64..3, any::<bool>()), 1..40),
            deliveries in proptest::collection::vec((any::<prop::sample::Index>(), 0usize..3), 0..80),
        ) {
            let mut tables: Vec<Leaders> = (0..3).map(|node| Leaders::new(NodeId(node))).collect();
            let mut sent: Vec<(i32, Bytes)> = Vec::new();
            let mut terms = [1u64; 2];
            let mut leader = [0usize; 2];
            for (node, group, steps_down) in steps {
                let group = (group % 2) as usize;
                let id = GroupId(group as u64);
                if leader[group] != node {
                    terms[group] += 1;
                    leader[group] = node;
                }
                if steps_down {
                    tables[node].withdraw(id, Term(terms[group]));
                } else {
                    tables[node].announce(id, ReplicaId(1), Term(terms[group]), nodes(&[node as i32]), Vec::new());
                }
                sent.extend(tables[node].take_delta().into_iter().map(|message| (node as i32, message)));
            }
            let image = MetadataImage::empty();
            for (pick, to) in deliveries {
                if let Some((from, message)) = (!sent.is_empty()).then(|| &sent[pick.index(sent.len())])
                    && *from != to as i32
                {
                    let before = tables[to].clone();
                    tables[to].merge(NodeId(*from), message, &image).unwrap();
                    for (group, leader) in &before.known {
                        prop_assert!(tables[to].known[group].position() >= leader.position());
                    }
                }
            }
            for (from, message) in &sent {
                for (to, table) in tables.iter_mut().enumerate() {
                    if *from != to as i32 {
                        table.merge(NodeId(*from), message, &image).unwrap();
                    }
                }
            }
            prop_assert_eq!(&tables[0].known, &tables[1].known);
            prop_assert_eq!(&tables[1].known, &tables[2].known);
        }

        #[test]
        fn hostile_bytes_are_errors(mut bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            if bytes.len() > 5 {
                bytes[..5].copy_from_slice(&[1, 0, 0, 0, 1]);
            }
            let _ = Leaders::new(NodeId(2)).merge(NodeId(1), &bytes, &MetadataImage::empty());
        }
    }
}

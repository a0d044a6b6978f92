//! One attempt of a leader to show that an object is in the store that all nodes share, or that a part is not.
//!
//! Another node reads the whole object. The leader and the partition's other replicas read its index, because two nodes
//! may still agree on an old location. Without other members, or at feature level 1, the leader reads the whole object.
//!
//! Invariant: [`Verdict::Intact`] needs such a whole read, and that no reader has found the object missing or damaged.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Context,
    cache::{Key, Part},
    read_back::{Extent, Message, Outcome, Request},
};
use crate::{
    ids::{FeatureLevel, GroupId, NodeId},
    log::segment::Row,
    time::Monotonic,
    waits::LossVerdict,
};

const REPEAT_AFTER: Duration = Duration::from_secs(2);
/// Much longer than the timeout of a GET, because a read may wait for those of other leaders.
const RESPONSE_WAIT: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub(super) struct Proof {
    group: GroupId,
    part: Part,
    attempt: u64,
    began: Monotonic,
    reads: BTreeMap<NodeId, NodeRead>,
    /// The leader's own read is enough.
    is_alone: bool,
}

#[derive(Debug)]
struct NodeRead {
    extent: Extent,
    sent_at: Option<Monotonic>,
    outcome: Option<Outcome>,
}

#[derive(Debug)]
pub(super) enum Verdict {
    Intact,
    /// The leader's own store lacks the object, or has it damaged.
    Bad,
    /// The leader's store has it, and that of this node does not.
    Differs(NodeId),
    Failed(String),
}

impl NodeRead {
    fn new(extent: Extent) -> Self {
        Self { extent, sent_at: None, outcome: None }
    }
}

impl Proof {
    /// `index` is that of an object, or a page.
    pub(super) fn of_object(context: &mut Context<'_, '_>, group: GroupId, index: Part) -> Self {
        Self::begin(context, group, index, Extent::Whole)
    }

    /// The same nodes read only this part. Its verdict comes from [`Self::poll_loss`].
    pub(super) fn of_loss(context: &mut Context<'_, '_>, group: GroupId, part: Part) -> Self {
        Self::begin(context, group, part, Extent::Part)
    }

    /// One node reads the `largest` extent.
    fn begin(context: &mut Context<'_, '_>, group: GroupId, part: Part, largest: Extent) -> Self {
        let own = context.host.config.node;
        let image = context.host.image;
        let is_alone = image.level() < FeatureLevel::SECOND || image.nodes().all(|node| node.id == own);
        let mut reads = BTreeMap::new();
        if is_alone {
            reads.insert(own, NodeRead::new(largest));
        } else {
            let readers = other_readers(context, group);
            reads.extend(readers.iter().chain([&own]).map(|node| (*node, NodeRead::new(Extent::Part))));
            reads.extend(pick(context, &readers).map(|node| (node, NodeRead::new(largest))));
        }
        let mut proof = Self { group, part, attempt: context.random.next_u64(), began: context.now, reads, is_alone };
        proof.send_requests(context);
        proof
    }

    pub(super) fn key(&self) -> Key {
        self.part.key(self.group)
    }

    pub(super) fn group(&self) -> GroupId {
        self.group
    }

    pub(super) fn row(&self) -> Row {
        self.part.row
    }

    /// Ignores the responses to other attempts.
    pub(super) fn on_response(&mut self, from: NodeId, request: &Request, outcome: &Outcome) {
        if request.attempt == self.attempt
            && let Some(read) = self.reads.get_mut(&from).filter(|read| read.extent == request.extent)
        {
            read.outcome.get_or_insert_with(|| outcome.clone());
        }
    }

    /// Sends what is due. `None` while a reader has yet to respond.
    pub(super) fn poll(&mut self, context: &mut Context<'_, '_>) -> Option<Verdict> {
        self.send_requests(context);
        if self.reads.values().any(|read| read.outcome.is_none()) {
            return None;
        }
        let own = context.host.config.node;
        match self.reads[&own].outcome.as_ref()? {
            Outcome::Intact if self.is_alone => Some(Verdict::Intact),
            Outcome::Intact => self.compare(context),
            Outcome::Missing | Outcome::Damaged => Some(Verdict::Bad),
            Outcome::Failed(reason) => Some(Verdict::Failed(reason.clone())),
        }
    }

    /// A part is lost only if every reader says so.
    pub(super) fn poll_loss(&mut self, context: &mut Context<'_, '_>) -> Option<LossVerdict> {
        self.send_requests(context);
        if *self.reads[&context.host.config.node].outcome.as_ref()? == Outcome::Intact {
            return Some(LossVerdict::Back);
        }
        for (&node, read) in &self.reads {
            match read.outcome.as_ref()? {
                Outcome::Missing | Outcome::Damaged => {}
                Outcome::Intact => return Some(LossVerdict::Elsewhere(node)),
                Outcome::Failed(reason) => {
                    return Some(LossVerdict::Unknown(format!("node {node} cannot look: {reason}")));
                }
            }
        }
        if self.is_alone || self.reads.len() > 1 {
            Some(LossVerdict::Lost)
        } else {
            Some(LossVerdict::Unknown("no other node that reaches remote storage can look".to_owned()))
        }
    }

    /// Judges the responses of the other nodes, after the leader's own read was intact.
    fn compare(&mut self, context: &mut Context<'_, '_>) -> Option<Verdict> {
        let own = context.host.config.node;
        let mut has_whole_read = false;
        let mut substitute = None;
        let mut failure = "no other node that reaches remote storage can read the objects back".to_owned();
        for (&node, read) in self.reads.iter().filter(|(node, _)| **node != own) {
            match read.outcome.as_ref()? {
                // A new upload helps only if the damage is in the leader's store too.
                Outcome::Damaged if self.reads[&own].extent == Extent::Part => return self.read_whole(context, own),
                Outcome::Damaged | Outcome::Missing => return Some(Verdict::Differs(node)),
                Outcome::Intact if read.extent == Extent::Whole => has_whole_read = true,
                Outcome::Intact => substitute = Some(node),
                Outcome::Failed(reason) => failure = format!("node {node} cannot read the objects back: {reason}"),
            }
        }
        match substitute {
            _ if has_whole_read => Some(Verdict::Intact),
            Some(node) => self.read_whole(context, node),
            None => Some(Verdict::Failed(failure)),
        }
    }

    fn read_whole(&mut self, context: &mut Context<'_, '_>, node: NodeId) -> Option<Verdict> {
        self.reads.insert(node, NodeRead::new(Extent::Whole));
        self.poll(context)
    }

    fn send_requests(&mut self, context: &mut Context<'_, '_>) {
        let now = context.now;
        for (&node, read) in self.reads.iter_mut().filter(|(_, read)| read.outcome.is_none()) {
            let is_up = node == context.host.config.node || context.host.network.is_up(node);
            if !is_up || now.since(self.began) >= RESPONSE_WAIT {
                read.outcome = Some(Outcome::Failed("there is no response".to_owned()));
            } else if read.sent_at.is_none_or(|at| now.since(at) >= REPEAT_AFTER) {
                read.sent_at = Some(now);
                let request = Request {
                    attempt: self.attempt,
                    group: self.group,
                    row: self.part.row,
                    name: self.part.name.to_string(),
                    first_byte: self.part.range.start,
                    end_byte: self.part.range.end,
                    extent: read.extent,
                };
                context.send(node, Message::Request(request));
            }
        }
    }
}

/// The nodes of the other replicas that reach a store, or else any one node that does.
fn other_readers(context: &mut Context<'_, '_>, group: GroupId) -> Vec<NodeId> {
    let host = &*context.host;
    let own = host.config.node;
    let usable = Vec::from_iter(host.image.nodes_with_tier().filter(|node| *node != own && host.network.is_up(*node)));
    let replicas = host.image.partition_of_group(group).into_iter().flat_map(|partition| partition.all_replicas());
    let of_replicas = Vec::from_iter(replicas.map(|replica| replica.node).filter(|node| usable.contains(node)));
    if !of_replicas.is_empty() {
        return of_replicas;
    }
    // The nodes of one host share its mounts.
    let host_of = |node| host.image.node(node).map(|node| node.host());
    let elsewhere = Vec::from_iter(usable.iter().copied().filter(|node| host_of(*node) != host_of(own)));
    Vec::from_iter(pick(context, &elsewhere).or_else(|| pick(context, &usable)))
}

fn pick(context: &mut Context<'_, '_>, nodes: &[NodeId]) -> Option<NodeId> {
    (!nodes.is_empty()).then(|| nodes[context.random.below(nodes.len() as u64) as usize])
}

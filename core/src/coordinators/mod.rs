//! Connects the coordinators of consumer groups and transactions to this node's Raft groups and requests.
//!
//! Invariant: [`Coordinators`] owns nothing durable, and leads only groups whose replica on this node serves.

mod producer_expiry;
mod share_orders;
mod transactions;

use bytes::Bytes;
use kauri_protocol::error::ErrorCode;
use slog::Logger;

pub(crate) use self::transactions::joining::Write;
use self::{producer_expiry::ProducerExpiry, transactions::Transactions};
use crate::{
    cluster::Cluster,
    config::NodeConfig,
    coordinator::{
        AnyOutput, AnyReply, Coordinator, LeaderContext, Pace,
        batch::ENTRY_KIND,
        group::share::Order,
        runtime::{Caller, Runtime, Ticket},
        transaction::Reply,
    },
    ids::{GroupId, NodeId, RequestId, Waiter},
    metadata::{MetadataDelta, MetadataImage},
    network::Network,
    replicas::{Proposal, ProposalOrigin, Replicas},
    time::{Monotonic, Now, earliest},
    waits::{Event, Waits},
};

pub(crate) struct Coordinators {
    runtime: Runtime,
    pace: Pace,
    transactions: Transactions,
    producer_expiry: ProducerExpiry,
    share_orders: Vec<(GroupId, Order)>,
}

/// The parts of the node that [`Coordinators`] may read and call.
pub(crate) struct Host<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) logger: &'a Logger,
    pub(crate) waits: &'a mut Waits,
    pub(crate) network: &'a Network,
    pub(crate) replicas: &'a mut Replicas,
    pub(crate) cluster: &'a mut Cluster,
}

impl Host<'_> {
    fn leader_context<'a>(&'a self, now: Now, pace: &'a Pace) -> LeaderContext<'a> {
        let (agreed_wall, has_full_disk) = (self.network.agreed_wall(now), self.replicas.has_full_disk());
        let (config, image, replicas) = (self.config, self.cluster.image(), &*self.replicas);
        let image_as_of = self.cluster.controller_client().current_as_of(image.version());
        LeaderContext { now, agreed_wall, config, image, image_as_of, has_full_disk, replicas, pace }
    }
}

impl Coordinators {
    /// `incarnation` is unique to this process of the node.
    pub(crate) fn new(now: Now, config: &NodeConfig, incarnation: u64) -> Self {
        Self {
            runtime: Runtime::default(),
            pace: Pace::default(),
            share_orders: Vec::new(),
            transactions: Transactions::new(config.node, incarnation),
            producer_expiry: ProducerExpiry::new(now.monotonic, config.producer_id_expiration_check),
        }
    }

    /// Whether this node leads the partition, and has applied all of its earlier entries.
    pub(crate) fn coordinates(&self, partition: GroupId) -> bool {
        self.runtime.leads(partition)
    }

    /// The states of all partitions of this kind that this node leads.
    pub(crate) fn led_coordinators<'a, C: Coordinator>(&self, replicas: &'a Replicas) -> impl Iterator<Item = &'a C> {
        self.runtime.led_partitions().filter_map(|partition| replicas.coordinator(partition))
    }

    pub(crate) fn coordinator_leader<C: Coordinator>(&mut self, partition: GroupId) -> Option<&mut C::Leader> {
        self.runtime.leader::<C>(partition)
    }

    /// Proposes a command to a partition that this node coordinates. A client gets an [`Event::Coordinator`].
    pub(crate) fn submit<C: Coordinator>(
        &mut self,
        host: &mut Host<'_>,
        partition: GroupId,
        command: &C::Command,
        caller: Caller,
    ) {
        let full = self.runtime.submit::<C>(partition, command, caller);
        self.queue_entries(host, full);
        host.replicas.revisit(partition);
    }

    /// Starts coordinating a partition whose leader on this node has begun to serve.
    pub(crate) fn begin_coordinating(&mut self, host: &mut Host<'_>, now: Now, id: GroupId) {
        let Some(replica) = host.replicas.get(&id) else { return };
        let Some(state) = replica.machine.coordinator() else { return };
        let context = host.leader_context(now, &self.pace);
        self.runtime.lead(&context, id, replica.group.term(), state);
        self.transactions.coordinator_changed(id);
        self.wake_coordinator_requests(host.waits);
    }

    /// Tells the coordinators if the partitions that consumers could be assigned have changed.
    pub(crate) fn on_topics_changed(
        &mut self,
        now: Now,
        earlier: &MetadataImage,
        image: &MetadataImage,
        delta: &MetadataDelta,
    ) {
        // Without creations and deletions, a different count means that a topic has grown.
        if !delta.created.is_empty()
            || !delta.deleted.is_empty()
            || image.partition_count() != earlier.partition_count()
            || image.security().has_other_acls(earlier.security())
        {
            self.runtime.on_topics_changed(now.monotonic);
        }
    }

    pub(crate) fn poll(&mut self, host: &mut Host<'_>, now: Now) {
        if !self.runtime.is_due(now.monotonic) {
            return;
        }
        let context = host.leader_context(now, &self.pace);
        let state_of =
            |id| host.replicas[&id].machine.coordinator().expect("a coordinator's group has a coordinator state");
        let entries = self.runtime.poll(&context, state_of);
        self.queue_entries(host, entries);
        self.collect_share_orders(host, now);
    }

    fn wake_coordinator_requests(&mut self, waits: &mut Waits) {
        for (caller, outcome) in self.runtime.take_results() {
            self.respond_to(waits, caller, outcome);
        }
    }

    fn respond_to(&mut self, waits: &mut Waits, caller: Caller, outcome: Result<AnyReply, ErrorCode>) {
        match caller {
            Caller::Client(Waiter { request, part }) => {
                waits.notify(request, Event::Coordinator { part, outcome });
            }
            Caller::Node(node, call) => self.transactions.respond_for_coordinator(node, call, outcome),
            Caller::Nobody => {}
        }
    }

    fn queue_entries(&mut self, host: &mut Host<'_>, entries: Vec<(Ticket, Bytes)>) {
        for (ticket, data) in entries {
            let proposal = Proposal::new(ENTRY_KIND, data, ProposalOrigin::Coordinator(ticket));
            host.replicas.queue_proposal(host.network, ticket.partition, proposal);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        let own = earliest(self.transactions.next_deadline(), self.producer_expiry.next_deadline());
        earliest(own, self.runtime.next_deadline())
    }

    pub(crate) fn on_applied(&mut self, waits: &mut Waits, now: Now, id: GroupId, output: AnyOutput) {
        self.runtime.applied(now.monotonic, id, output);
        self.wake_coordinator_requests(waits);
        self.transactions.coordinator_changed(id);
    }

    pub(crate) fn on_proposal_failed(&mut self, waits: &mut Waits, ticket: Ticket) {
        self.runtime.fail(ticket);
        self.wake_coordinator_requests(waits);
    }

    /// Responds to the coordinator on `node` after its marker was applied or its proposal failed.
    pub(crate) fn on_marker_result(&mut self, node: NodeId, call: u64, result: Result<(), ErrorCode>) {
        self.transactions.respond(node, call, result.map(|()| Reply::Done));
    }

    pub(crate) fn resign(&mut self, waits: &mut Waits, id: GroupId) {
        self.runtime.resign(id);
        self.wake_coordinator_requests(waits);
    }

    pub(crate) fn forget(&mut self, request: RequestId) {
        self.runtime.forget(request);
    }

    pub(crate) fn assert_invariants(&self, replicas: &Replicas) {
        for id in self.runtime.led_partitions() {
            assert!(replicas.may_lead(id), "group {id} has an active coordinator, so it must be led here");
        }
        self.assert_joins();
    }

    pub(crate) fn pace(&self) -> &Pace {
        &self.pace
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    pub(crate) fn transactions(&self) -> &Transactions {
        &self.transactions
    }
}

//! A leader's work for requests: it prepares to serve, queues proposals and confirms reads.
//!
//! Invariant: a leader serves only after it has applied an entry of its own term.

use bytes::Bytes;
use kauri_protocol::error::ErrorCode;

use super::{
    Replicas,
    machine::Machine,
    proposals::Proposal,
    replica::{ProposalOrigin, Replica},
};
use crate::{
    command::{CommandHeader, StateMachine, WaiterToken},
    coordinator::batch,
    ids::{GroupId, ImageVersion, Offset, ProducerId, RequestId, Term, Waiter},
    metadata::{MetadataCommand, MetadataImage, commands::FormCluster, state::MetadataIntent},
    network::Network,
    partition::PartitionCommand,
    process::Process,
    replication::group::{ReadError, ReadToken},
    time::{Now, Wall},
    waits::{Event, Waits},
};

impl Replicas {
    /// Starts serving once the new leader has applied its own first entry. Returns whether it starts now.
    pub(crate) fn try_serve(
        &mut self,
        image: &MetadataImage,
        network: &Network,
        process: &Process,
        now: Now,
        id: GroupId,
    ) -> bool {
        let Some(replica) = self.replicas.get(&id) else { return false };
        let has_applied = replica.group.applied_is_current_term();
        if !replica.group.is_leader()
            || replica.is_serving()
            || !has_applied
            || !self.prepare_leader(image, network, process, now, id)
        {
            return false;
        }
        // A new leader checks with the coordinator before it adds to a transaction that is already open.
        let open = self.participant(id).map(|state| state.all_open()).unwrap_or_default();
        let replica = self.replicas.get_mut(&id).expect("a led group is hosted here");
        replica.inherited_transactions = open.iter().map(|open| open.producer.id).collect();
        replica.served_term = Some(replica.group.term());
        self.schedule.mark(id);
        true
    }

    /// Stops treating a producer's transaction as inherited, once the coordinator confirms it or it is no longer open.
    pub(crate) fn forget_inherited(&mut self, group: GroupId, producer: ProducerId) {
        self.replicas.get_mut(&group).expect("a led group is hosted here").inherited_transactions.remove(&producer);
    }

    /// Proposes the entries that a new leader needs to serve. Returns false if not ready; call again after apply.
    fn prepare_leader(
        &mut self,
        image: &MetadataImage,
        network: &Network,
        process: &Process,
        now: Now,
        id: GroupId,
    ) -> bool {
        let Some(replica) = self.replicas.get_mut(&id) else { return false };
        match &replica.machine {
            Machine::Metadata(state) => {
                let Some(cluster) = process.identity().cluster else { return false };
                let Some(intent) = state.on_leader().pop() else { return true };
                let command = match intent {
                    MetadataIntent::FormCluster => {
                        MetadataCommand::FormCluster(FormCluster { cluster, members: replica.creation.members.clone() })
                    }
                };
                if replica.configured.is_none() {
                    replica.configured = Some(ImageVersion(0));
                    self.propose_first(network, now, id, command.kind(), command.encode());
                }
                false
            }
            // After a cluster restart, a term of a lost log may be reused, so commit an entry that such a log cannot
            // contain. In the metadata group, node registrations serve this purpose.
            Machine::Coordinator(_) | Machine::Partition(_) if replica.group.needs_distinct_entry() => {
                if replica.group.applied() == replica.group.last_index() {
                    // Use a no-op command that is accepted even on a full disk.
                    let nothing = PartitionCommand::ExpireProducers { before: Wall(i64::MIN) };
                    let (kind, data) = match replica.partition() {
                        Some(_) => (nothing.kind(), nothing.into_data()),
                        None => (batch::ENTRY_KIND, Bytes::new()),
                    };
                    self.propose_first(network, now, id, kind, data);
                }
                false
            }
            Machine::Coordinator(_) => true,
            // The topic must be known, because its configuration is proposed before the first batch.
            Machine::Partition(_) => image.topic_of_group(id).is_some(),
        }
    }

    /// Proposes a command ahead of everything that waits for the group to serve.
    fn propose_first(&mut self, network: &Network, now: Now, id: GroupId, kind: u8, data: Bytes) {
        let stamp = network.wall(now);
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let header = CommandHeader {
            kind,
            level: replica.machine.level(),
            origin: replica.group.replica(),
            token: WaiterToken::NONE,
            stamp,
            correction: None,
            transaction: None,
            import: None,
        };
        if replica.group.propose(vec![(header.encode(), data)]).is_err() {
            // A leader transfer or too many unapplied entries block the proposal. Retry at the next tick.
            replica.configured = None;
            return;
        }
        self.schedule.mark(id);
    }

    /// Queues a command for a group that this node leads.
    pub(crate) fn queue_proposal(&mut self, network: &Network, group: GroupId, proposal: Proposal) {
        self.replicas.get_mut(&group).expect("a led group is hosted here").queue.push(proposal);
        self.report_proposed(network, group);
        self.schedule.mark(group);
    }

    /// Queues a small command ahead of all others. The caller [revisits](Self::revisit) the group when it suits.
    pub(crate) fn queue_first(&mut self, group: GroupId, proposal: Proposal) {
        self.replicas.get_mut(&group).expect("a led group is hosted here").queue.push_front(proposal);
    }

    /// Leaves all commands in their queues. Replication, apply and reads go on.
    pub(crate) fn pause_proposals(&mut self) {
        self.are_proposals_paused = true;
    }

    pub(crate) fn resume_proposals(&mut self) {
        self.are_proposals_paused = false;
        self.schedule.visit_active(&mut self.replicas, |_, replica| !replica.queue.is_empty());
    }

    pub(crate) fn are_proposals_paused(&self) -> bool {
        self.are_proposals_paused
    }

    pub(crate) fn propose_to_partition(
        &mut self,
        network: &Network,
        id: GroupId,
        command: PartitionCommand,
        owner: ProposalOrigin,
    ) {
        self.queue_proposal(network, id, Proposal::new(command.kind(), command.into_data(), owner));
    }

    /// Queues a command of the metadata group, which this node leads.
    pub(crate) fn propose_metadata(&mut self, command: MetadataCommand, owner: ProposalOrigin) {
        let replica = self.replicas.get_mut(&GroupId::METADATA).expect("the controller hosts the metadata group");
        replica.queue.push(Proposal::new(command.kind(), command.encode(), owner));
        self.schedule.mark(GroupId::METADATA);
    }

    /// Proposes a metadata command, for tests/simulated/cluster.
    #[cfg(feature = "simulation")]
    pub fn propose_in_test(&mut self, command: MetadataCommand) {
        self.propose_metadata(command, ProposalOrigin::Nobody);
    }

    /// Updates a group's count of proposed bytes. Call it when the group's queue, log or role may have changed.
    pub(crate) fn report_proposed(&mut self, network: &Network, group: GroupId) {
        // Exclude a group blocked by full disks: its bytes would fill the shared budget and stall other partitions.
        let counted = self.replicas.get(&group).filter(|replica| self.majority_has_room(network, replica));
        let bytes = counted.map_or(0, Replica::proposed_bytes);
        self.proposed_bytes.report(group, bytes);
    }

    /// Removes the queued proposals of a finished request, so that retries cannot grow the queue of a stalled group.
    pub(crate) fn withdraw(&mut self, request: RequestId) {
        for (group, replica) in self.replicas.iter_mut().filter(|(_, replica)| !replica.queue.is_empty()) {
            replica.queue.retain(|proposal| match proposal.owner {
                ProposalOrigin::Produce(waiter) => waiter.request != request,
                ProposalOrigin::Nobody
                | ProposalOrigin::Call(_)
                | ProposalOrigin::Liveness(_)
                | ProposalOrigin::Forwarded { .. }
                | ProposalOrigin::Marker { .. }
                | ProposalOrigin::ShareGroups(_)
                | ProposalOrigin::Cut(_)
                | ProposalOrigin::Coordinator(_) => true,
            });
            self.proposed_bytes.report(*group, replica.proposed_bytes());
        }
    }

    /// Removes the queued proposals of a disconnected client, but only if the proposal budget is exhausted.
    pub(crate) fn withdraw_if_over_budget(&mut self, request: RequestId) {
        if !self.proposed_bytes.has_room() {
            self.withdraw(request);
        }
    }

    /// Removes and returns the origin of the proposal with this token and term.
    pub(crate) fn take_origin(&mut self, id: GroupId, token: WaiterToken, term: Term) -> Option<ProposalOrigin> {
        let replica = self.replicas.get_mut(&id)?;
        let proposed = replica.proposed.get(&token).filter(|proposed| proposed.term == term)?;
        let owner = proposed.owner;
        replica.proposed.remove(&token);
        Some(owner)
    }

    /// Confirms leadership with a read index request. The waiter then gets a high watermark at least that recent.
    pub(crate) fn confirm(&mut self, group: GroupId, waiter: Waiter) -> Result<(), ErrorCode> {
        if !self.replicas.contains_key(&group) {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        let token = self.read_index(group).map_err(|error| match error {
            ReadError::NotLeader { .. } => ErrorCode::NotLeaderOrFollower,
            ReadError::Busy => ErrorCode::OffsetNotAvailable,
        })?;
        self.replicas.get_mut(&group).expect("a led group is hosted here").confirming.insert(token, waiter);
        Ok(())
    }

    /// Starts a read index request. The group's output reports the token when it succeeds or fails.
    pub(crate) fn read_index(&mut self, id: GroupId) -> Result<ReadToken, ReadError> {
        self.last_read_token += 1;
        let token = ReadToken(self.last_read_token);
        self.replicas.get_mut(&id).expect("a led group is hosted here").group.read_index(token)?;
        self.schedule.mark(id);
        Ok(token)
    }

    pub(crate) fn finish_confirmation(&mut self, waits: &mut Waits, id: GroupId, token: ReadToken, is_confirmed: bool) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let Some(waiter) = replica.confirming.remove(&token) else { return };
        // A coordinator has no high watermark; only the confirmation matters.
        let end = replica.partition().map_or_else(Offset::default, |partition| partition.state.next_offset());
        let result = if is_confirmed { Ok(end) } else { Err(ErrorCode::NotLeaderOrFollower) };
        waits.notify(waiter.request, Event::Confirmed { part: waiter.part, result });
    }

    pub(crate) fn fail_confirmations(&mut self, waits: &mut Waits, id: GroupId, error: ErrorCode) {
        let replica = self.replicas.get_mut(&id).expect("a group with pending reads is hosted here");
        for Waiter { request, part } in std::mem::take(&mut replica.confirming).into_values() {
            waits.notify(request, Event::Confirmed { part, result: Err(error) });
        }
    }

    /// See [`Replica::take_failed`].
    pub(crate) fn take_failed_proposals(&mut self, id: GroupId) -> Vec<(ProposalOrigin, bool)> {
        self.replicas.get_mut(&id).map(Replica::take_failed).unwrap_or_default()
    }

    /// See [`Replica::take_all`].
    pub(crate) fn take_all_proposals(&mut self, id: GroupId) -> Vec<(ProposalOrigin, bool)> {
        self.replicas.get_mut(&id).map(Replica::take_all).unwrap_or_default()
    }
}

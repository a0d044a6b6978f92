//! Connects the runtime of coordinators to this node's Raft groups and requests. Knows no particular coordinator.

use bytes::Bytes;
use kauri_protocol::error::ErrorCode;

use super::{Broker, Event, proposals::Proposal, replica::ProposalOrigin};
use crate::{
    coordinator,
    coordinator::{
        Coordinator, LeaderContext,
        batch::ENTRY_KIND,
        runtime::{Runtime, Ticket},
    },
    ids::{GroupId, LeaderEpoch, Waiter},
    time::Now,
};

impl Broker {
    /// The partition that holds a key, if this node coordinates it.
    ///
    /// # Errors
    ///
    /// The codes that make clients look for the coordinator again, or wait for it.
    pub(crate) fn coordinated<C: Coordinator>(&self, key: &str) -> Result<GroupId, ErrorCode> {
        let partition = coordinator::partition_for::<C>(&self.image, key).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        self.check_led(partition, LeaderEpoch::UNKNOWN).map_err(|refusal| match refusal.error {
            ErrorCode::OffsetNotAvailable => ErrorCode::CoordinatorLoadInProgress,
            _ => ErrorCode::NotCoordinator,
        })?;
        if self.coordinators.leads(partition) { Ok(partition) } else { Err(ErrorCode::CoordinatorLoadInProgress) }
    }

    /// The same for commands that make the state larger. Clients retry those while disks are full.
    pub(crate) fn coordinated_with_room<C: Coordinator>(&self, key: &str) -> Result<GroupId, ErrorCode> {
        let partition = self.coordinated::<C>(key)?;
        let has_room = !self.has_full_disk() && self.majority_has_room(&self.replicas[&partition]);
        if has_room { Ok(partition) } else { Err(ErrorCode::CoordinatorNotAvailable) }
    }

    /// The applied state of a partition.
    pub(crate) fn coordinator<C: Coordinator>(&self, partition: GroupId) -> Option<&C> {
        self.replicas.get(&partition)?.machine.coordinator()?.of()
    }

    /// The states of all partitions of this kind that this node leads.
    pub(crate) fn led_coordinators<C: Coordinator>(&self) -> impl Iterator<Item = &C> {
        self.coordinators.led_partitions().filter_map(|partition| self.coordinator(partition))
    }

    pub(crate) fn coordinator_leader<C: Coordinator>(&mut self, partition: GroupId) -> Option<&mut C::Leader> {
        self.coordinators.leader::<C>(partition)
    }

    /// Proposes a command to a partition that [`Broker::coordinated`] named. An [`Event::Coordinator`] follows.
    pub(crate) fn submit<C: Coordinator>(&mut self, partition: GroupId, command: &C::Command, waiter: Waiter) {
        let full = self.coordinators.submit::<C>(partition, command, waiter);
        self.queue_entries(full);
        self.mark(partition);
    }

    /// This node leads the group and serves it.
    pub(super) fn begin_coordinating(&mut self, now: Now, id: GroupId) {
        let Some(replica) = self.replicas.get(&id) else { return };
        let Some(state) = replica.machine.coordinator() else { return };
        let context =
            LeaderContext { now, agreed_wall: self.peers.agreed_wall(now), config: &self.config, image: &self.image };
        self.coordinators.lead(&context, id, replica.group.term(), state);
        self.wake_coordinator_requests();
    }

    pub(super) fn advance_coordinators(&mut self, now: Now) {
        if !self.coordinators.is_due(now.monotonic) {
            return;
        }
        let context =
            LeaderContext { now, agreed_wall: self.peers.agreed_wall(now), config: &self.config, image: &self.image };
        let state_of = |id| self.replicas[&id].machine.coordinator().expect("the runtime leads coordinators only");
        let entries = self.coordinators.poll(&context, state_of);
        self.queue_entries(entries);
    }

    /// Tells the runtime something that may complete requests.
    pub(super) fn tell_coordinators(&mut self, tell: impl FnOnce(&mut Runtime)) {
        tell(&mut self.coordinators);
        self.wake_coordinator_requests();
    }

    fn wake_coordinator_requests(&mut self) {
        for (Waiter { request, part }, outcome) in self.coordinators.take_results() {
            self.events.push_back((request, Event::Coordinator { part, outcome }));
        }
    }

    fn queue_entries(&mut self, entries: Vec<(Ticket, Bytes)>) {
        for (ticket, data) in entries {
            let replica = self.replicas.get_mut(&ticket.partition).expect("a replica that goes is not led any more");
            replica.queue.push(Proposal {
                kind: ENTRY_KIND,
                data,
                correction: None,
                owner: ProposalOrigin::Coordinator(ticket),
            });
            self.report_proposed(ticket.partition);
            self.mark(ticket.partition);
        }
    }
}

//! Connects the runtime of coordinators to this node's Raft groups and requests. Knows no particular coordinator.

use bytes::Bytes;
use kauri_protocol::error::ErrorCode;

use super::{Broker, Event, proposals::Proposal, replica::ProposalOrigin};
use crate::{
    coordinator,
    coordinator::{
        AnyReply, Coordinator, LeaderContext,
        batch::ENTRY_KIND,
        runtime::{Caller, Runtime, Ticket},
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
        self.check_coordinator_room(partition).map(|()| partition)
    }

    pub(super) fn check_coordinator_room(&self, partition: GroupId) -> Result<(), ErrorCode> {
        let has_room = !self.has_full_disk() && self.majority_has_room(&self.replicas[&partition]);
        if has_room { Ok(()) } else { Err(ErrorCode::CoordinatorNotAvailable) }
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
        self.submit_for::<C>(partition, command, Caller::Client(waiter));
    }

    pub(super) fn submit_for<C: Coordinator>(&mut self, partition: GroupId, command: &C::Command, caller: Caller) {
        let full = self.coordinators.submit::<C>(partition, command, caller);
        self.queue_entries(full);
        self.schedule.mark(partition);
    }

    /// This node leads the group and serves it.
    pub(super) fn begin_coordinating(&mut self, now: Now, id: GroupId) {
        let Some(replica) = self.replicas.get(&id) else { return };
        let Some(state) = replica.machine.coordinator() else { return };
        let context = LeaderContext {
            now,
            agreed_wall: self.peers.agreed_wall(now),
            config: &self.config,
            image: &self.image,
            has_full_disk: self.has_full_disk(),
        };
        self.coordinators.lead(&context, id, replica.group.term(), state);
        self.transactions.coordinator_changed(id);
        self.wake_coordinator_requests();
    }

    pub(super) fn advance_coordinators(&mut self, now: Now) {
        if !self.coordinators.is_due(now.monotonic) {
            return;
        }
        let context = LeaderContext {
            now,
            agreed_wall: self.peers.agreed_wall(now),
            config: &self.config,
            image: &self.image,
            has_full_disk: self.has_full_disk(),
        };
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
        for (caller, outcome) in self.coordinators.take_results() {
            self.tell_caller(caller, outcome);
        }
    }

    pub(super) fn tell_caller(&mut self, caller: Caller, outcome: Result<AnyReply, ErrorCode>) {
        match caller {
            Caller::Client(Waiter { request, part }) => {
                self.waits.notify(request, Event::Coordinator { part, outcome });
            }
            Caller::Node(node, call) => self.transactions.respond_for_coordinator(node, call, outcome),
            Caller::Nobody => {}
        }
    }

    fn queue_entries(&mut self, entries: Vec<(Ticket, Bytes)>) {
        for (ticket, data) in entries {
            self.queue_proposal(ticket.partition, Proposal::new(ENTRY_KIND, data, ProposalOrigin::Coordinator(ticket)));
        }
    }
}

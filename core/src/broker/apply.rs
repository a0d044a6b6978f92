//! Hands committed entries to state machines, and what comes of them to whoever waits.

use slog::error;

use super::{
    Broker, Event,
    controller_client::calls::Forwarded,
    machine::{Applied, ApplyFailure, PoisonEntry},
    replica::ProposalOrigin,
    traffic_meter::Flow,
};
use crate::{
    command::{Entry, WaiterToken},
    coordinator::transaction::Reply,
    ids::{GroupId, Term},
    time::Now,
};

impl Broker {
    pub(super) fn apply(&mut self, now: Now, id: GroupId, entry: &Entry) -> Result<(), PoisonEntry> {
        let Some(replica) = self.replicas.get_mut(&id) else { return Ok(()) };
        let poison = self.config.poison.as_ref();
        let applied = match self.logs.appending(replica, |replica| replica.machine.apply(now, entry, poison)) {
            Ok(applied) => applied,
            Err(ApplyFailure::PoisonEntry(poisonous)) => return Err(poisonous),
            Err(ApplyFailure::Exit(exit)) => {
                error!(self.logger, "a partition's files differ from its log"; "group" => id.0, "reason" => %exit);
                self.exit.get_or_insert(exit);
                return Ok(());
            }
        };
        let own = replica.group.replica();
        if id != GroupId::METADATA && entry.header.token != WaiterToken::NONE {
            self.transfers.note_client_write();
        }
        match applied {
            Applied::Metadata(out) => {
                self.image_moved = true;
                for response in out.responses {
                    if response.origin != own {
                        continue;
                    }
                    match self.take_origin(id, response.token, response.term) {
                        Some(ProposalOrigin::Call(call)) => {
                            // The image that callers see is the state's own from the next step of this turn on.
                            let version = response.response.version;
                            self.controller_client.on_result(call, Forwarded::Applied(response.response), version);
                        }
                        Some(ProposalOrigin::Forwarded { node, call }) => {
                            self.controller.respond(node, call, Forwarded::Applied(response.response));
                        }
                        Some(ProposalOrigin::Liveness(node)) => self.liveness_settled(node),
                        Some(
                            ProposalOrigin::Produce(_)
                            | ProposalOrigin::Coordinator(_)
                            | ProposalOrigin::Marker { .. }
                            | ProposalOrigin::Nobody,
                        )
                        | None => {}
                    }
                }
            }
            Applied::Coordinator(out) => {
                self.take_origin(id, entry.header.token, entry.term);
                self.tell_coordinators(|runtime| runtime.applied(now.monotonic, id, out));
                self.transactions.coordinator_changed(id);
            }
            Applied::Partition(out) => {
                self.waits.wake(id);
                self.with_logs(|logs, host| logs.applied(host, now.monotonic, id));
                for response in out.responses {
                    if response.origin != own {
                        continue;
                    }
                    match self.take_origin(id, response.token, response.term) {
                        Some(ProposalOrigin::Produce(waiter)) => {
                            self.traffic_meter.count(id, Flow::Produced, entry.data.len());
                            let event = Event::Appended { part: waiter.part, outcome: response.response };
                            self.waits.notify(waiter.request, event);
                        }
                        Some(ProposalOrigin::Marker { node, call }) => {
                            self.transactions.respond(node, call, Ok(Reply::Done));
                        }
                        _ => {}
                    }
                }
            }
        }
        Ok(())
    }

    /// Whoever waits for this very command: same token, same term.
    fn take_origin(&mut self, id: GroupId, token: WaiterToken, term: Term) -> Option<ProposalOrigin> {
        let replica = self.replicas.get_mut(&id)?;
        let proposed = replica.proposed.get(&token).filter(|proposed| proposed.term == term)?;
        let owner = proposed.owner;
        replica.proposed.remove(&token);
        Some(owner)
    }
}

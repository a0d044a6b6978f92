//! Transaction markers that only this node can delay, for the simulator's checks. Never used for decisions.
//!
//! Reads only the replicated states and the Raft groups, independently of the code that sends markers.

use crate::{
    broker::Broker,
    coordinator::transaction::{Phase, TransactionsState},
    ids::{GroupId, ProducerId, Term},
    participant::Participant,
    replicas::Replica,
};

/// A transaction that is decided, and still open in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AwaitedMarker {
    /// The groups of the partition and of the coordinator, each with the term in which this node leads it.
    pub partition: (GroupId, Term),
    pub coordinator: (GroupId, Term),
    pub producer: ProducerId,
    pub number: u64,
}

/// Pending markers whose coordinator and partition are led here, if the partition takes proposals and is fully applied.
pub(crate) fn awaited_markers(broker: &Broker) -> Vec<AwaitedMarker> {
    let mut awaited = Vec::new();
    for (id, replica) in broker.replicas.iter() {
        let Some(partition) = replica.partition().filter(|_| replica.is_serving()) else { continue };
        for open in partition.state.transactions().all_open() {
            let (producer, number) = (open.producer.id, open.tag.number);
            if let Some(term) = term_if_decided(broker, open.tag.coordinator, producer, number)
                && is_ready_for_marker(broker, *id, replica)
            {
                let (partition, coordinator) = ((*id, replica.group.term()), (open.tag.coordinator, term));
                awaited.push(AwaitedMarker { partition, coordinator, producer, number });
            }
        }
    }
    awaited
}

/// The term in which this node leads the coordinator, if the transaction is decided but not complete.
fn term_if_decided(broker: &Broker, coordinator: GroupId, producer: ProducerId, number: u64) -> Option<Term> {
    let term = broker.replicas.led_term(coordinator).filter(|_| broker.coordinators.runtime().leads(coordinator))?;
    let is_match = |phase| matches!(phase, Phase::Ending(it) if (it.producer.id, it.number) == (producer, number));
    broker
        .replicas
        .coordinator::<TransactionsState>(coordinator)?
        .iter()
        .any(|(_, known)| is_match(known.phase))
        .then_some(term)
}

fn is_ready_for_marker(broker: &Broker, id: GroupId, replica: &Replica) -> bool {
    !broker.process.is_halted()
        && !replica.is_paused()
        && replica.group.accepts_proposals()
        && replica.group.applied() == replica.group.last_index()
        && broker.cluster.leader_of(&broker.replicas, id).is_some_and(|leader| leader.node == broker.config.node)
}

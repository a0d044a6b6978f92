//! Rejects delayed duplicates of transactional requests.
//!
//! A client times out, closes its connection and repeats the request on a new one. If the first copy arrives
//! afterwards, it acts on the producer's next transaction (KAFKA-17754). So a leader remembers each producer's
//! connection. It refuses a request on any other connection with a retriable error, and moves to that connection when a
//! refused request comes again. A late copy is never retried, because its connection is closed.
//!
//! kafkajs does not repeat EndTxn, so a transaction coordinator skips the refusal if the request cannot be such a copy:
//! see [`TrackedProducer::rules_out_late_copy`].
//!
//! Invariant: forgetting a connection costs its producer one retry, and never admits a late copy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kauri_protocol::api::ApiKey;

use crate::{
    coordinator::transaction::{TransactionalId, TransactionsState},
    coordinators::Coordinators,
    ids::{ConnectionId, GroupId, ProducerEpoch, ProducerId, Term},
    limits::{PRODUCER_BATCHES, PRODUCERS_MAX, TRANSACTIONAL_ID_BYTES_MAX},
    participant::ProducerIdentity,
    replicas::{Machine, Replicas},
    session::RequestContext,
    time::Monotonic,
};

/// Each producer's connection, in two generations. When `recent` is full it replaces `older`, so a flood of forged
/// producer ids evicts only idle producers.
#[derive(Debug, Default)]
pub(super) struct ProducerConnections {
    recent: BTreeMap<Key, TrackedProducer>,
    older: BTreeMap<Key, TrackedProducer>,
    /// Connections that had a request admitted and are not closed yet.
    open: BTreeSet<ConnectionId>,
}

/// The key includes the transactional id because ACLs protect it, whereas any client can send any producer id.
type Key = (GroupId, ProducerId, TransactionalId);

#[derive(Debug)]
struct TrackedProducer {
    term: Term,
    epoch: ProducerEpoch,
    /// The last admitted request.
    last: Option<Attempt>,
    /// An EndTxn was admitted, but may not be applied to the coordinator's state yet.
    has_ended: bool,
    /// The correlation ids of the admitted requests have only grown.
    is_numbered_in_order: bool,
    /// The fingerprints refused since the last admitted request, all from one connection.
    refused: VecDeque<(ConnectionId, u64)>,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    api: ApiKey,
    connection: ConnectionId,
    connected: Monotonic,
    started: Monotonic,
    correlation: i32,
    /// Equal for all retries of a request.
    fingerprint: u64,
}

impl TrackedProducer {
    /// Whether a request to a transaction coordinator is certainly not a delayed duplicate from an earlier transaction.
    ///
    /// That holds if the epoch has no earlier transaction, or if the producer reconnected and sent this request after
    /// the last admitted one. A newer connection is no proof, because a proxy or packet loss can delay a connection and
    /// its first request. So the correlation id must also be higher: a delayed request has an old id, or a low one if
    /// its client counts per connection.
    fn rules_out_late_copy(&self, attempt: &Attempt, is_new: bool, open: &BTreeSet<ConnectionId>) -> bool {
        let follows = |last: Attempt| {
            !open.contains(&last.connection)
                && last.started < attempt.connected
                && last.correlation < attempt.correlation
        };
        matches!(attempt.api, ApiKey::AddPartitionsToTxn | ApiKey::AddOffsetsToTxn | ApiKey::EndTxn)
            && (is_new && !self.has_ended || self.is_numbered_in_order && self.last.is_some_and(follows))
    }
}

impl ProducerConnections {
    /// Whether a request may run. `is_new`: the group's state shows no earlier transaction in this epoch.
    fn admits(
        &mut self,
        group: GroupId,
        term: Term,
        (id, producer): (&str, ProducerIdentity),
        is_new: bool,
        attempt: Attempt,
    ) -> bool {
        if id.len() > TRANSACTIONAL_ID_BYTES_MAX {
            // No need to track this producer: the coordinator refuses its transactional id anyway.
            return true;
        }
        let (key, connection) = ((group, producer.id, id.into()), attempt.connection);
        if self.recent.len() >= PRODUCERS_MAX / 2 {
            self.older = std::mem::take(&mut self.recent);
        }
        let new = || TrackedProducer {
            term,
            epoch: producer.epoch,
            last: None,
            has_ended: false,
            is_numbered_in_order: true,
            refused: VecDeque::new(),
        };
        let known = self.recent.entry(key).or_insert_with_key(|key| self.older.remove(key).unwrap_or_else(new));
        if known.term != term || known.epoch < producer.epoch {
            *known = new();
        }
        if producer.epoch < known.epoch {
            // A request with an old epoch is fenced anyway.
            return true;
        }
        if known.last.map_or(is_new && known.refused.is_empty(), |last| last.connection == connection)
            || known.refused.contains(&(connection, attempt.fingerprint))
            || known.rules_out_late_copy(&attempt, is_new, &self.open)
        {
            known.is_numbered_in_order &= known.last.is_none_or(|last| last.correlation < attempt.correlation);
            known.has_ended |= attempt.api == ApiKey::EndTxn;
            known.last = Some(attempt);
            self.open.insert(connection);
            known.refused.clear();
            return true;
        }
        sometimes!(ConnectionChallenged);
        known.refused.retain(|refused| refused.0 == connection);
        if known.refused.len() == 2 * PRODUCER_BATCHES {
            known.refused.pop_front();
        }
        known.refused.push_back((connection, attempt.fingerprint));
        false
    }
}

impl Coordinators {
    /// Whether a request to a group that this node leads may run. If not, the handler responds with a retriable error.
    pub(crate) fn admits_request(
        &mut self,
        replicas: &Replicas,
        group: GroupId,
        id: &str,
        producer: ProducerIdentity,
        context: &RequestContext,
        fingerprint: u64,
    ) -> bool {
        let replica = &replicas[&group];
        let has_seen = match (&replica.machine, replicas.participant(group)) {
            (Machine::Partition(partition), _) if partition.state.has_producer(producer) => true,
            (_, Some(state)) => {
                state.open_of(producer.id).is_some_and(|open| open.producer == producer)
                    // From transaction version 2 on, a marker has the epoch of the next transaction.
                    || state.last_marker(producer.id).is_some_and(|marker| marker.producer == producer && !marker.fences)
            }
            (_, None) => {
                let known = replicas.coordinator::<TransactionsState>(group).and_then(|state| state.get(id));
                known.is_none_or(|known| known.shares_epoch)
            }
        };
        let &RequestContext { api, started, correlation, .. } = context;
        let (connection, connected) = (context.id.connection, context.client.connected);
        let attempt = Attempt { api, connection, connected, started, correlation, fingerprint };
        let is_new = !has_seen && replica.is_serving();
        self.transactions.connections.admits(group, replica.group.term(), (id, producer), is_new, attempt)
    }

    pub(crate) fn producer_connection_closed(&mut self, connection: ConnectionId) {
        self.transactions.connections.open.remove(&connection);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn produce(connection: u64, fingerprint: u64) -> Attempt {
        let (connected, started, correlation) = Default::default();
        Attempt {
            api: ApiKey::Produce,
            connection: ConnectionId(connection),
            connected,
            started,
            correlation,
            fingerprint,
        }
    }

    /// Whether each (term, epoch, connection, request) is admitted. Only epoch 0 has earlier transactions.
    fn admitted<const N: usize>(requests: [(u64, i16, u64, u64); N]) -> [bool; N] {
        let mut connections = ProducerConnections::default();
        requests.map(|(term, epoch, connection, request)| {
            let producer = ProducerIdentity::new(1, epoch);
            connections.admits(GroupId(1), Term(term), ("t", producer), epoch > 0, produce(connection, request))
        })
    }

    #[test]
    fn a_producer_moves_to_a_connection_by_repeating_a_request_there() {
        let requests =
            [(1, 1, 7, 0), (1, 1, 8, 1), (1, 1, 8, 2), (1, 1, 8, 1), (1, 1, 8, 2), (1, 1, 7, 1), (1, 1, 7, 2)];
        assert_eq!(admitted(requests), [true, false, false, true, true, false, false]);
    }

    #[test]
    fn forged_producers_do_not_evict_one_that_retries() {
        let mut connections = ProducerConnections::default();
        let mut admits = |group, id, producer: usize| {
            let producer = ProducerIdentity::new(producer.try_into().unwrap(), 0);
            connections.admits(GroupId(group), Term(1), (id, producer), false, produce(group, 0))
        };
        assert!((0..PRODUCERS_MAX - 1).all(|producer| !admits(2, "forger", producer)));
        assert!(!admits(1, "t", 0));
        assert!((0..1000).all(|producer| !admits(3, "forger", producer)));
        assert!(admits(1, "t", 0));
    }

    #[test]
    fn a_late_retry_is_refused_after_the_producer_changed_connections() {
        assert_eq!(admitted([(1, 0, 7, 1), (1, 0, 8, 1), (1, 0, 8, 1), (1, 0, 7, 1)]), [false, false, true, false]);
    }

    #[test]
    fn a_new_term_forgets_connections_and_a_new_epoch_accepts_any() {
        assert_eq!(admitted([(1, 0, 7, 1), (1, 0, 7, 1), (2, 0, 7, 2), (2, 1, 9, 3)]), [false, true, false, true]);
    }
}

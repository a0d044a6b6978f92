//! The fetch session with one broker (KIP-227): after a first full request only what changed is sent.
//!
//! Invariant: `known` equals the broker's session state, because a failed request ends the session.

use std::collections::BTreeMap;

use kauri_protocol::{
    messages::{
        FetchRequest,
        fetch::{FetchPartition, FetchTopic, ForgottenTopic},
    },
    wire::{Str, Uuid},
};

pub(super) type TopicPartition = (Str, i32);

/// The fetch parameters of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FetchParameters {
    /// Replaces the topic name in newer versions of Fetch (KIP-516).
    pub(super) topic_id: Uuid,
    pub(super) offset: i64,
    pub(super) leader_epoch: i32,
    pub(super) bytes_max: i32,
}

#[derive(Debug, Default)]
pub(super) struct FetchSession {
    /// 0 until the broker has created a session.
    id: i32,
    /// The epoch of the next request; 0 requests a new session.
    epoch: i32,
    known: BTreeMap<TopicPartition, FetchParameters>,
}

impl FetchSession {
    /// Adds the changed and the forgotten partitions to the request.
    pub(super) fn fill(&mut self, request: &mut FetchRequest, requested: &BTreeMap<TopicPartition, FetchParameters>) {
        request.session_id = self.id;
        request.session_epoch = self.epoch;
        if self.epoch == 0 {
            self.known.clear();
        }
        let mut topics: BTreeMap<(&Str, Uuid), Vec<FetchPartition>> = BTreeMap::new();
        for (key, parameters) in requested {
            match self.known.get_mut(key) {
                Some(known) if known == parameters => continue,
                Some(known) if known.topic_id != parameters.topic_id => {
                    // The topic was deleted and created again. That is rare enough to start a new session.
                    self.end();
                    return self.fill(request, requested);
                }
                Some(known) => *known = *parameters,
                None => {
                    self.known.insert(key.clone(), *parameters);
                }
            }
            topics.entry((&key.0, parameters.topic_id)).or_default().push(FetchPartition {
                partition: key.1,
                current_leader_epoch: parameters.leader_epoch,
                fetch_offset: parameters.offset,
                partition_max_bytes: parameters.bytes_max,
                ..Default::default()
            });
        }
        let mut forgotten: BTreeMap<(Str, Uuid), Vec<i32>> = BTreeMap::new();
        self.known.retain(|key, known| {
            let is_wanted = requested.contains_key(key);
            if !is_wanted {
                forgotten.entry((key.0.clone(), known.topic_id)).or_default().push(key.1);
            }
            is_wanted
        });
        let topics = topics.into_iter().map(|((topic, topic_id), partitions)| {
            let topic = topic.clone();
            FetchTopic { topic, topic_id, partitions }
        });
        request.topics = topics.collect();
        let forgotten =
            forgotten.into_iter().map(|((topic, topic_id), partitions)| ForgottenTopic { topic, topic_id, partitions });
        request.forgotten_topics_data = forgotten.collect();
    }

    /// Makes sure that the next response names this partition. An incremental one omits it if nothing has changed, so
    /// the next request replaces a session that has it.
    pub(super) fn require_response(&mut self, partition: &TopicPartition) {
        if self.known.contains_key(partition) {
            self.epoch = 0;
        }
    }

    /// Handles a successful response.
    pub(super) fn advance(&mut self, session_id: i32) {
        if session_id == 0 {
            self.end();
        } else {
            self.id = session_id;
            self.epoch = self.epoch.checked_add(1).unwrap_or(1);
        }
    }

    /// The next request starts another session.
    pub(super) fn end(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requested(offsets: &[(i32, i64)]) -> BTreeMap<TopicPartition, FetchParameters> {
        let parameters = |offset| FetchParameters { topic_id: Uuid([1; 16]), offset, leader_epoch: 1, bytes_max: 100 };
        offsets.iter().map(|&(partition, offset)| ((Str::from("t"), partition), parameters(offset))).collect()
    }

    fn sent(session: &mut FetchSession, offsets: &[(i32, i64)]) -> (i32, i32, Vec<(i32, i64)>, Vec<i32>) {
        let mut request = FetchRequest::default();
        session.fill(&mut request, &requested(offsets));
        let partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
        let forgotten = request.forgotten_topics_data.iter().flat_map(|topic| topic.partitions.clone());
        let partitions = partitions.map(|partition| (partition.partition, partition.fetch_offset)).collect();
        (request.session_id, request.session_epoch, partitions, forgotten.collect())
    }

    #[test]
    fn only_changes_are_sent_within_a_session() {
        let mut session = FetchSession::default();
        assert_eq!(sent(&mut session, &[(0, 5), (1, 5)]), (0, 0, vec![(0, 5), (1, 5)], vec![]));
        session.advance(9);
        assert_eq!(sent(&mut session, &[(0, 7), (1, 5)]), (9, 1, vec![(0, 7)], vec![]));
        session.advance(9);
        assert_eq!(sent(&mut session, &[(1, 5)]), (9, 2, vec![], vec![0]));
        session.advance(9);
        assert_eq!(sent(&mut session, &[(0, 8), (1, 5)]), (9, 3, vec![(0, 8)], vec![]));
        session.end();
        assert_eq!(sent(&mut session, &[(0, 8), (1, 5)]), (0, 0, vec![(0, 8), (1, 5)], vec![]));
    }

    #[test]
    fn a_recreated_topic_starts_a_new_session() {
        let mut session = FetchSession::default();
        sent(&mut session, &[(0, 5), (1, 5)]);
        session.advance(9);
        let mut again = requested(&[(0, 5), (1, 5)]);
        for parameters in again.values_mut() {
            parameters.topic_id = Uuid([2; 16]);
        }
        let mut request = FetchRequest::default();
        session.fill(&mut request, &again);
        assert_eq!((request.session_id, request.session_epoch), (0, 0));
        assert_eq!((request.topics[0].topic_id, request.topics[0].partitions.len()), (Uuid([2; 16]), 2));
        assert!(request.forgotten_topics_data.is_empty());
    }

    #[test]
    fn a_broker_that_gives_no_session_gets_full_requests() {
        let mut session = FetchSession::default();
        for _ in 0..2 {
            assert_eq!(sent(&mut session, &[(0, 5)]), (0, 0, vec![(0, 5)], vec![]));
            session.advance(0);
        }
        assert_eq!(sent(&mut session, &[]), (0, 0, vec![], vec![]));
    }
}

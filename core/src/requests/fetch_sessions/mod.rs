//! Incremental fetch sessions (KIP-227): requests and responses list only the partitions that changed.
//!
//! Invariant: a session's epoch advances by one with each request, so that a lost or repeated request is noticed; the
//! number of sessions, of partitions in them and of bytes in their names is bounded, and the least recently used
//! session is evicted. Losing a session is always safe: the client starts another with a full request.

pub(super) mod topic;

use std::{collections::BTreeMap, sync::Arc};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        FetchRequest,
        fetch::{FetchPartition, FetchPartitionData},
        leader::LeaderIdAndEpoch,
    },
};

use self::topic::TopicKey;
use crate::{
    ids::{GroupId, PartitionIndex},
    metadata::MetadataImage,
    resources::Resources,
    rng::Rng,
    time::Monotonic,
};

/// The session epoch of a request that uses no session, or closes one.
const NO_SESSION: i32 = -1;
/// The session epoch of a request that creates a session.
const FIRST: i32 = 0;

/// A session unused for this long may be evicted in favour of a new one, as in Kafka.
const EVICTABLE_AFTER: std::time::Duration = std::time::Duration::from_secs(120);

/// The limit on the mean topic name length in a full cache. It bounds the size of responses.
const MEAN_NAME_BYTES_MAX: usize = 83;

pub(crate) type PartitionKey = (TopicKey, i32);

/// High watermark, last stable offset and log start offset.
type PartitionOffsets = (i64, i64, i64);

/// A partition's error and leader hint, as sent to the client.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Failure {
    pub(crate) error: ErrorCode,
    pub(crate) leader: LeaderIdAndEpoch,
}

impl Failure {
    pub(crate) fn of(response: &FetchPartitionData) -> Option<Self> {
        response
            .error_code
            .is_error()
            .then(|| Self { error: response.error_code, leader: response.current_leader.clone() })
    }
}

/// One partition to fetch from.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) key: PartitionKey,
    pub(crate) offset: i64,
    pub(crate) leader_epoch: i32,
    pub(crate) bytes_max: i32,
    /// The error that the client already received for this position.
    pub(crate) last_sent: Option<Failure>,
}

impl Target {
    pub(crate) fn group(&self, image: &MetadataImage) -> Result<GroupId, ErrorCode> {
        let partition = self.key.0.find(image)?.partition(PartitionIndex(self.key.1));
        partition.map(|partition| partition.group).ok_or(ErrorCode::UnknownTopicOrPartition)
    }
}

/// How a fetch uses sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Session {
    /// No session: the response lists every partition.
    None,
    /// A new session: the response lists every partition and the session id.
    Created(i32),
    /// An existing session: the response lists only changed partitions.
    Incremental(i32),
}

/// The sessions of all consumers of a node.
#[derive(Debug)]
pub(crate) struct FetchSessions {
    sessions: BTreeMap<i32, State>,
    /// The id of the newest session. It starts at a random value: after a restart, a consumer could otherwise continue
    /// in another consumer's session with the same id, and skip records.
    last_id: i32,
    size: Size,
    size_max: Size,
    sessions_max: usize,
    /// No session can be evicted before this time, so a full cache is not searched for every request.
    none_idle_until: Monotonic,
}

/// The memory use of sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Size {
    partitions: usize,
    /// The bytes of topic names, counted once per partition.
    name_bytes: usize,
}

impl Size {
    fn of(targets: &[Target]) -> Self {
        let name_bytes = targets.iter().map(|target| target.key.0.bytes()).sum();
        Self { partitions: targets.len(), name_bytes }
    }

    fn add(&mut self, other: Self) {
        self.partitions += other.partitions;
        self.name_bytes += other.name_bytes;
    }

    fn subtract(&mut self, other: Self) {
        self.partitions -= other.partitions;
        self.name_bytes -= other.name_bytes;
    }

    fn exceeds(self, max: Self) -> bool {
        self.partitions > max.partitions || self.name_bytes > max.name_bytes
    }
}

#[derive(Debug)]
struct State {
    /// The user that created the session, if logged in.
    owner: Option<Arc<str>>,
    /// Whether the session identifies topics by id. All its requests must agree.
    names_ids: bool,
    next_epoch: i32,
    /// A request of the session has no response yet.
    is_busy: bool,
    used: Monotonic,
    targets: BTreeMap<PartitionKey, CachedPartition>,
    /// The order in which partitions are read. For fairness, a partition that returned records moves to the end.
    order: BTreeMap<u64, PartitionKey>,
    next_order: u64,
    size: Size,
}

#[derive(Debug)]
struct CachedPartition {
    order: u64,
    offset: i64,
    leader_epoch: i32,
    bytes_max: i32,
    /// The offsets last sent to the client; `None` before the first response.
    last_sent: Option<PartitionOffsets>,
    failure: Option<Failure>,
}

impl FetchSessions {
    pub(crate) fn new(resources: &Resources, random: &mut Rng) -> Self {
        let last_id = i32::try_from(random.below(1 << 31)).expect("a number below 2^31 fits an i32");
        let partitions = resources.fetch_session_partitions;
        Self {
            sessions: BTreeMap::new(),
            last_id,
            size: Size::default(),
            size_max: Size { partitions, name_bytes: partitions * MEAN_NAME_BYTES_MAX },
            sessions_max: resources.fetch_sessions,
            none_idle_until: Monotonic::default(),
        }
    }

    /// Resolves a request's session and partitions. Ids can be guessed, so another user's session counts as missing.
    pub(crate) fn open_as(
        &mut self,
        user: Option<&Arc<str>>,
        now: Monotonic,
        version: i16,
        request: &mut FetchRequest,
    ) -> Result<(Session, Vec<Target>), ErrorCode> {
        if self.sessions.get(&request.session_id).is_some_and(|state| state.owner.as_ref() != user) {
            request.session_id = 0;
        }
        // Refuse pipelining: real clients await the response, and each waiting request copies the session's partitions.
        let is_early = |state: &State| state.is_busy && state.next_epoch == request.session_epoch;
        if self.sessions.get(&request.session_id).is_some_and(is_early) {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        let opened = self.open(now, version, request)?;
        self.set_busy(opened.0, true);
        if let Session::Created(id) = opened.0 {
            self.sessions.get_mut(&id).expect("a newly created fetch session exists").owner = user.cloned();
        }
        Ok(opened)
    }

    /// Marks the request accepted by [`FetchSessions::open_as`] as complete.
    pub(crate) fn respond(&mut self, session: Session) {
        self.set_busy(session, false);
    }

    fn set_busy(&mut self, session: Session, is_busy: bool) {
        if let Session::Created(id) | Session::Incremental(id) = session
            && let Some(state) = self.sessions.get_mut(&id)
        {
            state.is_busy = is_busy;
        }
    }

    fn open(
        &mut self,
        now: Monotonic,
        version: i16,
        request: &mut FetchRequest,
    ) -> Result<(Session, Vec<Target>), ErrorCode> {
        let topics = std::mem::take(&mut request.topics);
        let in_session = request.session_epoch != NO_SESSION;
        let named = topics.into_iter().flat_map(move |topic| {
            // Copy the name, so that the session does not keep the request's frame alive.
            let name = TopicKey::new(version, topic.topic, topic.topic_id);
            let name = if in_session { name.detached() } else { name };
            topic.partitions.into_iter().map(move |partition| target(name.clone(), &partition))
        });
        if matches!(request.session_epoch, NO_SESSION | FIRST) {
            self.remove(request.session_id);
            let targets: Vec<Target> = named.collect();
            if request.session_epoch == NO_SESSION || !self.make_room(now, Size::of(&targets)) {
                return Ok((Session::None, targets));
            }
            return Ok((Session::Created(self.create(now, version, &targets)), targets));
        }
        let id = request.session_id;
        let state = self.sessions.get_mut(&id).ok_or(ErrorCode::FetchSessionIdNotFound)?;
        if request.session_epoch != state.next_epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        if state.names_ids != TopicKey::is_id(version) {
            return Err(ErrorCode::FetchSessionTopicIdError);
        }
        state.next_epoch = state.next_epoch.checked_add(1).unwrap_or(1);
        state.used = now;
        let before = state.size;
        for target in named {
            state.put(target);
        }
        for topic in std::mem::take(&mut request.forgotten_topics_data) {
            let name = TopicKey::new(version, topic.topic, topic.topic_id);
            for index in topic.partitions {
                state.forget(&(name.clone(), index));
            }
        }
        self.size.subtract(before);
        self.size.add(state.size);
        if self.size.exceeds(self.size_max) {
            self.remove(id);
            return Err(ErrorCode::FetchSessionIdNotFound);
        }
        let state = &self.sessions[&id];
        let targets = state.order.values().map(|key| {
            let known = &state.targets[key];
            Target {
                key: key.clone(),
                offset: known.offset,
                leader_epoch: known.leader_epoch,
                bytes_max: known.bytes_max,
                last_sent: known.failure.clone(),
            }
        });
        Ok((Session::Incremental(id), targets.collect()))
    }

    /// Records a partition's result, and returns whether the response must include it.
    pub(crate) fn record_result(
        &mut self,
        session: Session,
        key: &PartitionKey,
        failure: Option<Failure>,
        has_records: bool,
        ends: PartitionOffsets,
    ) -> bool {
        let (id, incremental) = match session {
            Session::None => return true,
            Session::Created(id) => (id, false),
            Session::Incremental(id) => (id, true),
        };
        // The session may have been evicted, or the partition forgotten by a later request, while this one waited.
        let Some(state) = self.sessions.get_mut(&id) else { return true };
        let Some(known) = state.targets.get_mut(key) else { return true };
        let changed = known.last_sent != Some(ends);
        known.last_sent = Some(ends);
        let has_failed = failure.is_some();
        known.failure = failure;
        if has_records {
            state.order.remove(&known.order);
            known.order = state.next_order;
            state.order.insert(state.next_order, key.clone());
            state.next_order += 1;
        }
        !incremental || has_failed || has_records || changed
    }

    fn create(&mut self, now: Monotonic, version: i16, targets: &[Target]) -> i32 {
        let mut id = self.last_id;
        loop {
            // Find an unused positive id.
            id = id.checked_add(1).unwrap_or(1);
            if !self.sessions.contains_key(&id) {
                break;
            }
        }
        self.last_id = id;
        let mut state = State {
            owner: None,
            names_ids: TopicKey::is_id(version),
            next_epoch: 1,
            is_busy: false,
            used: now,
            targets: BTreeMap::new(),
            order: BTreeMap::new(),
            next_order: 0,
            size: Size::default(),
        };
        for target in targets {
            state.put(target.clone());
        }
        self.size.add(state.size);
        self.sessions.insert(id, state);
        id
    }

    fn remove(&mut self, id: i32) {
        if let Some(state) = self.sessions.remove(&id) {
            self.size.subtract(state.size);
        }
    }

    /// Evicts idle sessions until one of this size fits. Returns whether it does.
    fn make_room(&mut self, now: Monotonic, size: Size) -> bool {
        loop {
            let mut with_it = self.size;
            with_it.add(size);
            if self.sessions.len() < self.sessions_max && !with_it.exceeds(self.size_max) {
                return true;
            }
            if now < self.none_idle_until {
                return false;
            }
            match self.sessions.iter().min_by_key(|(_, state)| state.used) {
                Some((&oldest, state)) if now.since(state.used) >= EVICTABLE_AFTER => self.remove(oldest),
                Some((_, state)) => self.none_idle_until = state.used + EVICTABLE_AFTER,
                None => return false,
            }
        }
    }
}

impl State {
    fn put(&mut self, target: Target) {
        let order = self.next_order;
        let known = self.targets.entry(target.key.clone()).or_insert_with(|| {
            self.next_order += 1;
            self.size.add(Size { partitions: 1, name_bytes: target.key.0.bytes() });
            self.order.insert(order, target.key);
            CachedPartition { order, offset: 0, leader_epoch: -1, bytes_max: 0, last_sent: None, failure: None }
        });
        if (known.offset, known.leader_epoch) != (target.offset, target.leader_epoch) {
            // The fetch position changed, so forget the last error sent: the next error must be reported.
            known.failure = None;
        }
        known.offset = target.offset;
        known.leader_epoch = target.leader_epoch;
        known.bytes_max = target.bytes_max;
    }

    fn forget(&mut self, key: &PartitionKey) {
        if let Some(known) = self.targets.remove(key) {
            self.order.remove(&known.order);
            self.size.subtract(Size { partitions: 1, name_bytes: key.0.bytes() });
        }
    }
}

fn target(topic: TopicKey, partition: &FetchPartition) -> Target {
    Target {
        key: (topic, partition.partition),
        offset: partition.fetch_offset,
        leader_epoch: partition.current_leader_epoch,
        bytes_max: partition.partition_max_bytes,
        last_sent: None,
    }
}

#[cfg(test)]
mod tests {
    use kauri_protocol::{
        messages::fetch::{FetchTopic, ForgottenTopic},
        wire::{Str, Uuid},
    };

    use super::*;
    use crate::ids::{NodeId, TopicId};

    const NOW: Monotonic = Monotonic(1);
    const NAMES: i16 = 12;
    const IDS: i16 = 13;

    fn request(session_id: i32, session_epoch: i32, partitions: &[(i32, i64)]) -> FetchRequest {
        let partitions: Vec<_> = partitions
            .iter()
            .map(|&(partition, fetch_offset)| FetchPartition { partition, fetch_offset, ..Default::default() })
            .collect();
        let topics = if partitions.is_empty() {
            vec![]
        } else {
            vec![FetchTopic { topic: Str::from("t"), topic_id: Uuid([7; 16]), partitions }]
        };
        FetchRequest { session_id, session_epoch, topics, ..Default::default() }
    }

    /// The session cache of a process that has just started.
    fn started(seed: u64) -> FetchSessions {
        FetchSessions::new(&Resources::REFERENCE, &mut Rng::new(seed, NodeId(1), "fetch sessions", 1))
    }

    fn sessions() -> FetchSessions {
        started(1)
    }

    fn offsets(targets: &[Target]) -> Vec<(i32, i64)> {
        targets.iter().map(|target| (target.key.1, target.offset)).collect()
    }

    #[test]
    fn a_session_remembers_its_partitions_and_returns_only_changes() {
        let mut sessions = sessions();
        let (session, targets) = sessions.open(NOW, NAMES, &mut request(0, 0, &[(0, 5), (1, 6)])).unwrap();
        let Session::Created(id) = session else { panic!("expected a new session: {session:?}") };
        assert_eq!(offsets(&targets), [(0, 5), (1, 6)]);
        let key = |index| (TopicKey::Name(Str::from("t")), index);
        assert!(sessions.record_result(session, &key(0), None, false, (5, 5, 0)), "the first response is full");
        assert!(sessions.record_result(session, &key(1), None, false, (6, 6, 0)));

        let (session, targets) = sessions.open(NOW, NAMES, &mut request(id, 1, &[(0, 7)])).unwrap();
        assert_eq!(session, Session::Incremental(id));
        assert_eq!(offsets(&targets), [(0, 7), (1, 6)]);
        assert!(sessions.record_result(session, &key(0), None, true, (7, 7, 0)), "new records are reported");
        assert!(!sessions.record_result(session, &key(1), None, false, (6, 6, 0)), "nothing changed");

        let (session, targets) = sessions.open(NOW, NAMES, &mut request(id, 2, &[])).unwrap();
        assert_eq!(offsets(&targets), [(1, 6), (0, 7)], "a partition with records moves to the end");
        assert!(sessions.record_result(session, &key(1), None, false, (9, 9, 0)), "a new high watermark is sent");
    }

    #[test]
    fn a_lost_or_repeated_request_is_noticed() {
        let mut sessions = sessions();
        let Ok((Session::Created(id), _)) = sessions.open(NOW, NAMES, &mut request(0, 0, &[(0, 5)])) else { panic!() };
        assert!(sessions.open(NOW, NAMES, &mut request(id, 1, &[])).is_ok());
        assert_eq!(
            sessions.open(NOW, NAMES, &mut request(id, 1, &[])).unwrap_err(),
            ErrorCode::InvalidFetchSessionEpoch
        );
        assert_eq!(
            sessions.open(NOW, NAMES, &mut request(id + 1, 1, &[])).unwrap_err(),
            ErrorCode::FetchSessionIdNotFound
        );
    }

    /// Regression for seed 1570: a session id was reused after a restart, and its old consumer missed a record.
    #[test]
    fn a_session_from_before_a_restart_is_not_found() {
        let Ok((Session::Created(before), _)) = started(1).open(NOW, NAMES, &mut request(0, 0, &[(0, 42)])) else {
            panic!()
        };
        let mut sessions = started(2);
        for _ in 0..100 {
            assert!(sessions.open(NOW, NAMES, &mut request(0, 0, &[(0, 43)])).is_ok());
        }
        let error = sessions.open(NOW, NAMES, &mut request(before, 1, &[])).unwrap_err();
        assert_eq!(error, ErrorCode::FetchSessionIdNotFound);
    }

    #[test]
    fn a_session_cannot_mix_topic_names_and_ids() {
        let mut sessions = sessions();
        let Ok((Session::Created(id), targets)) = sessions.open(NOW, IDS, &mut request(0, 0, &[(0, 5)])) else {
            panic!()
        };
        assert_eq!(targets[0].key, (TopicKey::Id(TopicId(Uuid([7; 16]))), 0));
        let error = sessions.open(NOW, NAMES, &mut request(id, 1, &[])).unwrap_err();
        assert_eq!(error, ErrorCode::FetchSessionTopicIdError);
    }

    #[test]
    fn forgotten_partitions_and_closed_sessions_are_gone() {
        let mut sessions = sessions();
        let Ok((Session::Created(id), _)) = sessions.open(NOW, NAMES, &mut request(0, 0, &[(0, 5), (1, 5)])) else {
            panic!()
        };
        let mut forget = request(id, 1, &[]);
        forget.forgotten_topics_data =
            vec![ForgottenTopic { topic: Str::from("t"), partitions: vec![0], ..Default::default() }];
        let (_, targets) = sessions.open(NOW, NAMES, &mut forget).unwrap();
        assert_eq!(offsets(&targets), [(1, 5)]);
        let (session, _) = sessions.open(NOW, NAMES, &mut request(id, NO_SESSION, &[(0, 5)])).unwrap();
        assert_eq!(session, Session::None);
        assert_eq!(sessions.sessions.len(), 0);
        assert_eq!(sessions.size, Size::default());
    }

    #[test]
    fn sessions_are_bounded_and_idle_ones_are_evicted() {
        let mut sessions = sessions();
        for _ in 0..sessions.sessions_max {
            assert!(matches!(sessions.open(NOW, NAMES, &mut request(0, 0, &[(0, 5)])), Ok((Session::Created(_), _))));
        }
        assert!(matches!(sessions.open(NOW, NAMES, &mut request(0, 0, &[(0, 5)])), Ok((Session::None, _))));
        let later = NOW + EVICTABLE_AFTER;
        assert!(matches!(sessions.open(later, NAMES, &mut request(0, 0, &[(0, 5)])), Ok((Session::Created(_), _))));
        assert_eq!(sessions.sessions.len(), sessions.sessions_max);
    }

    /// No topic can have so long a name, but a session stores any requested name and repeats it in every response.
    #[test]
    fn names_in_sessions_are_bounded() {
        let mut sessions = sessions();
        let long = |session_id, session_epoch, topic: usize| {
            let mut request = request(session_id, session_epoch, &[(0, 5)]);
            request.topics[0].topic = Str::from(format!("{topic}{}", "x".repeat(1 << 20)).as_str());
            request
        };
        let Ok((Session::Created(id), _)) = sessions.open(NOW, NAMES, &mut long(0, 0, 0)) else { panic!() };
        let mut epoch = 1;
        let error = loop {
            match sessions.open(NOW, NAMES, &mut long(id, epoch, epoch as usize)) {
                Ok(_) => epoch += 1,
                Err(error) => break error,
            }
            assert!(epoch <= 16, "names are limited to 16 MiB");
        };
        assert_eq!(error, ErrorCode::FetchSessionIdNotFound);
        assert_eq!(sessions.size, Size::default(), "the oversized session is removed");
        for topic in 0..20 {
            sessions.open(NOW, NAMES, &mut long(0, 0, topic)).unwrap();
        }
        assert!(sessions.size.name_bytes <= 16 << 20);
        let full = sessions.sessions.len();
        let later = NOW + EVICTABLE_AFTER;
        assert!(matches!(sessions.open(later, NAMES, &mut long(0, 0, 30)), Ok((Session::Created(_), _))));
        assert_eq!(sessions.sessions.len(), full, "an idle session was evicted");
    }
}

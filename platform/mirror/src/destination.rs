//! The Kauri cluster that is copied into: its mirror topics, their batches, and the offsets of its groups.
//!
//! Invariant: every request is safe to repeat, and safe beside another copy of the same source. The broker takes an
//! import only at the end of the log, and never lowers an offset that a group has committed here.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt, future::join_all, stream};
use kauri_client::{
    Admin, Client, ErrorKind,
    sans_io::{Monotonic, RawAdmin},
};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        AlterMirrorRequest, DescribeMirrorsRequest, ImportRequest, OffsetCommitRequest,
        alter_mirror::{AlterMirrorResult, AlterMirrorTopic, PROMOTED},
        cut::ShareProgress,
        describe_mirrors::DescribedMirror,
        import::{ImportPartition, ImportPartitionResponse, ImportTopic},
        import_security::{REFUSED, SecurityNote},
        offset_commit::{MIRROR_GENERATION, OffsetCommitRequestPartition, OffsetCommitRequestTopic},
    },
    records::BatchHeader,
    wire::{Str, Uuid},
};

use crate::{
    Chunk, Error, GroupOffsets, Groups, Position, Result, Security, Stop, Topic, TopicPartition,
    error::reason,
    groups::GROUPS_AT_ONCE,
    link::{LeaderState, group_by},
    source::TOPICS_AT_ONCE,
};

/// A broker closes the connection at a request of more than 100 MiB, and could then not name the batch.
const BATCH_BYTES_MAX: usize = 90 << 20;

/// What the destination has under the name of a source's topic.
#[derive(Clone, Debug, PartialEq)]
pub enum DestinationState {
    /// Nothing.
    Missing,
    /// A mirror of that topic, in any state.
    Mirror(DescribedMirror),
    /// A mirror of another topic or cluster, which is not promoted.
    Diverged,
    /// An ordinary topic, or the broker refuses the mirror. Holds a sentence that names the topic.
    Conflict(String),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Prepared {
    pub state: DestinationState,
    /// Why the mirror cannot be created or changed at present, such as too few active nodes. It names the topic.
    pub postponed: Option<String>,
    /// The keys of the configuration that Kauri does not take.
    pub skipped_configs: Vec<Str>,
}

/// Writes one partition of a mirror topic.
#[derive(Debug)]
pub struct Writer {
    topic: Str,
    topic_id: Uuid,
    partition: i32,
    pub(crate) link: LeaderState,
    position: Position,
}

/// Writes to a Kauri cluster. Each method gives up after the timeout of the client.
#[derive(Debug)]
pub struct Destination {
    admin: Admin,
    /// Connections of their own, because imports are large.
    imports: Admin,
}

impl Writer {
    /// It has no leader and no position until it is opened.
    pub fn new(mirror: &DescribedMirror, partition: i32) -> Self {
        let (topic, topic_id) = (mirror.name.clone(), mirror.topic_id);
        Self { topic, topic_id, partition, link: LeaderState::NEW, position: Position::default() }
    }

    pub fn topic(&self) -> &Str {
        &self.topic
    }

    pub fn partition(&self) -> i32 {
        self.partition
    }

    /// As of the last response. In a promoted topic, the position at the promotion.
    pub fn position(&self) -> Position {
        self.position
    }

    fn take(&mut self, response: Option<ImportPartitionResponse>) {
        let Some(response) = response else {
            return self.link = LeaderState::Lost("the broker left it out of a response".to_owned());
        };
        let ImportPartitionResponse { log_start_offset: log_start, end_offset: end, last_epoch, synced_ms, .. } =
            response;
        let last_batch = BatchHeader::parse(&response.last_batch).ok();
        let message = || response.error_message.as_ref().map_or(response.error_code.to_string(), Str::to_string);
        match response.error_code {
            ErrorCode::None => self.position = Position { log_start, end, last_epoch, last_batch, synced_ms },
            ErrorCode::PolicyViolation => self.link = LeaderState::Stopped(Stop::Promoted),
            ErrorCode::InvalidRecord
            | ErrorCode::CorruptMessage
            | ErrorCode::MessageTooLarge
            | ErrorCode::UnsupportedForMessageFormat
            | ErrorCode::UnsupportedCompressionType => self.link = LeaderState::Stopped(Stop::Refused(message())),
            _ => self.link = LeaderState::Lost(message()),
        }
    }
}

impl Destination {
    pub fn new(client: &Client) -> Self {
        Self { admin: client.admin(), imports: client.separate_admin() }
    }

    /// For its clock.
    pub fn admin(&self) -> &Admin {
        &self.admin
    }

    pub async fn cluster_id(&self) -> Result<Str> {
        Ok(self.admin.describe_cluster().await.map_err(Error::destination("describing the cluster"))?.cluster_id)
    }

    /// All topics that are or were mirrors, by name.
    pub async fn mirrors(&self) -> Result<BTreeMap<Str, DescribedMirror>> {
        mirrors_of(&self.admin).await.map_err(unless_kafka("listing mirror topics"))
    }

    /// Creates, enlarges and configures the mirrors of these topics, under the given names. With `validate_only`
    /// nothing changes. Returns a result for each, in their order.
    pub async fn prepare(&self, topics: &[(Str, &Topic)], validate_only: bool) -> Result<Vec<Prepared>> {
        let change = |(name, topic): &(Str, &Topic)| AlterMirrorTopic {
            name: name.clone(),
            source_cluster_id: topic.cluster_id.clone(),
            source_topic_id: topic.id,
            partitions: topic.partitions,
            leader_epoch: topic.leader_epoch,
            configs: Some(topic.translated_configs()),
            ..Default::default()
        };
        let mut results = self.alter(topics.iter().map(change).collect(), validate_only).await?;
        let mut mirrors = self.mirrors().await?;
        let prepared = |(name, topic): &(Str, &Topic)| {
            let result = results.remove(name).unwrap_or_default();
            let is_same =
                |it: &DescribedMirror| it.source_cluster_id == topic.cluster_id && it.source_topic_id == topic.id;
            let state = match (mirrors.remove(name), result.error_code) {
                (Some(mirror), _) if is_same(&mirror) => DestinationState::Mirror(mirror),
                (Some(mirror), _) if mirror.state != PROMOTED => DestinationState::Diverged,
                (None, ErrorCode::None | ErrorCode::InvalidReplicationFactor) => DestinationState::Missing,
                (Some(_), ErrorCode::None | ErrorCode::PolicyViolation) | (_, ErrorCode::TopicAlreadyExists) => {
                    DestinationState::Conflict(format!(
                        "topic {name} exists here and is no mirror; leave it out, or delete it with all its records"
                    ))
                }
                _ => DestinationState::Conflict(refusal(&result)),
            };
            let is_postponed = match &state {
                DestinationState::Missing => result.error_code.is_error(),
                DestinationState::Mirror(mirror) => result.error_code.is_error() && mirror.state != PROMOTED,
                DestinationState::Diverged | DestinationState::Conflict(_) => false,
            };
            Prepared {
                state,
                postponed: is_postponed.then(|| refusal(&result)),
                skipped_configs: result.skipped_configs,
            }
        };
        Ok(topics.iter().map(prepared).collect())
    }

    /// Sets the state of mirrors to a constant of AlterMirror. Those that are promoted or deleted stay so.
    pub async fn set_state(&self, mirrors: &[DescribedMirror], state: i8) -> Result<()> {
        let change = |mirror: &DescribedMirror| AlterMirrorTopic {
            name: mirror.name.clone(),
            source_cluster_id: mirror.source_cluster_id.clone(),
            source_topic_id: mirror.source_topic_id,
            state,
            configs: None,
            ..Default::default()
        };
        let results = self.alter(mirrors.iter().map(change).collect(), false).await?;
        let is_acceptable =
            |error| matches!(error, ErrorCode::None | ErrorCode::PolicyViolation | ErrorCode::UnknownTopicOrPartition);
        match results.values().find(|result| !is_acceptable(result.error_code)) {
            None => Ok(()),
            Some(result) => {
                let error = kauri_client::error::AdminError::Refused {
                    error: result.error_code,
                    message: Some(refusal(result).into()),
                };
                Err(Error::Destination { what: "changing the state of mirrors", error: error.into() })
            }
        }
    }

    async fn alter(
        &self,
        topics: Vec<AlterMirrorTopic>,
        validate_only: bool,
    ) -> Result<BTreeMap<Str, AlterMirrorResult>> {
        let mut results = BTreeMap::new();
        for topics in topics.chunks(TOPICS_AT_ONCE) {
            let request = AlterMirrorRequest { topics: topics.to_vec(), timeout_ms: self.timeout_ms(), validate_only };
            let altered = self.admin.request(None, request, |response| {
                let ends_call = |error: &ErrorCode| match error {
                    ErrorCode::ClusterAuthorizationFailed => true,
                    error => error.is_retriable() && *error != ErrorCode::UnknownTopicOrPartition,
                };
                response.topics.iter().map(|it| it.error_code).find(ends_call).map_or(Ok(response.topics), Err)
            });
            let altered = altered.await.map_err(unless_kafka("changing mirror topics"))?;
            results.extend(altered.into_iter().map(|result| (result.name.clone(), result)));
        }
        Ok(results)
    }

    /// Looks up the leaders and positions of new writers.
    ///
    /// # Errors
    /// [`Error::Unavailable`] for the first partition that has no working leader in time.
    pub async fn open(&self, writers: &mut [Writer]) -> Result<()> {
        let deadline = self.deadline();
        loop {
            self.try_open(writers.iter_mut().collect()).await;
            let Some(lost) = writers.iter().find(|writer| writer.link.node().is_none()) else { return Ok(()) };
            lost.link.wait(&self.admin, deadline, &lost.topic, lost.partition).await?;
        }
    }

    /// Appends the chunk if the partition ends where it begins. [`Writer::position`] then tells the end in any case.
    /// Follows leaders, and opens the writer if needed.
    ///
    /// # Errors
    /// [`Error::Stopped`] or [`Error::Unavailable`]. The chunk may be stored nevertheless.
    pub async fn write(&self, writer: &mut Writer, chunk: &Chunk) -> Result<()> {
        let deadline = self.deadline();
        loop {
            self.try_open(vec![writer]).await;
            self.import(vec![(writer, Some(chunk))]).await;
            if writer.link.node().is_some() {
                return Ok(());
            }
            writer.link.wait(&self.admin, deadline, &writer.topic, writer.partition).await?;
        }
    }

    /// Gives share groups their finished records, failed deliveries and pending dead letters in a complete partition.
    /// They must have their start offsets. Errors are as for [`Self::write`].
    pub(crate) async fn write_shares(&self, writer: &mut Writer, shares: Vec<ShareProgress>) -> Result<()> {
        let (deadline, import) = (self.deadline(), ImportPartition { shares, ..import_of(writer.partition, None) });
        loop {
            self.try_open(vec![writer]).await;
            if let Some(node) = writer.link.node() {
                self.import_at(node, vec![(writer, import.clone())]).await;
            }
            if writer.link.node().is_some() {
                return Ok(());
            }
            writer.link.wait(&self.admin, deadline, &writer.topic, writer.partition).await?;
        }
    }

    /// One attempt to open those writers that have lost their leader.
    pub(crate) async fn try_open(&self, mut writers: Vec<&mut Writer>) {
        writers.retain(|writer| writer.link.is_lost());
        if writers.is_empty() {
            return;
        }
        let metadata = self.imports.refresh_metadata(&writers.iter().map(|it| it.topic.clone()).collect()).await;
        for writer in &mut writers {
            writer.link = match &metadata {
                Ok(metadata) => LeaderState::find(metadata, &writer.topic, writer.partition),
                Err(error) => LeaderState::Lost(reason(error)),
            };
        }
        self.import(writers.into_iter().map(|writer| (writer, None)).collect()).await;
    }

    /// One Import to each leader. A writer without a chunk only asks for its position.
    pub(crate) async fn import(&self, mut writes: Vec<(&mut Writer, Option<&Chunk>)>) {
        for (writer, chunk) in &mut writes {
            if let Some(batch) = chunk.iter().flat_map(|it| &it.batches).find(|it| it.bytes().len() > BATCH_BYTES_MAX) {
                let (offset, bytes) = (batch.header().base_offset, batch.bytes().len());
                let reason =
                    format!("the batch at offset {offset} has {bytes} bytes, and the limit is {BATCH_BYTES_MAX}");
                writer.link = LeaderState::Stopped(Stop::Refused(reason));
            }
        }
        let writes = writes.into_iter().map(|(writer, chunk)| {
            let import = import_of(writer.partition, chunk);
            (writer, import)
        });
        let leaders = group_by(writes, |(writer, _)| writer.link.node());
        join_all(leaders.into_iter().map(|(node, writes)| self.import_at(node, writes))).await;
    }

    async fn import_at(&self, node: i32, writes: Vec<(&mut Writer, ImportPartition)>) {
        let topics = group_by(&writes, |(writer, _)| Some(writer.topic_id)).into_iter().map(|(topic_id, writes)| {
            let partitions = writes.into_iter().map(|(_, import)| import.clone());
            ImportTopic { topic_id, partitions: partitions.collect() }
        });
        let request = ImportRequest { timeout_ms: self.timeout_ms(), topics: topics.collect() };
        match self.imports.request_once(node, request).await {
            Ok(response) => {
                let mut found = BTreeMap::new();
                for topic in response.topics {
                    found.extend(topic.partitions.into_iter().map(|it| ((topic.topic_id, it.partition), it)));
                }
                writes.into_iter().for_each(|(it, _)| it.take(found.remove(&(it.topic_id, it.partition))));
            }
            Err(error) => writes.into_iter().for_each(|(writer, _)| writer.link = LeaderState::Lost(reason(&error))),
        }
    }

    /// Moves the offsets of groups forwards, at most to the `ends` of the mirrors. Partitions without an end are left
    /// out. Returns the groups that were not changed, because they have members here.
    pub async fn commit(&self, groups: &Groups, ends: &BTreeMap<TopicPartition, i64>) -> Result<Vec<Str>> {
        let commits = groups.iter().map(|(group, offsets)| async move {
            self.commit_group(MIRROR_GENERATION, group, offsets, ends)
                .await
                .map(|is_refused| is_refused.then(|| group.clone()))
        });
        let results: Vec<_> = stream::iter(commits).buffered(GROUPS_AT_ONCE).collect().await;
        let moved: kauri_client::Result<_> = results.into_iter().filter_map(Result::transpose).collect();
        moved.map_err(Error::destination("writing the offsets of groups"))
    }

    /// Returns whether the group has refused, because it is used here.
    pub(crate) async fn commit_group(
        &self,
        generation: i32,
        group: &Str,
        offsets: &GroupOffsets,
        ends: &BTreeMap<TopicPartition, i64>,
    ) -> kauri_client::Result<bool> {
        let topics = group_by(offsets, |(key, _)| ends.contains_key(*key).then(|| key.0.clone()));
        let topics = topics.into_iter().map(|(name, offsets)| {
            let partitions = offsets.into_iter().map(|(key, committed)| OffsetCommitRequestPartition {
                partition_index: key.1,
                committed_offset: committed.offset.min(ends[key]),
                // The epoch of a later offset may not have begun here yet.
                committed_leader_epoch: if committed.offset <= ends[key] { committed.leader_epoch } else { -1 },
                committed_metadata: Some(committed.metadata.clone()),
            });
            OffsetCommitRequestTopic { name, partitions: partitions.collect(), ..Default::default() }
        });
        let request = OffsetCommitRequest {
            group_id: group.clone(),
            generation_id_or_member_epoch: generation,
            topics: topics.collect(),
            ..Default::default()
        };
        if request.topics.is_empty() {
            return Ok(false);
        }
        let committed = self.admin.request(Some(group), request, |response| {
            let mut errors = response.topics.iter().flat_map(|topic| &topic.partitions).map(|it| it.error_code);
            match errors.find(|error| error.is_error()) {
                None => Ok(false),
                // A share group of this name counts as not found.
                Some(
                    ErrorCode::UnknownMemberId
                    | ErrorCode::IllegalGeneration
                    | ErrorCode::StaleMemberEpoch
                    | ErrorCode::RebalanceInProgress
                    | ErrorCode::PolicyViolation
                    | ErrorCode::GroupIdNotFound,
                ) => Ok(true),
                Some(error) => Err(error),
            }
        });
        committed.await
    }

    pub async fn security(&self) -> Result<Security> {
        let read = Security::read(&self.admin).await;
        read.map_err(Error::destination("reading ACLs, quotas and users (--no-acls skips them)"))
    }

    /// Adds the ACLs, quotas and users that the destination never had. Returns the messages of its refusals.
    pub async fn add_security(&self, source: &Security) -> Result<Vec<String>> {
        let notes = self.import_security(source, Str::default(), false).await?;
        Ok(notes.into_iter().filter(|note| note.kind == REFUSED).map(|note| note.message.into()).collect())
    }

    pub(crate) async fn import_security(
        &self,
        source: &Security,
        cluster_id: Str,
        validate_only: bool,
    ) -> Result<Vec<SecurityNote>> {
        let imported = source.import(&self.admin, cluster_id, validate_only).await;
        imported.map_err(Error::destination("copying ACLs, quotas and users (--no-acls skips them)"))
    }

    fn deadline(&self) -> Monotonic {
        self.admin.now().monotonic + self.admin.time_limit()
    }

    /// Shorter than the client's timeout, so that the broker responds before the connection is given up.
    fn timeout_ms(&self) -> i32 {
        let timeout = self.admin.time_limit().min(Duration::from_secs(30)) * 3 / 4;
        timeout.as_millis().try_into().expect("a timeout below a minute fits into i32 milliseconds")
    }
}

/// The topics of a Kauri cluster that are or were mirrors, by name. It needs Describe on the cluster.
pub async fn mirrors_of(admin: &Admin) -> kauri_client::Result<BTreeMap<Str, DescribedMirror>> {
    let described = admin.request(None, DescribeMirrorsRequest { topics: None }, |response| {
        if response.error_code.is_ok() { Ok(response.topics) } else { Err(response.error_code) }
    });
    Ok(described.await?.into_iter().map(|mirror| (mirror.name.clone(), mirror)).collect())
}

/// As [`Error::destination`], for a request that only Kauri knows.
fn unless_kafka(what: &'static str) -> impl Fn(kauri_client::Error) -> Error {
    move |error| match error.kind() {
        ErrorKind::Unsupported => {
            Error::Conflicts(vec!["the destination is no Kauri cluster; --bootstrap names it".to_owned()])
        }
        _ => Error::Destination { what, error },
    }
}

fn import_of(partition: i32, chunk: Option<&Chunk>) -> ImportPartition {
    let Some(Chunk { from, batches, after }) = chunk else {
        return ImportPartition { partition, ..Default::default() };
    };
    ImportPartition {
        partition,
        from_offset: *from,
        records: Some(batches.iter().map(|batch| batch.bytes().clone()).collect()),
        log_start_offset: after.log_start,
        synced_ms: after.synced_ms,
        shares: Vec::new(),
    }
}

fn refusal(result: &AlterMirrorResult) -> String {
    let message = result.error_message.as_ref().map_or(result.error_code.to_string(), Str::to_string);
    format!("topic {}: {message}", result.name)
}

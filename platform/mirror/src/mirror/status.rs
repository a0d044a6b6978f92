//! Compares the two clusters once: the lag of partitions, the offsets of groups, and ACLs. Changes nothing.

use std::collections::BTreeSet;

use futures_util::{StreamExt, future::LocalBoxFuture, stream};
use kauri_protocol::{
    messages::alter_mirror::{PROMOTED, PROMOTING},
    wire::Str,
};

use super::{Mirror, Pair, Report};
use crate::{DestinationState, Difference, Ends, Error, Reader, Result, Stop, link::LeaderState};

/// How many partitions are examined at once, and how many bytes of each.
const PROBES_AT_ONCE: usize = 8;
const PROBE_BYTES: usize = 1;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Status {
    pub topics: Vec<TopicStatus>,
    pub groups: Vec<GroupStatus>,
    pub security: Vec<Difference>,
    /// Why some groups may be missing, why a mirror lacks partitions, and which settings differ.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicStatus {
    pub name: Str,
    pub state: TopicState,
    pub partitions: Vec<PartitionStatus>,
    pub skipped_configs: Vec<Str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopicState {
    /// The destination has no topic of this name yet.
    New,
    Mirroring,
    Promoting,
    Promoted,
    /// It mirrors another topic or cluster than the source has now.
    Diverged,
    /// Only the mirror exists.
    Deleted,
    Conflict(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionStatus {
    pub partition: i32,
    pub source: Ends,
    /// The end of the copy. In a promoted topic, its end at the promotion.
    pub end: i64,
    /// Why the next batch cannot be copied. A batch that only the destination refuses is not found.
    pub stop: Option<Stop>,
    /// Why the partition is unavailable on one side. The offsets may then be wrong.
    pub failure: Option<String>,
    /// A sentence about the open transaction that holds the copy back.
    pub transaction: Option<String>,
}

/// How many partitions of a group have which offset here, compared with the source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    pub name: Str,
    pub is_share: bool,
    pub equal: usize,
    /// Or missing.
    pub behind: usize,
    pub ahead: usize,
}

impl TopicState {
    pub const fn name(&self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Mirroring => "mirroring",
            Self::Promoting => "promoting",
            Self::Promoted => "promoted",
            Self::Diverged => "diverged",
            Self::Deleted => "deleted",
            Self::Conflict(_) => "conflict",
        }
    }

    fn of(pair: &Pair) -> Self {
        match &pair.prepared.state {
            DestinationState::Missing => Self::New,
            DestinationState::Mirror(mirror) if mirror.state == PROMOTED => Self::Promoted,
            DestinationState::Mirror(mirror) if mirror.state == PROMOTING => Self::Promoting,
            DestinationState::Mirror(_) => Self::Mirroring,
            DestinationState::Diverged => Self::Diverged,
            DestinationState::Conflict(conflict) => Self::Conflict(conflict.clone()),
        }
    }
}

impl PartitionStatus {
    /// The offsets that the source has and the copy lacks.
    pub fn lag(&self) -> i64 {
        self.source.lag_of(self.end)
    }
}

impl Mirror {
    pub fn status(&self) -> LocalBoxFuture<'_, Result<Status>> {
        Box::pin(self.collect_status())
    }

    async fn collect_status(&self) -> Result<Status> {
        let pairs = self.pairs().await?;
        let names: BTreeSet<Str> = pairs.iter().map(|pair| pair.topic.name.clone()).collect();
        let (mut groups, failure) = self.group_pairs(&names, false).await;
        let mut readers = self.try_readers(&pairs).await?;
        self.bound(&mut groups, &readers);
        let probes = stream::iter(&mut readers).map(|reader| self.probe(reader)).buffered(PROBES_AT_ONCE);
        let mut partitions = probes.collect::<Vec<_>>().await.into_iter();
        let mut status = Status::default();
        for pair in &pairs {
            status.warnings.extend(pair.prepared.postponed.clone());
            status.topics.push(TopicStatus {
                name: pair.topic.name.clone(),
                state: TopicState::of(pair),
                partitions: (0..pair.topic.partitions).filter_map(|_| partitions.next()).collect(),
                skipped_configs: pair.prepared.skipped_configs.clone(),
            });
        }
        for mirror in self.destination.mirrors().await?.values().filter(|mirror| mirror.state != PROMOTED) {
            if let Some(name) = self.selected(&mirror.name).filter(|name| !names.contains(*name)) {
                let (name, state) = (name.into(), TopicState::Deleted);
                status.topics.push(TopicStatus { name, state, partitions: Vec::new(), skipped_configs: Vec::new() });
            }
        }

        if status.topics.is_empty() {
            return Err(Error::NoTopics(self.options.topics.to_string()));
        }
        status.warnings.extend(failure.iter().map(Error::to_string));
        status.groups.extend(groups.iter().filter_map(|(key, pair)| pair.status(key)));
        status.warnings.extend(Report::sentences(self.copy_group_configs(true).await));
        status.warnings.extend(self.other_defaults().await.unwrap_or_else(|error| vec![error.to_string()]));
        if let Some(source) = self.source_security().await? {
            status.security = source.1.differences(&self.destination.security().await?);
            status.warnings.extend(Report::sentences(self.copy_security(Some(&source), true).await));
        }
        Ok(status)
    }

    /// Reads the next batch as a running mirror would, to learn whether that stops.
    async fn probe(&self, reader: &mut Reader) -> PartitionStatus {
        let (partition, source, end) = (reader.partition(), reader.ends(), reader.position().end);
        let mut transaction = None;
        if reader.is_caught_up() {
            transaction = self.source.open_transaction(reader).await;
        } else if reader.link.node().is_some() {
            // The reader keeps the reason of a failure.
            drop(self.source.read(reader, PROBE_BYTES).await);
        }
        let failure = if let LeaderState::Lost(failure) = &reader.link { Some(failure.clone()) } else { None };
        PartitionStatus { partition, source, end, stop: reader.stop().cloned(), failure, transaction }
    }
}

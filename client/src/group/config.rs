//! What a member of a group can be told. The defaults are meant to stay.

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::wire::Str;

use super::assignor::Assignor;
use crate::consumer::Start;

/// Who says up to where the group has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitMode {
    /// The consumer: a record counts as processed when the next one is asked for. Committed at this interval, and before
    /// partitions are given back.
    Automatic { interval: Duration },
    /// The application, by [`GroupConsumer::commit`](super::GroupConsumer::commit) and
    /// [`GroupConsumer::commit_offsets`](super::GroupConsumer::commit_offsets).
    Manual,
}

#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// The group's name.
    pub group: Str,
    /// What the group reads. Members may read different topics.
    pub topics: BTreeSet<Str>,
    /// The name of this member among all that ever run (KIP-345). With one, a member that comes back within
    /// `session_timeout` finds its partitions as it left them, and nobody else got them meanwhile. If that member leads
    /// the group, partitions that were added while it was away are assigned only by the next rebalance.
    pub instance_id: Option<Str>,
    /// How partitions may be shared out, the most liked way first. The group takes one that all members know. Partitions stay
    /// where they are while the group rebalances if all of these are cooperative.
    pub assignors: Vec<Assignor>,
    pub commits: CommitMode,
    /// Where partitions begin of which the group has committed nothing. Unlike Kafka's consumer, which begins at the end:
    /// a group that is new would miss what is written before it has come together.
    pub start: Start,
    /// The group goes on without a member from which nothing was heard for so long. The cluster has limits for it.
    pub session_timeout: Duration,
    pub heartbeat_interval: Duration,
    /// How long the application may work on what it was given before it asks for more. If it takes longer, its partitions go
    /// to others; and for so long the group waits for members to give partitions back.
    pub processing_time_max: Duration,
}

impl GroupConfig {
    pub fn new<'a>(group: &str, topics: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            group: Str::from(group),
            topics: topics.into_iter().map(Str::from).collect(),
            instance_id: None,
            assignors: vec![Assignor::CooperativeSticky],
            commits: CommitMode::Automatic { interval: Duration::from_secs(5) },
            start: Start::Earliest,
            session_timeout: Duration::from_secs(45),
            heartbeat_interval: Duration::from_secs(3),
            processing_time_max: Duration::from_secs(300),
        }
    }

    /// Whether partitions are kept while the group rebalances.
    pub(super) fn is_cooperative(&self) -> bool {
        self.assignors.iter().all(|assignor| assignor.is_cooperative())
    }
}

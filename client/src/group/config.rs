//! The settings of a consumer group member. The defaults suit most applications.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kauri_protocol::wire::Str;

use super::assignor::{Assignor, CustomAssignor};
use crate::consumer::Start;

/// Whether the consumer or the application commits offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitMode {
    /// The consumer commits at this interval and before it revokes partitions. A record counts as processed when the
    /// application requests the next one.
    Automatic {
        /// Must not be zero.
        interval: Duration,
    },
    /// The application commits, with [`Subscription::commit`](crate::Subscription::commit) and
    /// [`Subscription::commit_offsets`](crate::Subscription::commit_offsets).
    Manual,
}

/// How the members of a consumer group get their partitions. A group may have members of both protocols.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GroupProtocol {
    /// All members join each rebalance, and one of them assigns. Every broker supports this.
    #[default]
    Classic,
    /// The coordinator assigns, and a rebalance involves only the members whose partitions move (KIP-848). It needs Kauri
    /// or Apache Kafka 4. The group's configuration replaces `session_timeout` and `heartbeat_interval`, and
    /// `server_assignor` replaces `assignors`.
    Consumer,
}

/// The settings of a group's member. Change them with [`Subscribe::group_config`](crate::Subscribe::group_config).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupConfig {
    /// The group's name.
    pub group: Str,
    /// The subscribed topics. Members may subscribe to different topics.
    pub topics: BTreeSet<Str>,
    /// Also subscribes to all topics whose whole name matches, in RE2's syntax. Needs [`GroupProtocol::Consumer`].
    pub regex: Option<Str>,
    /// Whether a member or the coordinator assigns partitions. Default: [`GroupProtocol::Classic`].
    pub protocol: GroupProtocol,
    /// `uniform` or `range`; `None` leaves the choice to the others. Needs [`GroupProtocol::Consumer`].
    pub server_assignor: Option<Str>,
    /// The unique id of a static member (KIP-345), which keeps its partitions if it restarts within `session_timeout`.
    /// If it leads the group, partitions added during its absence are assigned only by the next rebalance.
    pub instance_id: Option<Str>,
    /// The supported assignors, in order of preference. The group picks one that all members support. Rebalances are
    /// cooperative only if all listed assignors are cooperative.
    pub assignors: Vec<Assignor>,
    /// If set, it replaces `assignors`. Needs [`GroupProtocol::Classic`].
    pub custom_assignor: Option<Arc<dyn CustomAssignor>>,
    /// Who commits offsets. Default: the consumer, every 5 s.
    pub commits: CommitMode,
    /// The start of partitions without a committed offset. The default is the earliest offset, unlike in Kafka's
    /// consumer, so that a new group misses no record written before its first rebalance.
    pub start: Start,
    /// The coordinator removes a member that sends no heartbeat for this long. The cluster limits the value.
    pub session_timeout: Duration,
    /// Also the time that a member may need to notice a rebalance. Keep it within a third of `session_timeout`.
    /// Default: 3 s.
    pub heartbeat_interval: Duration,
    /// How long the application may process records before it requests more (Kafka's `max.poll.interval.ms`). A slower
    /// member loses its partitions. This is also the rebalance timeout.
    pub processing_time_max: Duration,
}

impl GroupConfig {
    /// A dynamic member with the classic protocol, cooperative rebalances and automatic commits.
    pub fn new<'a>(group: &str, topics: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            group: Str::from(group),
            topics: topics.into_iter().map(Str::from).collect(),
            regex: None,
            protocol: GroupProtocol::Classic,
            server_assignor: None,
            instance_id: None,
            assignors: vec![Assignor::CooperativeSticky],
            custom_assignor: None,
            commits: CommitMode::Automatic { interval: Duration::from_secs(5) },
            start: Start::Earliest,
            session_timeout: Duration::from_secs(45),
            heartbeat_interval: Duration::from_secs(3),
            processing_time_max: Duration::from_secs(300),
        }
    }

    /// The error message if a setting does not work with the chosen group protocol.
    pub(crate) fn protocol_conflict(&self) -> Option<&'static str> {
        match self.protocol {
            GroupProtocol::Classic if self.regex.is_some() => {
                Some("a regular expression needs GroupProtocol::Consumer")
            }
            GroupProtocol::Classic if self.server_assignor.is_some() => {
                Some("`server_assignor` needs GroupProtocol::Consumer")
            }
            GroupProtocol::Consumer if self.custom_assignor.is_some() => {
                Some("a custom `assignor` needs GroupProtocol::Classic")
            }
            GroupProtocol::Classic | GroupProtocol::Consumer => None,
        }
    }

    /// Whether partitions are kept while the group rebalances.
    pub(super) fn is_cooperative(&self) -> bool {
        self.custom_assignor.is_some() || self.assignors.iter().all(|assignor| assignor.is_cooperative())
    }
}

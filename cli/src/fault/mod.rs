//! The faults of a cluster that `kauri fault-test` and `kauri dev` inject, and `kauri fault`, which asks for one.
//!
//! Invariant: `kauri server` uses none of this.

mod command;
mod failed;
mod wire;

use std::{fmt, time::Duration};

use kauri_client::{Admin, sans_io::RawAdmin};
use kauri_protocol::messages::{ElectLeadersRequest, elect_leaders::ElectLeadersTopic};
use tokio::time::{sleep, timeout};

pub(crate) use self::{
    command::{CONSOLE_VARIABLE, FaultCommand, NO_CONSOLE},
    failed::{can_fail, usual_error},
    wire::{Fate, Route, Wire, frames},
};

/// How long a fault may take to come into force. `kauri fault` gives up on its request after 15 s.
pub(crate) const FORCE_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Each of these can also happen with Apache Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterFault {
    LoseResponse,
    KillNode,
    HangNode,
    CutOff,
    MoveLeader,
    Fail,
    Delay,
}

impl ClusterFault {
    pub(crate) const ALL: [Self; 7] =
        [Self::LoseResponse, Self::KillNode, Self::HangNode, Self::CutOff, Self::MoveLeader, Self::Fail, Self::Delay];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::LoseResponse => "lose-response",
            Self::KillNode => "kill-node",
            Self::HangNode => "hang-node",
            Self::CutOff => "cut-off",
            Self::MoveLeader => "move-leader",
            Self::Fail => "fail",
            Self::Delay => "delay",
        }
    }

    fn description(self) -> &'static str {
        match self {
            Self::LoseResponse => "The request is executed, and its connection breaks",
            Self::KillNode => "The node ends as in a crash",
            Self::HangNode => "The node keeps its connections, and responds to nothing",
            Self::CutOff => "The node reaches no other node, while clients still reach it",
            Self::MoveLeader => "Another replica leads the partition",
            Self::Fail => "The request is not executed, and gets an error",
            Self::Delay => "The request is executed, and its response comes late",
        }
    }
}

impl fmt::Display for ClusterFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Ends the faults of one node.
pub(crate) const START_NODE: &str = "start-node";

#[derive(Debug, thiserror::Error)]
pub(crate) enum LeaderError {
    #[error("there is no partition {0}")]
    NoPartition(String),
    #[error("the new leader of {0} must be one of its other replicas, on a node without a fault")]
    NoCandidate(String),
    #[error("{0} has not got that leader in time; a majority of the nodes must be without a fault")]
    Timeout(String),
    #[error(transparent)]
    Client(#[from] kauri_client::Error),
}

/// A partition, as the faults of its leader see it.
pub(crate) struct Leadership<'a> {
    pub(crate) admin: &'a Admin,
    pub(crate) topic: &'a str,
    pub(crate) partition: i32,
}

impl Leadership<'_> {
    /// Waits until one of these nodes leads the partition.
    pub(crate) async fn leader_among(&self, nodes: &[i32]) -> Result<i32, LeaderError> {
        self.in_time(async {
            loop {
                if let Some(leader) = self.describe().await?.leader.filter(|leader| nodes.contains(leader)) {
                    return Ok(leader);
                }
                sleep(POLL_INTERVAL).await;
            }
        })
        .await
    }

    /// Makes one of these nodes the leader, and returns it. It becomes the preferred leader, so it stays.
    pub(crate) async fn move_to(&self, candidates: &[i32]) -> Result<i32, LeaderError> {
        self.in_time(async {
            let mut replicas = self.describe().await?.replicas;
            let at = replicas.iter().position(|node| candidates.contains(node));
            replicas.rotate_left(at.ok_or_else(|| LeaderError::NoCandidate(self.to_string()))?);
            let target = replicas[0];
            for result in
                self.admin.reassign_partitions([(self.topic, self.partition, Some(replicas))]).await?.into_values()
            {
                result?;
            }
            while self.describe().await?.leader != Some(target) {
                let topic = ElectLeadersTopic { topic: self.topic.into(), partitions: vec![self.partition] };
                let request = ElectLeadersRequest { topic_partitions: Some(vec![topic]), ..Default::default() };
                // The election is refused until the node knows the new order of the replicas.
                self.admin.request(None, request, |_| Ok(())).await?;
                sleep(POLL_INTERVAL).await;
            }
            Ok(target)
        })
        .await
    }

    async fn describe(&self) -> Result<kauri_client::admin::PartitionDescription, LeaderError> {
        let mut topic = self.admin.describe_topic(self.topic).await?;
        topic.partitions.remove(&self.partition).ok_or_else(|| LeaderError::NoPartition(self.to_string()))
    }

    async fn in_time(&self, work: impl Future<Output = Result<i32, LeaderError>>) -> Result<i32, LeaderError> {
        timeout(FORCE_TIMEOUT, work).await.map_err(|_| LeaderError::Timeout(self.to_string()))?
    }
}

impl fmt::Display for Leadership<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.partition)
    }
}

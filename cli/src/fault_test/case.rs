//! A case: one fault at one request of the service.
//!
//! Invariant: `--only` parses the name of a case back into that case.

use std::{fmt, str::FromStr};

use kauri_core::{ids::NodeId, metadata::TopicName, rng::Rng};

use crate::fault::ClusterFault;

/// Each of these can also happen with Apache Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The sender stops as soon as its request is sent. The request is executed, and the sender is killed.
    KillAfter,
    /// As [`Fault::KillAfter`], at a periodic commit that comes just after new input.
    KillBusy,
    /// The request is delayed and then lost, because its sender is killed.
    KillBefore,
    /// The sender gets SIGTERM, as in a deployment, while its request is slow or just after it has got input.
    Terminate,
    /// The sender is suspended until its partitions have moved. Then its request arrives.
    Pause,
    /// The input is written a second time, in a transaction that aborts.
    AbortInput,
    /// It meets the node that has got the request.
    Cluster(ClusterFault),
}

/// A kind of request that stores something, or that brings input.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Produce(String),
    OffsetCommit,
    TxnOffsetCommit,
    EndTxn,
    /// Also a ShareFetch that carries acknowledgements.
    ShareAcknowledge,
    /// A Fetch or a ShareFetch whose response has input.
    Fetch,
}

#[derive(Clone, Debug)]
pub(super) struct Case {
    pub(super) fault: Fault,
    pub(super) target: Target,
    /// Counts the requests of all instances, from 1.
    pub(super) occurrence: u64,
}

/// A case whose occurrence may be left to the seed.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    pub(super) fault: Fault,
    pub(super) target: Target,
    pub(super) occurrence: Option<u64>,
}

impl Fault {
    /// In the order of their cases.
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let of_service =
            [Self::KillAfter, Self::KillBusy, Self::KillBefore, Self::Terminate, Self::Pause, Self::AbortInput];
        of_service.into_iter().chain(ClusterFault::ALL.map(Self::Cluster))
    }

    pub(super) fn precedes_execution(self) -> bool {
        matches!(
            self,
            Self::KillBefore
                | Self::Pause
                | Self::Terminate
                | Self::Cluster(ClusterFault::Fail | ClusterFault::CutOff | ClusterFault::MoveLeader)
        )
    }

    pub(super) fn kills_after_execution(self) -> bool {
        matches!(self, Self::KillAfter | Self::KillBusy)
    }

    pub(super) fn can_meet(self, target: &Target) -> bool {
        match self {
            Self::KillAfter | Self::Terminate => true,
            Self::KillBusy => *target == Target::OffsetCommit,
            Self::AbortInput => *target == Target::Fetch,
            Self::Cluster(ClusterFault::MoveLeader) => target.topic().is_some(),
            Self::KillBefore | Self::Pause | Self::Cluster(_) => *target != Target::Fetch,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::KillAfter => "kill-after",
            Self::KillBusy => "kill-busy",
            Self::KillBefore => "kill-before",
            Self::Terminate => "terminate",
            Self::Pause => "pause",
            Self::AbortInput => "abort-input",
            Self::Cluster(fault) => fault.name(),
        }
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let unknown = || format!("the fault must be one of {}", Vec::from_iter(Self::all().map(Self::name)).join(", "));
        Self::all().find(|fault| fault.name() == text).ok_or_else(unknown)
    }
}

impl Target {
    pub(super) fn topic(&self) -> Option<&String> {
        if let Self::Produce(topic) = self { Some(topic) } else { None }
    }

    pub(super) fn commits_without_transaction(&self) -> bool {
        matches!(self, Self::OffsetCommit | Self::ShareAcknowledge)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Produce(topic) => write!(f, "Produce:{topic}"),
            other => write!(f, "{other:?}"),
        }
    }
}

impl Case {
    pub(super) fn describe(&self) -> String {
        let fault = match self.fault {
            Fault::KillAfter => "killed after",
            Fault::KillBusy => return "killed after a periodic OffsetCommit that followed new input".to_owned(),
            Fault::KillBefore => "killed before",
            Fault::Terminate => "SIGTERM at",
            Fault::Pause => "paused at",
            Fault::AbortInput => return "aborted records in the input".to_owned(),
            Fault::Cluster(ClusterFault::LoseResponse) => "lost the response to",
            Fault::Cluster(ClusterFault::KillNode) => "node killed at",
            Fault::Cluster(ClusterFault::HangNode) => "node hung at",
            Fault::Cluster(ClusterFault::CutOff) => "node cut off at",
            Fault::Cluster(ClusterFault::MoveLeader) => "leaders moved at",
            Fault::Cluster(ClusterFault::Fail) => "an error for",
            Fault::Cluster(ClusterFault::Delay) => "a late response to",
        };
        match &self.target {
            Target::Produce(topic) => format!("{fault} Produce {} to {topic}", self.occurrence),
            other => format!("{fault} {other} {}", self.occurrence),
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.fault == Fault::AbortInput {
            return f.write_str(self.fault.name());
        }
        write!(f, "{}:{}:{}", self.fault.name(), self.target, self.occurrence)
    }
}

impl Selection {
    /// Draws from the first half of the `count` requests of a run without faults. Another run may have fewer, and the
    /// service should have work left after the fault.
    pub(super) fn case(&self, seed: u64, count: u64) -> Case {
        let mut rng = Rng::new(seed, NodeId(0), &format!("{}:{}", self.fault.name(), self.target), 0);
        let first_half = if self.fault == Fault::KillBusy { 1 } else { count.div_ceil(2) };
        let occurrence = self.occurrence.unwrap_or_else(|| 1 + rng.below(first_half));
        Case { fault: self.fault, target: self.target.clone(), occurrence }
    }
}

impl FromStr for Selection {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts: Vec<&str> = text.split(':').collect();
        let fault: Fault = parts[0].parse()?;
        let (target, rest) = match &parts[1..] {
            ["Produce", topic, rest @ ..] => (Target::Produce(topic_name(topic)?), rest),
            rest @ [] if fault == Fault::AbortInput => (Target::Fetch, rest),
            ["Fetch", rest @ ..] => (Target::Fetch, rest),
            ["OffsetCommit", rest @ ..] => (Target::OffsetCommit, rest),
            ["TxnOffsetCommit", rest @ ..] => (Target::TxnOffsetCommit, rest),
            ["EndTxn", rest @ ..] => (Target::EndTxn, rest),
            ["ShareAcknowledge", rest @ ..] => (Target::ShareAcknowledge, rest),
            _ => {
                let requests = ":Fetch, :Produce:TOPIC, :OffsetCommit, :TxnOffsetCommit, :EndTxn or :ShareAcknowledge";
                return Err(format!("the fault must be followed by {requests}"));
            }
        };
        if !fault.can_meet(&target) {
            return Err(format!("{} cannot meet {target}", fault.name()));
        }
        let occurrence = rest.join(":").parse().ok().filter(|number| *number > 0);
        if occurrence.is_none() && !rest.is_empty() {
            return Err("only a number from 1 on may follow the request".to_owned());
        }
        Ok(Self { fault, target, occurrence })
    }
}

pub(super) fn topic_name(text: &str) -> Result<String, String> {
    TopicName::new(text).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

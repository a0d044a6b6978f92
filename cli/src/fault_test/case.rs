//! A case: one fault at one request of the service.
//!
//! Invariant: `--only` parses the name of a case back into that case.

use std::{fmt, str::FromStr};

use kauri_core::{ids::NodeId, metadata::TopicName, rng::Rng};

/// Each of these can also happen with Apache Kafka. None invents an error code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The sender stops as soon as its request is sent. The request is executed, and the sender is killed.
    KillAfter,
    /// As [`Fault::KillAfter`], at a periodic commit that comes just after new input.
    KillBusy,
    /// The request is delayed and then lost, because its sender is killed.
    KillBefore,
    /// The request is executed, and its connection breaks.
    LoseResponse,
    /// The sender is suspended until its partitions have moved. Then its request arrives.
    Pause,
    /// The request is executed, and the node is killed before it responds.
    KillNode,
}

/// A kind of request that stores something.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Produce(String),
    OffsetCommit,
    TxnOffsetCommit,
    EndTxn,
    /// Also a ShareFetch that carries acknowledgements.
    ShareAcknowledge,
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
    pub(super) const ALL: [Self; 6] =
        [Self::KillAfter, Self::KillBusy, Self::KillBefore, Self::LoseResponse, Self::Pause, Self::KillNode];

    pub(super) fn precedes_execution(self) -> bool {
        matches!(self, Self::KillBefore | Self::Pause)
    }

    pub(super) fn kills_after_execution(self) -> bool {
        matches!(self, Self::KillAfter | Self::KillBusy)
    }

    fn name(self) -> &'static str {
        match self {
            Self::KillAfter => "kill-after",
            Self::KillBusy => "kill-busy",
            Self::KillBefore => "kill-before",
            Self::LoseResponse => "lose-response",
            Self::Pause => "pause",
            Self::KillNode => "kill-node",
        }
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
            Fault::LoseResponse => "lost the response to",
            Fault::Pause => "paused at",
            Fault::KillNode => "node killed at",
        };
        match &self.target {
            Target::Produce(topic) => format!("{fault} Produce {} to {topic}", self.occurrence),
            other => format!("{fault} {other} {}", self.occurrence),
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.fault.name(), self.target, self.occurrence)
    }
}

impl Selection {
    /// Draws from the first half of the `count` requests of a run without faults. Another run may have fewer, and the
    /// service should have work left after the fault.
    pub(super) fn case(&self, seed: u64, count: u64) -> Case {
        let mut rng = Rng::new(seed, NodeId(0), &self.target.to_string(), self.fault as u64);
        let first_half = if self.fault == Fault::KillBusy { 1 } else { count.div_ceil(2) };
        let occurrence = self.occurrence.unwrap_or_else(|| 1 + rng.below(first_half));
        Case { fault: self.fault, target: self.target.clone(), occurrence }
    }
}

impl FromStr for Selection {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts: Vec<&str> = text.split(':').collect();
        let fault = Fault::ALL.into_iter().find(|fault| fault.name() == parts[0]);
        let fault =
            fault.ok_or_else(|| format!("must begin with one of {}", Fault::ALL.map(Fault::name).join(", ")))?;
        let (target, rest) = match &parts[1..] {
            ["Produce", topic, rest @ ..] => (Target::Produce(topic_name(topic)?), rest),
            ["OffsetCommit", rest @ ..] => (Target::OffsetCommit, rest),
            ["TxnOffsetCommit", rest @ ..] => (Target::TxnOffsetCommit, rest),
            ["EndTxn", rest @ ..] => (Target::EndTxn, rest),
            ["ShareAcknowledge", rest @ ..] => (Target::ShareAcknowledge, rest),
            _ => {
                let requests = ":Produce:TOPIC, :OffsetCommit, :TxnOffsetCommit, :EndTxn or :ShareAcknowledge";
                return Err(format!("the fault must be followed by {requests}"));
            }
        };
        if fault == Fault::KillBusy && target != Target::OffsetCommit {
            return Err("kill-busy must be followed by :OffsetCommit".to_owned());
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

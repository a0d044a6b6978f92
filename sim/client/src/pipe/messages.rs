//! The messages of the pipe, in the order in which they are sent.
//!
//! Invariant: the cluster's faults and events cross the pipe only as text, so new kinds of them change no message.

use std::fmt;

use crate::{
    connection::{ClientEffects, ClientInput},
    time::{Instant, Span},
};

/// A pending crash fires after this time, even if its instance has not sent enough requests to trigger it.
pub const CRASH_WITHIN: Span = Span::seconds(3);

/// What determines the cluster and the list of faults.
pub struct Setup {
    pub seed: u64,
    /// Every fault ends within this time.
    pub duration: Span,
    pub instances: Vec<String>,
}

pub struct Drawn {
    pub nodes: usize,
    /// Sorted by time.
    pub faults: Vec<ListedFault>,
}

pub struct ListedFault {
    pub at: Instant,
    pub description: String,
    pub target: Target,
}

/// The test injects the faults of instances, and the world all others.
pub enum Target {
    Cluster,
    /// The network of an instance.
    Network,
    Instance {
        index: usize,
        fault: InstanceFault,
    },
}

#[derive(Clone, Copy)]
pub enum InstanceFault {
    /// Like SIGKILL, right after `requests` more requests or outside calls.
    Crash { requests: usize, down: Span },
    /// Like SIGSTOP.
    Pause { lasting: Span },
    /// Outside calls are slow, and some fail.
    Outage { lasting: Span },
}

pub struct Start {
    /// The enabled faults, as ascending indexes into [`Drawn::faults`].
    pub faults: Vec<usize>,
    /// The number of clients. The instances come first.
    pub machines: usize,
    /// The world ends at this time, unless the run is over before.
    pub deadline: Instant,
    pub wants_page: bool,
}

/// `trace` holds the lines of the world's events since the previous step.
pub enum Step {
    Poll {
        trace: String,
        machine: usize,
        now: Instant,
        inputs: Vec<ClientInput>,
    },
    /// `failure` is the name and the description of a check inside the nodes that failed.
    End {
        trace: String,
        failure: Option<(String, String)>,
    },
}

#[derive(Default)]
pub struct Polled {
    pub effects: ClientEffects,
    pub deadline: Option<Instant>,
    /// The machine's events, for the page.
    pub notes: Vec<String>,
    /// The run has its result, or has failed.
    pub is_over: bool,
}

#[derive(Default)]
pub enum Verdict {
    #[default]
    Passed,
    Failed {
        at: Option<Instant>,
        explanation: String,
    },
}

pub struct Summary {
    /// The hash of all simulated events.
    pub hash: u64,
    /// The HTML timeline, if [`Start::wants_page`].
    pub page: Option<String>,
}

impl fmt::Display for InstanceFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Crash { requests: 0, down } => write!(f, "crash, down for {down}"),
            Self::Crash { requests, down } => write!(f, "crash after request {requests} from now, down for {down}"),
            Self::Pause { lasting } => write!(f, "pause for {lasting}"),
            Self::Outage { lasting } => write!(f, "outage of outside calls for {lasting}"),
        }
    }
}

//! The events of a run, for the commands `trace`, `html` and `why`.
//!
//! Invariant: tracing does not affect the run, and only events of enabled kinds are built.

use std::{
    cell::{Cell, RefCell},
    fmt::{self, Write as _},
    rc::Rc,
};

use kauri_core::{
    ids::{GroupId, LogIndex, Offset, ReplicaId, Term},
    replication::peer::MessageSummary,
};
use slog::{Drain, KV, Key, Logger, OwnedKVList, Record, Serializer, o};

use crate::{
    history::{Found, Partition, SearchTarget, Source, Value},
    plan::{CrashKind, Fault, line::named_enum},
    report::{names::Names, trace_groups::GroupEvent},
    time::{Instant, Span},
    world::node::node_id,
};

named_enum! {
    /// The category of an event.
    pub enum Kind {
        /// Process starts, startup progress and exits.
        Process = "process",
        /// The start and end of faults, and the damage that they did.
        Fault = "fault",
        /// Client requests and responses.
        Client = "client",
        /// Changes of a replica's role, term, commit index or applied index.
        Replica = "replica",
        /// Raft messages arrive.
        Message = "message",
        /// Entries become durable.
        Disk = "disk",
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A process started. `start` counts the node's starts.
    Started {
        node: usize,
        start: u32,
    },
    /// A process reached a stage: "recovered", "serving" or "begins a new incarnation".
    Reached {
        node: usize,
        what: &'static str,
    },
    Crashed {
        node: usize,
        kind: CrashKind,
        down: Span,
    },
    /// A process exited on its own.
    Exited {
        node: usize,
        why: String,
    },
    /// `injected` is `fault` itself, or the faults that its roles resolved to: none if a role was vacant.
    FaultBegan {
        entry: usize,
        fault: Fault,
        injected: Vec<Fault>,
    },
    FaultOver {
        entry: usize,
        fault: Fault,
        injected: Vec<Fault>,
    },
    /// The chaos is over.
    Healed,
    /// The effect of a fault, or why it was skipped.
    Note {
        node: Option<usize>,
        text: String,
    },
    Sent {
        partition: Partition,
        value: Value,
    },
    Acknowledged {
        partition: Partition,
        value: Value,
        offset: Offset,
    },
    Failed {
        partition: Partition,
        value: Value,
    },
    Read {
        consumer: u32,
        partition: Partition,
        records: Vec<(Offset, Value)>,
        high_watermark: Option<Offset>,
        source: Source,
    },
    /// A ListOffsets response with the latest offset.
    LatestOffset {
        partition: Partition,
        requested_at: Instant,
        end: Offset,
    },
    /// A ListOffsets response to a query by timestamp or for the maximum timestamp.
    OffsetForTimestamp {
        partition: Partition,
        requested_at: Instant,
        sought: SearchTarget,
        found: Option<Found>,
    },
    /// An event of a consumer group member.
    Group(GroupEvent),
    /// A client got a response that a correct client should never get.
    Refused {
        what: String,
    },
    /// The history restarts after a disaster. The records in `kept` must keep their offsets; all other sent records now
    /// have an unknown outcome.
    HistoryRestarted {
        kept: Vec<(Partition, Offset, Value)>,
    },
    /// A free-form note from a client. The checks ignore it.
    ClientNote {
        text: String,
    },
    Replica {
        node: usize,
        replica: Replica,
    },
    /// A Raft message arrived. `sent` is when it entered the network.
    Message {
        from: usize,
        to: usize,
        sent: Option<Instant>,
        spoken: MessageSummary,
    },
    Durable {
        node: usize,
        entries: Vec<Durable>,
    },
}

/// A replica's role and progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replica {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub term: Term,
    pub is_leader: bool,
    pub commit: LogIndex,
    pub applied: LogIndex,
}

/// An entry of a Raft log, and the records of the workload that it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Durable {
    pub group: GroupId,
    pub index: LogIndex,
    pub term: Term,
    pub values: Vec<Value>,
}

impl Event {
    pub fn kind(&self) -> Kind {
        match self {
            Self::Started { .. } | Self::Reached { .. } | Self::Crashed { .. } | Self::Exited { .. } => Kind::Process,
            Self::FaultBegan { .. } | Self::FaultOver { .. } | Self::Healed | Self::Note { .. } => Kind::Fault,
            Self::Sent { .. }
            | Self::Acknowledged { .. }
            | Self::Failed { .. }
            | Self::Read { .. }
            | Self::LatestOffset { .. }
            | Self::OffsetForTimestamp { .. }
            | Self::Group(_)
            | Self::Refused { .. }
            | Self::HistoryRestarted { .. }
            | Self::ClientNote { .. } => Kind::Client,
            Self::Replica { .. } => Kind::Replica,
            Self::Message { .. } => Kind::Message,
            Self::Durable { .. } => Kind::Disk,
        }
    }

    /// Whether the event involves this node.
    pub fn is_of_node(&self, wanted: usize) -> bool {
        match self {
            Self::Started { node, .. }
            | Self::Reached { node, .. }
            | Self::Crashed { node, .. }
            | Self::Exited { node, .. }
            | Self::Replica { node, .. }
            | Self::Durable { node, .. } => *node == wanted,
            Self::Note { node, .. } => *node == Some(wanted),
            Self::FaultBegan { fault: Fault::Disaster { .. } | Fault::Restore { .. }, .. } => true,
            Self::FaultBegan { injected, .. } | Self::FaultOver { injected, .. } => {
                injected.iter().any(|fault| fault.sites().contains(&wanted))
            }
            Self::Message { from, to, .. } => *from == wanted || *to == wanted,
            Self::Healed => true,
            Self::Sent { .. }
            | Self::Acknowledged { .. }
            | Self::Failed { .. }
            | Self::Read { .. }
            | Self::LatestOffset { .. }
            | Self::OffsetForTimestamp { .. }
            | Self::Group(_)
            | Self::Refused { .. }
            | Self::HistoryRestarted { .. }
            | Self::ClientNote { .. } => false,
        }
    }

    /// The Raft groups that the event is about.
    pub fn groups(&self) -> Vec<GroupId> {
        match self {
            Self::Replica { replica, .. } => vec![replica.group],
            Self::Message { spoken, .. } => vec![spoken.envelope.group],
            Self::Durable { entries, .. } => entries.iter().map(|entry| entry.group).collect(),
            _ => Vec::new(),
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started { node, start } => write!(f, "node {}: start {start}", node_id(*node)),
            Self::Reached { node, what } => write!(f, "node {}: {what}", node_id(*node)),
            Self::Crashed { node, kind: CrashKind::Process, down } => {
                write!(f, "node {}: killed, down for {down}", node_id(*node))
            }
            Self::Crashed { node, kind: CrashKind::Power, down } => {
                write!(f, "node {}: power lost, down for {down}", node_id(*node))
            }
            Self::Exited { node, why } => write!(f, "node {}: exit: {why}", node_id(*node)),
            Self::FaultBegan { fault, injected, .. } => write!(f, "fault: {}", describe_fault(fault, injected)),
            Self::FaultOver { fault, injected, .. } => write!(f, "over: {}", describe_fault(fault, injected)),
            Self::Healed => f.write_str("the chaos is over"),
            Self::Note { node: Some(node), text } => write!(f, "node {}: {text}", node_id(*node)),
            Self::Note { node: None, text } | Self::ClientNote { text } => f.write_str(text),
            Self::Sent { partition, value } => write!(f, "{value} is sent to {partition}"),
            Self::Acknowledged { partition, value, offset } => {
                write!(f, "{value} is at offset {offset} of {partition}")
            }
            Self::Failed { partition, value } => write!(f, "{value} is not in {partition}, its producer was told"),
            Self::Read { consumer, partition, records, .. } if records.is_empty() => {
                write!(f, "consumer {consumer} reads nothing of {partition}")
            }
            Self::Read { consumer, partition, records, .. } => {
                let at = |record: Option<&(Offset, Value)>| record.map(|(offset, _)| *offset).unwrap_or_default();
                write!(f, "consumer {consumer} reads {} to {} of {partition}", at(records.first()), at(records.last()))
            }
            Self::LatestOffset { partition, requested_at, end } => {
                write!(f, "asked at {requested_at}, {partition} ends at {end}")
            }
            Self::OffsetForTimestamp { partition, requested_at, sought, found } => {
                let wanted = match sought {
                    SearchTarget::Since(time) => format!("the first record of {partition} since {time} ms"),
                    SearchTarget::Latest => format!("the latest record of {partition}"),
                };
                match found {
                    Some(Found { offset, timestamp, .. }) => {
                        write!(f, "asked at {requested_at}, {wanted} is at offset {offset}, of {timestamp} ms")
                    }
                    None => write!(f, "asked at {requested_at}, {wanted} is not there"),
                }
            }
            Self::Group(event) => event.fmt(f),
            Self::Refused { what } => write!(f, "refused: {what}"),
            Self::HistoryRestarted { kept } => {
                write!(f, "clients begin again; {} records that they knew are left", kept.len())
            }
            Self::Replica { node, replica: Replica { group, term, is_leader, commit, applied, .. } } => {
                let role = if *is_leader { "leads" } else { "follows" };
                write!(
                    f,
                    "node {}: {role} group {group} in term {term}, committed {commit}, applied {applied}",
                    node_id(*node)
                )
            }
            Self::Message { from, to, spoken, .. } => {
                write!(f, "node {} to node {}: {spoken}", node_id(*from), node_id(*to))
            }
            Self::Durable { node, entries } => {
                write!(f, "node {}: on disk:", node_id(*node))?;
                for Durable { group, index, term, values } in entries {
                    write!(f, " group {group} index {index} term {term}")?;
                    if !values.is_empty() {
                        let values: Vec<String> = values.iter().map(ToString::to_string).collect();
                        write!(f, " ({})", values.join(" "))?;
                    }
                }
                Ok(())
            }
        }
    }
}

/// A fault as its plan has it, and the nodes of its roles: `pause node=controller for=1s (node=2)`.
pub(super) fn describe_fault(fault: &Fault, injected: &[Fault]) -> String {
    let planned = fault.to_string();
    let changed_pairs = |injected: &Fault| {
        let text = injected.to_string();
        let changed = text.split(' ').filter(|pair| !planned.split(' ').any(|known| known == *pair));
        Vec::from_iter(changed).join(" ")
    };
    let chosen = Vec::from_iter(injected.iter().map(changed_pairs)).join(", ");
    if chosen.is_empty() { planned } else { format!("{planned} ({chosen})") }
}

/// An event as a [`Trace`] delivers it. `Display` gives its line in a trace.
pub struct Traced<'a> {
    pub at: Instant,
    pub event: Event,
    /// The index of the client whose event it is.
    pub client: Option<usize>,
    pub names: &'a Names,
}

impl Traced<'_> {
    pub fn client_name(&self) -> Option<&str> {
        Some(self.names.clients().get(self.client?)?)
    }

    /// Events that are about no group match every group.
    pub fn is_of_group(&self, name: &str) -> bool {
        let groups = self.event.groups();
        if self.client.is_some() {
            return self.names.first_in(&self.text()).is_none_or(|named| named == name);
        }
        groups.is_empty() || groups.into_iter().any(|group| self.names.group(group) == name)
    }

    /// The event in words, with names in place of numbers.
    pub fn text(&self) -> String {
        self.names.apply(&self.event.to_string())
    }
}

impl fmt::Display for Traced<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.text();
        match self.client_name().filter(|client| !text.starts_with(client)) {
            Some(client) => write!(f, "{} {client}: {text}", self.at),
            None => write!(f, "{} {text}", self.at),
        }
    }
}

type Sink = Box<dyn FnMut(Traced<'_>)>;

/// Timestamped events, in order.
pub type Events = Vec<(Instant, Event)>;

thread_local! {
    /// The simulated time of this thread's run, for the nodes' log lines.
    static NOW: Cell<Instant> = const { Cell::new(Instant(0)) };
}

/// Where events go, if anywhere, and the names for them.
#[derive(Default)]
pub struct Trace {
    sink: Option<(Vec<Kind>, Sink)>,
    /// Kept without a sink too, for the explanation of a failure.
    pub(crate) names: Names,
}

impl Trace {
    /// Events of these kinds go to `sink`.
    pub fn to(kinds: &[Kind], sink: impl FnMut(Traced<'_>) + 'static) -> Self {
        Self { sink: Some((kinds.to_vec(), Box::new(sink))), names: Names::default() }
    }

    /// A trace that records events of these kinds.
    pub fn recording(kinds: &[Kind]) -> (Self, Rc<RefCell<Events>>) {
        let events = Rc::<RefCell<Vec<_>>>::default();
        let sink = Rc::clone(&events);
        (Self::to(kinds, move |traced| sink.borrow_mut().push((traced.at, traced.event))), events)
    }

    pub fn wants(&self, kind: Kind) -> bool {
        self.sink.as_ref().is_some_and(|(kinds, _)| kinds.contains(&kind))
    }

    /// Emits an event. `event` is called only if `kind` is enabled.
    pub(crate) fn event(&mut self, at: Instant, kind: Kind, event: impl FnOnce() -> Event) {
        if self.wants(kind) {
            let event = event();
            debug_assert_eq!(event.kind(), kind);
            self.emit(at, None, event);
        }
    }

    /// Emits an event of an enabled kind.
    pub(crate) fn emit(&mut self, at: Instant, client: Option<usize>, event: Event) {
        if let Some((_, sink)) = &mut self.sink {
            sink(Traced { at, event, client, names: &self.names });
        }
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.sink {
            Some((kinds, _)) => write!(f, "Trace({kinds:?})"),
            None => f.write_str("Trace(off)"),
        }
    }
}

pub(crate) fn set_now(now: Instant) {
    NOW.set(now);
}

/// A logger that prints every line with the world's time.
pub fn printing_logger() -> Logger {
    Logger::root(Printing.fuse(), o!())
}

struct Printing;

struct Pairs<'a>(&'a mut String);

impl Serializer for Pairs<'_> {
    fn emit_arguments(&mut self, key: Key, value: &fmt::Arguments<'_>) -> slog::Result {
        // Both the world and the core add the node to a line.
        let pair = format!("{key}={value}");
        if !self.0.split(' ').any(|known| known == pair) {
            write!(self.0, " {pair}")?;
        }
        Ok(())
    }
}

impl Drain for Printing {
    type Ok = ();
    type Err = slog::Error;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), slog::Error> {
        let mut line = format!("{} {} {}", NOW.get(), record.level().as_short_str(), record.msg());
        values.serialize(record, &mut Pairs(&mut line))?;
        record.kv().serialize(record, &mut Pairs(&mut line))?;
        println!("{line}");
        Ok(())
    }
}

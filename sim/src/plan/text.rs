//! Plans as text: one line for each part, so that a plan can be saved, edited, compared and replayed.

use std::{fmt, str::FromStr};

use kauri_core::{
    limits::{METADATA_VOTERS_MAX, SEGMENT_CHUNK_BYTES, WAL_BLOCK_BYTES, WAL_FILES_MIN},
    marks::{Rare, RareSites},
    resources::Resources,
};

use super::{
    AuditorPlan, ClientKind, ClientLibrary, CommitterPlan, Configuration, ConsumerPlan, CrashKind, Dated, DiskBudget,
    DiskFault, Elastic, Fault, HostilePlan, KeeperPlan, MemberPlan, Moment, NetworkPlan, NodePlan, Operation,
    PipelinedPlan, Plan, ProbePlan, ProducerPlan, TimedFault, TopicPlan, TransactorPlan, TrimmerPlan, TurnCost,
    UpdaterPlan, Workload,
    check::WAL_FILE_BYTES_MIN,
    disk_fault,
    fields::{Fields, LineError},
    limits::{BATCH_BYTES_MAX, OutOfRange, REQUEST_BYTES},
};
use crate::{
    rng::Chance,
    time::Span,
    world::{
        disk::{PowerMode, queue::DiskSpeed},
        network::{PathQuality, SocketLimits},
    },
};

/// Why a text is no plan.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("line {line}: {error}")]
    Line { line: usize, error: LineError },
    #[error("no line begins with \"{0}\"")]
    Missing(&'static str),
    #[error("\"{line}\" names node or site {site}, which does not exist")]
    NoSuchSite { site: usize, line: String },
    #[error("\"{0}\" names a node twice")]
    NodeTwice(String),
    #[error("\"path way={from}>{to}\" is there twice")]
    PathTwice { from: usize, to: usize },
    #[error("a plan needs at least one node that votes, one topic, one producer and one consumer")]
    Empty,
    #[error("topic \"{0}\" has no legal name, or more replicas than there are nodes")]
    Topic(String),
    #[error(
        "the name \"{0}\" is taken: by another topic, from which it may differ in '.' and '_' alone, by the cluster itself, or by \
         the topics of keepers, trimmers, updaters, transactors and pipelined producers"
    )]
    TopicNameTaken(String),
    #[error(
        "no node can run with such files: use a wal_file_bytes that is a multiple of {WAL_BLOCK_BYTES} and at least \
         {WAL_FILE_BYTES_MIN}, a wal_budget_bytes of at least {WAL_FILES_MIN} times as much, and a segment_bytes of at least \
         {SEGMENT_CHUNK_BYTES}"
    )]
    Files,
    #[error("the fault at {0} would outlast the chaos: nothing can be judged while it lasts")]
    Late(Span),
    #[error("{0} nodes vote for the metadata, and {METADATA_VOTERS_MAX} may: give the others voter=false")]
    Voters(usize),
    #[error(transparent)]
    OutOfRange(#[from] OutOfRange),
    #[error(
        "a producer's records of one request, with {REQUEST_BYTES} bytes more for each, may have {BATCH_BYTES_MAX} bytes"
    )]
    Request,
    #[error("one disaster is all that a run can judge")]
    Disasters,
    #[error(
        "a disaster takes what keepers, trimmers, updaters, members, committers, transactors and pipelined producers know: leave them \
         or it out"
    )]
    Disaster,
    #[error("an auditor needs security=true in the configuration, and a plan without a disaster")]
    Auditor,
    #[error("members, committers and the SDK's transactors rely on their offsets: leave them or offsets_expire out")]
    OffsetsExpire,
    #[error("joining nodes, low-disk and the operator's entries need a line that begins with \"elastic\"")]
    NotElastic,
    #[error("an elastic plan has no disaster and is not over budget, and a node that joins has voter=false")]
    Elastic,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}", self.seed)?;
        writeln!(f, "chaos {}", self.chaos)?;
        writeln!(f, "heal {}", self.heal)?;
        let Configuration {
            request_bytes,
            wal_file_bytes,
            wal_budget_bytes,
            checkpoint_interval,
            checkpoint_tail_bytes,
            segment_bytes,
            preferred_leader_after,
            producers_expire,
            offsets_expire,
            security,
            racks,
            default_timeouts,
        } = self.configuration;
        write!(
            f,
            "configuration wal_file_bytes={wal_file_bytes} wal_budget_bytes={wal_budget_bytes} \
             checkpoint_interval={checkpoint_interval} checkpoint_tail_bytes={checkpoint_tail_bytes} \
             segment_bytes={segment_bytes} preferred_leader_after={preferred_leader_after}"
        )?;
        if let Some(bytes) = request_bytes {
            write!(f, " request_bytes={bytes}")?;
        }
        if let Some(after) = producers_expire {
            write!(f, " producers_expire={after}")?;
        }
        if default_timeouts {
            write!(f, " default_timeouts=true")?;
        }
        if let Some(after) = offsets_expire {
            write!(f, " offsets_expire={after}")?;
        }
        if security {
            write!(f, " security=true")?;
        }
        if racks > 0 {
            write!(f, " racks={racks}")?;
        }
        writeln!(f)?;
        if let Some(Elastic { balance, replace_down_after, disk_bytes, traffic_window }) = self.elastic {
            let balance = balance.name();
            write!(f, "elastic balance={balance} replace_down_after={replace_down_after} disk_bytes={disk_bytes}")?;
            if traffic_window > Span::ZERO {
                write!(f, " traffic_window={traffic_window}")?;
            }
            writeln!(f)?;
        }
        let PathQuality { delay, loss, fragment, bytes_per_microsecond } = &self.network.quality;
        writeln!(
            f,
            "network delay={delay} loss={} fragment={} bytes_per_microsecond={bytes_per_microsecond}",
            loss.0, fragment.0
        )?;
        let SocketLimits { buffer_bytes, give_up: (low, high), dial_timeout } = &self.network.sockets;
        writeln!(f, "sockets buffer_bytes={buffer_bytes} give_up={low}..{high} dial_timeout={dial_timeout}")?;
        for (from, to, delay) in &self.network.delays {
            writeln!(f, "path way={from}>{to} delay={delay}")?;
        }
        for node in &self.nodes {
            writeln!(f, "node {node}")?;
        }
        for TopicPlan { name, partitions, first, replicas } in &self.workload.topics {
            write!(f, "topic name={name} partitions={partitions} replicas={replicas}")?;
            if first != partitions {
                write!(f, " first={first}")?;
            }
            writeln!(f)?;
        }
        for ProducerPlan { client, pause, records, value_bytes } in &self.workload.producers {
            let client = client.name();
            writeln!(f, "producer client={client} pause={pause} records={records} value_bytes={value_bytes}")?;
        }
        for ConsumerPlan { client, fetch_bytes_max, beside } in &self.workload.consumers {
            write!(f, "consumer client={} fetch_bytes_max={fetch_bytes_max}", client.name())?;
            if let Some(node) = beside {
                write!(f, " beside={node}")?;
            }
            writeln!(f)?;
        }
        for ProbePlan { pause } in &self.workload.probes {
            writeln!(f, "probe pause={pause}")?;
        }
        for KeeperPlan { pause } in &self.workload.keepers {
            writeln!(f, "keeper pause={pause}")?;
        }
        for TrimmerPlan { pause, value_bytes, keeps_little, dated } in &self.workload.trimmers {
            writeln!(f, "trimmer pause={pause} value_bytes={value_bytes} keeps_little={keeps_little} dated={dated}")?;
        }
        for UpdaterPlan { pause, keys, value_bytes, remembers_deleted } in &self.workload.updaters {
            writeln!(
                f,
                "updater pause={pause} keys={keys} value_bytes={value_bytes} remembers_deleted={remembers_deleted}"
            )?;
        }
        for MemberPlan { client, pause } in &self.workload.members {
            writeln!(f, "member client={} pause={pause}", client.name())?;
        }
        for CommitterPlan { pause } in &self.workload.committers {
            writeln!(f, "committer pause={pause}")?;
        }
        for PipelinedPlan { library, pause, changes, value_bytes } in &self.workload.pipelined {
            let library = library.name();
            writeln!(f, "pipelined library={library} pause={pause} changes={changes} value_bytes={value_bytes}")?;
        }
        for TransactorPlan { client, pause } in &self.workload.transactors {
            writeln!(f, "transactor client={} pause={pause}", client.name())?;
        }
        for HostilePlan { pause } in &self.workload.hostiles {
            writeln!(f, "hostile pause={pause}")?;
        }
        if let Some(AuditorPlan { pause }) = &self.workload.auditor {
            writeln!(f, "auditor pause={pause}")?;
        }
        let DiskBudget { disks, over } = self.budget;
        writeln!(f, "budget disks={disks} over={over}")?;
        if !self.rare.is_empty() {
            writeln!(f, "rare sites={}", self.rare)?;
        }
        for timed in &self.faults {
            writeln!(f, "{timed}")?;
        }
        Ok(())
    }
}

impl fmt::Display for TimedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at, fault } = self;
        write!(f, "at {at} {fault}")
    }
}

impl fmt::Display for NodePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            voter,
            joins,
            returns,
            disk,
            power,
            wall_offset_milliseconds,
            wall_drift_ppm,
            monotonic_rate_ppm,
            turns,
        } = self;
        let DiskSpeed { operation, sync, bytes_per_microsecond, depth, sector_bytes } = disk;
        let TurnCost { turn, input, inputs_max } = turns;
        write!(
            f,
            "voter={voter} operation={operation} sync={sync} bytes_per_microsecond={bytes_per_microsecond} \
             depth={depth} sector={sector_bytes} power={} wall={wall_offset_milliseconds} drift={wall_drift_ppm} rate={monotonic_rate_ppm} \
             turn={turn} input={input} inputs_max={inputs_max}",
            power.letter()
        )?;
        joins.map_or(Ok(()), |at| write!(f, " joins={at}"))?;
        returns.map_or(Ok(()), |after| write!(f, " returns={after}"))
    }
}

struct Ways<'a>(&'a [(usize, usize)]);

impl fmt::Display for Ways<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, (from, to)) in self.0.iter().enumerate() {
            let comma = if place == 0 { "" } else { "," };
            write!(f, "{comma}{from}>{to}")?;
        }
        Ok(())
    }
}

pub(super) fn joined(nodes: &[usize]) -> String {
    let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    nodes.join(",")
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Crash { nodes, kind, down } => {
                write!(f, "crash nodes={} kind={} down={down}", joined(nodes), kind.name())
            }
            Self::Aimed { node, moment, count, kind, down, within } => write!(
                f,
                "aimed node={node} moment={} count={count} kind={} down={down} within={within}",
                moment.name(),
                kind.name()
            ),
            Self::Shutdown { node, down } => write!(f, "shutdown node={node} down={down}"),
            Self::Pause { node, lasting } => write!(f, "pause node={node} for={lasting}"),
            Self::SlowNode { node, factor, lasting } => {
                write!(f, "slow-node node={node} factor={factor} for={lasting}")
            }
            Self::SlowDisk { node, factor, lasting } => {
                write!(f, "slow-disk node={node} factor={factor} for={lasting}")
            }
            Self::DiskStall { node, lasting } => write!(f, "disk-stall node={node} for={lasting}"),
            Self::Disk { node, fault } => write!(f, "{}", disk_fault::Of(*node, fault)),
            Self::Cut { ways, lasting } => write!(f, "cut ways={} for={lasting}", Ways(ways)),
            Self::Clog { ways, lasting } => write!(f, "clog ways={} for={lasting}", Ways(ways)),
            Self::Loss { ways, loss, lasting } => write!(f, "loss ways={} ppm={} for={lasting}", Ways(ways), loss.0),
            Self::Poison { nodes, number, lasting } => {
                write!(f, "poison nodes={} number={number} for={lasting}", joined(nodes))
            }
            Self::Disaster { left } => write!(f, "disaster left={}", joined(left)),
            Self::Restore { copied, apart, started, late } => {
                write!(f, "restore copied={} apart={apart} started={} late={late}", joined(copied), joined(started))
            }
            Self::LowDisk { node, free, lasting } => write!(f, "low-disk node={node} free={free} for={lasting}"),
            Self::Operator(operation) => write!(f, "{operation}"),
            Self::Reset { a, b } => write!(f, "reset a={a} b={b}"),
            Self::ClockJump { node, milliseconds } => write!(f, "clock-jump node={node} milliseconds={milliseconds}"),
        }
    }
}

impl CrashKind {
    fn name(self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Power => "power",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        [Self::Process, Self::Power].into_iter().find(|kind| kind.name() == text)
    }
}

impl ClientKind {
    fn name(self) -> &'static str {
        match self {
            Self::Sdk => "sdk",
            Self::Plain => "plain",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        [Self::Sdk, Self::Plain].into_iter().find(|kind| kind.name() == text)
    }
}

impl ClientLibrary {
    fn name(self) -> &'static str {
        match self {
            Self::Librdkafka => "librdkafka",
            Self::Java => "java",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        [Self::Librdkafka, Self::Java].into_iter().find(|library| library.name() == text)
    }
}

impl fmt::Display for Dated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Never => "never",
            Self::Now => "now",
            Self::Formerly => "formerly",
        })
    }
}

impl FromStr for Dated {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        [Self::Never, Self::Now, Self::Formerly].into_iter().find(|dated| dated.to_string() == text).ok_or(())
    }
}

impl Moment {
    const ALL: [Self; 7] = [
        Self::WalWritten,
        Self::WalSynced,
        Self::VoteWritten,
        Self::VoteSynced,
        Self::OtherDone,
        Self::AnyDone,
        Self::AnyBegun,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::WalWritten => "wal-written",
            Self::WalSynced => "wal-synced",
            Self::VoteWritten => "vote-written",
            Self::VoteSynced => "vote-synced",
            Self::OtherDone => "other-done",
            Self::AnyDone => "any-done",
            Self::AnyBegun => "any-begun",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|moment| moment.name() == text)
    }
}

fn way(text: &str) -> Option<(usize, usize)> {
    let (from, to) = text.split_once('>')?;
    Some((from.parse().ok()?, to.parse().ok()?))
}

fn ways(text: &str) -> Option<Vec<(usize, usize)>> {
    text.split(',').map(way).collect()
}

pub(super) fn list(text: &str) -> Option<Vec<usize>> {
    text.split(',').map(|number| number.parse().ok()).collect()
}

fn range(text: &str) -> Option<(Span, Span)> {
    let (low, high) = text.split_once("..")?;
    let (low, high) = (low.parse().ok()?, high.parse().ok()?);
    (low <= high).then_some((low, high))
}

fn fault<'a>(kind: &str, words: impl Iterator<Item = &'a str>) -> Result<Fault, LineError> {
    let mut f = Fields::parse(words)?;
    let fault = match kind {
        "crash" => Fault::Crash {
            nodes: f.take_with("nodes", list)?,
            kind: f.take_with("kind", CrashKind::parse)?,
            down: f.take("down")?,
        },
        "aimed" => Fault::Aimed {
            node: f.take("node")?,
            moment: f.take_with("moment", Moment::parse)?,
            count: f.take("count")?,
            kind: f.take_with("kind", CrashKind::parse)?,
            down: f.take("down")?,
            within: f.take("within")?,
        },
        "shutdown" => Fault::Shutdown { node: f.take("node")?, down: f.take("down")? },
        "pause" => Fault::Pause { node: f.take("node")?, lasting: f.take("for")? },
        "slow-node" => Fault::SlowNode { node: f.take("node")?, factor: f.take("factor")?, lasting: f.take("for")? },
        "slow-disk" => Fault::SlowDisk { node: f.take("node")?, factor: f.take("factor")?, lasting: f.take("for")? },
        "disk-stall" => Fault::DiskStall { node: f.take("node")?, lasting: f.take("for")? },
        "cut" => Fault::Cut { ways: f.take_with("ways", ways)?, lasting: f.take("for")? },
        "clog" => Fault::Clog { ways: f.take_with("ways", ways)?, lasting: f.take("for")? },
        "loss" => {
            Fault::Loss { ways: f.take_with("ways", ways)?, loss: Chance(f.take("ppm")?), lasting: f.take("for")? }
        }
        "poison" => {
            Fault::Poison { nodes: f.take_with("nodes", list)?, number: f.take("number")?, lasting: f.take("for")? }
        }
        "disaster" => Fault::Disaster { left: f.take_with("left", list)? },
        "restore" => Fault::Restore {
            copied: f.take_with("copied", list)?,
            apart: f.take("apart")?,
            started: f.take_with("started", list)?,
            late: f.take("late")?,
        },
        "reset" => Fault::Reset { a: f.take("a")?, b: f.take("b")? },
        "clock-jump" => Fault::ClockJump { node: f.take("node")?, milliseconds: f.take("milliseconds")? },
        "low-disk" => Fault::LowDisk { node: f.take("node")?, free: f.take("free")?, lasting: f.take("for")? },
        other => match DiskFault::parse(other, &mut f)? {
            Some(fault) => Fault::Disk { node: f.take("node")?, fault },
            None => Fault::Operator(Operation::parse(other, &mut f)?.ok_or_else(|| LineError::Kind(other.to_owned()))?),
        },
    };
    f.end()?;
    Ok(fault)
}

/// A plan of which not every line was read.
#[derive(Default)]
struct Parts {
    seed: Option<u64>,
    chaos: Option<Span>,
    heal: Option<Span>,
    configuration: Option<Configuration>,
    elastic: Option<Elastic>,
    quality: Option<PathQuality>,
    sockets: Option<SocketLimits>,
    delays: Vec<(usize, usize, crate::world::network::Delay)>,
    nodes: Vec<NodePlan>,
    topics: Vec<TopicPlan>,
    producers: Vec<ProducerPlan>,
    consumers: Vec<ConsumerPlan>,
    probes: Vec<ProbePlan>,
    keepers: Vec<KeeperPlan>,
    trimmers: Vec<TrimmerPlan>,
    updaters: Vec<UpdaterPlan>,
    members: Vec<MemberPlan>,
    committers: Vec<CommitterPlan>,
    pipelined: Vec<PipelinedPlan>,
    transactors: Vec<TransactorPlan>,
    hostiles: Vec<HostilePlan>,
    auditor: Option<AuditorPlan>,
    budget: Option<DiskBudget>,
    rare: Option<RareSites>,
    faults: Vec<TimedFault>,
}

impl Parts {
    fn line(&mut self, line: &str) -> Result<(), LineError> {
        let mut words = line.split_whitespace();
        let kind = words.next().ok_or(LineError::Short)?;
        match kind {
            "seed" => return once(&mut self.seed, "seed", value("seed", words)?),
            "chaos" => return once(&mut self.chaos, "chaos", value("chaos", words)?),
            "heal" => return once(&mut self.heal, "heal", value("heal", words)?),
            "at" => {
                let at = value("at", words.by_ref().take(1))?;
                let kind = words.next().ok_or(LineError::Short)?;
                self.faults.push(TimedFault { at, fault: fault(kind, words)? });
                return Ok(());
            }
            _ => {}
        }
        let mut f = Fields::parse(words)?;
        match kind {
            "configuration" => {
                let configuration = Configuration {
                    request_bytes: f.take_if_there("request_bytes")?,
                    wal_file_bytes: f.take("wal_file_bytes")?,
                    wal_budget_bytes: f.take("wal_budget_bytes")?,
                    checkpoint_interval: f.take("checkpoint_interval")?,
                    // Plans from before there was a choice.
                    checkpoint_tail_bytes: f
                        .take_or("checkpoint_tail_bytes", Resources::REFERENCE.checkpoint_tail_bytes())?,
                    segment_bytes: f.take("segment_bytes")?,
                    preferred_leader_after: f.take_or("preferred_leader_after", Span::seconds(2))?,
                    producers_expire: f.take_if_there("producers_expire")?,
                    offsets_expire: f.take_if_there("offsets_expire")?,
                    security: f.take_or("security", false)?,
                    racks: f.take_or("racks", 0)?,
                    default_timeouts: f.take_or("default_timeouts", false)?,
                };
                once(&mut self.configuration, "configuration", configuration)?;
            }
            "network" => {
                let quality = PathQuality {
                    delay: f.take("delay")?,
                    loss: Chance(f.take("loss")?),
                    fragment: Chance(f.take("fragment")?),
                    bytes_per_microsecond: f.take("bytes_per_microsecond")?,
                };
                once(&mut self.quality, "network", quality)?;
            }
            "elastic" => {
                let elastic = Elastic {
                    balance: f.take("balance")?,
                    replace_down_after: f.take("replace_down_after")?,
                    disk_bytes: f.take("disk_bytes")?,
                    traffic_window: f.take_or("traffic_window", Span::ZERO)?,
                };
                once(&mut self.elastic, "elastic", elastic)?;
            }
            "sockets" => {
                let sockets = SocketLimits {
                    buffer_bytes: f.take("buffer_bytes")?,
                    give_up: f.take_with("give_up", range)?,
                    dial_timeout: f.take("dial_timeout")?,
                };
                once(&mut self.sockets, "sockets", sockets)?;
            }
            "path" => {
                let (from, to) = f.take_with("way", way)?;
                self.delays.push((from, to, f.take("delay")?));
            }
            "node" => self.nodes.push(node(&mut f)?),
            "topic" => {
                let (name, partitions) = (f.take("name")?, f.take("partitions")?);
                let first = f.take_or("first", partitions)?;
                self.topics.push(TopicPlan { name, partitions, first, replicas: f.take("replicas")? });
            }
            "producer" => {
                self.producers.push(ProducerPlan {
                    client: f.take_with("client", ClientKind::parse)?,
                    pause: f.take("pause")?,
                    records: f.take_or("records", 1)?,
                    value_bytes: f.take("value_bytes")?,
                });
            }
            "consumer" => self.consumers.push(ConsumerPlan {
                client: f.take_with("client", ClientKind::parse)?,
                fetch_bytes_max: f.take("fetch_bytes_max")?,
                beside: f.take_if_there("beside")?,
            }),
            "rare" => once(&mut self.rare, "rare", f.take_with("sites", rare_sites)?)?,
            "budget" => {
                once(&mut self.budget, "budget", DiskBudget { disks: f.take("disks")?, over: f.take("over")? })?;
            }
            "probe" => self.probes.push(ProbePlan { pause: f.take("pause")? }),
            "keeper" => self.keepers.push(KeeperPlan { pause: f.take("pause")? }),
            "trimmer" => self.trimmers.push(TrimmerPlan {
                pause: f.take("pause")?,
                value_bytes: f.take("value_bytes")?,
                keeps_little: f.take("keeps_little")?,
                // Plans from before records had an age.
                dated: f.take_or("dated", Dated::Never)?,
            }),
            "updater" => self.updaters.push(UpdaterPlan {
                pause: f.take("pause")?,
                keys: f.take("keys")?,
                value_bytes: f.take("value_bytes")?,
                remembers_deleted: f.take("remembers_deleted")?,
            }),
            "member" => self
                .members
                .push(MemberPlan { client: f.take_with("client", ClientKind::parse)?, pause: f.take("pause")? }),
            "committer" => self.committers.push(CommitterPlan { pause: f.take("pause")? }),
            "pipelined" => self.pipelined.push(PipelinedPlan {
                library: f.take_with("library", ClientLibrary::parse)?,
                pause: f.take("pause")?,
                changes: f.take("changes")?,
                value_bytes: f.take("value_bytes")?,
            }),
            "transactor" => self
                .transactors
                .push(TransactorPlan { client: f.take_with("client", ClientKind::parse)?, pause: f.take("pause")? }),
            "hostile" => self.hostiles.push(HostilePlan { pause: f.take("pause")? }),
            "auditor" => once(&mut self.auditor, "auditor", AuditorPlan { pause: f.take("pause")? })?,
            other => return Err(LineError::Kind(other.to_owned())),
        }
        f.end()
    }
}

/// What stands behind the first word of a line, and nothing else.
fn value<'a, T: FromStr>(key: &'static str, mut words: impl Iterator<Item = &'a str>) -> Result<T, LineError> {
    let text = words.next().ok_or(LineError::Short)?;
    let value = text.parse().map_err(|_| LineError::Value { key, value: text.to_owned() })?;
    words.next().map_or(Ok(value), |word| Err(LineError::Unknown(word.to_owned())))
}

/// Of two lines that can both be meant, neither is taken for the right one.
fn once<T>(part: &mut Option<T>, name: &str, value: T) -> Result<(), LineError> {
    match part.replace(value) {
        None => Ok(()),
        Some(_) => Err(LineError::Twice(name.to_owned())),
    }
}

fn rare_sites(text: &str) -> Option<RareSites> {
    text.split(',').try_fold(RareSites::default(), |sites, name| Some(sites.with(Rare::parse(name)?)))
}

fn node(f: &mut Fields<'_>) -> Result<NodePlan, LineError> {
    let power = |text: &str| PowerMode::ALL.into_iter().find(|mode| mode.letter().to_string() == text);
    Ok(NodePlan {
        voter: f.take("voter")?,
        joins: f.take_if_there("joins")?,
        returns: f.take_if_there("returns")?,
        disk: DiskSpeed {
            operation: f.take("operation")?,
            sync: f.take("sync")?,
            bytes_per_microsecond: f.take("bytes_per_microsecond")?,
            depth: f.take("depth")?,
            sector_bytes: f
                .take_with("sector", |bytes| bytes.parse().ok().filter(|bytes| matches!(bytes, 512 | 4_096)))?,
        },
        power: f.take_with("power", power)?,
        wall_offset_milliseconds: f.take("wall")?,
        wall_drift_ppm: f.take("drift")?,
        monotonic_rate_ppm: f.take("rate")?,
        turns: TurnCost { turn: f.take("turn")?, input: f.take("input")?, inputs_max: f.take("inputs_max")? },
    })
}

impl FromStr for Plan {
    type Err = PlanError;

    /// Reads what `Display` wrote. Empty lines and lines that begin with `#` are skipped.
    fn from_str(text: &str) -> Result<Self, PlanError> {
        let mut parts = Parts::default();
        for (number, line) in text.lines().enumerate() {
            let line = line.trim();
            if !line.is_empty() && !line.starts_with('#') {
                parts.line(line).map_err(|error| PlanError::Line { line: number + 1, error })?;
            }
        }
        let mut plan = Self {
            seed: parts.seed.ok_or(PlanError::Missing("seed"))?,
            nodes: parts.nodes,
            configuration: parts.configuration.ok_or(PlanError::Missing("configuration"))?,
            elastic: parts.elastic,
            network: NetworkPlan {
                quality: parts.quality.ok_or(PlanError::Missing("network"))?,
                delays: parts.delays,
                sockets: parts.sockets.ok_or(PlanError::Missing("sockets"))?,
            },
            workload: Workload {
                topics: parts.topics,
                producers: parts.producers,
                consumers: parts.consumers,
                probes: parts.probes,
                keepers: parts.keepers,
                trimmers: parts.trimmers,
                updaters: parts.updaters,
                members: parts.members,
                committers: parts.committers,
                pipelined: parts.pipelined,
                transactors: parts.transactors,
                hostiles: parts.hostiles,
                auditor: parts.auditor,
            },
            budget: parts.budget.unwrap_or_default(),
            rare: parts.rare.unwrap_or_default(),
            chaos: parts.chaos.ok_or(PlanError::Missing("chaos"))?,
            heal: parts.heal.ok_or(PlanError::Missing("heal"))?,
            faults: parts.faults,
        };
        plan.faults.sort_by_key(|fault| fault.at);
        plan.check()?;
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_drawn_plan_is_read_back_as_it_was_printed() {
        for seed in 0..300 {
            let plan = Plan::draw(seed);
            assert_eq!(plan.to_string().parse(), Ok(plan), "seed {seed}");
        }
    }

    #[test]
    fn a_mistake_is_named_with_its_line() {
        let text = Plan::draw(1).to_string();
        let broken = text.replace("seed 1\n", "seed 1\n\n# a comment\nat 3s pause node=0\n");
        let error = broken.parse::<Plan>().unwrap_err();
        assert_eq!(error.to_string(), "line 4: \"for\" is missing");
        let broken = format!("{text}at 3s pause node=77 for=1s\n");
        let line = "at 3s pause node=77 for=1s".to_owned();
        assert_eq!(broken.parse::<Plan>(), Err(PlanError::NoSuchSite { site: 77, line }));
    }

    #[test]
    fn what_can_be_there_once_is_refused_the_second_time() {
        let text = include_str!("../../scenarios/bridge.plan");
        let is_single = |line: &&str| {
            ["seed", "chaos", "heal", "configuration", "network", "sockets", "budget"].contains(&first_word(line))
        };
        let mut singles: Vec<&str> = text.lines().filter(is_single).collect();
        assert_eq!(singles.len(), 7);
        singles.push("rare sites=lone-write");
        for single in singles {
            let error = format!("{text}{single}\n{single}\n").parse::<Plan>().expect_err(single).to_string();
            assert!(error.starts_with("line ") && error.ends_with("is there twice"), "{error}");
        }
        let path = "path way=0>1 delay=constant:1ms\n";
        let twice = PlanError::PathTwice { from: 0, to: 1 };
        assert_eq!(format!("{text}{path}{path}").parse::<Plan>(), Err(twice));
        for line in ["probe pause=1s pause=2s", "seed 1 2", "chaos 1s for=2s"] {
            let text = text.lines().filter(|old| first_word(old) != first_word(line)).collect::<Vec<_>>().join("\n");
            assert!(matches!(format!("{text}\n{line}").parse::<Plan>(), Err(PlanError::Line { .. })), "{line}");
        }
    }

    fn first_word(line: &str) -> &str {
        line.split(' ').next().unwrap_or_default()
    }
}

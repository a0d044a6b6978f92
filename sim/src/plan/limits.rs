//! What each number of a plan may be, in one place.
//!
//! Invariant: a plan within these limits is carried out without an overflow, and with the time and memory that a machine has.
//! They lie far beyond what seeds draw. Every part is taken apart without `..`, so that a new number does not compile until it
//! has a limit here. Does not own how the parts of a plan fit together: [`Plan::check`] does.

use std::{fmt, ops::RangeInclusive};

use kauri_core::{
    limits::{PREFERRED_LEADER_AFTER_MAX, REPLICAS_MAX, SEGMENT_BYTES_MAX},
    resources::Resources,
};

use super::{
    CommitterPlan, Configuration, ConsumerPlan, DiskBudget, DiskFault, Elastic, Fault, HostilePlan, KeeperPlan,
    MemberPlan, NetworkPlan, NodePlan, PipelinedPlan, Plan, ProbePlan, ProducerPlan, TimedFault, TopicPlan,
    TrimmerPlan, TurnCost, UpdaterPlan, Workload,
};
use crate::{
    rng::Chance,
    time::Span,
    world::{
        disk::queue::DiskSpeed,
        network::{Delay, PathQuality, SocketLimits},
    },
};

/// The chaos, the time to heal, and the end of every fault.
pub(super) const TIME_MAX: Span = Span::seconds(3_600);
const NODES_MAX: usize = 32;
const CLIENTS_MAX: usize = 256;
/// Of all topics together.
const PARTITIONS_MAX: u64 = 1_000;
/// What a client does again and again is worth nothing if it hardly ever comes to it.
const PAUSES: RangeInclusive<Span> = Span::milliseconds(1)..=Span::seconds(60);
/// What all clients ask and write in the chaos, if nothing holds them up. All of it stays in memory, on each replica.
pub(super) const SENT_BYTES_MAX: u64 = 1 << 30;
/// What a request has besides values, roughly.
pub(super) const REQUEST_BYTES: u64 = 100;
/// A little less than a batch may have.
pub(super) const BATCH_BYTES_MAX: u64 = 1_000_000;
const FETCH_BYTES_MAX: u32 = 64 << 20;
/// Mean of an operation or a sync.
const DISK_TIME_MAX: Span = Span::milliseconds(100);
/// What most segments of a path may take, and what a few may.
const DELAY_MAX: Span = Span::milliseconds(100);
const LATE_DELAY_MAX: Span = Span::seconds(10);
/// Faults may lose all of them; with more than this at all times no cluster could do anything.
const USUAL_LOSS_MAX: Chance = Chance::percent(10);
const SPEED_MAX: u64 = 1_000_000;
const TURN_MAX: Span = Span::milliseconds(1);
const PATIENCE: RangeInclusive<Span> = Span::milliseconds(100)..=Span::seconds(30);
const CLOCK_PPM: RangeInclusive<i64> = -100_000..=100_000;
/// A hundred years.
const CLOCK_MILLISECONDS: RangeInclusive<i64> = -3_153_600_000_000..=3_153_600_000_000;
const FACTORS: RangeInclusive<u64> = 1..=1_000_000;
/// Bits or sectors that one fault damages.
const DAMAGED_MAX: u32 = 1_000;
const FILE_BYTES_MAX: u64 = 1 << 30;
const DISK_BYTES_MAX: u64 = 1 << 36;

/// A number that lies beyond its limits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{part}: {key} is {value}, and must be from {least} to {most}")]
pub struct OutOfRange {
    part: String,
    key: &'static str,
    value: String,
    least: String,
    most: String,
}

/// One line of a plan, as it is named in an error.
struct Part<'a>(&'a dyn fmt::Display);

impl Part<'_> {
    fn keep<T: PartialOrd + fmt::Display>(
        &self,
        key: &'static str,
        value: T,
        range: RangeInclusive<T>,
    ) -> Result<(), OutOfRange> {
        if range.contains(&value) {
            return Ok(());
        }
        let (least, most) = range.into_inner();
        let [value, least, most] = [value, least, most].map(|number| number.to_string());
        Err(OutOfRange { part: self.0.to_string(), key, value, least, most })
    }

    fn keep_time(&self, key: &'static str, time: Span) -> Result<(), OutOfRange> {
        self.keep(key, time, Span::ZERO..=TIME_MAX)
    }

    fn keep_chance(&self, key: &'static str, Chance(ppm): Chance) -> Result<(), OutOfRange> {
        self.keep(key, ppm, 0..=1_000_000)
    }

    fn keep_delay(&self, delay: Delay) -> Result<(), OutOfRange> {
        let usual = |span| self.keep("delay", span, Span::ZERO..=DELAY_MAX);
        let late = |span| self.keep("the longest delay", span, Span::ZERO..=LATE_DELAY_MAX);
        match delay {
            Delay::Constant(span) => usual(span),
            Delay::Exponential { least, mean } => usual(least).and_then(|()| usual(mean)),
            Delay::HeavyTail { least, most } => usual(least).and_then(|()| late(most)),
            Delay::Bimodal { fast, slow, chance } => {
                usual(fast)?;
                late(slow)?;
                self.keep_chance("the chance of a longer delay", chance)
            }
        }
    }
}

/// The first number that lies beyond its limits, if one does.
pub(super) fn check(plan: &Plan) -> Result<(), OutOfRange> {
    let Plan { seed: _, nodes, configuration, elastic, network, workload, budget, rare: _, chaos, heal, faults } = plan;
    let whole = Part(&"the plan");
    whole.keep_time("chaos", *chaos)?;
    whole.keep_time("heal", *heal)?;
    whole.keep("the number of nodes", nodes.len(), 1..=NODES_MAX)?;
    whole.keep("the number of clients", plan.clients(), 1..=CLIENTS_MAX)?;
    let partitions = workload.topics.iter().map(|topic| u64::from(topic.partitions)).sum();
    whole.keep("the number of partitions", partitions, 1..=PARTITIONS_MAX)?;
    check_configuration(configuration)?;
    if let Some(Elastic { balance: _, replace_down_after, disk_bytes, traffic_window }) = *elastic {
        Part(&"elastic").keep("replace_down_after", replace_down_after, Span::seconds(3)..=TIME_MAX)?;
        Part(&"elastic").keep("traffic_window", traffic_window, Span::ZERO..=TIME_MAX)?;
        Part(&"elastic").keep("disk_bytes", disk_bytes, 0..=DISK_BYTES_MAX)?;
    }
    check_network(network)?;
    for (number, node) in nodes.iter().enumerate() {
        check_node(&Part(&format_args!("node {number}")), node)?;
    }
    check_workload(workload)?;
    whole.keep("what its clients send in bytes", sent_bytes(*chaos, workload), 0..=SENT_BYTES_MAX)?;
    let DiskBudget { disks, over: _ } = budget;
    Part(&"budget").keep("disks", *disks as usize, 0..=NODES_MAX)?;
    faults.iter().try_for_each(check_fault)
}

fn check_configuration(configuration: &Configuration) -> Result<(), OutOfRange> {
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
        security: _,
        racks: _,
        default_timeouts: _,
    } = *configuration;
    let part = Part(&"configuration");
    // What is too little for files to be written at all depends on each other.
    part.keep("wal_file_bytes", wal_file_bytes, 0..=FILE_BYTES_MAX)?;
    part.keep("wal_budget_bytes", wal_budget_bytes, 0..=DISK_BYTES_MAX)?;
    if let Some(bytes) = request_bytes {
        part.keep("request_bytes", bytes, 2 << 20..=1 << 30)?;
    }
    part.keep("segment_bytes", segment_bytes, 0..=SEGMENT_BYTES_MAX)?;
    part.keep("checkpoint_interval", checkpoint_interval, Span::milliseconds(10)..=TIME_MAX)?;
    part.keep("checkpoint_tail_bytes", checkpoint_tail_bytes, 0..=Resources::REFERENCE.tail_bytes as u64)?;
    let most = Span::seconds(PREFERRED_LEADER_AFTER_MAX.as_secs());
    part.keep("preferred_leader_after", preferred_leader_after, Span::ZERO..=most)?;
    offsets_expire.map_or(Ok(()), |after| part.keep("offsets_expire", after, Span::seconds(1)..=TIME_MAX))?;
    // Below this a batch may be on its way for as long.
    producers_expire.map_or(Ok(()), |after| part.keep("producers_expire", after, Span::seconds(30)..=TIME_MAX))
}

fn check_network(network: &NetworkPlan) -> Result<(), OutOfRange> {
    let NetworkPlan { quality, delays, sockets } = network;
    let PathQuality { delay, loss, fragment, bytes_per_microsecond } = quality;
    let part = Part(&"network");
    part.keep_delay(*delay)?;
    part.keep("loss", loss.0, 0..=USUAL_LOSS_MAX.0)?;
    part.keep_chance("fragment", *fragment)?;
    part.keep("bytes_per_microsecond", *bytes_per_microsecond, 1..=SPEED_MAX)?;
    for (from, to, delay) in delays {
        Part(&format_args!("path way={from}>{to}")).keep_delay(*delay)?;
    }
    let SocketLimits { buffer_bytes, give_up: (low, high), dial_timeout } = sockets;
    let part = Part(&"sockets");
    part.keep("buffer_bytes", *buffer_bytes as u64, 4_096..=FILE_BYTES_MAX)?;
    part.keep("give_up", *low, PATIENCE)?;
    part.keep("give_up", *high, *low..=*PATIENCE.end())?;
    part.keep("dial_timeout", *dial_timeout, PATIENCE)
}

fn check_node(part: &Part<'_>, node: &NodePlan) -> Result<(), OutOfRange> {
    let NodePlan {
        voter: _,
        joins,
        returns,
        disk,
        power: _,
        wall_offset_milliseconds,
        wall_drift_ppm,
        monotonic_rate_ppm,
        turns,
    } = node;
    let DiskSpeed { operation, sync, bytes_per_microsecond, depth, sector_bytes } = disk;
    part.keep_time("joins", joins.unwrap_or_default())?;
    part.keep_time("returns", returns.unwrap_or_default())?;
    part.keep("operation", *operation, Span::ZERO..=DISK_TIME_MAX)?;
    part.keep("sync", *sync, Span::ZERO..=DISK_TIME_MAX)?;
    part.keep("bytes_per_microsecond", *bytes_per_microsecond, 1..=SPEED_MAX)?;
    part.keep("depth", *depth, 1..=1_024)?;
    part.keep("sector", *sector_bytes, 512..=4_096)?;
    part.keep("wall", *wall_offset_milliseconds, CLOCK_MILLISECONDS)?;
    part.keep("drift", *wall_drift_ppm, CLOCK_PPM)?;
    part.keep("rate", *monotonic_rate_ppm, CLOCK_PPM)?;
    let TurnCost { turn, input, inputs_max } = turns;
    // Whatever takes no time at all could happen again and again at one moment.
    part.keep("turn", *turn, Span::microseconds(1)..=TURN_MAX)?;
    part.keep("input", *input, Span::ZERO..=TURN_MAX)?;
    part.keep("inputs_max", *inputs_max, 1..=1_000_000)
}

fn check_workload(workload: &Workload) -> Result<(), OutOfRange> {
    let Workload {
        topics,
        producers,
        consumers,
        probes,
        keepers,
        trimmers,
        updaters,
        members,
        committers,
        pipelined,
        transactors,
        hostiles,
        auditor,
    } = workload;
    for TopicPlan { name, partitions, first, replicas } in topics {
        let name = format_args!("topic {name}");
        let part = Part(&name);
        part.keep("partitions", u64::from(*partitions), 1..=PARTITIONS_MAX)?;
        part.keep("first", *first, 1..=*partitions)?;
        part.keep("replicas", *replicas as usize, 1..=REPLICAS_MAX)?;
    }
    for (number, ProducerPlan { client: _, pause, records, value_bytes }) in producers.iter().enumerate() {
        let name = format_args!("producer {number}");
        let part = Part(&name);
        part.keep("pause", *pause, PAUSES)?;
        part.keep("records", *records, 1..=BATCH_BYTES_MAX / REQUEST_BYTES)?;
        part.keep("value_bytes", *value_bytes as u64, 0..=BATCH_BYTES_MAX)?;
    }
    for (number, ConsumerPlan { client: _, fetch_bytes_max, beside: _ }) in consumers.iter().enumerate() {
        Part(&format_args!("consumer {number}")).keep("fetch_bytes_max", *fetch_bytes_max, 1..=FETCH_BYTES_MAX)?;
    }
    for (number, ProbePlan { pause }) in probes.iter().enumerate() {
        Part(&format_args!("probe {number}")).keep("pause", *pause, PAUSES)?;
    }
    for (number, KeeperPlan { pause }) in keepers.iter().enumerate() {
        Part(&format_args!("keeper {number}")).keep("pause", *pause, PAUSES)?;
    }
    for (number, TrimmerPlan { pause, value_bytes, keeps_little: _, dated: _ }) in trimmers.iter().enumerate() {
        let name = format_args!("trimmer {number}");
        let part = Part(&name);
        part.keep("pause", *pause, PAUSES)?;
        part.keep("value_bytes", *value_bytes, 8..=BATCH_BYTES_MAX / 10)?;
    }
    for (number, UpdaterPlan { pause, keys, value_bytes, remembers_deleted: _ }) in updaters.iter().enumerate() {
        let name = format_args!("updater {number}");
        let part = Part(&name);
        part.keep("pause", *pause, PAUSES)?;
        part.keep("keys", *keys, 1..=255)?;
        part.keep("value_bytes", *value_bytes, 0..=BATCH_BYTES_MAX / 10)?;
    }
    for (number, MemberPlan { client: _, pause }) in members.iter().enumerate() {
        Part(&format_args!("member {number}")).keep("pause", *pause, PAUSES)?;
    }
    for (number, CommitterPlan { pause }) in committers.iter().enumerate() {
        Part(&format_args!("committer {number}")).keep("pause", *pause, PAUSES)?;
    }
    for (number, PipelinedPlan { library: _, pause, changes, value_bytes }) in pipelined.iter().enumerate() {
        let name = format_args!("pipelined {number}");
        let part = Part(&name);
        part.keep("pause", *pause, PAUSES)?;
        part.keep("changes", *changes, PAUSES)?;
        part.keep("value_bytes", *value_bytes, 0..=BATCH_BYTES_MAX / 10)?;
    }
    for (number, transactor) in transactors.iter().enumerate() {
        Part(&format_args!("transactor {number}")).keep("pause", transactor.pause, PAUSES)?;
    }
    for (number, HostilePlan { pause }) in hostiles.iter().enumerate() {
        Part(&format_args!("hostile {number}")).keep("pause", *pause, PAUSES)?;
    }
    if let Some(auditor) = auditor {
        Part(&"auditor").keep("pause", auditor.pause, PAUSES)?;
    }
    Ok(())
}

/// See [`SENT_BYTES_MAX`]. All numbers are within their own limits.
fn sent_bytes(chaos: Span, workload: &Workload) -> u64 {
    let produced = workload.producers.iter().map(|p| (p.pause, p.records * (p.value_bytes as u64 + REQUEST_BYTES)));
    let trimmed = workload.trimmers.iter().map(|t| (t.pause, t.value_bytes + REQUEST_BYTES));
    let updated = workload.updaters.iter().map(|u| (u.pause, u.value_bytes + REQUEST_BYTES));
    // A burst has sixteen records at most.
    let pipelined = workload.pipelined.iter().map(|p| (p.pause, 16 * (p.value_bytes + REQUEST_BYTES)));
    let asked = workload.probes.iter().map(|p| p.pause).chain(workload.keepers.iter().map(|k| k.pause));
    let asked = asked.chain(workload.members.iter().map(|m| m.pause)).chain(workload.hostiles.iter().map(|h| h.pause));
    let asked = asked.chain(workload.transactors.iter().map(|t| t.pause));
    let asked = asked.chain(workload.auditor.iter().map(|a| a.pause));
    let asked = asked.chain(workload.committers.iter().map(|c| c.pause)).map(|pause| (pause, REQUEST_BYTES));
    let all = produced.chain(trimmed).chain(updated).chain(pipelined).chain(asked);
    all.map(|(pause, bytes)| chaos.0 / pause.0 * bytes).sum()
}

fn check_fault(timed: &TimedFault) -> Result<(), OutOfRange> {
    let TimedFault { at, fault } = timed;
    let part = Part(timed);
    part.keep_time("its time", *at)?;
    match fault {
        Fault::Crash { nodes: _, kind: _, down } | Fault::Shutdown { node: _, down } => {
            part.keep_time("down", *down)?;
        }
        Fault::Aimed { node: _, moment: _, count, kind: _, down, within } => {
            part.keep("count", *count, 1..=u32::MAX)?;
            part.keep_time("down", *down)?;
            part.keep_time("within", *within)?;
        }
        Fault::SlowNode { node: _, factor, lasting } | Fault::SlowDisk { node: _, factor, lasting } => {
            part.keep("factor", *factor, FACTORS)?;
            part.keep_time("for", *lasting)?;
        }
        Fault::Pause { node: _, lasting }
        | Fault::DiskStall { node: _, lasting }
        | Fault::Cut { ways: _, lasting }
        | Fault::Clog { ways: _, lasting }
        | Fault::Poison { nodes: _, number: _, lasting } => part.keep_time("for", *lasting)?,
        Fault::Loss { ways: _, loss, lasting } => {
            part.keep_chance("ppm", *loss)?;
            part.keep_time("for", *lasting)?;
        }
        Fault::Disk { node: _, fault } => check_disk_fault(&part, fault)?,
        Fault::LowDisk { node: _, free, lasting } => {
            part.keep("free", *free, 0..=DISK_BYTES_MAX)?;
            part.keep_time("for", *lasting)?;
        }
        Fault::Operator(operation) => part.keep_time("for", operation.lasting().unwrap_or_default())?,
        Fault::Restore { copied: _, apart, started: _, late } => {
            part.keep_time("apart", *apart)?;
            part.keep_time("late", *late)?;
        }
        Fault::Reset { a: _, b: _ } | Fault::Disaster { left: _ } => {}
        Fault::ClockJump { node: _, milliseconds } => part.keep("milliseconds", *milliseconds, CLOCK_MILLISECONDS)?,
    }
    part.keep_time("its end", *at + fault.lasting())
}

fn check_disk_fault(part: &Part<'_>, fault: &DiskFault) -> Result<(), OutOfRange> {
    match fault {
        DiskFault::SyncError { within, draw: _ }
        | DiskFault::LateSyncError { within, draw: _ }
        | DiskFault::MisdirectedWrite { place: _, within, draw: _ }
        | DiskFault::MisdirectedRead { place: _, within, draw: _ }
        | DiskFault::PhantomWrite { place: _, within, draw: _ }
        | DiskFault::StaleRead { place: _, within, draw: _ } => part.keep_time("within", *within),
        DiskFault::Broken { read_only: _, lasting } => part.keep_time("for", *lasting),
        DiskFault::Full { room, lasting } => {
            part.keep("room", *room, 0..=DISK_BYTES_MAX)?;
            part.keep_time("for", *lasting)
        }
        DiskFault::SectorError { place: _, sectors, draw: _ } => part.keep("sectors", *sectors, 1..=DAMAGED_MAX),
        DiskFault::BitRot { place: _, bits, draw: _ } | DiskFault::TwinRot { bits, draw: _ } => {
            part.keep("bits", *bits, 1..=DAMAGED_MAX)
        }
        DiskFault::HeadRot { draw: _ } => Ok(()),
        DiskFault::Wipe { down } => part.keep_time("down", *down),
        DiskFault::Rollback { age, down } => {
            part.keep_time("age", *age)?;
            part.keep_time("down", *down)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A plan with such a line in the place of the first one that begins so.
    #[track_caller]
    fn refused(begins: &str, line: &str) -> String {
        let text = include_str!("../../scenarios/bridge.plan");
        let old = text.lines().find(|old| old.starts_with(begins)).expect("the plan has such a line");
        text.replacen(old, line, 1).parse::<Plan>().expect_err(line).to_string()
    }

    #[test]
    fn the_sentence_says_what_is_wrong_and_where() {
        assert_eq!(
            refused("chaos", "chaos 18446744073s"),
            "the plan: chaos is 18446744073s, and must be from 0s to 3600s"
        );
        assert_eq!(refused("probe", "probe pause=0s"), "probe 0: pause is 0s, and must be from 1ms to 60s");
        assert_eq!(
            refused("at", "at 9s twin-rot node=1 bits=4294967295 draw=7"),
            "at 9s twin-rot node=1 bits=4294967295 draw=7: bits is 4294967295, and must be from 1 to 1000"
        );
    }

    #[test]
    fn numbers_that_no_run_could_get_over_are_refused() {
        for (begins, line) in [
            ("heal", "heal 18446744073s"),
            ("topic", "topic name=orders partitions=4294967295 replicas=3"),
            ("topic", "topic name=orders partitions=3 replicas=6"),
            ("producer", "producer client=sdk pause=18446744073s value_bytes=100"),
            ("producer", "producer client=sdk pause=1ms value_bytes=900000"),
            ("sockets", "sockets buffer_bytes=65536 give_up=0s..18446744073s dial_timeout=1s"),
            ("network", "network delay=constant:18446744073s loss=0 fragment=0 bytes_per_microsecond=125"),
            ("at", "at 18446744073s reset a=0 b=1"),
            ("at", "at 9s rollback node=1 age=18446744073s down=1s"),
            ("at", "at 9s aimed node=1 moment=any-done count=1 kind=power down=18446744073s within=18446744073s"),
            ("at", "at 9s full-disk node=1 room=18446744073709551615 for=5s"),
            ("at", "at 9s bit-rot node=1 place=any bits=4294967295 draw=7"),
            ("at", "at 9s sector-error node=1 place=any sectors=4294967295 draw=7"),
            ("at", "at 9s clock-jump node=1 milliseconds=-9223372036854775808"),
        ] {
            let said = refused(begins, line);
            assert!(said.contains("must be from"), "{line}: {said}");
        }
        let node =
            "node voter=true operation=50us sync=500us bytes_per_microsecond=500 depth=4 sector=512 power=A wall=0";
        let said =
            refused("node", &format!("{node} drift=-9223372036854775808 rate=0 turn=10us input=1us inputs_max=9"));
        assert_eq!(said, "node 0: drift is -9223372036854775808, and must be from -100000 to 100000");
    }
}

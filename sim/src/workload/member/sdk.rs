//! The SDK's consumer in a consumer group. It processes records one at a time, and occasionally crashes during one.
//!
//! A record counts as processed when its work finishes, before the next one is requested from the SDK. Invariant: the
//! group never skips an unprocessed record.

use std::{collections::BTreeSet, time::Duration};

use kauri_client::{
    Assignor, ClusterConfig, CommitMode, ConsumerConfig, GroupConfig, GroupProtocol, Rebalance, sans_io::GroupConsumer,
};
use kauri_core::ids::Offset;
use kauri_protocol::Str;

use super::MemberPlan;
use crate::{
    client::{Client, ClientEffects, ClientInput},
    history::{History, Partition, Value},
    plan::Plan,
    rng::{Chance, Rng},
    time::{Instant, Span},
    workload::{
        partitions::Partitions,
        sdk::{ClusterConfigs, Sockets, draw_protocols, duration, instant, now, within_timeout},
    },
};

const GROUP: &str = "readers";
/// An upper bound of the request timeout.
const RESPONSE_MAX: Span = Span::seconds(40);
/// The commit timeout, ample for a healthy cluster.
const COMMIT_MAX: Duration = Duration::from_secs(5);

pub(crate) struct Processor {
    name: String,
    clusters: ClusterConfigs,
    partitions: Partitions,
    rng: Rng,
    sockets: Sockets,
    config: GroupConfig,
    /// Each restart takes the next of these.
    protocols: std::iter::Cycle<std::slice::Iter<'static, GroupProtocol>>,
    consumer: GroupConsumer,
    pause: Span,
    crash: Chance,
    /// The record being processed, until `busy_until`.
    work: Option<(Partition, Offset, Value)>,
    busy_until: Instant,
    is_healing: bool,
    /// The generation and partition count last recorded in the history.
    last_reported: (i32, usize),
    last_error: Option<String>,
    /// The last group error written to the trace.
    last_failure: Option<String>,
}

impl Processor {
    pub(crate) fn new(plan: &Plan, number: usize, member: &MemberPlan, suffix: &str) -> Self {
        let partitions = Partitions::of(&plan.workload);
        let topics: Vec<Str> = partitions.topics().cloned().collect();
        // All members draw from the same stream here, so they get the same assignors.
        let mut rng = Rng::new(plan.seed, "sdk group", 0, 0);
        let assignors: [&[Assignor]; 6] = [
            &[Assignor::CooperativeSticky],
            &[Assignor::CooperativeSticky],
            &[Assignor::Range],
            &[Assignor::RoundRobin],
            &[Assignor::Sticky],
            &[Assignor::Range, Assignor::CooperativeSticky],
        ];
        let assignors = rng.pick(&assignors).to_vec();
        // Sessions of KIP-848 last 45 s unless the group is configured, and only these plans heal for long enough.
        let protocols =
            if plan.configuration.default_timeouts { draw_protocols(&mut rng) } else { &[GroupProtocol::Classic] };
        let protocol = protocols[number % protocols.len()];
        let mut rng = Rng::new(plan.seed, "sdk member", number, 0);
        let mut config = GroupConfig::new(&format!("{GROUP}{suffix}"), topics.iter().map(Str::as_str));
        config.assignors = assignors;
        config.protocol = protocol;
        config.commits = match rng.below(3) {
            0 => CommitMode::Manual,
            1 => CommitMode::Automatic { interval: Duration::from_millis(200) },
            _ => CommitMode::Automatic { interval: Duration::from_secs(5) },
        };
        if !plan.configuration.default_timeouts {
            config.session_timeout = duration(*rng.pick(&[Span::seconds(6), Span::seconds(10)]));
            config.heartbeat_interval = duration(*rng.pick(&[Span::seconds(1), Span::seconds(3)]));
            config.processing_time_max = Duration::from_secs(10);
        }
        let name = format!("processor-{number}");
        let clusters = ClusterConfigs::of(plan);
        Self {
            consumer: consumer(clusters.draw(&mut rng, &name), config.clone()),
            name,
            clusters,
            partitions,
            sockets: Sockets::default(),
            config,
            protocols: protocols.iter().cycle(),
            pause: member.pause,
            crash: *rng.pick(&[Chance::NEVER, Chance(2_000)]),
            work: None,
            busy_until: Instant::default(),
            is_healing: false,
            last_reported: (-1, 0),
            last_error: None,
            last_failure: None,
            rng,
        }
    }

    /// Processes records until none is available or one takes time.
    fn work(&mut self, at: Instant, effects: &mut ClientEffects, history: &mut History) {
        while at >= self.busy_until {
            if let Some((partition, offset, value)) = self.work.take() {
                if !self.is_healing && self.rng.chance(self.crash) {
                    self.restart(effects, history);
                    self.busy_until = at + Span::milliseconds(100);
                    return;
                }
                history.process(partition, offset, value);
                if self.config.commits == CommitMode::Manual && self.rng.below(10) == 0 {
                    self.consumer.commit(now(at), COMMIT_MAX);
                }
            }
            while let Some(rebalance) = self.consumer.next_rebalance() {
                history.note(|| format!("{}: {rebalance:?}", self.name));
                match rebalance {
                    Rebalance::Assigned(assigned) => self.begin(at, &assigned, history),
                    Rebalance::Revoking(_) if self.config.commits == CommitMode::Manual => {
                        self.consumer.commit(now(at), COMMIT_MAX);
                    }
                    Rebalance::Revoking(_) | Rebalance::Lost(_) => {}
                }
            }
            let Some(record) = self.consumer.next_record() else { break };
            let partition = self
                .partitions
                .find(&record.topic, record.partition)
                .expect("the group subscribes only to the plan's topics");
            match record.value.as_deref().and_then(Value::decode) {
                Some(value) => self.work = Some((partition, Offset(record.offset), value)),
                None => history.refuse(format!("{}: a record of {partition} holds no value", self.name)),
            }
            // Most records are processed instantly; a few take time.
            if !self.is_healing && self.rng.below(20) == 0 {
                self.busy_until = at + self.rng.exponential(self.pause);
            }
        }
    }

    /// Records the committed offsets of this member's partitions, to check later owners against them.
    fn record_committed(&self, at: Instant, history: &mut History) {
        let Some((_, generation)) = self.consumer.membership() else { return };
        for (topic, index) in self.consumer.assignment() {
            if let Some(position) = self.consumer.committed(topic, index) {
                let partition =
                    self.partitions.find(topic, index).expect("the group subscribes only to the plan's topics");
                history.record_committed(partition, generation, position, at);
                history.record_has_offsets(GROUP, at);
            }
        }
    }

    /// Checks a new assignment: no committed offset was lost, and all records before it were processed.
    fn begin(&mut self, at: Instant, assigned: &BTreeSet<(Str, i32)>, history: &mut History) {
        // The earliest time at which the OffsetFetch request can have been sent.
        let earliest_request = Instant(at.0.saturating_sub(RESPONSE_MAX.0));
        let generation = self.consumer.membership().map(|(_, generation)| generation);
        // A busy application may see an assignment that is already revoked. There is then no position to check.
        let is_read = |(topic, index): &&(Str, i32)| self.consumer.assignment().any(|read| read == (topic, *index));
        for (topic, index) in assigned.iter().filter(is_read) {
            let partition =
                self.partitions.find(topic, *index).expect("the group subscribes only to the plan's topics");
            let known = generation
                .and_then(|generation| history.known_committed_before(partition, generation, earliest_request));
            let committed = self.consumer.committed(topic, *index);
            if committed < known {
                let name = &self.name;
                history.refuse(format!(
                    "{name} fetched the committed offset {committed:?} of {partition}, but {known:?} was committed"
                ));
            }
            let committed = Offset(committed.unwrap_or_default());
            let processed = history.processed_end(partition);
            if committed > processed {
                let name = &self.name;
                history
                    .refuse(format!("{name} begins at {committed} of {partition}, and {processed} is not processed"));
            }
        }
    }

    /// Simulates a restart of the consumer. The current record stays unprocessed.
    fn restart(&mut self, effects: &mut ClientEffects, history: &mut History) {
        self.sockets.restart(effects);
        let cluster = self.clusters.draw(&mut self.rng, &self.name);
        self.config.protocol = *self.protocols.next().expect("the cycle of group protocols is not empty");
        self.consumer = consumer(cluster, self.config.clone());
        self.last_reported = (-1, 0);
        history.note(|| format!("{}: another process begins", self.name));
    }

    fn report_state(&mut self, at: Instant, history: &mut History) {
        let Self { consumer, partitions, .. } = self;
        if let Some((member, generation)) = consumer.membership() {
            let now = (generation, consumer.assignment().count());
            if now != self.last_reported {
                let owned = consumer.assignment().filter_map(|(topic, index)| partitions.find(topic, index));
                history.own(&self.config.group, generation, member, owned, at);
                self.last_reported = now;
            }
        }
        if self.consumer.last_failure() != self.last_failure.as_deref() {
            self.last_failure = self.consumer.last_failure().map(str::to_owned);
            history.note(|| {
                format!("{}: {}", self.name, self.last_failure.as_deref().unwrap_or("the coordinator responds"))
            });
        }
        while let Some(error) = self.consumer.next_error() {
            let is_final = error.error.is_final();
            let error = format!("{}: {error:?}", self.name);
            self.last_error = Some(error.clone());
            // Transient errors are expected, because the group starts before its topics exist.
            if is_final {
                history.refuse(error);
            }
        }
        while let Some((_, result)) = self.consumer.next_committed() {
            if let Err(error) = result {
                self.last_error = Some(error.to_string());
            }
        }
        self.record_committed(at, history);
        if let Some(error) = self.consumer.failure() {
            history.refuse(format!("{}: {error}", self.name));
        }
    }

    fn behind<'a>(&'a self, history: &'a History) -> impl Iterator<Item = Partition> + 'a {
        let is_behind =
            |partition: &Partition| history.processed_end(*partition) < history.acknowledged_end(*partition);
        self.partitions.all().filter(is_behind)
    }
}

fn consumer(cluster: ClusterConfig, config: GroupConfig) -> GroupConsumer {
    let mut reading = ConsumerConfig::default();
    reading.fetch_bytes = 256 << 10;
    reading.partition_bytes = 64 << 10;
    let reading = within_timeout(reading, &cluster);
    GroupConsumer::new(cluster, reading, config)
}

impl Client for Processor {
    fn handle(&mut self, at: Instant, input: ClientInput, _history: &mut History) {
        if matches!(input, ClientInput::Heal) {
            self.is_healing = true;
            self.busy_until = self.busy_until.min(at);
        }
        if let Some(input) = self.sockets.input(input) {
            self.consumer.handle(now(at), input);
        }
    }

    fn poll(&mut self, at: Instant, effects: &mut ClientEffects, history: &mut History) {
        loop {
            let consumer = &mut self.consumer;
            self.sockets.poll(effects, |effects| consumer.poll(now(at), effects));
            self.report_state(at, history);
            self.work(at, effects, history);
            // Poll again if taking records freed buffer space or revoked partitions were released.
            if !self.consumer.wants_poll() {
                break;
            }
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let work = self.work.is_some().then_some(self.busy_until);
        [work, self.consumer.next_deadline().map(instant)].into_iter().flatten().min()
    }

    fn has_healed(&self, history: &History) -> bool {
        self.behind(history).next().is_none()
    }

    fn stuck(&self, history: &History) -> Vec<Partition> {
        self.behind(history).collect()
    }

    fn waits_for(&self, history: &History) -> String {
        match self.behind(history).next() {
            Some(partition) => format!(
                "{}: its group has processed {partition} up to {}, which is acknowledged up to {}; it is {:?} and last failed with {:?}; \
                 the last error was {:?}",
                self.name,
                history.processed_end(partition),
                history.acknowledged_end(partition),
                self.consumer.membership(),
                self.consumer.last_failure(),
                self.last_error
            ),
            None => format!("{}: its group has processed everything", self.name),
        }
    }
}

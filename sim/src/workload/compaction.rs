//! A client that updates and deletes keys in its own compacted topic, and reads the topic back.
//!
//! No other client writes there, so it knows each key's newest value, except for writes with an unknown outcome. It
//! reports missing or stale values, tombstones removed too early, and deleted keys that reappear. With a short
//! tombstone retention, a read concurrent with compaction may miss a deletion, so only a read after the chaos must
//! match exactly. Then it goes on writing until compaction has removed every record that was replaced in the chaos.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::{
    messages::{FetchRequest, ProduceRequest},
    records::{BatchBuilder, Compression, Producer, Record},
};

use super::{
    ClientPlan, Tuning, WorkloadKind,
    racks::Racks,
    raw::{
        operations::Topic,
        program::{AsyncKafka, Pacing},
        requests,
    },
};
use crate::{
    client::Client,
    plan::{
        Plan,
        limits::{BATCH_BYTES_MAX, PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::Span,
};

/// The `delete.retention.ms` of topics that keep tombstones.
const TOMBSTONE_RETENTION: Duration = Duration::from_secs(86_400);

/// The unique number of a value. `None` is a tombstone.
type Value = Option<u64>;

plan_line! {
    pub struct CompactionPlan {
        /// The mean pause between requests.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(100)),
        pub keys: u64 [1..=255] = Default(10),
        pub value_bytes: u64 [0..=BATCH_BYTES_MAX / 10] = Default(500),
        /// Whether tombstones are retained for the whole run.
        pub keeps_tombstones: bool = Default(true),
    }
}

impl ClientPlan for CompactionPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { owns_topics: true, ..WorkloadKind::named("compaction") }
    }

    /// Half of all seeds have a compacted topic.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan updaters", 0, 0);
        let lines = (0..rng.below(2)).map(|_| Self {
            pause: *rng.pick(&[Span::milliseconds(10), Span::milliseconds(50)]),
            keys: *rng.pick(&[2, 10, 60]),
            value_bytes: *rng.pick(&[8, 500, 8_000]),
            keeps_tombstones: rng.coin(),
        });
        lines.collect()
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        tuning.slow_down(plan.workload.compaction.iter_mut().map(|line| &mut line.pause));
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, self.value_bytes + REQUEST_BYTES))
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        let pacing = Pacing::new(self.pause, Span::milliseconds(200));
        let (kafka, rng) = AsyncKafka::new(format!("compaction-{number}{suffix}"), plan, pacing);
        let may_lose_tombstones = !self.keeps_tombstones || plan.agreed_time().may_leap(TOMBSTONE_RETENTION);
        let client = CompactionClient {
            kafka: kafka.clone(),
            rng,
            topic: Topic::new(&kafka),
            racks: Racks::new(plan, "compaction", number),
            plan: self.clone(),
            last_value: 0,
            timestamp: 0,
            replaced_before: 0,
            model: Model { may_lose_tombstones, ..Model::default() },
        };
        kafka.spawn(client.run(plan.replication_factor(), plan.agreed_time().ends_right()))
    }
}

struct CompactionClient {
    kafka: AsyncKafka,
    rng: Rng,
    topic: Topic,
    racks: Racks,
    plan: CompactionPlan,
    last_value: u64,
    /// The next record's timestamp. Raising it rolls the segment.
    timestamp: i64,
    /// In the end, no key may have two records before this offset.
    replaced_before: i64,
    model: Model,
}

impl CompactionClient {
    /// A leader begins a compaction only while a majority of the clocks agree, so `must_compact` depends on them.
    async fn run(mut self, replicas: i16, must_compact: bool) -> Result<(), String> {
        let tombstone_retention = if self.plan.keeps_tombstones { TOMBSTONE_RETENTION } else { Duration::ZERO };
        let configs = vec![
            requests::config("cleanup.policy", "compact"),
            requests::config("segment.ms", "1"),
            requests::config("min.cleanable.dirty.ratio", "0.2"),
            requests::config("delete.retention.ms", tombstone_retention.as_millis()),
        ];
        self.kafka.create_topic(&requests::create_topic(self.kafka.name(), 1, replicas, configs)).await?;
        while !self.kafka.is_healed() {
            if self.rng.below(12) == 0 {
                self.scan().await?;
            } else {
                self.write().await?;
            }
        }
        self.replaced_before = if must_compact { self.model.end } else { 0 };
        loop {
            // Write enough to trigger another compaction.
            for _ in 0..30 {
                while !self.write().await? {}
            }
            if self.scan().await? {
                return Ok(());
            }
        }
    }

    /// Writes a batch of values and tombstones. Returns whether it was acknowledged.
    async fn write(&mut self) -> Result<bool, String> {
        // Keep timestamps so low that no broker's clock, however wrong, sees them as in the future.
        self.timestamp += if self.rng.below(3) == 0 { 10 } else { 0 };
        let has_zstd = self.kafka.version::<ProduceRequest>() >= 7 && self.kafka.version::<FetchRequest>() >= 10;
        let mut builder = BatchBuilder::new(*self.rng.pick(&Compression::ALL[..if has_zstd { 5 } else { 4 }]));
        let mut records = Vec::new();
        for _ in 0..self.rng.range(1, 3) {
            let key = u8::try_from(self.rng.below(self.plan.keys)).expect("a plan has at most 255 keys");
            self.last_value += 1;
            let value = (self.rng.below(5) > 0).then_some(self.last_value);
            let bytes = value.map(|number| encode(number, self.timestamp, self.plan.value_bytes as usize));
            builder.append(self.timestamp, Some(&[key]), bytes.as_deref(), &[]).expect("a few records fit in a batch");
            records.push((key, value));
        }
        let offset =
            self.topic.produce(builder.build(Producer::default()).expect("a batch with records can be built")).await?;
        match offset {
            Some(offset) => self.model.acknowledge(records, offset)?,
            None => self.model.unknown.extend(records),
        }
        Ok(offset.is_some())
    }

    /// Reads and checks the whole log, unless the chaos ends meanwhile. Returns whether it matches the model exactly,
    /// and is compacted.
    async fn scan(&mut self) -> Result<bool, String> {
        let (is_final, mut next, mut seen) = (self.kafka.is_healed(), 0, BTreeMap::new());
        let mut is_compacted = true;
        while is_final || !self.kafka.is_healed() {
            // Read from followers too, because replicas compact at different times.
            let result = self.topic.fetch(next, (!is_final).then_some(&mut self.racks)).await;
            let Some(batches) = self.topic.tolerate(result)? else { continue };
            for (header, records) in batches {
                if header.next_offset() <= next {
                    return Err(format!("a read from {next} got a batch that ends at {}", header.next_offset()));
                }
                for record in records.iter().filter(|record| record.offset >= next) {
                    let (key, value) = decode(record, self.plan.value_bytes as usize).ok_or("a record is corrupt")?;
                    let is_repeated = seen.insert(key, (record.offset, value)).is_some();
                    is_compacted &= !is_repeated || record.offset >= self.replaced_before;
                }
                next = header.next_offset();
            }
            if next >= self.model.end {
                return Ok(self.model.check(&seen)? && is_compacted);
            }
        }
        Ok(false)
    }
}

/// What the topic must contain.
#[derive(Default)]
struct Model {
    /// Whether tombstones may be removed: their retention is zero, or a majority of the clocks may jump past it.
    may_lose_tombstones: bool,
    /// The offset and value of the newest acknowledged record of each key.
    newest: BTreeMap<u8, (i64, Value)>,
    /// Writes with an unknown outcome, which may still take effect.
    unknown: BTreeSet<(u8, Value)>,
    /// The offset after the last acknowledged record.
    end: i64,
}

impl Model {
    fn acknowledge(&mut self, records: Vec<(u8, Value)>, base_offset: i64) -> Result<(), String> {
        if base_offset < self.end {
            return Err(format!("a record got offset {base_offset}, but the log already ended at {}", self.end));
        }
        for (offset, (key, value)) in (base_offset..).zip(records) {
            self.newest.insert(key, (offset, value));
            self.end = offset + 1;
        }
        Ok(())
    }

    /// Each key must show its last acknowledged write, or a write with an unknown outcome. Returns false if one shows
    /// an older value for a valid reason.
    fn check(&self, seen: &BTreeMap<u8, (i64, Value)>) -> Result<bool, String> {
        let mut is_exact = true;
        for &key in self.newest.keys().chain(seen.keys()) {
            let (newest, seen) = (self.newest.get(&key).copied(), seen.get(&key).copied());
            let may_be = |value: Value| self.unknown.contains(&(key, value));
            let may_be_deleted = newest.is_none_or(|(_, value)| value.is_none()) || may_be(None);
            let is_valid = match (newest, seen) {
                (_, None) => may_be_deleted && self.may_lose_tombstones,
                (Some((offset, value)), Some((at, found))) if at == offset => found == value,
                (Some((offset, _)), Some((at, _))) if at < offset => {
                    // Compaction may have removed the key's tombstone during the scan.
                    is_exact = false;
                    may_be_deleted && self.may_lose_tombstones
                }
                (_, Some((_, found))) => may_be(found),
            };
            if !is_valid {
                let unknown: Vec<_> = self.unknown.iter().filter(|(other, _)| *other == key).collect();
                return Err(format!("key {key} has {seen:?}, but {newest:?} was written last, or one of {unknown:?}"));
            }
        }
        Ok(is_exact)
    }
}

/// Builds a value by repeating its number and timestamp.
fn encode(number: u64, time: i64, bytes: usize) -> Bytes {
    let pattern = number.to_le_bytes().into_iter().chain(time.to_le_bytes());
    pattern.cycle().take(bytes.max(8)).collect()
}

/// Decodes a record's key and number. `None` if the record is corrupt.
fn decode(record: &Record, value_bytes: usize) -> Option<(u8, Value)> {
    let &[key] = record.key.as_deref()? else { return None };
    let Some(value) = &record.value else { return Some((key, None)) };
    let number = u64::from_le_bytes(*value.first_chunk()?);
    (*value == encode(number, record.timestamp, value_bytes)).then_some((key, Some(number)))
}

//! A client that writes to its own topic, deletes the oldest records, and reads the rest.
//!
//! No other client uses the topic, so it must hold every acknowledged record from the requested deletion offset on. The
//! client reports missing records, deleted records that reappear, and unjustified OFFSET_OUT_OF_RANGE errors. With
//! size-based retention, only the newest bytes must remain. With one year of retention, new records must stay and old
//! ones must expire.

mod ages;

use std::collections::BTreeMap;

use kauri_protocol::{
    ErrorCode,
    messages::{create_topics::CreatableTopicConfig, list_offsets::EARLIEST_TIMESTAMP},
    records::{BatchBuilder, Compression, Producer},
};

use self::ages::Ages;
use super::{
    ClientPlan, Tuning, WorkloadKind,
    raw::{
        operations::{Topic, first},
        program::{AsyncKafka, CallError, Pacing, check},
        requests::{self, TOPIC_RESOURCE},
    },
};
use crate::{
    client::Client,
    plan::{
        Plan,
        limits::{BATCH_BYTES_MAX, PAUSES, REQUEST_BYTES},
        line::{named_enum, plan_line},
    },
    rng::Rng,
    time::Span,
};

/// The `retention.bytes` of topics with size-based retention.
const RETENTION_BYTES: u64 = 300_000;

plan_line! {
    pub struct RetentionPlan {
        /// The mean pause between requests.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(100)),
        pub value_bytes: u64 [8..=BATCH_BYTES_MAX / 10] = Default(1_000),
        /// Whether the topic has size-based retention.
        pub size_retention: bool = Default(false),
        pub dated: Dated = Default(Dated::Never),
    }
}

named_enum! {
    /// The timestamps of records in a topic with one year of retention.
    pub enum Dated {
        /// No timestamps, and no time-based retention.
        Never = "never",
        /// The true time: records are kept unless most clocks are years ahead.
        Now = "now",
        /// Two years ago: records expire once most clocks are correct.
        Formerly = "formerly",
    }
}

impl ClientPlan for RetentionPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { drawn_before_faults: true, owns_topics: true, ..WorkloadKind::named("retention") }
    }

    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan trimmers", 0, 0);
        let lines = (0..rng.below(2)).map(|_| Self {
            pause: Span::milliseconds(*rng.pick(&[50, 200])),
            value_bytes: *rng.pick(&[1_000, 10_000]),
            size_retention: rng.coin(),
            dated: Dated::Never,
        });
        lines.collect()
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        let mut rng = Rng::new(plan.seed, "plan ages", 0, 0);
        for line in &mut plan.workload.retention {
            line.dated = *rng.pick(&[Dated::Never, Dated::Now, Dated::Now, Dated::Formerly]);
        }
        tuning.slow_down(plan.workload.retention.iter_mut().map(|line| &mut line.pause));
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, self.value_bytes + REQUEST_BYTES))
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        let pacing = Pacing::new(self.pause, Span::milliseconds(200));
        let (kafka, rng) = AsyncKafka::new(format!("retention-{number}{suffix}"), plan, pacing);
        let client = RetentionClient {
            kafka: kafka.clone(),
            rng,
            topic: Topic::new(&kafka),
            plan: self.clone(),
            ages: Ages::new(plan, self.dated),
            next_value: 0,
            acknowledged: BTreeMap::new(),
            unknown_records: 0,
            start: 0,
            requested_start: 0,
        };
        kafka.spawn(client.run(plan.replication_factor()))
    }
}

/// Each of its operations returns whether it succeeded.
struct RetentionClient {
    kafka: AsyncKafka,
    rng: Rng,
    topic: Topic,
    plan: RetentionPlan,
    ages: Ages,
    next_value: u64,
    /// The values of the acknowledged records from `start` on, by their offsets.
    acknowledged: BTreeMap<i64, u64>,
    /// How many records were sent and not acknowledged. The log may hold them too.
    unknown_records: u64,
    /// A lower bound of the log start offset.
    start: i64,
    /// The highest offset passed to DeleteRecords. Only retention may move the log start beyond it.
    requested_start: i64,
}

impl RetentionClient {
    async fn run(mut self, replicas: i16) -> Result<(), String> {
        let mut configs = self.ages.configs();
        configs.push(self.draw_segment_ms());
        configs.extend(self.plan.size_retention.then(|| requests::config("retention.bytes", RETENTION_BYTES)));
        self.kafka.create_topic(&requests::create_topic(self.kafka.name(), 1, replicas, configs)).await?;
        while !self.kafka.is_healed() {
            match self.rng.below(20) {
                0 => self.change_segment_ms().await?,
                1 | 2 => self.delete_records().await?,
                3 | 4 => self.query_start().await?,
                5 | 6 => self.scan().await?,
                _ => self.write().await?,
            };
        }
        while !self.write().await? {}
        if self.ages.must_expire_records() {
            // Skip DeleteRecords, to check that retention deletes the records.
            while !self.acknowledged.is_empty() {
                self.query_start().await?;
            }
        } else {
            while !self.delete_records().await? {}
            while !self.query_start().await? {}
        }
        while !self.scan().await? {}
        Ok(())
    }

    async fn write(&mut self) -> Result<bool, String> {
        // Never reuse a value: even if no response arrives, the records may have been stored.
        let values = self.next_value..self.next_value + self.rng.range(1, 3);
        self.next_value = values.end;
        let timestamp = self.ages.timestamp(self.kafka.pause().await);
        let mut builder = BatchBuilder::new(Compression::None);
        for value in values.clone() {
            let mut bytes = vec![0; self.plan.value_bytes as usize];
            bytes[..8].copy_from_slice(&value.to_le_bytes());
            builder.append(timestamp, None, Some(&bytes), &[]).expect("a few records fit in a batch");
        }
        let offset =
            self.topic.produce(builder.build(Producer::default()).expect("a batch with records can be built")).await?;
        match offset {
            Some(offset) if offset < self.end() => {
                return Err(format!("a record got offset {offset}, but the log already ended at {}", self.end()));
            }
            Some(offset) => self.acknowledged.extend((offset..).zip(values)),
            None => self.unknown_records += values.end - values.start,
        }
        Ok(offset.is_some())
    }

    /// Deletes all records half of the time, but never beyond the last acknowledged one.
    async fn delete_records(&mut self) -> Result<bool, String> {
        let random = self.rng.range(self.start.cast_unsigned(), self.end().cast_unsigned()).cast_signed();
        let offset = if self.rng.coin() { self.end() } else { random };
        self.requested_start = self.requested_start.max(offset);
        let request = requests::delete_records(self.kafka.name(), 0, offset);
        let result = self.kafka.call(self.topic.leader().await?, &request).await.and_then(|response| {
            let partition = first(first(response.topics)?.partitions)?;
            check(partition.error_code).map(|()| partition.low_watermark)
        });
        let Some(start) = self.topic.tolerate(result)? else { return Ok(false) };
        if start < offset {
            return Err(format!("records up to {offset} are deleted, and the log starts at {start}"));
        }
        self.advance_start(start).map(|()| true)
    }

    async fn query_start(&mut self) -> Result<bool, String> {
        let request = requests::list_offsets(self.kafka.name(), 0, EARLIEST_TIMESTAMP);
        let result = self.kafka.call(self.topic.leader().await?, &request).await.and_then(|response| {
            let partition = first(first(response.topics)?.partitions)?;
            check(partition.error_code).map(|()| partition.offset)
        });
        let Some(start) = self.topic.tolerate(result)? else { return Ok(false) };
        self.advance_start(start).map(|()| true)
    }

    /// Reads the log up to the last acknowledged record.
    async fn scan(&mut self) -> Result<bool, String> {
        let mut next = self.start;
        loop {
            let result = self.topic.fetch(next, None).await;
            let may_be_deleted =
                self.plan.size_retention || self.ages.may_expire_records() || next < self.requested_start;
            if may_be_deleted && matches!(result, Err(CallError::Code(ErrorCode::OffsetOutOfRange))) {
                while !self.query_start().await? {}
                return Ok(false);
            }
            let Some(batches) = self.topic.tolerate(result)? else { continue };
            for record in batches.into_iter().flat_map(|(_, records)| records) {
                // A fetch returns whole batches, so skip records before the requested offset.
                if record.offset < next {
                    continue;
                }
                let value = record.value.as_deref().and_then(<[u8]>::first_chunk).copied().map(u64::from_le_bytes);
                let (offset, written) = (record.offset, self.acknowledged.get(&record.offset).copied());
                if offset != next || written.is_some() && written != value {
                    return Err(format!("a read from {next} got {value:?} at {offset}, where {written:?} was written"));
                }
                next += 1;
            }
            if next >= self.end() {
                return Ok(true);
            }
        }
    }

    async fn change_segment_ms(&mut self) -> Result<bool, String> {
        let request = requests::set_configs(TOPIC_RESOURCE, self.kafka.name(), [self.draw_segment_ms()]);
        Ok(self.topic.tolerate(self.kafka.alter_configs(&request).await)?.is_some())
    }

    /// Segments roll at each new timestamp, or never within a run.
    fn draw_segment_ms(&mut self) -> CreatableTopicConfig {
        requests::config("segment.ms", self.rng.pick(&[1, 7 * 86_400_000]))
    }

    /// Checks and records a reported log start offset.
    fn advance_start(&mut self, start: i64) -> Result<(), String> {
        if start < self.start {
            return Err(format!("the log starts at {start}, and started at {} before", self.start));
        }
        // Unacknowledged records may count towards `retention.bytes` too.
        let remaining = self.acknowledged.range(start..).count() as u64 + self.unknown_records;
        let is_over_size = self.plan.size_retention && remaining * (self.plan.value_bytes + 100) >= RETENTION_BYTES;
        let requested = self.requested_start;
        if start > requested && !is_over_size && !self.ages.may_expire_records() {
            return Err(format!("the log starts at {start}, and only records before {requested} were to be deleted"));
        }
        self.start = start;
        self.acknowledged = self.acknowledged.split_off(&start);
        Ok(())
    }

    /// The offset after the last acknowledged record.
    fn end(&self) -> i64 {
        self.acknowledged.last_key_value().map_or(self.start, |(last, _)| last + 1)
    }
}

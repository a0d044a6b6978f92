//! A client that commits increasing offsets to a consumer group without members, and fetches them back.
//!
//! Like a client with stale metadata, it queries any node that ever coordinated the group. A successful response must
//! reflect the last commit acknowledged before the request. A minority of wrong clocks must not expire offsets.

use std::collections::BTreeSet;

use kauri_core::limits::OFFSETS_RETENTION;
use kauri_protocol::{
    Str, Uuid,
    messages::{
        OffsetCommitRequest, OffsetFetchRequest,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch::OffsetFetchRequestTopic,
    },
};

use super::{
    ClientPlan, Tuning, WorkloadKind,
    raw::{
        operations::first,
        program::{AsyncKafka, CallError, Pacing, check},
        requests::GROUP_KEY,
    },
};
use crate::{
    client::Client,
    plan::{
        Plan,
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::Span,
    world::node::node_id,
};

/// The protocol's value for "no committed offset".
const NONE: i64 = -1;

plan_line! {
    pub struct OffsetCommitsPlan {
        /// The mean pause between requests.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(300)),
    }
}

impl ClientPlan for OffsetCommitsPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind::named("offset_commits")
    }

    /// Half of all seeds have this client.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan committers", 0, 0);
        let pauses = [Span::milliseconds(50), Span::milliseconds(200)];
        (0..rng.below(2)).map(|_| Self { pause: *rng.pick(&pauses) }).collect()
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        // Drop these clients if a clock jump may legitimately expire their offsets.
        if plan.agreed_time().may_leap(OFFSETS_RETENTION) {
            plan.workload.offset_commits.clear();
        }
        tuning.slow_down(plan.workload.offset_commits.iter_mut().map(|line| &mut line.pause));
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, REQUEST_BYTES))
    }

    fn relies_on_offsets(&self) -> bool {
        true
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        let pacing = Pacing::new(self.pause, Span::milliseconds(100));
        let (kafka, rng) = AsyncKafka::new(format!("offset_commits-{number}{suffix}"), plan, pacing);
        let client = OffsetCommitsClient {
            kafka: kafka.clone(),
            rng,
            topic: Str::from(&plan.workload.topics[0].name),
            // With version 4, this client requests unlimited retention.
            may_expire: kafka.version::<OffsetCommitRequest>() != 4 && plan.agreed_time().may_leap(OFFSETS_RETENTION),
            coordinators: Vec::new(),
            last_sent: 0,
            committed: NONE,
            unknown: BTreeSet::new(),
        };
        kafka.spawn(client.run())
    }
}

struct OffsetCommitsClient {
    kafka: AsyncKafka,
    rng: Rng,
    /// The offsets are those of this topic's partition 0.
    topic: Str,
    /// Whether a majority of the clocks may jump far enough to expire offsets.
    may_expire: bool,
    /// Every node that has coordinated the group.
    coordinators: Vec<usize>,
    last_sent: i64,
    /// The last acknowledged offset.
    committed: i64,
    /// Commits with an unknown outcome, which may still take effect.
    unknown: BTreeSet<i64>,
}

impl OffsetCommitsClient {
    async fn run(mut self) -> Result<(), String> {
        let kafka = self.kafka.clone();
        while kafka.tolerate(self.use_coordinator().await)?.is_none() {}
        Ok(())
    }

    /// Finds the coordinator, and works until a request fails.
    async fn use_coordinator(&mut self) -> Result<(), CallError> {
        let coordinator = self.kafka.find_coordinator(GROUP_KEY, self.kafka.name()).await?;
        if !self.coordinators.contains(&coordinator) {
            self.coordinators.push(coordinator);
        }
        while !self.kafka.is_healed() {
            if self.rng.coin() {
                self.commit(coordinator).await?;
            } else {
                let node = *self.rng.pick(&self.coordinators);
                self.fetch(node).await?;
            }
        }
        self.commit(coordinator).await?;
        self.fetch(coordinator).await
    }

    async fn commit(&mut self, node: usize) -> Result<(), CallError> {
        self.last_sent += 1;
        let (topic_id, version) = self.topic_id(self.kafka.version::<OffsetCommitRequest>());
        let partitions = vec![OffsetCommitRequestPartition {
            committed_offset: self.last_sent,
            committed_metadata: Some(Str::default()),
            ..Default::default()
        }];
        let request = OffsetCommitRequest {
            group_id: self.kafka.name(),
            generation_id_or_member_epoch: -1,
            retention_time_ms: if version == 4 { i64::MAX } else { -1 },
            topics: vec![OffsetCommitRequestTopic { name: self.topic.clone(), topic_id, partitions }],
            ..Default::default()
        };
        self.unknown.insert(self.last_sent);
        let response = self.kafka.call_version(node, &request, version).await?;
        check(first(first(response.topics)?.partitions)?.error_code)?;
        self.unknown.remove(&self.last_sent);
        self.committed = self.last_sent;
        Ok(())
    }

    async fn fetch(&self, node: usize) -> Result<(), CallError> {
        let (topic_id, version) = self.topic_id(self.kafka.version::<OffsetFetchRequest>());
        let topics = vec![OffsetFetchRequestTopic { name: self.topic.clone(), topic_id, partition_indexes: vec![0] }];
        let topics = self.kafka.fetch_offsets(node, self.kafka.name(), topics, version).await?;
        let offset = first(first(topics)?.partitions)?.committed_offset;
        let Self { committed, unknown, .. } = self;
        if offset == *committed || unknown.contains(&offset) || self.may_expire && offset == NONE {
            return Ok(());
        }
        Err(format!(
            "node {} says that {offset} is committed, but {committed} is, or one of {unknown:?}",
            node_id(node)
        )
        .into())
    }

    /// The topic's id and the version to use. Version 10 needs the id, which only newer Metadata versions return.
    fn topic_id(&self, version: i16) -> (Uuid, i16) {
        self.kafka.connections().id(&self.topic).map_or((Uuid::ZERO, version.min(9)), |id| (id, version))
    }
}

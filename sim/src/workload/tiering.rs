//! A client that switches tiered storage on for the topics of the other clients, and sometimes adopts the tier.
//!
//! Its line also gives all nodes a store. The other clients must notice nothing but latency.

use std::collections::BTreeSet;

use kauri_protocol::{
    ErrorCode, Str,
    messages::{AdoptTierRequest, MetadataRequest},
};

use super::{
    ClientPlan, WorkloadKind,
    raw::{
        program::{AsyncKafka, CallError, Pacing, check},
        requests::{self, TOPIC_RESOURCE, config},
    },
};
use crate::{
    client::Client,
    plan::{
        Plan,
        limits::{FILE_BYTES_MAX, PAUSES},
        line::plan_line,
    },
    rng::Rng,
    time::Span,
};

/// The workloads that check every configuration of their topics.
const LEFT_ALONE: [&str; 3] = ["config_changes", "administration", "access_control"];

plan_line! {
    pub struct TieringPlan {
        /// The mean pause between two looks for new topics.
        pub pause: Span [PAUSES] = Default(Span::seconds(1)),
        /// The topics' `local.retention.bytes`.
        pub local_bytes: u64 [0..=FILE_BYTES_MAX] = Default(0),
        /// Whether it adopts the tier now and then. After a disaster it always does.
        pub adopts: bool = Implied(false),
    }
}

impl ClientPlan for TieringPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { survives_disaster: true, ..WorkloadKind::named("tiering") }
    }

    /// [`Plan::of_seed`] adds it, so that plans with a focus have it too.
    fn draw(_: u64, _: &mut Rng) -> Vec<Self> {
        Vec::new()
    }

    fn load(&self) -> Option<(Span, u64)> {
        None
    }

    fn client(&self, plan: &Plan, number: usize, _: &str) -> Box<dyn Client> {
        let pacing = Pacing::new(Span::milliseconds(10), Span::milliseconds(300));
        let (kafka, rng) = AsyncKafka::new(format!("tiering-{number}"), plan, pacing);
        let must_adopt = number >= plan.clients() && plan.faults.iter().any(|it| it.fault.loses_records());
        let client = Tiering { kafka: kafka.clone(), rng, plan: self.clone(), known: BTreeSet::new(), must_adopt };
        kafka.spawn(client.run(plan.workload.topics.iter().map(|topic| topic.name.clone().into()).collect()))
    }
}

struct Tiering {
    kafka: AsyncKafka,
    rng: Rng,
    plan: TieringPlan,
    /// The topics that are tiered, or cannot be.
    known: BTreeSet<Str>,
    must_adopt: bool,
}

impl Tiering {
    async fn run(mut self, required: BTreeSet<Str>) -> Result<(), String> {
        // The claim of a failed adoption may arrive late, and then outranks the next one.
        let mut has_failed = false;
        loop {
            let is_healed = self.kafka.is_healed();
            self.tier_new_topics(&required).await?;
            self.must_adopt |= if is_healed { has_failed } else { self.plan.adopts && self.rng.below(10) == 0 };
            if self.must_adopt && !self.known.is_disjoint(&required) {
                self.must_adopt = !self.adopt().await?;
                has_failed |= self.must_adopt;
            }
            if is_healed && !self.must_adopt && self.known.is_superset(&required) {
                return Ok(());
            }
            self.kafka.set_pause(self.rng.exponential(self.plan.pause));
        }
    }

    async fn tier_new_topics(&mut self, required: &BTreeSet<Str>) -> Result<(), String> {
        let request = MetadataRequest { topics: None, allow_auto_topic_creation: false, ..Default::default() };
        let Some(response) = self.kafka.tolerate(self.kafka.call(self.kafka.any_node(), &request).await)? else {
            return Ok(());
        };
        for name in response.topics.into_iter().filter(|topic| !topic.is_internal).filter_map(|topic| topic.name) {
            if self.known.contains(&name) || LEFT_ALONE.iter().any(|word| name.starts_with(word)) {
                continue;
            }
            let configs =
                [config("remote.storage.enable", true), config("local.retention.bytes", self.plan.local_bytes)];
            match self.kafka.alter_configs(&requests::set_configs(TOPIC_RESOURCE, name.clone(), configs)).await {
                // A topic may be compacted, and a node may not reach the store.
                Err(CallError::Code(ErrorCode::InvalidConfig)) => {
                    self.known.extend((!required.contains(&name) && self.rng.below(4) == 0).then_some(name));
                }
                result => self.known.extend(self.kafka.tolerate(result)?.map(|()| name)),
            }
        }
        Ok(())
    }

    async fn adopt(&self) -> Result<bool, String> {
        let response = self.kafka.call(self.kafka.any_node(), &AdoptTierRequest::default()).await;
        match response.and_then(|response| check(response.error_code)) {
            // The store is down, or another claim was faster.
            Err(CallError::Code(ErrorCode::PolicyViolation)) => Ok(false),
            result => Ok(self.kafka.tolerate(result)?.is_some()),
        }
    }
}

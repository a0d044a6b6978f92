//! A client that keeps changing `compression.type` of the other clients' topics.
//!
//! The other clients must notice nothing: their checks of content, order, duplicates and transactions stay the same.

use kauri_protocol::messages::MetadataRequest;

use super::{
    ClientPlan, WorkloadKind,
    raw::{
        program::{AsyncKafka, Pacing},
        requests::{self, TOPIC_RESOURCE, config},
    },
};
use crate::{
    client::Client,
    plan::{Plan, limits::PAUSES, line::plan_line},
    rng::Rng,
    time::Span,
};

/// The other topics have clients that check their configurations, or that rely on the sizes of their batches for
/// retention and compaction.
const PREFIXES: [&str; 6] = ["accounts-", "topic-", "transactions-", "pipelined-", "queue-", "subscriber-"];
const TYPES: [&str; 6] = ["gzip", "lz4", "producer", "snappy", "uncompressed", "zstd"];

plan_line! {
    pub struct CompressionPlan {
        /// The mean pause between two rounds of changes.
        pub pause: Span [PAUSES] = Default(Span::seconds(2)),
    }
}

impl ClientPlan for CompressionPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { survives_disaster: true, ..WorkloadKind::named("compression") }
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
        let (kafka, rng) = AsyncKafka::new(format!("compression-{number}"), plan, pacing);
        kafka.clone().spawn(run(kafka, rng, self.pause))
    }
}

async fn run(kafka: AsyncKafka, mut rng: Rng, pause: Span) -> Result<(), String> {
    while !kafka.is_healed() {
        let request = MetadataRequest { topics: None, allow_auto_topic_creation: false, ..Default::default() };
        let response = kafka.tolerate(kafka.call(kafka.any_node(), &request).await)?;
        let names = response.into_iter().flat_map(|response| response.topics).filter_map(|topic| topic.name);
        for name in names.filter(|name| PREFIXES.iter().any(|prefix| name.starts_with(prefix))) {
            let configs =
                [config("compression.type", *rng.pick(&TYPES)), config("compression.zstd.level", rng.range(1, 3))];
            kafka.tolerate(kafka.alter_configs(&requests::set_configs(TOPIC_RESOURCE, name, configs)).await)?;
        }
        kafka.set_pause(rng.exponential(pause));
    }
    Ok(())
}

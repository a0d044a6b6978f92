//! Consumers without a group that read the topics of the plan.

pub(super) mod raw;
mod sdk;

use super::{ClientPlan, WorkloadKind};
use crate::{
    client::Client,
    plan::{ClientKind, Plan, line::plan_line},
    rng::Rng,
    time::Span,
};

plan_line! {
    /// A consumer that reads all partitions continuously from the beginning.
    pub struct ConsumerPlan {
        pub client: ClientKind = Default(ClientKind::Sdk),
        pub fetch_bytes_max: u32 [1..=64 << 20] = Default(1 << 20),
        /// Pins a raw consumer to the rack that this node has, or would have.
        pub beside: Option<usize>,
    }
}

impl ClientPlan for ConsumerPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind {
            drawn_before_faults: true,
            is_required: true,
            survives_disaster: true,
            ..WorkloadKind::named("consumer")
        }
    }

    fn draw(_: u64, rng: &mut Rng) -> Vec<Self> {
        (0..rng.range(1, 2))
            .map(|_| Self {
                client: ClientKind::draw(rng),
                fetch_bytes_max: *rng.pick(&[1 << 10, 64 << 10, 1 << 20]),
                beside: None,
            })
            .collect()
    }

    fn load(&self) -> Option<(Span, u64)> {
        None
    }

    fn client(&self, plan: &Plan, number: usize, _: &str) -> Box<dyn Client> {
        match self.client {
            ClientKind::Sdk => Box::new(sdk::Reader::new(plan, number, self)),
            ClientKind::Raw => Box::new(raw::Reader::new(plan, number, self)),
        }
    }
}

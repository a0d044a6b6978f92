//! Idempotent producers that write to the topics of the plan.

mod raw;
mod sdk;

use super::{ClientPlan, Tuning, WorkloadKind};
use crate::{
    client::Client,
    plan::{
        ClientKind, Plan,
        draw::{FIRST_PAUSE, FIRST_RECORDS},
        limits::{BATCH_BYTES_MAX, PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::Span,
};

plan_line! {
    /// An idempotent producer with acks=all that writes to all partitions.
    pub struct ProducerPlan {
        pub client: ClientKind = Default(ClientKind::Sdk),
        /// The mean pause between sends.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(60)),
        /// The records per send; some sends have more.
        pub records: u64 [1..=BATCH_BYTES_MAX / REQUEST_BYTES] = Default(1),
        pub value_bytes: usize [0..=BATCH_BYTES_MAX as usize] = Default(100),
    }
}

impl ProducerPlan {
    fn request_bytes(&self) -> u64 {
        self.records * (self.value_bytes as u64 + REQUEST_BYTES)
    }
}

impl ClientPlan for ProducerPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind {
            drawn_before_faults: true,
            is_required: true,
            survives_disaster: true,
            ..WorkloadKind::named("producer")
        }
    }

    fn draw(_: u64, rng: &mut Rng) -> Vec<Self> {
        let producers = (0..rng.range(2, 4)).map(|number| {
            let client = ClientKind::draw(rng);
            let value_bytes = *rng.pick(&[16, 100, 1_000, 10_000]);
            // Send large values less often, because copying them slows the simulator down.
            let pauses = if value_bytes < 10_000 { [60, 120, 250] } else { [250, 250, 500] };
            let pause = Span::milliseconds(*rng.pick(&pauses));
            // The first producer sends many records per request, so that it alone writes as many as a run requires.
            if number == 0 {
                let value_bytes = value_bytes.min(4_000);
                return Self { client, pause: FIRST_PAUSE, records: FIRST_RECORDS, value_bytes };
            }
            Self { client, pause, records: 1, value_bytes }
        });
        producers.collect()
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        // The first producer keeps its pace, so that every run writes the minimum number of records.
        tuning.slow_down(plan.workload.producers.iter_mut().skip(1).map(|line| &mut line.pause));
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, self.request_bytes()))
    }

    fn check(&self, _: &Plan) -> Result<(), String> {
        if self.request_bytes() > BATCH_BYTES_MAX {
            return Err(format!(
                "a request may have {BATCH_BYTES_MAX} bytes, and a record adds {REQUEST_BYTES} to its value"
            ));
        }
        Ok(())
    }

    fn client(&self, plan: &Plan, number: usize, _: &str) -> Box<dyn Client> {
        match self.client {
            ClientKind::Sdk => Box::new(sdk::Writer::new(plan, number, self)),
            ClientKind::Raw => Box::new(raw::Writer::new(plan, number, self)),
        }
    }
}

//! Idempotent producers that write to the topics of the plan.

mod plain;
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
        pub client: ClientKind,
        /// Between two times on average.
        pub pause: Span [PAUSES],
        /// So many at once; sometimes more.
        pub records: u64 [1..=BATCH_BYTES_MAX / REQUEST_BYTES] = Default(1),
        pub value_bytes: usize [0..=BATCH_BYTES_MAX as usize],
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
            // Large values are there for their size: a run that copies them most of the time finds less in an hour.
            let pauses = if value_bytes < 10_000 { [60, 120, 250] } else { [250, 250, 500] };
            let pause = Span::milliseconds(*rng.pick(&pauses));
            // The first producer alone writes enough for every run to be worth judging, and in few requests.
            if number == 0 {
                let value_bytes = value_bytes.min(4_000);
                return Self { client, pause: FIRST_PAUSE, records: FIRST_RECORDS, value_bytes };
            }
            Self { client, pause, records: 1, value_bytes }
        });
        producers.collect()
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        // The first producer goes on as before, because every run has to write enough to be worth judging.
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
            ClientKind::Plain => Box::new(plain::Writer::new(plan, number, self)),
        }
    }
}

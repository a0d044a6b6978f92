//! Members of a consumer group. Raw members and those of the SDK form separate groups.

mod raw;
mod sdk;

use kauri_core::limits::OFFSETS_RETENTION;

use super::{ClientPlan, Tuning, WorkloadKind};
use crate::{
    client::Client,
    plan::{
        ClientKind, Plan,
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::Span,
};

plan_line! {
    pub struct MemberPlan {
        pub client: ClientKind = Default(ClientKind::Sdk),
        /// The mean pause between requests, or the processing time of some records.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(100)),
    }
}

impl ClientPlan for MemberPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind::named("member")
    }

    /// Half of all seeds have a consumer group.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan members", 0, 0);
        let pauses = [Span::milliseconds(100), Span::milliseconds(500), Span::seconds(1)];
        let count = if rng.coin() { rng.range(2, 3) } else { 0 };
        let pauses: Vec<Span> = (0..count).map(|_| *rng.pick(&pauses)).collect();
        let client = if rng.coin() { ClientKind::Sdk } else { ClientKind::Raw };
        pauses.into_iter().map(|pause| Self { client, pause }).collect()
    }

    fn tune(plan: &mut Plan, _: Tuning) {
        // Drop these clients if a clock jump may legitimately expire their offsets.
        if plan.agreed_time().may_leap(OFFSETS_RETENTION) {
            plan.workload.members.clear();
        }
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, REQUEST_BYTES))
    }

    fn relies_on_offsets(&self) -> bool {
        true
    }

    fn joins_group_with_sdk(&self) -> bool {
        self.client == ClientKind::Sdk
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        match self.client {
            ClientKind::Sdk => Box::new(sdk::Processor::new(plan, number, self, suffix)),
            ClientKind::Raw => raw::Member::spawn(plan, number, self, suffix),
        }
    }
}

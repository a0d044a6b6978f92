//! Members of one consumer group that start again and again, with the protocol of KIP-848 or the classic one.
//!
//! They commit increasing numbers as raw members do, so the same checks apply. See [`member`] for what they add.

pub(super) mod classic;
mod member;
mod requests;

use kauri_core::limits::OFFSETS_RETENTION;

use super::{ClientPlan, Tuning, WorkloadKind, member::MemberPlan};
use crate::{
    client::Client,
    plan::{
        Plan,
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::Span,
};

plan_line! {
    pub struct SubscriberPlan {
        /// The mean pause between requests.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(100)),
        /// Whether the member uses the classic protocol after half of its restarts, so that the group migrates.
        pub migrates: bool = Default(false),
    }
}

impl ClientPlan for SubscriberPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { owns_topics: true, ..WorkloadKind::named("subscriber") }
    }

    /// The seeds without members have subscribers.
    fn draw(seed: u64, shared: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan subscribers", 0, 0);
        let count = if MemberPlan::draw(seed, shared).is_empty() { rng.range(2, 4) } else { 0 };
        let migrates = rng.below(3) > 0;
        let pauses = [Span::milliseconds(50), Span::milliseconds(200), Span::milliseconds(500)];
        (0..count).map(|_| Self { pause: *rng.pick(&pauses), migrates }).collect()
    }

    fn tune(plan: &mut Plan, _: Tuning) {
        // Drop these clients if a clock jump may legitimately expire their offsets.
        if plan.agreed_time().may_leap(OFFSETS_RETENTION) {
            plan.workload.subscribers.clear();
        }
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, REQUEST_BYTES))
    }

    fn check(&self, plan: &Plan) -> Result<(), String> {
        // The history has the commits of only one consumer group.
        if plan.workload.members.is_empty() { Ok(()) } else { Err("a plan has members or subscribers".to_owned()) }
    }

    fn relies_on_offsets(&self) -> bool {
        true
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        member::Subscriber::spawn(plan, number, self, suffix)
    }
}

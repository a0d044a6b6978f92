//! Clients that write to topics of their own in transactions, and read them as read_committed consumers.

mod ledger;
mod raw;
mod sdk;
mod sdk_ledger;

use super::{ClientPlan, Tuning, WorkloadKind};
use crate::{
    client::Client,
    plan::{
        ClientKind, DiskFault, Fault, Plan, TimedFault,
        draw::{CHAOS, LAST_END},
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::Span,
};

/// The retention of committed offsets. Most transactional clients commit more often than this.
const OFFSETS_EXPIRE: Span = Span::seconds(8);
/// How long disks stay full: enough to use up the WAL files, time out a transaction and make its markers overdue.
const FULL_FOR: Span = Span::seconds(30);
/// Disks are filled only if WAL files are at most this large. Otherwise a node would rarely need a new file meanwhile.
const WAL_FILE_BYTES_MAX: u64 = 256 << 10;

plan_line! {
    pub struct TransactionsPlan {
        /// A raw client injects crashes, timeouts and late requests. An SDK client copies a topic exactly once.
        pub client: ClientKind = Default(ClientKind::Sdk),
        /// The mean pause between requests or input records.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(100)),
    }
}

impl ClientPlan for TransactionsPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { owns_topics: true, ..WorkloadKind::named("transactions") }
    }

    /// Half of all seeds have transactions.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan transactors", 0, 0);
        let line = match rng.below(8) {
            0..=2 => Self { client: ClientKind::Raw, pause: Span::milliseconds(*rng.pick(&[30, 100, 300])) },
            3 => Self { client: ClientKind::Sdk, pause: Span::milliseconds(*rng.pick(&[200, 1_000])) },
            _ => return Vec::new(),
        };
        vec![line]
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        draw_offset_expiry(plan);
        if tuning.may_fill_disks {
            draw_long_full_disks(plan);
        }
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, REQUEST_BYTES))
    }

    fn relies_on_offsets(&self) -> bool {
        self.client == ClientKind::Sdk
    }

    fn joins_group_with_sdk(&self) -> bool {
        self.client == ClientKind::Sdk
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        match self.client {
            ClientKind::Sdk => Box::new(sdk::Services::new(plan, number, self.pause, suffix)),
            ClientKind::Raw => raw::TransactionsClient::spawn(plan, number, self.pause, suffix),
        }
    }
}

/// Enables offset expiry in a third of the seeds in which only a raw client of this workload commits offsets.
fn draw_offset_expiry(plan: &mut Plan) {
    let is_possible = !plan.workload.transactions.is_empty() && !plan.workload.relies_on_offsets();
    if is_possible && Rng::new(plan.seed, "plan offset expiry", 0, 0).below(3) == 0 {
        plan.configuration.offsets_expire = Some(OFFSETS_EXPIRE);
    }
}

/// In some plans, fills one disk or all disks for longer than most transaction timeouts.
fn draw_long_full_disks(plan: &mut Plan) {
    let mut rng = Rng::new(plan.seed, "plan long full disks", 0, 0);
    let is_possible = !plan.workload.transactions.is_empty() && plan.configuration.wal_file_bytes <= WAL_FILE_BYTES_MAX;
    if !is_possible || rng.below(5) > 0 {
        return;
    }
    let at = rng.span(Span::seconds(10), CHAOS - LAST_END - FULL_FOR);
    let only = rng.coin().then(|| rng.index(plan.nodes.len()));
    for node in (0..plan.nodes.len()).filter(|node| only.is_none_or(|only| only == *node)) {
        let fault = Fault::Disk { node, fault: DiskFault::Full { room: 0, lasting: FULL_FOR } };
        plan.faults.push(TimedFault { at, fault });
    }
    plan.faults.sort_by_key(|fault| fault.at);
}

//! The clients of a plan: producers, consumers, consumer groups, transactions, topic administration, retention,
//! compaction, mirrors, protocol violations, security, and the operator of an elastic cluster.
//!
//! Some run the same SDK state machines as applications; others speak the protocol directly. All record their
//! operations in the history. Invariant: no client inspects a node's internal state.

pub mod access_control;
pub mod accounts;
pub(crate) mod admin;
pub mod administration;
pub mod compaction;
pub mod compression;
pub mod config_changes;
pub mod consumer;
pub mod hostile;
pub mod member;
pub mod mirror;
pub mod offset_commits;
mod operator;
mod partitions;
pub mod pipelined;
pub mod probe;
pub mod producer;
pub mod queue;
mod racks;
mod raw;
mod registry;
pub mod retention;
pub mod sdk;
pub mod subscriber;
pub mod tiering;
pub mod topic_lifecycle;
pub mod transactions;

pub use self::registry::Workload;
pub(crate) use self::registry::{ClientPlan, Tuning, WorkloadKind};
use crate::{
    client::Client,
    history::Partition,
    plan::{ClientKind, Plan},
};

/// The partition of a plan with this topic and index.
pub fn partition(plan: &Plan, topic: &str, index: i32) -> Option<Partition> {
    partitions::Partitions::of(&plan.workload).find(topic, index)
}

/// The names of a plan's clients in reports, in the order of their sites.
pub(crate) fn names(plan: &Plan) -> Vec<String> {
    let lines = plan.workload.lines().map(|(kind, number, _)| format!("{} {number}", kind.word));
    ["admin".to_owned()].into_iter().chain(lines).chain(plan.elastic.map(|_| "operator".to_owned())).collect()
}

/// All clients of a plan, in the order of their sites.
pub fn clients(plan: &Plan) -> Vec<Box<dyn Client>> {
    clients_with_names(plan, "")
}

/// All clients of a plan, with `suffix` appended to the names of their own topics and groups, for a shared cluster.
pub(crate) fn clients_with_names(plan: &Plan, suffix: &str) -> Vec<Box<dyn Client>> {
    numbered_from(plan, 0, suffix)
}

/// The replacement clients after a disaster, in site order. Consumers and probes are replaced, because records that
/// they saw may be lost, as are producers that cannot handle the loss of their last batches. `None` keeps the existing
/// client: the SDK's producer just retries.
pub(crate) fn clients_after_disaster(plan: &Plan) -> Vec<Option<Box<dyn Client>>> {
    let is_kept = |site: usize| {
        let producer = site.checked_sub(1).and_then(|producer| plan.workload.producers.get(producer));
        producer.is_some_and(|producer| producer.client == ClientKind::Sdk)
    };
    let clients = numbered_from(plan, plan.clients(), "").into_iter().enumerate();
    clients.map(|(site, client)| (!is_kept(site)).then_some(client)).collect()
}

/// The minimum fetch size per partition in the final re-read, so that it finishes within the healing phase.
const FINAL_READ_BYTES_MIN: u32 = 4 << 10;

/// Whether the client with this number is the first of its kind, or its replacement after a disaster.
fn is_first(plan: &Plan, number: usize) -> bool {
    number.is_multiple_of(plan.clients())
}

/// Whether this producer writes extra records after the chaos to reach the run's minimum.
fn writes_missing_records(plan: &Plan, number: usize) -> bool {
    is_first(plan, number) && plan.is_full()
}

/// Creates the clients, numbering each kind from `first`. The checks identify clients by these numbers.
fn numbered_from(plan: &Plan, first: usize, suffix: &str) -> Vec<Box<dyn Client>> {
    let mut clients: Vec<Box<dyn Client>> = vec![Box::new(admin::Admin::new(plan))];
    clients.extend(plan.workload.lines().map(|(_, number, line)| line.client(plan, first + number, suffix)));
    if plan.elastic.is_some() {
        clients.push(Box::new(operator::Operator::new(plan)));
    }
    clients
}

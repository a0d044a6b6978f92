//! The clients of a plan: one that creates the topics, idempotent producers, consumers, probes, keepers of topics, trimmers
//! of logs, keepers of values, members of a group, producers that conclude what client libraries do, transactional
//! producers, clients that break the protocol, an auditor of security, and the operator of an elastic cluster.
//!
//! Some are Kauri's SDK, the very state machines that applications run; some speak the protocol directly. All write down
//! what they did and saw. Invariant: no client looks into a node.

mod admin;
pub mod auditor;
pub mod committer;
pub mod consumer;
pub mod hostile;
pub mod keeper;
pub mod member;
mod operator;
mod partitions;
pub mod pipelined;
mod plain;
pub mod probe;
pub mod producer;
mod racks;
mod registry;
pub mod sdk;
pub mod transactor;
pub mod trimmer;
pub mod updater;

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

/// All clients of a plan, in the order of their sites.
pub fn clients(plan: &Plan) -> Vec<Box<dyn Client>> {
    clients_with_names(plan, "")
}

/// The same on a cluster that others use, too: what they create for themselves, topics and groups, has this behind its name.
pub(crate) fn clients_with_names(plan: &Plan, suffix: &str) -> Vec<Box<dyn Client>> {
    numbered_from(plan, 0, suffix)
}

/// Who goes on after a disaster, in the order of their sites. Consumers and probes begin anew, because what they saw may
/// be gone; and so do producers that know no way on when a partition has forgotten their last batches. `None`: the client
/// that is there repeats what was not answered, as Kauri's SDK does.
pub(crate) fn clients_after_disaster(plan: &Plan) -> Vec<Option<Box<dyn Client>>> {
    let goes_on = |site: usize| {
        let producer = site.checked_sub(1).and_then(|producer| plan.workload.producers.get(producer));
        producer.is_some_and(|producer| producer.client == ClientKind::Sdk)
    };
    let clients = numbered_from(plan, plan.clients(), "").into_iter().enumerate();
    clients.map(|(site, client)| (!goes_on(site)).then_some(client)).collect()
}

/// What a consumer that reads everything again after the chaos requests of each partition at least. With one batch in each
/// response, that can take more round trips than fit into the time after the chaos.
const AGAIN_BYTES_MIN: u32 = 4 << 10;

/// Whether the client with this number is the first of its kind, or goes on in its place after a disaster.
fn is_first(plan: &Plan, number: usize) -> bool {
    number.is_multiple_of(plan.clients())
}

/// Whether this producer makes up for what the chaos did not let anybody write.
fn makes_up(plan: &Plan, number: usize) -> bool {
    is_first(plan, number) && plan.is_full()
}

/// Clients with the same number are the same to whoever judges them.
fn numbered_from(plan: &Plan, first: usize, suffix: &str) -> Vec<Box<dyn Client>> {
    let mut clients: Vec<Box<dyn Client>> = vec![Box::new(admin::Admin::new(plan))];
    clients.extend(plan.workload.lines().map(|(_, number, line)| line.client(plan, first + number, suffix)));
    if plan.elastic.is_some() {
        clients.push(Box::new(operator::Operator::new(plan)));
    }
    clients
}

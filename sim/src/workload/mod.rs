//! The clients of a plan: one that creates the topics, idempotent producers, consumers, probes, keepers of topics, trimmers
//! of logs, keepers of values, members of a group, producers that conclude what client libraries do, transactional
//! producers, clients that break the protocol, an auditor of security, and the operator of an elastic cluster.
//!
//! Some are Kauri's SDK, the very state machines that applications run; some speak the protocol directly. All write down
//! what they did and saw. Invariant: no client looks into a node.

mod admin;
mod auditor;
mod committer;
mod consumer;
mod hostile;
mod keeper;
mod member;
mod operator;
mod partitions;
mod pipelined;
mod plain;
mod probe;
mod producer;
mod racks;
pub mod sdk;
mod transactor;
mod trimmer;
mod updater;

use self::plain::errands::Errands;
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
    for (number, producer) in (first..).zip(&plan.workload.producers) {
        clients.push(match producer.client {
            ClientKind::Sdk => Box::new(producer::sdk::Writer::new(plan, number, producer)),
            ClientKind::Plain => Box::new(producer::plain::Writer::new(plan, number, producer)),
        });
    }
    for (number, consumer) in (first..).zip(&plan.workload.consumers) {
        clients.push(match consumer.client {
            ClientKind::Sdk => Box::new(consumer::sdk::Reader::new(plan, number, consumer)),
            ClientKind::Plain => Box::new(consumer::plain::Reader::new(plan, number, consumer)),
        });
    }
    for (number, probe) in (first..).zip(&plan.workload.probes) {
        clients.push(Box::new(probe::Prober::new(plan, number, probe)));
    }
    for (number, keeper) in (first..).zip(&plan.workload.keepers) {
        clients.push(Box::new(keeper::Keeper::new(plan, number, keeper)));
    }
    for (number, trimmer) in (first..).zip(&plan.workload.trimmers) {
        let errand = trimmer::Trimmer::new(plan, number, trimmer, suffix);
        clients.push(Box::new(Errands::new(errand, trimmer.pause)));
    }
    for (number, updater) in (first..).zip(&plan.workload.updaters) {
        let errand = updater::Updater::new(plan, number, updater, suffix);
        clients.push(Box::new(Errands::new(errand, updater.pause)));
    }
    for (number, member) in (first..).zip(&plan.workload.members) {
        clients.push(match member.client {
            ClientKind::Sdk => Box::new(member::sdk::Processor::new(plan, number, member, suffix)),
            ClientKind::Plain => Box::new(member::plain::Member::new(plan, number, member, suffix)),
        });
    }
    for (number, committer) in (first..).zip(&plan.workload.committers) {
        let errand = committer::Committer::new(plan, number, suffix);
        clients.push(Box::new(Errands::new(errand, committer.pause)));
    }
    for (number, producer) in (first..).zip(&plan.workload.pipelined) {
        clients.push(Box::new(pipelined::PipelinedProducer::new(plan, number, producer, suffix)));
    }
    for (number, transactor) in (first..).zip(&plan.workload.transactors) {
        clients.push(match transactor.client {
            ClientKind::Sdk => Box::new(transactor::sdk::Services::new(plan, number, transactor.pause, suffix)),
            ClientKind::Plain => {
                Box::new(Errands::new(transactor::plain::Transactor::new(plan, number, suffix), transactor.pause))
            }
        });
    }
    for (number, hostile) in (first..).zip(&plan.workload.hostiles) {
        clients.push(Box::new(hostile::Hostile::new(plan, number, hostile)));
    }
    if let Some(auditor) = &plan.workload.auditor {
        clients.push(Box::new(auditor::Auditor::new(plan, auditor)));
    }
    if plan.elastic.is_some() {
        clients.push(Box::new(operator::Operator::new(plan)));
    }
    clients
}

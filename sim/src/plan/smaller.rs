//! Plans with less in them, for whoever looks for the smallest one that still fails.
//!
//! Invariant: what is taken out takes along whatever was about nothing else, and the rest still makes sense: sites are
//! numbered anew in every entry, every topic has nodes enough, and somebody writes and reads.

use super::{NodePlan, Plan, SlowPath, TimedFault};
use crate::time::Span;

impl Plan {
    /// With those faults alone whose place in the list is wanted.
    pub fn with_faults(&self, is_wanted: impl Fn(usize) -> bool) -> Self {
        let faults = self.faults.iter().enumerate().filter(|(place, _)| is_wanted(*place));
        Self { faults: faults.map(|(_, fault)| fault.clone()).collect(), ..self.clone() }
    }

    /// Ending so early, without the faults that would begin later.
    pub fn ending_at(&self, chaos: Span, heal: Span) -> Self {
        let faults = self.faults.iter().filter(|fault| fault.at < chaos).cloned().collect();
        let start = |node: &NodePlan| NodePlan { joins: node.joins.map(|at| at.min(chaos)), ..node.clone() };
        let nodes = self.nodes.iter().map(start).collect();
        Self { chaos: chaos.min(self.chaos), heal: heal.min(self.heal), nodes, faults, ..self.clone() }
    }

    /// As it is, with time for all of its faults to end, and for the cluster to recover.
    pub fn with_a_fair_end(&self, heal: Span) -> Self {
        let over = self.faults.iter().map(|TimedFault { at, fault }| *at + fault.lasting()).max();
        Self { chaos: over.unwrap_or_default().max(self.chaos), heal, ..self.clone() }
    }

    /// Without a node. None if nothing would be left that forms a cluster.
    pub fn without_node(&self, node: usize) -> Option<Self> {
        // Which disks a disaster leaves was chosen for all of them.
        let is_disaster = |fault: &TimedFault| fault.fault.loses_records();
        let mut plan = self.without_site(node)?;
        plan.nodes.remove(node);
        let nodes = u32::try_from(plan.founders()).expect("clusters are small");
        for topic in &mut plan.workload.topics {
            topic.replicas = topic.replicas.min(nodes);
        }
        (plan.nodes.iter().any(|node| node.voter) && !self.faults.iter().any(is_disaster)).then_some(plan)
    }

    /// Without one of the clients that [`Plan::clients`] counts. None if it is the one that creates the topics, the
    /// operator, or the last that writes or reads.
    pub fn without_client(&self, client: usize) -> Option<Self> {
        if self.elastic.is_some() && client + 1 == self.clients() {
            return None;
        }
        let mut plan = self.without_site(self.nodes.len() + client)?;
        plan.workload.remove_client(client.checked_sub(1)?).then_some(plan)
    }

    /// Without a topic. None if it is the last one.
    pub fn without_topic(&self, topic: usize) -> Option<Self> {
        let mut plan = self.clone();
        plan.workload.topics.remove(topic);
        (!plan.workload.topics.is_empty()).then_some(plan)
    }

    /// With one partition in a topic that has several.
    pub fn with_one_partition(&self, topic: usize) -> Option<Self> {
        let mut plan = self.clone();
        let topic = &mut plan.workload.topics[topic];
        topic.first = 1;
        let partitions = std::mem::replace(&mut topic.partitions, 1);
        (partitions > 1).then_some(plan)
    }

    fn without_site(&self, site: usize) -> Option<Self> {
        let renumbered = |other: usize| (other != site).then(|| other - usize::from(other > site));
        let mut plan = self.clone();
        plan.faults = self
            .faults
            .iter()
            .filter_map(|TimedFault { at, fault }| Some(TimedFault { at: *at, fault: fault.renumbered(renumbered)? }))
            .collect();
        plan.network.delays = self
            .network
            .delays
            .iter()
            .filter_map(|path| Some(SlowPath { way: (renumbered(path.way.0)?, renumbered(path.way.1)?), ..*path }))
            .collect();
        (self.sites() > 1).then_some(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Fault;

    /// Whether a plan could have been written by a person: it reads back, and names no site that it does not have.
    #[track_caller]
    fn makes_sense(plan: &Plan) {
        assert_eq!(plan.to_string().parse().as_ref(), Ok(plan));
        let sites = plan.sites();
        for TimedFault { fault, .. } in &plan.faults {
            assert!(fault.renumbered(|site| (site < sites).then_some(site)).as_ref() == Some(fault), "{fault}");
        }
        assert!(plan.network.delays.iter().all(|path| path.way.0.max(path.way.1) < sites));
        let nodes = plan.nodes.len() as u32;
        assert!(plan.workload.topics.iter().all(|topic| topic.replicas <= nodes));
    }

    #[test]
    fn whatever_is_taken_out_the_rest_makes_sense() {
        for seed in kauri_core::testing::sample(0..60, 7) {
            let plan = Plan::draw(seed);
            for node in 0..plan.nodes.len() {
                plan.without_node(node).iter().for_each(makes_sense);
            }
            for client in 0..plan.clients() {
                let smaller = plan.without_client(client);
                assert!(smaller.as_ref().is_none_or(|smaller| smaller.clients() + 1 == plan.clients()));
                smaller.iter().for_each(makes_sense);
            }
            for topic in 0..plan.workload.topics.len() {
                plan.without_topic(topic).iter().chain(&plan.with_one_partition(topic)).for_each(makes_sense);
            }
            makes_sense(&plan.ending_at(Span::seconds(20), Span::ZERO));
        }
    }

    #[test]
    fn faults_keep_the_sites_they_were_about() {
        let mut plan = Plan::draw(0);
        while plan.nodes.len() < 4 {
            plan = Plan::draw(plan.seed + 1);
        }
        let fault = |fault| TimedFault { at: Span::seconds(9), fault };
        plan.faults = vec![
            fault(Fault::Shutdown { node: 1, down: Span::ZERO }),
            fault(Fault::Shutdown { node: 3, down: Span::ZERO }),
            fault(Fault::Cut { ways: vec![(0, 1), (2, 0)], lasting: Span::ZERO }),
        ];
        let smaller = plan.without_node(1).expect("others are left");
        let expected = [
            fault(Fault::Shutdown { node: 2, down: Span::ZERO }),
            fault(Fault::Cut { ways: vec![(1, 0)], lasting: Span::ZERO }),
        ];
        assert_eq!(smaller.faults, expected);
    }

    #[test]
    fn somebody_always_writes_and_reads() {
        let mut plan = Plan::draw(3);
        while let Some(smaller) = (0..plan.clients()).find_map(|client| plan.without_client(client)) {
            plan = smaller;
        }
        assert_eq!(
            (plan.workload.producers.len(), plan.workload.consumers.len(), plan.workload.probes.len()),
            (1, 1, 0)
        );
    }
}

//! Reductions of a plan, for the shrinker.
//!
//! Invariant: a reduced plan is still valid. Faults that only affected the removed part are dropped, sites are
//! renumbered, replication factors fit the nodes, and a producer and a consumer remain.

use super::{NodePlan, Plan, SlowPath, TimedFault};
use crate::time::Span;

impl Plan {
    /// A copy with only the faults whose index `is_wanted` selects.
    pub fn with_faults(&self, is_wanted: impl Fn(usize) -> bool) -> Self {
        let faults = self.faults.iter().enumerate().filter(|(position, _)| is_wanted(*position));
        Self { faults: faults.map(|(_, fault)| fault.clone()).collect(), ..self.clone() }
    }

    /// A copy with shorter chaos and healing phases, without the faults that would begin later.
    pub fn ending_at(&self, chaos: Span, heal: Span) -> Self {
        let faults = self.faults.iter().filter(|fault| fault.at < chaos).cloned().collect();
        let start = |node: &NodePlan| NodePlan { joins: node.joins.map(|at| at.min(chaos)), ..node.clone() };
        let nodes = self.nodes.iter().map(start).collect();
        Self { chaos: chaos.min(self.chaos), heal: heal.min(self.heal), nodes, faults, ..self.clone() }
    }

    /// A copy that leaves time for all faults to end and for the cluster to recover.
    pub fn with_time_to_heal(&self, heal: Span) -> Self {
        let over = self.faults.iter().map(|TimedFault { at, fault }| *at + fault.lasting()).max();
        Self { chaos: over.unwrap_or_default().max(self.chaos), heal, ..self.clone() }
    }

    /// A copy without `node`. `None` if no voter would remain, or the plan has a disaster or a node that stays down.
    pub fn without_node(&self, node: usize) -> Option<Self> {
        // These faults were chosen for the original set of nodes.
        let needs_all = !self.staying_down().is_empty() || self.faults.iter().any(|timed| timed.fault.loses_records());
        let mut plan = self.without_site(node)?;
        plan.nodes.remove(node);
        let nodes = u32::try_from(plan.founders()).expect("the node count fits into u32");
        for topic in &mut plan.workload.topics {
            topic.replicas = topic.replicas.min(nodes);
        }
        (plan.nodes.iter().any(|node| node.voter) && !needs_all).then_some(plan)
    }

    /// A copy without one client. `None` for the topic creator, the operator, and the last producer or consumer.
    pub fn without_client(&self, client: usize) -> Option<Self> {
        if self.elastic.is_some() && client + 1 == self.clients() {
            return None;
        }
        let mut plan = self.without_site(self.nodes.len() + client)?;
        plan.workload.remove_client(client.checked_sub(1)?).then_some(plan)
    }

    /// A copy without `topic`. `None` if it is the only topic.
    pub fn without_topic(&self, topic: usize) -> Option<Self> {
        let mut plan = self.clone();
        plan.workload.topics.remove(topic);
        (!plan.workload.topics.is_empty()).then(|| plan.without_faults_of_missing_groups())
    }

    /// A copy in which `topic` has one partition. `None` if it already has only one.
    pub fn with_one_partition(&self, topic: usize) -> Option<Self> {
        let mut plan = self.clone();
        let topic = &mut plan.workload.topics[topic];
        topic.first = 1;
        let partitions = std::mem::replace(&mut topic.partitions, 1);
        (partitions > 1).then(|| plan.without_faults_of_missing_groups())
    }

    fn without_faults_of_missing_groups(&self) -> Self {
        self.with_faults(|position| self.faults[position].fault.groups().iter().all(|group| group.is_in(self)))
    }

    fn without_site(&self, site: usize) -> Option<Self> {
        let renumbered = |other: usize| (other != site).then(|| other - usize::from(other > site));
        let mut plan = self.clone();
        plan.faults = self
            .faults
            .iter()
            .filter_map(|TimedFault { at, fault }| Some(TimedFault { at: *at, fault: fault.renumbered(&renumbered)? }))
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

    /// Asserts that a plan round-trips and refers only to sites that exist.
    #[track_caller]
    fn assert_valid(plan: &Plan) {
        assert_eq!(plan.to_string().parse().as_ref(), Ok(plan));
        let sites = plan.sites();
        for TimedFault { fault, .. } in &plan.faults {
            assert!(fault.renumbered(&|site| (site < sites).then_some(site)).as_ref() == Some(fault), "{fault}");
        }
        assert!(plan.network.delays.iter().all(|path| path.way.0.max(path.way.1) < sites));
        let nodes = plan.nodes.len() as u32;
        assert!(plan.workload.topics.iter().all(|topic| topic.replicas <= nodes));
    }

    #[test]
    fn every_reduction_leaves_a_valid_plan() {
        for seed in kauri_core::testing::sample(0..60, 7) {
            let plan = Plan::draw(seed);
            for node in 0..plan.nodes.len() {
                plan.without_node(node).iter().for_each(assert_valid);
            }
            for client in 0..plan.clients() {
                let smaller = plan.without_client(client);
                assert!(smaller.as_ref().is_none_or(|smaller| smaller.clients() + 1 == plan.clients()));
                smaller.iter().for_each(assert_valid);
            }
            for topic in 0..plan.workload.topics.len() {
                plan.without_topic(topic).iter().chain(&plan.with_one_partition(topic)).for_each(assert_valid);
            }
            assert_valid(&plan.ending_at(Span::seconds(20), Span::ZERO));
        }
    }

    #[test]
    fn faults_keep_their_targets_when_sites_are_renumbered() {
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
        let smaller = plan.without_node(1).expect("the plan has other nodes");
        let expected = [
            fault(Fault::Shutdown { node: 2, down: Span::ZERO }),
            fault(Fault::Cut { ways: vec![(1, 0)], lasting: Span::ZERO }),
        ];
        assert_eq!(smaller.faults, expected);
    }

    #[test]
    fn one_producer_and_one_consumer_always_remain() {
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

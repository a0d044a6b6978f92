//! Whether a plan can be run, and would say anything.
//!
//! Invariant: what a cluster is blamed for it could have done right: a plan that no node or client can carry out is refused
//! before it runs. All plans that seeds draw pass.

use std::collections::BTreeSet;

use kauri_core::{
    coordinator::{group::GROUPS_TOPIC, transaction::TRANSACTIONS_TOPIC},
    limits::{METADATA_VOTERS_MAX, SEGMENT_CHUNK_BYTES, WAL_BLOCK_BYTES, WAL_FILES_MIN},
    metadata::topic::TopicName,
};

use super::{
    Configuration, Fault, Plan, PlanError, ProducerPlan, TimedFault, Workload,
    limits::{self, BATCH_BYTES_MAX, REQUEST_BYTES},
};
use crate::time::Span;

/// The smallest WAL files of any seed. Those of real nodes are larger, and make for fewer edges.
pub(super) const WAL_FILE_BYTES_MIN: u64 = 64 << 10;
/// Nodes may still come back from the last fault so long after the chaos.
const LATE_MAX: Span = Span::seconds(10);
/// Clients that have topics of their own call them so, with a number behind it.
const CLIENT_TOPICS: [&str; 5] = ["keeper-", "trimmer-", "updater-", "pipelined-", "transactor-"];

impl Plan {
    /// The first reason why it cannot be run, or nobody could learn anything from that, if there is one. A text is checked
    /// when it is read; a world takes no plan that does not pass.
    pub fn check(&self) -> Result<(), PlanError> {
        let workload = &self.workload;
        let voters = self.nodes.iter().filter(|node| node.voter).count();
        let lacks_clients = workload.producers.is_empty() || workload.consumers.is_empty();
        if voters == 0 || workload.topics.is_empty() || lacks_clients {
            return Err(PlanError::Empty);
        }
        // Nothing below can overflow after this.
        limits::check(self)?;
        let Configuration { wal_file_bytes, wal_budget_bytes, segment_bytes, .. } = self.configuration;
        if wal_file_bytes < WAL_FILE_BYTES_MIN
            || !wal_file_bytes.is_multiple_of(WAL_BLOCK_BYTES as u64)
            || wal_budget_bytes / WAL_FILES_MIN < wal_file_bytes
            || segment_bytes < SEGMENT_CHUNK_BYTES as u64
        {
            return Err(PlanError::Files);
        }
        if voters > METADATA_VOTERS_MAX {
            return Err(PlanError::Voters(voters));
        }
        let request_bytes = |producer: &ProducerPlan| producer.records * (producer.value_bytes as u64 + REQUEST_BYTES);
        if workload.producers.iter().any(|producer| request_bytes(producer) > BATCH_BYTES_MAX) {
            return Err(PlanError::Request);
        }
        self.check_topics()?;
        self.check_faults()?;
        self.check_elastic()?;
        let mut paths = BTreeSet::new();
        for (from, to, _) in &self.network.delays {
            let (from, to) = (*from, *to);
            if from.max(to) >= self.sites() {
                return Err(PlanError::NoSuchSite { site: from.max(to), line: format!("path way={from}>{to}") });
            }
            if !paths.insert((from, to)) {
                return Err(PlanError::PathTwice { from, to });
            }
        }
        Ok(())
    }

    fn check_topics(&self) -> Result<(), PlanError> {
        let mut names = BTreeSet::from([GROUPS_TOPIC.into(), TRANSACTIONS_TOPIC.into()]);
        for topic in &self.workload.topics {
            let name = TopicName::new(&topic.name).map_err(|_| PlanError::Topic(topic.name.clone()))?;
            if topic.replicas as usize > self.founders() {
                return Err(PlanError::Topic(topic.name.clone()));
            }
            let is_of_a_client = CLIENT_TOPICS.iter().any(|begins| topic.name.starts_with(begins));
            if is_of_a_client || !names.insert(name.collision_key()) {
                return Err(PlanError::TopicNameTaken(topic.name.clone()));
            }
        }
        Ok(())
    }

    fn check_elastic(&self) -> Result<(), PlanError> {
        let has = |is_meant: fn(&Fault) -> bool| self.faults.iter().any(|timed| is_meant(&timed.fault));
        if self.elastic.is_none() {
            let changes = self.nodes.iter().any(|node| node.joins.or(node.returns).is_some())
                || has(|fault| matches!(fault, Fault::Operator(_) | Fault::LowDisk { .. }));
            return if changes { Err(PlanError::NotElastic) } else { Ok(()) };
        }
        let joins_as_voter = self.nodes.iter().any(|node| node.voter && node.joins.is_some());
        if joins_as_voter || self.budget.over || has(Fault::loses_records) {
            return Err(PlanError::Elastic);
        }
        Ok(())
    }

    fn check_faults(&self) -> Result<(), PlanError> {
        let Workload { keepers, trimmers, updaters, members, committers, pipelined, transactors, .. } = &self.workload;
        let know_nothing = keepers.is_empty() && trimmers.is_empty() && updaters.is_empty() && pipelined.is_empty();
        let disasters = self.faults.iter().filter(|fault| fault.fault.loses_records()).count();
        if disasters > 1 {
            return Err(PlanError::Disasters);
        }
        if disasters > 0 && !(know_nothing && members.is_empty() && committers.is_empty() && transactors.is_empty()) {
            return Err(PlanError::Disaster);
        }
        if self.workload.auditor.is_some() && (disasters > 0 || !self.configuration.security) {
            return Err(PlanError::Auditor);
        }
        if self.configuration.offsets_expire.is_some() && self.workload.relies_on_offsets() {
            return Err(PlanError::OffsetsExpire);
        }
        for timed in &self.faults {
            let TimedFault { at, fault } = timed;
            // Without time to heal only what happens in the chaos is judged.
            if self.heal > Span::ZERO && *at + fault.lasting() > self.chaos + LATE_MAX {
                return Err(PlanError::Late(*at));
            }
            let (nodes, sites) = fault.places();
            let is_no_node = |node: &&usize| **node >= self.nodes.len();
            let wrong = nodes.iter().find(is_no_node).or_else(|| sites.iter().find(|site| **site >= self.sites()));
            if let Some(site) = wrong {
                return Err(PlanError::NoSuchSite { site: *site, line: timed.to_string() });
            }
            if nodes.iter().collect::<BTreeSet<_>>().len() < nodes.len() {
                return Err(PlanError::NodeTwice(timed.to_string()));
            }
        }
        Ok(())
    }
}

impl Fault {
    /// The nodes and the sites it names.
    fn places(&self) -> (Vec<usize>, Vec<usize>) {
        match self {
            Self::Restore { copied, started, .. } => (
                copied.iter().chain(started.iter().filter(|node| !copied.contains(node))).copied().collect(),
                Vec::new(),
            ),
            Self::Crash { nodes, .. } | Self::Poison { nodes, .. } | Self::Disaster { left: nodes } => {
                (nodes.clone(), Vec::new())
            }
            Self::Aimed { node, .. }
            | Self::Shutdown { node, .. }
            | Self::Pause { node, .. }
            | Self::SlowNode { node, .. }
            | Self::SlowDisk { node, .. }
            | Self::DiskStall { node, .. }
            | Self::Disk { node, .. }
            | Self::LowDisk { node, .. }
            | Self::ClockJump { node, .. } => (vec![*node], Vec::new()),
            Self::Operator(operation) => (operation.nodes().to_vec(), Vec::new()),
            Self::Cut { ways, .. } | Self::Clog { ways, .. } | Self::Loss { ways, .. } => {
                (Vec::new(), ways.iter().flat_map(|(from, to)| [*from, *to]).collect())
            }
            Self::Reset { a, b } => (Vec::new(), vec![*a, *b]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_no_node_can_run_with_are_refused() {
        for (field, value) in
            [("wal_file_bytes", "4096"), ("wal_file_bytes", "65537"), ("wal_budget_bytes", "1"), ("segment_bytes", "1")]
        {
            let text = Plan::draw(1).to_string();
            let start = text.find(&format!("{field}=")).expect("it has one") + field.len() + 1;
            let end = start + text[start..].find(' ').expect("others follow");
            let broken = format!("{}{value}{}", &text[..start], &text[end..]);
            assert_eq!(broken.parse::<Plan>(), Err(PlanError::Files), "{field}={value}");
        }
    }

    #[test]
    fn what_no_run_could_judge_is_refused() {
        let refused = |change: fn(&mut Plan)| {
            let mut plan = Plan::draw(1);
            plan.faults.clear();
            change(&mut plan);
            plan.to_string().parse::<Plan>().unwrap_err().to_string()
        };
        let late = refused(|plan| {
            plan.faults.push(TimedFault { at: plan.chaos, fault: Fault::Pause { node: 0, lasting: plan.heal } });
        });
        assert!(late.contains("would outlast the chaos"), "{late}");
        let name = refused(|plan| plan.workload.topics[0].name = "a+b".to_owned());
        assert!(name.contains("has no legal name"), "{name}");
        let large = refused(|plan| plan.workload.producers[0].value_bytes = 110_000);
        assert!(large.contains("1000000 bytes"), "{large}");
        let busy = refused(|plan| plan.workload.probes[0].pause = Span::ZERO);
        assert!(busy.contains("must be from 1ms"), "{busy}");
        let voters = refused(|plan| {
            let node = plan.nodes[0].clone();
            plan.nodes = vec![node; 7];
        });
        assert!(voters.contains("7 nodes vote"), "{voters}");
    }

    #[test]
    fn names_that_the_cluster_would_refuse_are_refused_before() {
        for taken in ["__consumer_offsets", "keeper-0-1", "trimmer-0", "topic_0", "topic.0"] {
            let mut plan = Plan::draw(1);
            plan.workload.topics[0].name = "topic_0".to_owned();
            plan.workload.topics[1].name = taken.to_owned();
            assert_eq!(plan.check(), Err(PlanError::TopicNameTaken(taken.to_owned())));
        }
    }

    #[test]
    fn whatever_names_a_site_that_is_not_there_is_refused() {
        let text = include_str!("../../scenarios/bridge.plan");
        for line in ["path way=0>99 delay=constant:1ms", "at 9s cut ways=99>0 for=1s", "at 9s disaster left=0,99"] {
            let said = format!("{text}{line}\n").parse::<Plan>().expect_err(line).to_string();
            assert!(said.contains("names node or site 99, which does not exist"), "{said}");
        }
        let twice = format!("{text}at 9s crash nodes=1,1 kind=power down=1s\n").parse::<Plan>().unwrap_err();
        assert!(twice.to_string().contains("names a node twice"), "{twice}");
    }
}

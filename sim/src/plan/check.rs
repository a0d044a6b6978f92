//! Validates that a plan can be run and checked.
//!
//! Invariant: a correct cluster can pass every valid plan, and all generated plans are valid.

use std::collections::BTreeSet;

use kauri_core::{
    coordinator::{group::GROUPS_TOPIC, transaction::TRANSACTIONS_TOPIC},
    limits::{METADATA_VOTERS_MAX, SEGMENT_CHUNK_BYTES, WAL_BLOCK_BYTES, WAL_FILES_MIN},
    metadata::topic::TopicName,
};

use super::{Configuration, Fault, LineError, OutOfRange, Plan, TimedFault, format::site_number, limits};
use crate::time::Span;

/// The smallest WAL file size of any seed. Real nodes use larger files, which hit fewer edge cases.
const WAL_FILE_BYTES_MIN: u64 = 64 << 10;
/// How long a fault may outlast the chaos.
const LATE_MAX: Span = Span::seconds(10);

/// An error from parsing or validating a plan. Its nodes and sites count from 1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("line {line}: {error}")]
    Line { line: usize, error: LineError },
    #[error("\"{line}\" names node or site {site}, which does not exist")]
    NoSuchSite { site: usize, line: String },
    #[error("\"{line}\" names {group}, which is no partition of the plan's topics")]
    NoSuchGroup { group: String, line: String },
    #[error("\"{0}\" names a node twice")]
    NodeTwice(String),
    #[error("\"path way={from}>{to}\" is there twice")]
    PathTwice { from: usize, to: usize },
    #[error("a plan needs a node that votes, a topic, a producer and a consumer, as `kauri-sim plan --example` shows")]
    Empty,
    #[error("topic \"{0}\" has no legal name")]
    Topic(String),
    #[error("topic \"{0}\" has more replicas than there are nodes: give it a lower replicas=N; the default is 3")]
    Replicas(String),
    #[error(
        "the name \"{0}\" is taken: by another topic, from which it may differ in '.' and '_' alone, by the cluster itself, or by \
         the topics that a workload creates"
    )]
    TopicNameTaken(String),
    #[error(
        "no node can run with such files: use a wal_file_bytes that is a multiple of {WAL_BLOCK_BYTES} and at least \
         {WAL_FILE_BYTES_MIN}, a wal_budget_bytes of at least {WAL_FILES_MIN} times as much, and a segment_bytes of at least \
         {SEGMENT_CHUNK_BYTES}"
    )]
    Files,
    #[error("the fault at {0} would outlast the chaos: nothing can be judged while it lasts")]
    Late(Span),
    #[error("{0} nodes vote for the metadata, and {METADATA_VOTERS_MAX} may: give the others voter=false")]
    Voters(usize),
    #[error("{part}: {error}")]
    OutOfRange { part: String, error: OutOfRange },
    #[error("node {0}: sector must be 512 or 4096")]
    Sector(usize),
    #[error("{word} {number}: {reason}")]
    Client { word: &'static str, number: usize, reason: String },
    #[error("one disaster is all that a run can judge")]
    Disasters,
    #[error("stays-down must begin within the chaos of a plan that is not elastic and has no disaster or restore")]
    StaysDown,
    #[error("joining nodes, low-disk and the operator's entries need a line that begins with \"elastic\"")]
    NotElastic,
    #[error("an elastic plan has no disaster and is not over budget, and a node that joins has voter=false")]
    Elastic,
}

impl Plan {
    /// Validates the plan and returns the first error. Parsing calls this, and a world accepts only valid plans.
    pub fn check(&self) -> Result<(), PlanError> {
        let workload = &self.workload;
        let voters = self.nodes.iter().filter(|node| node.voter).count();
        let lacks_clients = workload.kinds().any(|(kind, lines)| kind.is_required && lines == 0);
        if voters == 0 || workload.topics.is_empty() || lacks_clients {
            return Err(PlanError::Empty);
        }
        // Check the limits first, so that the arithmetic below cannot overflow.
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
        if let Some(node) = self.nodes.iter().position(|node| !matches!(node.disk.sector_bytes, 512 | 4_096)) {
            return Err(PlanError::Sector(site_number(node)));
        }
        self.check_topics()?;
        self.check_faults()?;
        self.check_clients()?;
        self.check_elastic()?;
        let mut paths = BTreeSet::new();
        for (from, to) in self.network.delays.iter().map(|path| (site_number(path.way.0), site_number(path.way.1))) {
            if from.max(to) > self.sites() {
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
                return Err(PlanError::Replicas(topic.name.clone()));
            }
            let prefix = topic.name.split_once('-').map(|(prefix, _)| prefix);
            let is_of_a_client = self.workload.kinds().any(|(kind, _)| kind.owns_topics && prefix == Some(kind.word));
            if is_of_a_client || !names.insert(name.collision_key()) {
                return Err(PlanError::TopicNameTaken(topic.name.clone()));
            }
        }
        Ok(())
    }

    fn check_elastic(&self) -> Result<(), PlanError> {
        let has = |predicate: fn(&Fault) -> bool| self.faults.iter().any(|timed| predicate(&timed.fault));
        if self.elastic.is_none() {
            let changes = self.nodes.iter().any(|node| node.joins.or(node.returns).is_some())
                || has(|fault| matches!(fault, Fault::Operator(_) | Fault::LowDisk { .. } | Fault::Rehost { .. }));
            return if changes { Err(PlanError::NotElastic) } else { Ok(()) };
        }
        let joins_as_voter = self.nodes.iter().any(|node| node.voter && node.joins.is_some());
        if joins_as_voter || self.budget.over || has(Fault::loses_records) {
            return Err(PlanError::Elastic);
        }
        Ok(())
    }

    fn check_clients(&self) -> Result<(), PlanError> {
        let has_disaster = self.faults.iter().any(|timed| timed.fault.loses_records());
        self.workload.lines().try_for_each(|(kind, number, line)| {
            let checked = if has_disaster && !kind.survives_disaster {
                Err("its checks do not hold after a disaster or a restore: remove the line or the fault".to_owned())
            } else if self.configuration.offsets_expire.is_some() && line.relies_on_offsets() {
                Err("it relies on committed offsets: remove the line or offsets_expire".to_owned())
            } else {
                line.check(self)
            };
            checked.map_err(|reason| PlanError::Client { word: kind.word, number, reason })
        })
    }

    fn check_faults(&self) -> Result<(), PlanError> {
        if self.faults.iter().filter(|timed| timed.fault.loses_records()).count() > 1 {
            return Err(PlanError::Disasters);
        }
        let all_sites = self.sites();
        for timed in &self.faults {
            let TimedFault { at, fault } = timed;
            // A plan without a healing phase is checked only during the chaos, so its faults may end later.
            if self.heal > Span::ZERO && *at + fault.lasting() > self.chaos + LATE_MAX {
                return Err(PlanError::Late(*at));
            }
            let restarts_nodes = || self.elastic.is_some() || self.faults.iter().any(|it| it.fault.loses_records());
            if matches!(fault, Fault::StaysDown { .. }) && (*at > self.chaos || restarts_nodes()) {
                return Err(PlanError::StaysDown);
            }
            let sites = fault.sites();
            let repeats = |nodes: &[usize]| nodes.iter().collect::<BTreeSet<_>>().len() < nodes.len();
            if let Some(group) = fault.groups().into_iter().find(|group| !group.is_in(self)) {
                return Err(PlanError::NoSuchGroup { group: group.to_string(), line: timed.to_string() });
            }
            // A role is one node throughout its line, so `ways=any>any` would cut nothing.
            let (fault, has_roles) =
                if let Fault::ByRole(by_role) = fault { (by_role.fault(), true) } else { (fault, false) };
            let (existing, names_node_twice) = match fault {
                Fault::Cut { ways, .. } | Fault::Clog { ways, .. } | Fault::Loss { ways, .. } => {
                    (all_sites, has_roles && ways.iter().any(|(from, to)| from == to))
                }
                Fault::Reset { a, b } => (all_sites, has_roles && a == b),
                Fault::Restore { copied, started, .. } => (self.nodes.len(), repeats(copied) || repeats(started)),
                _ => (self.nodes.len(), repeats(&fault.sites())),
            };
            if let Some(site) = sites.iter().find(|site| **site >= existing) {
                return Err(PlanError::NoSuchSite { site: site_number(*site), line: timed.to_string() });
            }
            if names_node_twice {
                return Err(PlanError::NodeTwice(timed.to_string()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_file_sizes_are_refused() {
        for (field, value) in
            [("wal_file_bytes", "4096"), ("wal_file_bytes", "65537"), ("wal_budget_bytes", "1"), ("segment_bytes", "1")]
        {
            let text = Plan::draw(1).to_string();
            let start = text.find(&format!("{field}=")).expect("the plan has the field") + field.len() + 1;
            let end = start + text[start..].find(' ').expect("another field follows");
            let broken = format!("{}{value}{}", &text[..start], &text[end..]);
            assert_eq!(broken.parse::<Plan>(), Err(PlanError::Files), "{field}={value}");
        }
    }

    #[test]
    fn plans_that_cannot_be_checked_are_refused() {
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
    fn clients_and_sectors_that_do_not_fit_are_refused() {
        let text = Plan::example("bridge").to_string();
        for (setting, lines, error) in [
            ("", "topic_lifecycle pause=1s\nat 9s disaster left=1", "topic_lifecycle 0: its checks do not hold"),
            ("offsets_expire=8s", "transactions client=sdk pause=1s", "transactions 0: it relies on"),
            ("", "access_control pause=1s", "access_control 0: a plan may have one"),
            (
                "security=true",
                "access_control pause=1s\naccess_control pause=1s",
                "access_control 0: a plan may have one",
            ),
        ] {
            let text = text.replace("\nconfiguration ", &format!("\n{lines}\nconfiguration {setting} "));
            let message = text.parse::<Plan>().expect_err(lines).to_string();
            assert!(message.starts_with(error), "{message}");
        }
        assert_eq!(text.replace("sector=", "sector=1").parse::<Plan>(), Err(PlanError::Sector(1)));
    }

    #[test]
    fn reserved_and_colliding_topic_names_are_refused() {
        for taken in ["__consumer_offsets", "topic_lifecycle-0-1", "retention-0", "topic_0", "topic.0"] {
            let mut plan = Plan::draw(1);
            plan.workload.topics[0].name = "topic_0".to_owned();
            plan.workload.topics[1].name = taken.to_owned();
            assert_eq!(plan.check(), Err(PlanError::TopicNameTaken(taken.to_owned())));
        }
    }

    #[test]
    fn unknown_sites_and_repeated_nodes_are_refused() {
        let text = Plan::example("bridge").to_string();
        for line in ["path way=1>99 delay=constant:1ms", "at 9s cut ways=99>1 for=1s", "at 9s disaster left=1,99"] {
            let message = format!("{text}{line}\n").parse::<Plan>().expect_err(line).to_string();
            assert!(message.contains("names node or site 99, which does not exist"), "{message}");
        }
        let twice = format!("{text}at 9s crash nodes=1,1 kind=power down=1s\n").parse::<Plan>().unwrap_err();
        assert!(twice.to_string().contains("names a node twice"), "{twice}");
    }
}

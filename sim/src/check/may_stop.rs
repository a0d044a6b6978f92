//! A partition may stay unavailable after the chaos only if damage explains it and a node reports it.
//!
//! Within the damage budget, no partition or node may stop. Over budget, a group may stop only if it has lost its last
//! intact copy, or the hard state of too many replicas to form a majority.

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::ids::GroupId;

use crate::{failure::Failure, history::Partition, world::node::node_id};

/// The evidence about stopped groups, nodes and clients at the end of a run.
#[derive(Clone, Debug, Default)]
pub struct Stopped<'a> {
    /// Groups that may stop, and why.
    pub lost_groups: BTreeMap<GroupId, String>,
    /// Groups for which some node reports a lost entry.
    pub reported_lost: BTreeSet<GroupId>,
    /// Whether some node reports that it cannot serve part of a segment.
    pub damaged: bool,
    /// The Raft group of each partition known to any node.
    pub groups: BTreeMap<Partition, GroupId>,
    /// For each client that waits: the partitions it waits for.
    pub stuck: Vec<Vec<Partition>>,
    /// Nodes that exited because of their disk and have not served since, with their exit messages.
    pub disk_exit: Vec<(usize, &'a str)>,
}

/// Checks a run within the damage budget: all damage must have been repaired.
pub fn within_budget(stopped: &Stopped<'_>) -> Result<(), Failure> {
    if let Some(group) = stopped.reported_lost.first() {
        let explanation = format!("group {group} lost an entry, as a node says");
        return Err(Failure::new("stopped_within_budget", explanation));
    }
    match stopped.disk_exit.first() {
        None => Ok(()),
        Some((node, exit)) => Err(Failure::new(
            "stopped_within_budget",
            format!("node {} does not serve any more: {exit}", node_id(*node)),
        )),
    }
}

/// Checks a run over the damage budget in which some clients are stuck.
pub fn over_budget(stopped: &Stopped<'_>) -> Result<(), Failure> {
    let lost_groups = &stopped.lost_groups;
    if !lost_groups.contains_key(&GroupId::METADATA) {
        for partitions in &stopped.stuck {
            let undamaged = partitions
                .iter()
                .find(|partition| !stopped.groups.get(partition).is_some_and(|group| lost_groups.contains_key(group)));
            if let Some(partition) = undamaged {
                let explanation =
                    format!("{partition} stopped, though nothing that it needs was damaged beyond repair");
                return Err(Failure::new("may_stop", explanation));
            }
            // A stuck client that lists no partition may be waiting for a private topic, which is not in `groups`.
            let is_other = |group: &GroupId| !stopped.groups.values().any(|known| known == group);
            if partitions.is_empty() && !lost_groups.keys().any(is_other) {
                let explanation = "a client waits, and for no partition that was damaged beyond repair";
                return Err(Failure::new("may_stop", explanation));
            }
        }
    }
    if stopped.disk_exit.is_empty() && stopped.reported_lost.is_empty() && !stopped.damaged && !stopped.stuck.is_empty()
    {
        let why = lost_groups.values().next().map_or("", String::as_str);
        return Err(Failure::new("silent_stop", format!("no node said that something is lost: {why}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Stopped<'static> {
        Stopped {
            lost_groups: BTreeMap::from([(GroupId(7), "no copy of entry 3".to_owned())]),
            reported_lost: BTreeSet::new(),
            damaged: false,
            groups: BTreeMap::from([(Partition(0), GroupId(7)), (Partition(1), GroupId(8))]),
            stuck: vec![vec![Partition(0)]],
            disk_exit: vec![(1, "damaged")],
        }
    }

    #[test]
    fn a_group_without_an_intact_copy_may_stop_if_a_node_reports_it() {
        assert_eq!(over_budget(&example()), Ok(()));
        let silent = Stopped { disk_exit: Vec::new(), ..example() };
        let failure = over_budget(&silent).unwrap_err();
        assert_eq!(failure.explanation, "no node said that something is lost: no copy of entry 3");
        let reported_lost = Stopped { disk_exit: Vec::new(), reported_lost: BTreeSet::from([GroupId(7)]), ..example() };
        assert_eq!(over_budget(&reported_lost), Ok(()), "a node may report the loss and keep running");
        let damaged = Stopped { disk_exit: Vec::new(), damaged: true, ..example() };
        assert_eq!(over_budget(&damaged), Ok(()), "reads of lost records may fail");
    }

    #[test]
    fn undamaged_partitions_must_not_stop() {
        let more = Stopped { stuck: vec![vec![Partition(0), Partition(1)]], ..example() };
        assert_eq!(over_budget(&more).unwrap_err().checker, "may_stop");
        let unknown = Stopped { stuck: vec![vec![Partition(2)]], ..example() };
        assert_eq!(over_budget(&unknown).unwrap_err().checker, "may_stop");
        let nothing = Stopped { stuck: vec![Vec::new()], ..example() };
        assert_eq!(over_budget(&nothing).unwrap_err().checker, "may_stop");
        let lost_groups = BTreeMap::from([(GroupId(9), "of a topic that the plan does not name".to_owned())]);
        assert_eq!(over_budget(&Stopped { lost_groups, ..nothing }), Ok(()));
    }

    #[test]
    fn without_metadata_everything_may_stop() {
        let lost_groups = BTreeMap::from([(GroupId::METADATA, "gone".to_owned())]);
        let stopped = Stopped { lost_groups, stuck: vec![vec![Partition(1)], Vec::new()], ..example() };
        assert_eq!(over_budget(&stopped), Ok(()));
    }

    #[test]
    fn within_the_budget_every_node_works_again() {
        assert_eq!(within_budget(&Stopped::default()), Ok(()));
        let failure = within_budget(&example()).unwrap_err();
        assert_eq!(failure.explanation, "node 2 does not serve any more: damaged");
    }
}

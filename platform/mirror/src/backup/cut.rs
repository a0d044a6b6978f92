//! The state of a cluster at one instant, put together from the reports of its nodes.
//!
//! Invariant: a transaction without its marker counts as committed, in all partitions and with its offsets, exactly if
//! its coordinator had decided so.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    messages::{
        cut::{CutLog, CutReport, CutShareTopic, CutTopic, METADATA_LOG, ShareProgress},
        fetch::AbortedTransaction,
    },
    wire::{Str, Uuid},
};

use super::partition_label;
use crate::{Committed, Groups, Pattern, link::group_by, source::Held};

#[derive(Debug, Default)]
pub(super) struct Cut {
    /// The selected topics, with their ids.
    pub(super) topics: BTreeMap<Str, (Uuid, Vec<PartitionCut>)>,
    pub(super) groups: Groups,
    /// The producers of open transactions that their coordinators do not know, as shortly after `kauri recover`.
    pub(super) hanging: BTreeSet<i64>,
}

#[derive(Debug)]
pub(super) struct PartitionCut {
    pub(super) log: i64,
    /// It ends at the stable offset.
    pub(super) stable: Held,
    pub(super) end: i64,
    pub(super) tombstone_horizon: i64,
    pub(super) shares: Vec<ShareProgress>,
}

impl Cut {
    /// # Errors
    /// A sentence about the first log that no node has reported.
    pub(super) fn of(id: i64, reports: &[CutReport], pattern: &Pattern) -> Result<Self, String> {
        let logs: BTreeMap<i64, &CutLog> = reports.iter().flat_map(|it| &it.logs).map(|it| (it.log, it)).collect();
        logs.get(&METADATA_LOG).ok_or("the cluster has no steady controller: see `kauri doctor`")?;
        let transactions = reports.iter().flat_map(|it| &it.transactions);
        let decisions: BTreeMap<_, _> = transactions.map(|it| ((it.producer_id, it.number), it.is_committed)).collect();
        let share_topics = group_by(reports.iter().flat_map(|it| &it.share_topics), |it| Some(it.topic_id));
        let (mut cut, mut names) = (Self::default(), BTreeMap::new());
        let mut is_committed = |producer: i64, number: i64| {
            let decision = decisions.get(&(producer, number));
            cut.hanging.extend(decision.is_none().then_some(producer));
            decision == Some(&true)
        };
        for topic in reports.iter().flat_map(|it| &it.topics).filter(|it| it.is_internal || pattern.matches(&it.name)) {
            let (name, mut partitions) = (topic.name.detached(), Vec::new());
            for (log, index) in topic.logs.iter().zip(0..) {
                let log = logs.get(log).ok_or_else(|| missing(topic, index))?;
                let undecided = log.open.iter().filter(|it| !is_committed(it.producer_id, it.number));
                let absent = undecided
                    .map(|it| AbortedTransaction { producer_id: it.producer_id, first_offset: it.first_offset });
                partitions.push(PartitionCut {
                    log: log.log,
                    stable: Held { cut: id, offsets: log.start_offset..log.stable_offset, absent: absent.collect() },
                    end: log.end_offset,
                    tombstone_horizon: log.tombstone_horizon,
                    shares: shares_of(log, share_topics.get(&topic.topic_id).map_or(&[], Vec::as_slice)),
                });
            }
            if !topic.is_internal {
                names.extend(topic.logs.iter().zip(0..).map(|(log, index)| (*log, (name.clone(), index))));
                cut.topics.insert(name, (topic.topic_id, partitions));
            }
        }
        let groups = reports.iter().flat_map(|it| &it.groups);
        let counted = groups.filter(|it| it.producer_id < 0 || is_committed(it.producer_id, it.number));
        let mut offsets: Vec<_> = counted.flat_map(|group| group.offsets.iter().map(move |it| (group, it))).collect();
        // In the order in which the coordinator lets them replace each other.
        offsets.sort_by_key(|(group, offset)| (offset.index, group.producer_id >= 0));
        for (group, it) in offsets {
            let Some(partition) = names.get(&it.log) else { continue };
            let committed =
                Committed { offset: it.offset, leader_epoch: it.leader_epoch, metadata: it.metadata.clone() };
            cut.groups.entry(group.group.clone()).or_default().insert(partition.clone(), committed);
        }
        Ok(cut)
    }
}

fn missing(topic: &CutTopic, index: i32) -> String {
    let advice = if topic.is_internal { "" } else { ", or leave the topic out with --topics" };
    format!("{} has no steady leader: see `kauri doctor`{advice}", partition_label(&topic.name, index))
}

/// The states that a log would have once the coordinators had finished their work.
fn shares_of(log: &CutLog, coordinated: &[&CutShareTopic]) -> Vec<ShareProgress> {
    let mut shares: BTreeMap<_, _> = log.shares.iter().map(|it| (&it.group, it.clone())).collect();
    for CutShareTopic { group, is_dropped, unstarted, resets, .. } in coordinated {
        let at = |offset: i64| {
            let start_offset = offset.max(log.start_offset).min(log.end_offset);
            ShareProgress { group: group.clone(), start_offset, ..Default::default() }
        };
        if let Some(reset) = resets.iter().find(|it| it.log == log.log) {
            shares.insert(group, at(reset.offset));
        } else if *is_dropped {
            shares.remove(group);
        } else if !unstarted.contains(&log.log) {
            shares.entry(group).or_insert_with(|| at(0));
        }
    }
    shares.into_values().collect()
}

#[cfg(test)]
mod tests {
    use kauri_protocol::messages::cut::{CutGroup, CutOffset, CutTransaction};

    use super::*;

    /// Topic `t` has the logs 1 and 2, with the offsets 10 to 50. Log 3 is a coordinator.
    fn report() -> CutReport {
        let log = |log| CutLog { log, start_offset: 10, stable_offset: 20, end_offset: 50, ..Default::default() };
        let topic =
            |name: &str, logs| CutTopic { name: name.into(), is_internal: name != "t", logs, ..Default::default() };
        let topics = vec![topic("t", vec![1, 2]), topic("__consumer_offsets", vec![3])];
        CutReport { logs: (0..4).map(log).collect(), topics, ..Default::default() }
    }

    #[test]
    fn only_the_coordinators_decision_commits_records_and_offsets() {
        let of =
            |producer_id, number, is_committed| CutTransaction { producer_id, number, first_offset: 20, is_committed };
        let sent = |producer_id, log, index| {
            let offsets = vec![CutOffset { log, offset: index, index, ..Default::default() }];
            CutGroup { group: "g".into(), producer_id, number: 1, offsets }
        };
        let mut report = report();
        report.transactions = vec![of(7, 1, true), of(8, 1, false), of(9, 2, true)];
        report.logs[1].open = vec![of(7, 1, false), of(8, 1, false), of(9, 1, false)];
        report.groups = vec![sent(8, 1, 13), sent(7, 1, 12), sent(-1, 1, 11), sent(-1, 2, 15), sent(7, 2, 14)];
        let cut = Cut::of(1, &[report], &Pattern::default()).unwrap();
        let absent = &cut.topics[&Str::from("t")].1[0].stable.absent;
        assert!(absent.iter().map(|it| it.producer_id).eq([8, 9]));
        assert!(cut.groups[&Str::from("g")].values().map(|it| it.offset).eq([12, 15]));
        assert_eq!(cut.hanging, [9].into());
    }

    #[test]
    fn every_coordinator_and_selected_partition_must_report() {
        for log in 0..4 {
            let mut reports = [report()];
            reports[0].logs.remove(log);
            assert!(Cut::of(1, &reports, &Pattern::default()).is_err(), "log {log}");
            assert_eq!(Cut::of(1, &reports, &"other".parse().unwrap()).is_ok(), matches!(log, 1 | 2), "log {log}");
        }
    }

    #[test]
    fn a_share_group_reads_a_partition_that_was_added_later_from_its_beginning() {
        let starts = |coordinated: CutShareTopic| {
            let mut report = CutReport { share_topics: vec![coordinated], ..report() };
            report.logs[1].shares = vec![ShareProgress { start_offset: 30, ..Default::default() }];
            let (_, (_, partitions)) = Cut::of(1, &[report], &Pattern::default()).unwrap().topics.pop_first().unwrap();
            Vec::from_iter(partitions.iter().map(|it| it.shares.first().map(|share| share.start_offset)))
        };
        assert_eq!(starts(CutShareTopic::default()), [Some(30), Some(10)]);
        assert_eq!(starts(CutShareTopic { unstarted: vec![2], ..Default::default() }), [Some(30), None]);
        assert_eq!(starts(CutShareTopic { is_dropped: true, ..Default::default() }), [None, None]);
        let resets = vec![CutOffset { log: 1, offset: 15, ..Default::default() }];
        assert_eq!(starts(CutShareTopic { resets, ..Default::default() }), [Some(15), Some(10)]);
    }
}

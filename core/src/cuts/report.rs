//! What a backup needs to know about each kind of log at a cut, and its division into responses.
//!
//! Invariant: a report is a copy of applied state, so the limits of the state machines bound its size.

use std::collections::BTreeSet;

use kauri_protocol::messages::cut::{
    CutGroup, CutLog, CutOffset, CutReport, CutTopic, CutTransaction, METADATA_LOG, ShareProgress,
};

use crate::{
    coordinator::{
        group::{names::GroupName, offsets::Offsets, state::GroupsState},
        transaction::{Phase, TransactionsState},
    },
    ids::{GroupId, ProducerId, TopicId},
    partition::PartitionState,
    replicas::{Machine, Replicas},
};

/// A response ends with the row that reaches this size.
const PAGE_BYTES: usize = 1 << 20;
/// The encoded size of a row without its texts and lists, at most.
const ROW_BYTES: usize = 48;
/// Bounds the size of a group's row, because each offset may have kilobytes of metadata.
const ROW_OFFSETS_MAX: usize = 1000;

const _: () = assert!(GroupId::METADATA.0.cast_signed() == METADATA_LOG);

/// Adds the present state of a log.
pub(super) fn capture(report: &mut CutReport, replicas: &Replicas, id: GroupId, skipped: &BTreeSet<TopicId>) {
    let partition = replicas.partition_state(id).map(of_partition).unwrap_or_default();
    report.logs.push(CutLog { log: id.0.cast_signed(), ..partition });
    if let Machine::Metadata(state) = &replicas[&id].machine {
        report.topics.extend(state.image().topics().filter(|it| !skipped.contains(&it.id)).map(|topic| CutTopic {
            name: topic.name.as_str().into(),
            topic_id: topic.id.0,
            is_internal: topic.is_internal(),
            logs: topic.partitions.iter().map(|partition| partition.group.0.cast_signed()).collect(),
        }));
    }
    if let Some(state) = replicas.coordinator::<GroupsState>(id) {
        for (name, group) in state.iter() {
            add_offsets(report, name, (ProducerId(-1), 0), group.offsets());
            report.share_topics.extend(group.share().into_iter().flat_map(|share| share.at_cut(name)));
        }
        state.pending().iter().for_each(|(transaction, name, offsets)| add_offsets(report, name, transaction, offsets));
    }
    for (_, known) in replicas.coordinator::<TransactionsState>(id).into_iter().flat_map(TransactionsState::iter) {
        let (producer, is_committed) = match known.phase {
            Phase::Open => (known.producer.id, false),
            // The producer may have a new id already.
            Phase::Ending(marker) => (marker.producer.id, marker.is_commit),
            Phase::Empty | Phase::Complete { .. } => continue,
        };
        report.transactions.push(CutTransaction { is_committed, ..transaction(producer, known.number) });
    }
}

fn of_partition(state: &PartitionState) -> CutLog {
    let open = state.transactions().iter();
    let open =
        open.map(|it| CutTransaction { first_offset: it.written.0, ..transaction(it.producer.id, it.tag.number) });
    let shares = state.shares().iter().map(|(group, share)| ShareProgress {
        group: group.as_str().into(),
        start_offset: share.start().0,
        ranges: share.export(),
    });
    CutLog {
        log: 0,
        start_offset: state.log_start().0,
        stable_offset: state.last_stable_offset().0,
        end_offset: state.next_offset().0,
        tombstone_horizon: state.tombstone_horizon().0,
        open: open.collect(),
        shares: shares.collect(),
    }
}

fn transaction(producer: ProducerId, number: u64) -> CutTransaction {
    CutTransaction { producer_id: producer.0, number: number.cast_signed(), ..Default::default() }
}

fn add_offsets(report: &mut CutReport, group: &GroupName, (producer, number): (ProducerId, u64), offsets: &Offsets) {
    let offsets = offsets.iter().map(|(_, _, it)| CutOffset {
        log: it.position.log.0.cast_signed(),
        offset: it.position.offset.0,
        leader_epoch: it.position.leader_epoch.0,
        metadata: (*it.position.metadata).into(),
        index: it.committed.0.cast_signed(),
    });
    let (mut rest, number) = (offsets.peekable(), number.cast_signed());
    while rest.peek().is_some() {
        let offsets = rest.by_ref().take(ROW_OFFSETS_MAX).collect();
        report.groups.push(CutGroup { group: group.as_str().into(), producer_id: producer.0, number, offsets });
    }
}

/// Takes out the rows of one response, in no particular order.
pub(super) fn take_page(report: &mut CutReport) -> CutReport {
    fn take<T>(rows: &mut Vec<T>, total: &mut usize, bytes: impl Fn(&T) -> usize) -> Vec<T> {
        let next =
            || rows.pop_if(|_| *total < limit!(CutPage, PAGE_BYTES)).inspect(|row| *total += ROW_BYTES + bytes(row));
        std::iter::from_fn(next).collect()
    }
    let of_share = |it: &ShareProgress| ROW_BYTES + it.group.len() + it.ranges.len();
    let of_offsets = |offsets: &[CutOffset]| offsets.iter().map(|it| ROW_BYTES + it.metadata.len()).sum::<usize>();
    let (CutReport { logs, topics, transactions, groups, share_topics }, total) = (report, &mut 0);
    CutReport {
        logs: take(logs, total, |it| it.open.len() * ROW_BYTES + it.shares.iter().map(of_share).sum::<usize>()),
        topics: take(topics, total, |it| it.name.len() + 8 * it.logs.len()),
        transactions: take(transactions, total, |_| 0),
        groups: take(groups, total, |it| it.group.len() + of_offsets(&it.offsets)),
        share_topics: take(share_topics, total, |it| it.group.len() + 8 * it.unstarted.len() + of_offsets(&it.resets)),
    }
}

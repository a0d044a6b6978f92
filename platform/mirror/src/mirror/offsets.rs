//! Compares the offsets of consumer groups and share groups on both sides, and makes the copies follow.
//!
//! Invariant: an offset is lowered or deleted only if the source's coordinator says so after the copy was read, and the
//! source still has the same topic afterwards. A group that has run here keeps its own progress.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, future::join, stream};
use kauri_client::{Admin, ErrorKind, admin::GroupType};
use kauri_protocol::{
    messages::offset_commit::{MIRROR_GENERATION, REWIND_GENERATION},
    wire::Str,
};

use super::{GroupStatus, Mirror, Report};
use crate::{
    Committed, Ends, Error, GroupOffsets, Reader, Result, TopicPartition,
    groups::{self, GROUPS_AT_ONCE},
    share_groups,
};

const READING: &str = "reading the offsets of groups";
/// The epoch of a share group of Kauri until its first member joins.
const UNUSED_EPOCH: i32 = 1;

/// A group's name at the destination, and whether it is a share group.
pub(super) type GroupKey = (Str, bool);
pub(super) type GroupPairs = BTreeMap<GroupKey, GroupPair>;

/// The offsets of one group, by the names of topics at the destination.
#[derive(Clone, Default)]
pub(super) struct GroupPair {
    source: GroupOffsets,
    here: GroupOffsets,
}

/// The partitions in which offsets may be written, by their names at the destination.
pub(super) struct Bounds {
    source: BTreeMap<TopicPartition, Ends>,
    pub(super) copies: BTreeMap<TopicPartition, i64>,
}

impl GroupPair {
    pub(super) fn status(&self, (name, is_share): &GroupKey) -> Option<GroupStatus> {
        let mut status = GroupStatus { name: name.clone(), is_share: *is_share, ..GroupStatus::default() };
        for (key, source) in &self.source {
            let order = self.here.get(key).map(|it| it.offset).cmp(&Some(source.offset));
            status.behind += usize::from(order.is_lt());
            status.equal += usize::from(order.is_eq());
            status.ahead += usize::from(order.is_gt());
        }
        (!self.source.is_empty()).then_some(status)
    }

    /// The offsets to raise, as far as they are `due`, and those to lower or, with -1, to delete.
    fn changes(&self, due: Option<&Self>, bounds: &Bounds) -> (GroupOffsets, GroupOffsets) {
        let (mut raised, mut lowered) = (GroupOffsets::new(), GroupOffsets::new());
        for (key, source) in &self.source {
            let Some(&end) = bounds.copies.get(key) else { continue };
            let here = self.here.get(key).map(|it| it.offset);
            if here > Some(source.offset) {
                lowered.insert(key.clone(), source.clone());
            } else {
                // Without an offset, or with one below the log start, the group might start at the end.
                let start = bare(bounds.source[key].log_start);
                let due =
                    due.and_then(|it| it.source.get(key)).filter(|it| it.offset >= start.offset).unwrap_or(&start);
                let next = if due.offset < source.offset { due } else { source };
                raised.extend((here < Some(next.offset.min(end))).then(|| (key.clone(), next.clone())));
            }
        }
        let deleted = self.here.keys().filter(|key| bounds.copies.contains_key(key) && !self.source.contains_key(key));
        lowered.extend(deleted.map(|key| (key.clone(), bare(-1))));
        (raised, lowered)
    }
}

impl Mirror {
    /// Reads the groups of both sides in these topics of the source. Also returns the first failure if any group may be
    /// missing. With `waits`, it waits for elections and for the source's open transactions.
    pub(super) async fn group_pairs(&self, topics: &BTreeSet<Str>, waits: bool) -> (GroupPairs, Option<Error>) {
        let lists = join(groups::list(self.source.admin(), waits), groups::list(self.destination.admin(), waits));
        let ((there, source_failure), (here, failure)) = lists.await;
        // By the name at the source: whether the source lists the group, and whether the destination does.
        let mut listed: BTreeMap<(&str, bool), (bool, bool)> = BTreeMap::new();
        for it in there.iter().filter(|it| self.options.groups.matches(&it.group)) {
            listed.entry((it.group.as_str(), it.group_type == GroupType::Share)).or_default().0 = true;
        }
        for (name, it) in here.iter().filter_map(|it| Some((self.selected_group(&it.group)?, it))) {
            listed.entry((name, it.group_type == GroupType::Share)).or_default().1 = true;
        }
        // Each request to a coordinator that is down would wait for its timeout.
        listed.retain(|_, (is_there, _)| *is_there || source_failure.is_none());
        let reads = listed.into_iter().map(|((name, is_share), (is_there, is_here))| async move {
            let (key, mut pair) = ((self.destination_name(name), is_share), GroupPair::default());
            // The copy first, so that a running group never seems to be ahead here.
            if is_here || is_share {
                let is_copy = |topic: &str| self.selected(topic).is_some_and(|it| topics.contains(it));
                let here = fetch(self.destination.admin(), &key, is_copy, false).await;
                pair.here = here.map_err(Error::destination(READING))?;
            }
            if !is_there && pair.here.is_empty() {
                return Ok(None);
            }
            let source = fetch(self.source.admin(), &(name.into(), is_share), |it| topics.contains(it), waits).await;
            let source = match source {
                Err(error) if !is_there && matches!(error.kind(), ErrorKind::AccessDenied | ErrorKind::Unsupported) => {
                    return Ok(None);
                }
                source => source.map_err(Error::source(READING))?,
            };
            pair.source = source.into_iter().map(|(key, it)| ((self.destination_name(&key.0), key.1), it)).collect();
            Ok(Some((key, pair)))
        });
        let results: Vec<Result<_>> = stream::iter(reads).buffer_unordered(GROUPS_AT_ONCE).collect().await;
        let failure = source_failure.map(Error::source(READING)).or(failure.map(Error::destination(READING)));
        let failure = failure.or_else(|| results.iter().find_map(|it| it.as_ref().err().cloned()));
        (results.into_iter().flatten().flatten().collect(), failure)
    }

    /// Limits the source's offsets to its logs, as their copies are. The readers must have been opened after the groups
    /// were read; their positions count as the ends of the copies.
    pub(super) fn bound(&self, groups: &mut GroupPairs, readers: &[Reader]) -> Bounds {
        let opened = readers.iter().filter(|reader| reader.link.node().is_some());
        let opened = opened.map(|it| ((self.destination_name(&it.topic().name), it.partition()), it));
        let (source, copies) = opened.map(|(key, it)| ((key.clone(), it.ends()), (key, it.position().end))).unzip();
        let bounds = Bounds { source, copies };
        for ((_, is_share), pair) in groups {
            // A share group reads partitions that were added later from their beginning.
            let last: BTreeMap<Str, i32> = pair.source.keys().filter(|_| *is_share).cloned().collect();
            for (topic, last) in last {
                let added = bounds.source.range((topic.clone(), last.saturating_add(1))..=(topic, i32::MAX));
                pair.source.extend(added.map(|(key, _)| (key.clone(), bare(0))));
            }
            for (key, it) in &mut pair.source {
                let Some(ends) = bounds.source.get(key) else { continue };
                it.offset = it.offset.min(ends.high_watermark).max(if *is_share { ends.log_start } else { 0 });
            }
        }
        bounds
    }

    /// Lowers copies at once, and raises them as far as the source's offsets in `due`.
    pub(super) async fn copy_offsets(&self, groups: &GroupPairs, due: &GroupPairs, bounds: &Bounds) -> Result<Report> {
        let copies = groups.iter().map(|(key @ (group, is_share), pair)| async move {
            let (raised, lowered) = pair.changes(due.get(key), bounds);
            if *is_share {
                return self.copy_start_offsets(group, pair, raised, lowered).await;
            }
            let is_refused = async |generation, offsets: &GroupOffsets, ends: &BTreeMap<TopicPartition, i64>| {
                let committed = self.destination.commit_group(generation, group, offsets, ends).await;
                committed.map_err(Error::destination("writing the offsets of groups"))
            };
            let mut report = Report::default();
            // This mirror may not know yet how far the copy is.
            let unlimited = lowered.keys().map(|key| (key.clone(), i64::MAX)).collect();
            if is_refused(REWIND_GENERATION, &lowered, &unlimited).await? {
                report.differences.push(format!(
                    "group {group} was reset at the source after it had run here; reset it here too, or delete it on one side"
                ));
            }
            if is_refused(MIRROR_GENERATION, &raised, &bounds.copies).await? {
                report.obstacles.push(format!(
                    "group {group} has members here, and older offsets than at the source; stop its members, or delete \
                     it here if it is a share group"
                ));
            }
            Ok(report)
        });
        let reports: Vec<Result<Report>> = stream::iter(copies).buffered(GROUPS_AT_ONCE).collect().await;
        reports.into_iter().try_fold(Report::default(), |all, report| Ok(all.and(report?)))
    }

    /// After a copy of all offsets, names the consumer groups whose coordinator has kept lower ones.
    pub(super) async fn still_behind(&self, groups: GroupPairs) -> Result<Vec<String>> {
        let is_behind = |key: &GroupKey, pair: &GroupPair| !key.1 && pair.status(key).is_some_and(|it| it.behind > 0);
        let checks = groups.into_iter().filter(|(key, pair)| is_behind(key, pair)).map(|(key, mut pair)| async move {
            pair.here = fetch(self.destination.admin(), &key, |_| true, false).await?;
            let sentence =
                format!("group {} keeps its own offsets here, and repeats records that it read at the source", key.0);
            Ok::<_, kauri_client::Error>(Vec::from_iter(is_behind(&key, &pair).then_some(sentence)))
        });
        stream::iter(checks).buffered(GROUPS_AT_ONCE).try_concat().await.map_err(Error::destination(READING))
    }

    /// The broker cannot tell copied start offsets from others, so the group's epoch decides.
    async fn copy_start_offsets(
        &self,
        group: &Str,
        pair: &GroupPair,
        raised: GroupOffsets,
        lowered: GroupOffsets,
    ) -> Result<Report> {
        let mut has_run = false;
        if !pair.here.is_empty() && raised.len() + lowered.len() > 0 {
            let described = self.destination.admin().describe_group(group).await;
            has_run = described.map_err(Error::destination("describing share groups"))?.epoch != Some(UNUSED_EPOCH);
        }
        let (mut starts, mut difference) = (BTreeMap::new(), None);
        for (key, Committed { offset, .. }) in raised.into_iter().chain(lowered.into_iter().filter(|_| !has_run)) {
            if offset < 0 {
                difference = Some("has start offsets here that the source does not have");
            } else if has_run && pair.here.contains_key(&key) {
                difference = Some("has run here, and has older start offsets than at the source");
            } else {
                starts.insert(key, offset);
            }
        }
        if !self.destination.set_share_offsets(&[(group.clone(), starts)].into()).await?.is_empty() {
            difference = Some("has members or another type here, and lacks start offsets of the source");
        }
        let sentence = |it| format!("share group {group} {it}; delete it here, and it is copied as the source has it");
        Ok(Report { differences: Vec::from_iter(difference.map(sentence)), ..Report::default() })
    }
}

fn bare(offset: i64) -> Committed {
    Committed { offset, leader_epoch: -1, metadata: Str::default() }
}

async fn fetch(
    admin: &Admin,
    (group, is_share): &GroupKey,
    is_topic: impl Fn(&str) -> bool,
    require_stable: bool,
) -> kauri_client::Result<GroupOffsets> {
    let mut offsets = GroupOffsets::new();
    if *is_share {
        offsets.extend(share_groups::fetch(admin, group, is_topic).await?.into_iter().map(|(key, it)| (key, bare(it))));
    } else {
        groups::fetch(admin, group, is_topic, require_stable, &mut offsets).await?;
    }
    Ok(offsets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delayed_offset_follows_the_log_start_up_to_that_of_the_source() {
        let key: TopicPartition = ("orders".into(), 0);
        let at = |offset| GroupOffsets::from([(key.clone(), bare(offset))]);
        let pair = |source| GroupPair { source: at(source), here: at(10) };
        for (due, log_start, expected) in [(None, 30, 30), (Some(20), 30, 30), (Some(40), 30, 40), (None, 60, 50)] {
            let source = [(key.clone(), Ends { log_start, ..Ends::default() })].into();
            let bounds = Bounds { source, copies: [(key.clone(), 100)].into() };
            assert_eq!(pair(50).changes(due.map(pair).as_ref(), &bounds).0, at(expected));
        }
    }
}

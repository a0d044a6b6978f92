//! What `kauri recover` takes from the tier, and says about it.
//!
//! Invariant: each topic whose tier may have records that the recovered partitions lack gets the command to restore them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_core::{
    disaster_recovery::{
        Plan, Replayed,
        plan::{SoleVoter, Verdict},
    },
    ids::{GroupId, LogIndex, Offset},
};
use kauri_protocol::records::BatchView;
use serde_json::{Value, json};
use tokio::{runtime::Runtime, time::Instant};

use super::report::Outcomes;
use crate::{backup::Tails, cluster::runtime, failure::Failure, moves::count, progress::ProgressLine};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Tier {
    /// `None` without `--tier`.
    opened: Option<Opened>,
    /// The end of the uploads of each partition that is rebuilt.
    ends: BTreeMap<GroupId, Offset>,
}

struct Opened {
    location: String,
    tails: Tails,
    runtime: Runtime,
}

impl Tier {
    pub(super) fn open(location: Option<&str>, plan: &Plan) -> Result<Self, Failure> {
        let Some(location) = location else { return Ok(Self { opened: None, ends: BTreeMap::new() }) };
        let runtime = runtime()?;
        let tails = runtime.block_on(Tails::open(location, plan))?;
        Ok(Self { ends: tails.ends(), opened: Some(Opened { location: location.to_owned(), tails, runtime }) })
    }

    /// See [`kauri_core::disaster_recovery::TierReads`].
    pub(super) fn reads(&self) -> impl FnMut(GroupId, Offset) -> Result<Option<BatchView>, String> {
        let mut reader = self.opened.as_ref().map(|opened| (&opened.runtime, opened.tails.reader()));
        let mut line = ProgressLine::new();
        let mut shown_at = Instant::now();
        move |group, offset| {
            let Some(((runtime, reader), end)) = reader.as_mut().zip(self.ends.get(&group)) else { return Ok(None) };
            if shown_at.elapsed() >= PROGRESS_INTERVAL {
                shown_at = Instant::now();
                line.show(&format!("group {group}: reading offset {offset} of {end} from the tier"));
            }
            runtime.block_on(reader.read(group, offset)).map_err(|error| error.to_string())
        }
    }

    /// The paragraphs of the plan.
    pub(super) fn plan(&self, plan: &Plan) -> String {
        let mut text = String::new();
        for (group, end) in &self.ends {
            if let Some(name) = plan.name(*group).filter(|_| plan.offsets(*group).is_none_or(|it| it.end < *end)) {
                text += &format!(
                    "\n{name}: the tier reaches offset {}; what continues this copy without a gap is added\n",
                    end.0 - 1
                );
            }
        }
        let is_tiered = |group| plan.name(group).is_some_and(|name| name.configs.is_tiered());
        if self.opened.is_none() && stale_groups(plan).any(is_tiered) {
            text += "\nGive --tier with the nodes' remote_storage together with --yes, and tiered partitions also keep the \
                     records that were uploaded after their copies end.\n";
        }
        if let Some(opened) = &self.opened {
            if plan.groups.iter().any(|it| it.verdict == Verdict::Healthy && is_tiered(it.group)) {
                text += "\nA partition with a majority here takes nothing from the tier. If these directories come from \
                         snapshots, give --restored.\n";
            }
            for warning in opened.tails.warnings() {
                text += &format!("\nWARNING: {warning}\n");
            }
        }
        text + &self.advice(&self.topics_to_restore(plan, None))
    }

    /// The paragraphs after the plan was carried out.
    pub(super) fn outcomes(&self, plan: &Plan, outcomes: &Outcomes) -> String {
        let mut text = String::new();
        for (group, uploaded_end) in &self.ends {
            let Some((name, replayed)) = plan.name(*group).zip(replayed(Some(outcomes), *group)) else { continue };
            let Replayed { start, end, aborted_transactions, stop } = replayed;
            if start < end {
                text += &format!("  {name}: the offsets {start} to {} came from the tier\n", end.0 - 1);
            }
            if aborted_transactions > 0 {
                let transactions = count(aborted_transactions, "transaction");
                text += &format!("  {name}: ABORTED {transactions} whose outcome the tier lacks\n");
            }
            if end < *uploaded_end {
                let reason = stop.map_or("no usable object continues this copy".to_owned(), |stop| stop.to_string());
                text += &format!(
                    "  {name}: NOT ADDED: the tier's offsets {end} to {}, because {reason}\n",
                    uploaded_end.0 - 1
                );
            }
        }
        text + &self.advice(&(&self.topics_to_restore(plan, Some(outcomes)) - &self.topics_to_restore(plan, None)))
    }

    pub(super) fn json(&self, plan: &Plan, outcomes: Option<&Outcomes>) -> Value {
        let partitions = self.ends.iter().map(|(group, end)| {
            let added = replayed(outcomes, *group).map(
                |it| json!({ "from": it.start.0, "before": it.end.0, "aborted_transactions": it.aborted_transactions }),
            );
            json!({ "partition": plan.name(*group).map(ToString::to_string), "uploaded_end": end.0, "added": added })
        });
        json!({ "partitions": Value::from_iter(partitions), "warnings": self.opened.as_ref().map(|it| it.tails.warnings()) })
    }

    /// The tiered topics with a partition that is lost, or that may end before its uploads do.
    pub(super) fn topics_to_restore<'a>(&self, plan: &'a Plan, outcomes: Option<&Outcomes>) -> BTreeSet<&'a str> {
        let without_copy = plan.groups.iter().filter(|group| group.verdict == Verdict::NoCopy).map(|group| group.group);
        let unread = stale_groups(plan).filter(|_| self.opened.is_none());
        let short =
            self.ends.iter().filter(|(group, end)| replayed(outcomes, **group).is_some_and(|it| it.end < **end));
        let groups =
            without_copy.chain(plan.absent.iter().copied()).chain(unread).chain(short.map(|(group, _)| *group));
        // A topic may have become tiered after these copies were made.
        let names = groups
            .filter_map(|group| plan.name(group).filter(|it| it.configs.is_tiered() || self.ends.contains_key(&group)));
        names.map(|name| name.topic.as_str()).collect()
    }

    fn advice(&self, topics: &BTreeSet<&str>) -> String {
        if topics.is_empty() {
            return String::new();
        }
        let location = self.opened.as_ref().map_or("LOCATION", |opened| &opened.location);
        let mut text = "\nThe tier may have records that these directories lack. Restore them from the nodes' \
                        remote_storage as soon as the nodes run, BEFORE producers write to these topics and before you \
                        delete one. --dry-run shows how far each partition was uploaded:\n"
            .to_owned();
        for topic in topics {
            text += &format!("  kauri restore {location} --tier --topic {topic} --as {topic}-restored\n");
        }
        text
    }
}

fn replayed(outcomes: Option<&Outcomes>, group: GroupId) -> Option<Replayed> {
    Some(outcomes?.get(&group)?.as_ref().ok()?.replayed)
}

/// The groups that continue from a copy that may lack committed entries.
fn stale_groups(plan: &Plan) -> impl Iterator<Item = GroupId> {
    let is_stale = |sole: &SoleVoter, commit: LogIndex| {
        plan.is_restore() || !sole.has_all_copies || sole.dropped.is_some() || commit > sole.end.0
    };
    let stale = plan
        .groups
        .iter()
        .filter(move |it| matches!(&it.verdict, Verdict::SoleVoter(sole) if is_stale(sole, it.commit)));
    stale.map(|group| group.group)
}

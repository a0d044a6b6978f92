//! Prints the status of a mirror, as tables or as JSON.

use kauri_mirror::mirror::{GroupStatus, PartitionStatus, Status, TopicState, TopicStatus};
use serde_json::{Value, json};

use super::error::MirrorError;
use crate::{failure::Failure, moves::note, one_line, say, table::table};

/// Fails after the output if a topic needs an operator.
pub(super) fn show(status: &Status, is_json: bool) -> Result<(), Failure> {
    say(&if is_json { format!("{}\n", to_json(status)) } else { to_text(status) })?;
    status.warnings.iter().for_each(|warning| note(&format!("warning: {}", one_line(warning))));
    let has_stopped = |topic: &&TopicStatus| match topic.state {
        TopicState::Diverged | TopicState::Conflict(_) => true,
        TopicState::Promoted => lag(topic) > 0,
        _ => topic.partitions.iter().any(|partition| partition.stop.is_some() || partition.failure.is_some()),
    };
    match status.topics.iter().filter(has_stopped).count() {
        0 => Ok(()),
        topics => Err(MirrorError::MirrorStopped(topics).into()),
    }
}

fn lag(topic: &TopicStatus) -> i64 {
    topic.partitions.iter().map(PartitionStatus::lag).fold(0, i64::saturating_add)
}

/// A group that is ahead in any partition has moved here, or its reset at the source is not copied yet.
fn group_state(group: &GroupStatus) -> &'static str {
    match (group.ahead, group.behind) {
        (1.., _) => "ahead",
        (0, 1..) => "behind",
        (0, 0) => "equal",
    }
}

fn to_text(status: &Status) -> String {
    let topics = status.topics.iter().map(|topic| {
        [
            topic.name.to_string(),
            topic.state.name().to_owned(),
            topic.partitions.len().to_string(),
            lag(topic).to_string(),
        ]
    });
    let mut sections = vec![table(["TOPIC", "STATE", "PARTITIONS", "LAG"], topics)];
    if !status.groups.is_empty() {
        let groups = status.groups.iter().map(|it| {
            [
                it.name.to_string(),
                group_state(it).to_owned(),
                it.equal.to_string(),
                it.behind.to_string(),
                it.ahead.to_string(),
            ]
        });
        sections.push(table(["GROUP", "OFFSETS HERE", "EQUAL", "BEHIND", "AHEAD"], groups));
    }
    let mut skipped: Vec<&str> = status.topics.iter().flat_map(|it| &it.skipped_configs).map(|key| &**key).collect();
    skipped.sort_unstable();
    skipped.dedup();
    let skipped = (!skipped.is_empty()).then(|| format!("configurations that are not copied: {}", skipped.join(", ")));
    let remarks =
        status.topics.iter().flat_map(remarks).chain(skipped).chain(status.security.iter().map(ToString::to_string));
    sections.push(remarks.map(|remark| one_line(&remark) + "\n").collect());
    sections.retain(|section| !section.is_empty());
    sections.join("\n")
}

fn remarks(topic: &TopicStatus) -> impl Iterator<Item = String> {
    let name = &topic.name;
    let own = match &topic.state {
        TopicState::Conflict(conflict) => Some(conflict.clone()),
        TopicState::Diverged => Some(format!("topic {name}: {}", kauri_mirror::Stop::replaced())),
        TopicState::Promoting => Some(format!(
            "topic {name}: producers wait here; if no `kauri mirror promote` runs, run it, or give it --cancel"
        )),
        TopicState::Deleted => Some(format!("topic {name} is not at the source; promote or delete its mirror")),
        TopicState::Promoted if lag(topic) > 0 => {
            Some(format!("topic {name} has grown at the source since its promotion"))
        }
        _ => None,
    };
    own.into_iter().chain(topic.partitions.iter().filter_map(move |it| {
        let unavailable = it.failure.as_ref().map(|failure| format!("unavailable, so its lag is not known: {failure}"));
        let remark = it.stop.as_ref().map(ToString::to_string).or(unavailable).or_else(|| it.transaction.clone())?;
        Some(format!("partition {} of topic {name}: {remark}", it.partition))
    }))
}

fn to_json(status: &Status) -> Value {
    let partition = |it: &PartitionStatus| {
        json!({
            "partition": it.partition, "end": it.end, "lag": it.lag(), "source_start": it.source.log_start,
            "source_stable_end": it.source.stable, "source_end": it.source.high_watermark,
            "stopped": it.stop.as_ref().map(|stop| stop.name()), "failure": it.failure,
            "open_transaction": it.transaction,
        })
    };
    let topics = status.topics.iter().map(|it| {
        json!({
            "topic": it.name.as_str(), "state": it.state.name(), "lag": lag(it),
            "partitions": it.partitions.iter().map(partition).collect::<Value>(),
            "skipped_configs": it.skipped_configs.iter().map(|key| key.as_str()).collect::<Value>(),
            "remarks": remarks(it).collect::<Value>(),
        })
    });
    let groups = status.groups.iter().map(|it| {
        json!({
            "group": it.name.as_str(), "share": it.is_share, "offsets": group_state(it),
            "equal": it.equal, "behind": it.behind, "ahead": it.ahead,
        })
    });
    json!({
        "topics": topics.collect::<Value>(),
        "groups": groups.collect::<Value>(),
        "warnings": status.warnings,
        "security": status.security.iter().map(ToString::to_string).collect::<Value>(),
    })
}

//! The output of `kauri recover`: the plan and its outcome.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    path::Path,
};

use kauri_core::{
    disaster_recovery::{
        DirectoryConflict, Plan, RebuildError, Rebuilt,
        plan::{CopyFinding, GroupPlan, Member, SoleVoter, Verdict},
    },
    ids::{GroupId, LogIndex, ReplicaId},
};
use serde_json::{Value, json};

use super::{error::RecoverError, tier::Tier};
use crate::failure::Failure;

pub(super) type Outcomes = BTreeMap<GroupId, Result<Rebuilt, RebuildError>>;

/// How many groups or ranges one sentence lists.
const NAMES_MAX: usize = 10;

pub(super) fn conflict(conflict: &DirectoryConflict, paths: &[&Path]) -> Failure {
    let path = |number: usize| paths[number].to_owned();
    match *conflict {
        DirectoryConflict::Twice { first, second } => {
            RecoverError::SameDirectory { first: path(first), second: path(second) }.into()
        }
        DirectoryConflict::Clusters { first, second, .. } => {
            RecoverError::DirectoriesOfClusters { first: path(first), second: path(second) }.into()
        }
    }
}

/// The findings and the plan, as text.
pub(super) fn text(plan: &Plan, paths: &[&Path], tier: &Tier) -> String {
    let mut out = String::new();
    write_text(plan, paths, tier, &mut out).expect("writing to a String cannot fail");
    out
}

/// The operator's next steps after the recovery.
pub(super) fn next(plan: &Plan, paths: &[&Path]) -> String {
    let mut out = String::new();
    write_next(plan, paths, &mut out).expect("writing to a String cannot fail");
    out
}

fn write_text(plan: &Plan, paths: &[&Path], tier: &Tier, out: &mut String) -> std::fmt::Result {
    for (directory, path) in plan.directories.iter().zip(paths) {
        write!(out, "{}: node {}", path.display(), directory.node)?;
        if let Some(reason) = &directory.unreadable {
            write!(out, "; NOT USABLE: {reason}")?;
        }
        if let Some(cut) = &directory.cut {
            write!(out, "; ITS LOG IS DAMAGED and was read up to the damage; the rest is lost: {}", cut.reason)?;
        }
        if directory.replaced {
            write!(out, "; another directory took its place in the cluster, so it can only lend payloads")?;
        }
        writeln!(out)?;
    }
    let sound = plan.groups.iter().filter(|group| group.verdict == Verdict::Healthy).count();
    if plan.is_restore() {
        writeln!(out, "These directories were restored from snapshots: every group continues from its newest copy.")?;
    } else {
        writeln!(out, "{sound} of {} groups have a majority here and need nothing.", plan.groups.len())?;
    }
    for group in &plan.groups {
        match &group.verdict {
            Verdict::Healthy => {}
            Verdict::NoCopy => {
                write_members(plan, group, paths, out)?;
                writeln!(out, "  LOST: these directories hold no usable copy")?;
                let mut copies = group.members.iter().filter_map(|member| member.copy.as_ref());
                if let Some(copy) = copies.find(|copy| plan.directories[copy.directory].replaced) {
                    let path = paths[copy.directory].display();
                    writeln!(
                        out,
                        "  Keep {path}: it has the records. See docs/operations/recover.md for reading them."
                    )?;
                }
            }
            Verdict::SoleVoter(sole) => {
                write_members(plan, group, paths, out)?;
                write_sole_voter(plan, group, sole, paths, out)?;
            }
        }
    }
    if !plan.absent.is_empty() {
        let names = some_names(plan, plan.absent.iter().copied());
        writeln!(
            out,
            "\nNo directory has a copy of {names}: lost, unless another directory, a backup or the tier has one. Deleting \
             a topic to create it again also deletes its other partitions, and its records in the tier."
        )?;
    }
    out.push_str(&tier.plan(plan));
    write_held(plan, paths, out)?;
    if !plan.is_needed() {
        let place = if tier.topics_to_restore(plan, None).is_empty() { "" } else { " in these directories" };
        writeln!(out, "There is nothing to do{place}.")?;
    }
    Ok(())
}

fn write_held(plan: &Plan, paths: &[&Path], out: &mut String) -> std::fmt::Result {
    for held in &plan.held {
        writeln!(
            out,
            "\n{}: {} in {} is held before entry {}, which this build could not apply{}. It tries again at its next start \
             after --yes; nothing is skipped.",
            name(plan, held.group),
            replica(plan, held.group, held.replica),
            paths[held.directory].display(),
            held.index,
            if held.is_paused { ", and THE GROUP IS PAUSED" } else { "" },
        )?;
    }
    Ok(())
}

fn write_next(plan: &Plan, paths: &[&Path], out: &mut String) -> std::fmt::Result {
    let hosts: BTreeSet<usize> = plan.sole_voters().map(|(_, sole)| sole.directory).collect();
    // After a restore, the nodes replace given-up copies of partitions by themselves.
    let by_hand = plan.sole_voters().filter(|(group, _)| !plan.is_restore() || *group == GroupId::METADATA);
    let given_up: BTreeSet<usize> = by_hand.flat_map(|(_, sole)| sole.given_up.iter().copied()).collect();
    let list = |numbers: &BTreeSet<usize>| {
        let all = numbers
            .iter()
            .map(|number| format!("node {} with {}", plan.directories[*number].node, paths[*number].display()));
        all.collect::<Vec<_>>().join(", ")
    };
    // Directories that needed no recovery must start too, because other groups need them for a majority.
    let usable = plan.directories.iter().enumerate();
    let usable = usable.filter(|(number, directory)| {
        let starts = directory.cut.is_none() || hosts.contains(number);
        directory.unreadable.is_none() && !directory.replaced && starts
    });
    let usable: BTreeSet<usize> = usable.map(|(number, _)| number).collect();
    writeln!(out, "\nAfterwards:")?;
    writeln!(out, "  1. Start {}.", list(&usable))?;
    writeln!(
        out,
        "  2. Start the other nodes with empty data directories; they are refilled under new replica ids. Never start a node \
         with a directory that is not named here: its replicas are shut out for good."
    )?;
    // Leave out unusable directories: step 2 above already tells the operator to start those nodes empty.
    let given_up = &given_up & &usable;
    let idle: BTreeSet<usize> = given_up.difference(&hosts).copied().collect();
    if !idle.is_empty() {
        writeln!(
            out,
            "  3. Copies of groups named above are given up on {}. One after the other, when `kauri topic describe` shows \
             everything else in sync: stop it, move its directory away, start it with an empty one. The old directory \
             may have the only copy of the records that were given up.",
            list(&idle)
        )?;
    }
    let both: BTreeSet<usize> = given_up.intersection(&hosts).copied().collect();
    if !both.is_empty() {
        writeln!(
            out,
            "  {}. The same for copies that are given up on {}, after everything else is in sync.",
            if idle.is_empty() { 3 } else { 4 },
            list(&both)
        )?;
    }
    writeln!(
        out,
        "Before consumers start, check `kauri group list`. A consumer group or share group that is missing there was lost, \
         and with a reset policy of `latest` it SKIPS its backlog: set its offsets first."
    )
}

fn write_members(plan: &Plan, group: &GroupPlan, paths: &[&Path], out: &mut String) -> std::fmt::Result {
    writeln!(out, "\n{}", name(plan, group.group))?;
    for member in &group.members {
        write!(out, "  {}", replica(plan, group.group, member.replica))?;
        if !member.votes {
            write!(out, ", which does not vote")?;
        }
        match &member.copy {
            None => writeln!(out, ": in none of these directories")?,
            Some(copy) => {
                write!(
                    out,
                    ": {}, term {}, entries up to {}, {} of them known to be committed",
                    paths[copy.directory].display(),
                    copy.term,
                    copy.last,
                    copy.commit
                )?;
                if !copy.damaged.is_empty() {
                    write!(out, "; damaged: {}", ranges(&copy.damaged))?;
                }
                if !copy.lost.is_empty() {
                    write!(out, ", of which no directory has {}", ranges(&copy.lost))?;
                }
                writeln!(out)?;
            }
        }
    }
    Ok(())
}

fn write_sole_voter(
    plan: &Plan,
    group: &GroupPlan,
    sole: &SoleVoter,
    paths: &[&Path],
    out: &mut String,
) -> std::fmt::Result {
    let end = sole.end.0;
    let whole: Vec<&Member> = group.members.iter().filter(|member| member.votes).collect();
    let sound = whole.iter().filter(|member| member.copy.as_ref().is_some_and(|copy| copy.lost.is_empty())).count();
    writeln!(
        out,
        "  {sound} of {} voters are usable. {} goes on alone, in {}, in term {}.",
        whole.len(),
        capital(&replica(plan, group.group, sole.replica)),
        paths[sole.directory].display(),
        sole.term
    )?;
    write!(out, "  kept: every entry up to {end}")?;
    let offsets = plan.offsets(group.group);
    match offsets {
        Some(offsets) if offsets.end.0 > 0 => {
            writeln!(out, ", which are the records up to offset {}", offsets.end.0 - 1)?;
        }
        Some(_) => writeln!(out, ", in which there is no record")?,
        None => writeln!(out)?,
    }
    for number in &sole.followers {
        writeln!(out, "  {} keeps its copy, and gets what that lacks", paths[*number].display())?;
    }
    for number in sole.given_up.iter().filter(|_| plan.is_restore()) {
        writeln!(out, "  GIVEN UP: the copy in {} cannot catch up, and will be deleted", paths[*number].display())?;
    }
    for number in &sole.diverged {
        writeln!(out, "  DIVERGED: {} has other entries; its node keeps them in diverged/", paths[*number].display())?;
    }
    if !sole.fills.is_empty() {
        let indexes: Vec<LogIndex> = sole.fills.keys().copied().collect();
        let from: BTreeSet<String> =
            sole.fills.values().map(|(number, _)| paths[*number].display().to_string()).collect();
        let from: Vec<String> = from.into_iter().collect();
        writeln!(out, "  filled from {}: {}", from.join(", "), ranges(&indexes))?;
    }
    if group.commit > end {
        writeln!(out, "  LOST: entries {} to {}, which were committed", end.next(), group.commit)?;
    }
    if let Some((first, last)) = sole.dropped {
        writeln!(
            out,
            "  given up: entries {first} to {last} of this copy, with {} records beside those whose payload is damaged: \
             nothing can be applied after the first one",
            offsets.map_or(0, |offsets| offsets.given_up)
        )?;
    }
    match (sole.has_all_copies, sole.dropped.is_some() || group.commit > end) {
        _ if plan.is_restore() => {
            writeln!(out, "  MAY BE LOST: whatever was acknowledged after the snapshot of this copy")?;
        }
        (true, true) => {}
        (true, false) => writeln!(out, "  lost: nothing; every member is here, and this copy ends latest")?,
        (false, _) => {
            let is_cut = plan.directories.iter().any(|directory| directory.cut.is_some());
            let who =
                if is_cut { "members that are not here or have a damaged log" } else { "members that are not here" };
            write!(out, "  MAY BE LOST: whatever {who} acknowledged after entry {end}")?;
            match offsets {
                Some(offsets) => writeln!(out, ", records from offset {} on", offsets.end)?,
                None => writeln!(out)?,
            }
        }
    }
    Ok(())
}

pub(super) fn outcomes(plan: &Plan, outcomes: &Outcomes) -> String {
    let mut out = String::from("\nDone:\n");
    for (group, outcome) in outcomes {
        let name = name(plan, *group);
        match outcome {
            Ok(Rebuilt { end, next_offset: Some(next), .. }) => {
                out.push_str(&format!("  {name}: continues after entry {end}; its next offset is {next}\n"));
            }
            Ok(Rebuilt { end, next_offset: None, .. }) => {
                out.push_str(&format!("  {name}: continues after entry {end}\n"));
            }
            Err(reason) => out.push_str(&format!("  {name}: NOT RECOVERED, nothing was changed: {reason}\n")),
        }
    }
    out
}

pub(super) fn json(plan: &Plan, paths: &[&Path], tier: &Tier, outcomes: Option<&Outcomes>) -> String {
    let path = |number: usize| paths[number].display().to_string();
    let directories = plan.directories.iter().enumerate().map(|(number, directory)| {
        json!({
            "path": path(number),
            "node": directory.node.0,
            "id": directory.id.to_string(),
            "log_damaged": directory.cut.as_ref().map(|cut| cut.reason.to_string()),
            "unusable": directory.unreadable.as_ref().map(ToString::to_string),
            "replaced": directory.replaced,
        })
    });
    let groups = plan.groups.iter().map(|group| {
        let members = group.members.iter().map(|member| {
            json!({
                "replica": member.replica.0,
                "node": plan.node_of(group.group, member.replica).map(|node| node.0),
                "votes": member.votes,
                "copy": member.copy.as_ref().map(|copy| copy_json(copy, &path(copy.directory))),
            })
        });
        let mut object = json!({
            "group": group.group.0,
            "members": members.collect::<Vec<Value>>(),
            "commit": group.commit.0,
        });
        if let Some(name) = plan.name(group.group) {
            object["topic"] = name.topic.as_str().into();
            object["partition"] = name.partition.0.into();
        }
        object["verdict"] = match &group.verdict {
            Verdict::Healthy => "sound".into(),
            Verdict::NoCopy => "lost".into(),
            Verdict::SoleVoter(_) => "goes on alone".into(),
        };
        if let Verdict::SoleVoter(sole) = &group.verdict {
            object["alone"] = json!({
                "path": path(sole.directory),
                "replica": sole.replica.0,
                "term": sole.term.0,
                "last_kept": sole.end.0.0,
                "next_offset": plan.offsets(group.group).map(|offsets| offsets.end.0),
                "records_given_up": plan.offsets(group.group).map(|offsets| offsets.given_up),
                "committed_lost": (group.commit > sole.end.0).then(|| json!([sole.end.0.0 + 1, group.commit.0])),
                "given_up": sole.dropped.map(|(first, last)| json!([first.0, last.0])),
                "more_may_be_lost": !sole.has_all_copies || plan.is_restore(),
                "filled": sole.fills.iter().map(|(index, (number, _))| json!({"index": index.0, "path": path(*number)}))
                    .collect::<Vec<Value>>(),
                "copies_that_follow": sole.followers.iter().map(|number| path(*number)).collect::<Vec<_>>(),
                "copies_diverged": sole.diverged.iter().map(|number| path(*number)).collect::<Vec<_>>(),
                "copies_given_up": sole.given_up.iter().map(|number| path(*number)).collect::<Vec<_>>(),
            });
        }
        object
    });
    let absent = plan.absent.iter().map(|group| {
        let name = plan.name(*group);
        json!({
            "group": group.0,
            "topic": name.map(|name| name.topic.as_str()),
            "partition": name.map(|name| name.partition.0),
        })
    });
    let mut object = json!({
        "directories": directories.collect::<Vec<Value>>(),
        "groups": groups.collect::<Vec<Value>>(),
        "absent": absent.collect::<Vec<Value>>(),
        "held": plan.held.iter().map(|held| json!({
            "group": held.group.0,
            "replica": held.replica.0,
            "path": path(held.directory),
            "entry": held.index.0,
            "stands_still": held.is_paused,
        })).collect::<Vec<Value>>(),
        "restore_from_tier": tier.topics_to_restore(plan, outcomes),
        "tier": tier.json(plan, outcomes),
        "needed": plan.is_needed(),
        "restored": plan.is_restore(),
    });
    if let Some(outcomes) = outcomes {
        let outcomes = outcomes.iter().map(|(group, outcome)| match outcome {
            Ok(Rebuilt { end, next_offset, .. }) => json!({
                "group": group.0,
                "recovered": true,
                "last_kept": end.0,
                "next_offset": next_offset.map(|offset| offset.0),
            }),
            Err(reason) => json!({ "group": group.0, "recovered": false, "reason": reason.to_string() }),
        });
        object["outcomes"] = outcomes.collect::<Vec<Value>>().into();
    }
    format!("{object}\n")
}

fn copy_json(copy: &CopyFinding, path: &str) -> Value {
    let numbers = |indexes: &[LogIndex]| indexes.iter().map(|index| index.0).collect::<Vec<u64>>();
    json!({
        "path": path,
        "term": copy.term.0,
        "last": copy.last.0,
        "commit": copy.commit.0,
        "applied": copy.applied.0,
        "damaged": numbers(&copy.damaged),
        "lost": numbers(&copy.lost),
    })
}

fn name(plan: &Plan, group: GroupId) -> String {
    match plan.name(group) {
        Some(name) => format!("{name} (group {group})"),
        None if group == GroupId::METADATA => "the metadata group (group 0)".to_owned(),
        None => format!("group {group}"),
    }
}

fn some_names(plan: &Plan, groups: impl ExactSizeIterator<Item = GroupId>) -> String {
    let more = groups.len().saturating_sub(NAMES_MAX);
    let mut names: Vec<String> = groups.take(NAMES_MAX).map(|group| name(plan, group)).collect();
    if more > 0 {
        names.push(format!("and {more} more"));
    }
    names.join(", ")
}

fn replica(plan: &Plan, group: GroupId, replica: ReplicaId) -> String {
    match plan.node_of(group, replica) {
        Some(node) => format!("replica {replica} on node {node}"),
        None => format!("replica {replica}"),
    }
}

fn capital(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map(|first| first.to_uppercase().chain(letters).collect()).unwrap_or_default()
}

/// Formats ascending indexes as ranges.
fn ranges(indexes: &[LogIndex]) -> String {
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for LogIndex(index) in indexes.iter().copied() {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == index => *last = index,
            Some(_) | None => ranges.push((index, index)),
        }
    }
    let more = ranges.len().saturating_sub(NAMES_MAX);
    let words = ranges.into_iter().take(NAMES_MAX);
    let mut words: Vec<String> = words
        .map(|(first, last)| if first == last { first.to_string() } else { format!("{first} to {last}") })
        .collect();
    if more > 0 {
        words.push(format!("and {more} more ranges"));
    }
    let noun = if indexes.len() == 1 { "entry" } else { "entries" };
    format!("{noun} {}", words.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_are_printed_as_ranges() {
        let indexes = |numbers: &[u64]| ranges(&numbers.iter().map(|number| LogIndex(*number)).collect::<Vec<_>>());
        assert_eq!(indexes(&[7]), "entry 7");
        assert_eq!(indexes(&[2, 3, 4, 9]), "entries 2 to 4, 9");
        let many: Vec<u64> = (0..12).map(|number| number * 2).collect();
        assert!(indexes(&many).ends_with("18, and 2 more ranges"));
    }
}

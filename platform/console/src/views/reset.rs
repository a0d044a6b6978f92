//! Resets the offsets of a group. The view shows what would change, and a POST to its address changes it.

use std::collections::BTreeSet;

use axum::{Json, extract::Path, http::StatusCode};
use kauri_client::{Admin, ErrorCode, Start, Str, admin::GroupDescription};
use maud::{Markup, html};
use serde::{Deserialize, Serialize};

use super::{
    CHANGE_TIMEOUT, Confirmation, check_confirmed, done,
    groups::{Found, describe, group_path},
};
use crate::{
    format::{count, known, number, parse_time},
    html::{Page, Tone, partition_link, table, verdict},
    problem::Problem,
    visit::{ListQuery, Paged, Reply, Visit},
};

const HAS_MEMBERS: &str = "The group has members, so its offsets cannot be reset. Stop its consumers first.";

/// A misspelt `topic` or `partition` must not widen the reset.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wanted {
    /// `None`: all partitions that have a committed offset.
    topic: Option<String>,
    partition: Option<i32>,
    to: Target,
    time: Option<String>,
    offset: Option<i64>,
    #[serde(rename = "page")]
    _page: Option<String>,
    #[serde(rename = "per_page")]
    _per_page: Option<String>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Target {
    Earliest,
    Latest,
    Time,
    Offset,
}

#[derive(Serialize)]
struct Reset {
    group: String,
    has_members: bool,
    /// How many offsets the group would never process, and how many again.
    skipped: i64,
    repeated: i64,
    changes: Paged<Change>,
}

#[derive(Serialize)]
struct Change {
    topic: String,
    partition: i32,
    before: Option<i64>,
    after: i64,
}

pub(super) async fn show(visit: Visit, Path(group): Path<String>) -> Reply {
    let (description, changes) = plan(&visit.admin()?, &group, visit.query()?).await?;
    let has_members = !description.members.is_empty();
    let steps = || changes.iter().filter_map(|it| Some(it.after.saturating_sub(it.before?)));
    let skipped = steps().map(|step| step.max(0)).fold(0, i64::saturating_add);
    let repeated = steps().map(|step| step.saturating_neg().max(0)).fold(0, i64::saturating_add);
    let changes = visit.query::<ListQuery>()?.page_of(changes);
    visit.show(&Reset { group, has_members, skipped, repeated, changes }, page)
}

pub(super) async fn apply(visit: Visit, Path(group): Path<String>, Json(body): Json<Confirmation>) -> Reply {
    let admin = visit.admin()?;
    check_confirmed(body.confirm.as_deref(), &group)?;
    let (description, changes) = plan(&admin, &group, visit.query()?).await?;
    let offsets = changes.iter().map(|it| ((Str::from(&it.topic), it.partition), it.after)).collect();
    match admin.timeout(CHANGE_TIMEOUT).reset_offsets(&group, description.group_type, &offsets).await {
        Ok(()) => done(&format!("The offsets of {} were reset.", count(changes.len(), "partition"))),
        // A consumer group with members refuses commits from outside with UNKNOWN_MEMBER_ID.
        Err(error) if matches!(error.code(), Some(ErrorCode::UnknownMemberId | ErrorCode::NonEmptyGroup)) => {
            Err(Problem::new(StatusCode::CONFLICT, HAS_MEMBERS))
        }
        Err(error) => Err(error.into()),
    }
}

/// The group, and its new offsets. Fails unless every partition's leader responds.
async fn plan(admin: &Admin, group: &str, wanted: Wanted) -> Result<(GroupDescription, Vec<Change>), Problem> {
    let Found { description, committed: before, .. } = describe(admin, group).await?;
    let mut partitions: Vec<(Str, i32)> = match &wanted.topic {
        Some(name) => {
            admin.describe_topic(name).await?.partitions.into_keys().map(|index| (name.into(), index)).collect()
        }
        None => before.keys().cloned().collect(),
    };
    partitions.retain(|(_, index)| wanted.partition.is_none_or(|partition| partition == *index));
    if partitions.is_empty() {
        return Err(Problem::bad("no partition is selected; name a topic, and a partition that it has"));
    }
    let to = match (wanted.to, &wanted.time, wanted.offset) {
        (Target::Latest, ..) => Start::Latest,
        (Target::Earliest, ..) => Start::Earliest,
        (Target::Offset, _, Some(offset)) => Start::Offset(offset),
        (Target::Time, Some(time), _) => Start::Timestamp(parse_time(time)?),
        (Target::Time | Target::Offset, ..) => return Err(Problem::bad("give the time or the offset to reset to")),
    };
    let changes = admin.plan_offset_reset(&partitions, to).await?.into_iter().map(|(key, after)| {
        Ok(Change { before: before.get(&key).copied(), topic: key.0.into(), partition: key.1, after: after? })
    });
    Ok((description, changes.collect::<kauri_client::Result<_>>()?))
}

pub(super) fn form(group: &str, topics: &BTreeSet<String>) -> Markup {
    html! {
        form.fields action={ (group_path(group)) "/reset" } {
            label { "Topic" select name="topic" { option value="" { "All" } @for topic in topics { option { (topic) } } } }
            label { "Partition" input name="partition" type="number" min="0" placeholder="all"; }
            label { "To"
                select name="to" {
                    option value="earliest" { "the first record" }
                    option value="latest" { "the end" }
                    option value="time" { "a time" }
                    option value="offset" { "an offset" }
                }
            }
            label.if-time { "Time (UTC)" input name="time" type="datetime-local" step="1"; }
            label.if-offset { "Offset" input name="offset" type="number" min="0"; }
            button.primary { "Preview" }
        }
    }
}

fn page(view: &Reset, visit: &Visit) -> Page {
    let path = group_path(&view.group);
    let body = html! {
        header.title { h1 { a.muted href=(path) { bdi { (view.group) } } span.muted { " / " } "Reset offsets" } }
        @if view.has_members { (verdict(Tone::Bad, &html! { (HAS_MEMBERS) })) } @else {
            (verdict(Tone::Warning, &html! {
                "Nothing has changed yet. The group would skip " (count(view.skipped, "offset")) " and read " (number(view.repeated)) " again."
            }))
            form.inline method="post" data-api={ "POST /api" (visit.link(&[])) } data-then=(path)
                data-body=(serde_json::json!({ "confirm": view.group })) {
                button.danger { "Reset the offsets" }
                a.button href=(path) { "Cancel" }
                output {}
            }
        }
        (table("Changes", &["Partition", ">Committed now", ">After the reset"], &html! { @for it in &view.changes.items {
            tr {
                th scope="row" { (partition_link(&it.topic, it.partition)) }
                td.n { (known(it.before, number)) }
                td.n { b { (number(it.after)) } }
            }
        } }))
        (view.changes.pager(visit))
    };
    Page::new("Reset offsets", body)
}

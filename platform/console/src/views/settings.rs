//! The settings of a topic, and the actions that configure, enlarge and delete it.

use std::collections::BTreeMap;

use axum::{Json, extract::Path, http::StatusCode};
use kauri_client::admin::ConfigResource;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};

use super::{CHANGE_TIMEOUT, Confirmation, check_confirmed, done, topic::heading};
use crate::{
    format::count,
    html::{Page, Tone, badge, table, topic_path},
    problem::Problem,
    visit::{Missing, Reply, Visit},
};

/// The keys that the page lists first, after those that are set.
const COMMON: [&str; 5] = ["cleanup.policy", "max.message.bytes", "retention.bytes", "retention.ms", "segment.bytes"];

#[derive(Serialize)]
struct Settings {
    name: String,
    internal: bool,
    partitions: usize,
    settings: BTreeMap<String, Setting>,
    missing: Missing,
}

#[derive(Serialize)]
struct Setting {
    value: Option<String>,
    default: bool,
    read_only: bool,
}

pub(super) async fn show(visit: Visit, Path(name): Path<String>) -> Reply {
    let (admin, mut missing) = (visit.admin()?, Missing::default());
    let (topic, config) = tokio::join!(admin.describe_topic(&name), admin.topic_config(&name));
    let topic = topic?;
    let settings = missing.optional("The settings", config).into_iter().flatten().map(|(key, it)| {
        (key.into(), Setting { value: it.value.map(String::from), default: it.is_default, read_only: it.is_read_only })
    });
    let (settings, partitions) = (settings.collect(), topic.partitions.len());
    visit.show(&Settings { name, internal: topic.is_internal, partitions, settings, missing }, page)
}

pub(super) async fn configure(
    visit: Visit,
    Path(name): Path<String>,
    Json(changes): Json<BTreeMap<String, Option<String>>>,
) -> Reply {
    let changes: Vec<_> = changes.iter().map(|(key, value)| (key.as_str(), value.as_deref())).collect();
    visit.admin()?.timeout(CHANGE_TIMEOUT).alter_configs(ConfigResource::Topic(name.clone()), changes).await?;
    done(&format!("The settings of {name} were changed."))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AddPartitions {
    partitions: i32,
    confirm: Option<String>,
}

pub(super) async fn add_partitions(visit: Visit, Path(name): Path<String>, Json(wanted): Json<AddPartitions>) -> Reply {
    let admin = visit.admin()?.timeout(CHANGE_TIMEOUT);
    check_confirmed(wanted.confirm.as_deref(), &name)?;
    admin.grow_topic(&name, wanted.partitions).await?;
    done(&format!("The topic {name} has {}.", count(wanted.partitions, "partition")))
}

pub(super) async fn delete(visit: Visit, Path(name): Path<String>, Json(body): Json<Confirmation>) -> Reply {
    let admin = visit.admin()?.timeout(CHANGE_TIMEOUT);
    check_confirmed(body.confirm.as_deref(), &name)?;
    if admin.describe_topic(&name).await?.is_internal {
        return Err(Problem::new(
            StatusCode::CONFLICT,
            "the console deletes no internal topic: see `kauri topic delete --help`",
        ));
    }
    admin.delete_topic(&name).await?;
    done(&format!("The topic {name} was deleted."))
}

fn page(view: &Settings, _: &Visit) -> Page {
    let (name, path) = (&view.name, topic_path(&view.name));
    let mut settings: Vec<_> = view.settings.iter().collect();
    settings.sort_by_key(|(key, setting)| (setting.default, !COMMON.contains(&key.as_str())));
    let body = html! {
        (heading(name, "Settings"))
        (view.missing.html())
        div.columns {
            section {
                h2 { "Configuration" }
                p.muted { "Save an empty value to restore the default." }
                (table("Configuration", &["Key", "Value"], &html! { @for (key, it) in settings { (row(&path, key, it)) } }))
            }
            @if !view.internal { section {
                h2 { "Changes that cannot be undone" }
                form #enlarge .card.stack method="post" data-api={ "POST /api" (path) "/partitions" } data-then=(path)
                    data-body=(serde_json::json!({ "confirm": name })) data-confirm="Partitions cannot be removed again. Add them?" {
                    h3 { "Add partitions" }
                    p.muted { "It has " (count(view.partitions, "partition")) ". With more, keys map to other partitions than before." }
                    label { "New number of partitions" input name="partitions" type="number" min=(view.partitions + 1) required; }
                    button { "Add partitions" }
                    output {}
                }
                form #delete .card.stack method="post" data-api={ "DELETE /api" (path) } data-then="/topics" {
                    h3 { "Delete the topic" }
                    p.muted { "This deletes all its records." }
                    label { span { "Type " code { (name) } " to confirm" } input name="confirm" required autocomplete="off"; }
                    button.danger { "Delete the topic" }
                    output {}
                }
            } }
        }
    };
    Page::new(format!("Settings of {name}"), body)
}

fn row(path: &str, key: &str, setting: &Setting) -> Markup {
    let value = setting.value.as_deref().unwrap_or_default();
    let deletes = key.contains("retention.") || key == "cleanup.policy";
    html! {
        tr {
            th scope="row" { code { (key) } @if !setting.default { " " (badge(Tone::Good, "set")) } }
            td {
                @if setting.read_only { code { (value) } } @else {
                    form.inline method="post" data-api={ "PATCH /api" (path) "/settings" } data-then=""
                        data-confirm=[deletes.then_some("This setting can delete records. Change it?")] {
                        input name=(key) value=(value) aria-label=(key) data-null autocomplete="off";
                        button aria-label={ "Save " (key) } { "Save" }
                        output {}
                    }
                }
            }
        }
    }
}

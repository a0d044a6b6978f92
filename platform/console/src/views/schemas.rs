//! The subjects of the schema registry, and one version with its differences from the one before.

use std::time::Duration;

use axum::extract::Path;
use kauri_schema::{Version, path_segment};
use maud::html;
use serde::{Deserialize, Serialize};
use similar::{Algorithm, capture_diff_slices_deadline};
use tokio::time::{Instant, timeout};

use crate::{
    format::encoded,
    html::{Page, empty, search, table, tiles, topic_path, with_code},
    problem::Problem,
    visit::{ListQuery, Paged, Reply, Visit},
};

const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time the differences are no longer the fewest.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);
/// The rest of a longer text is one line.
const LINES_MAX: usize = 20_000;
/// How many versions before and after the shown one have links.
const NEIGHBOURS: u32 = 10;

#[derive(Serialize)]
struct Subject {
    subject: String,
    version: i32,
    id: i32,
    format: String,
}

/// `None` without a registry.
#[derive(Serialize)]
struct Subjects {
    subjects: Option<Paged<Subject>>,
}

#[derive(Deserialize)]
struct Options {
    version: Option<i32>,
}

#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    version: Version,
    versions: Vec<i32>,
    compatibility: String,
    compared_with: Option<i32>,
    /// Each line after `+`, `-` or a space.
    lines: Vec<String>,
}

pub(super) async fn show_all(visit: Visit) -> Reply {
    let query = visit.query::<ListQuery>()?;
    let Some(registry) = visit.session()?.registry() else { return without_registry(&visit) };
    let read = async {
        let names: Vec<String> = registry.request("GET", "/subjects", None).await?;
        let (names, mut items) =
            (query.page_of(names.into_iter().filter(|name| query.matches(name)).collect()), Vec::new());
        for name in &names.items {
            match registry.version(name, None).await {
                Ok(Version { subject, version, id, schema }) => {
                    items.push(Subject { subject, version, id, format: schema.format.to_string() });
                }
                Err(error) if error.status() == Some(404) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(query.paged(names.total, items))
    };
    visit.show(&Subjects { subjects: Some(in_time(read).await?) }, |view, visit| list_page(view, visit, &query.filter))
}

pub(super) async fn show(visit: Visit, Path(subject): Path<String>) -> Reply {
    let (options, name) = (visit.query::<Options>()?, path_segment(&subject));
    let Some(registry) = visit.session()?.registry() else { return without_registry(&visit) };
    let read = async {
        let versions: Vec<i32> = registry.request("GET", &format!("/subjects/{name}/versions"), None).await?;
        let version = registry.version(&subject, options.version).await?;
        let config: serde_json::Value =
            registry.request("GET", &format!("/config/{name}?defaultToGlobal=true"), None).await?;
        let compared_with = versions.iter().copied().filter(|it| *it < version.version).max();
        let before = if compared_with.is_some() { &registry.version(&subject, compared_with).await? } else { &version };
        let (lines, compatibility) =
            (differences(before, &version), config["compatibilityLevel"].as_str().unwrap_or_default().to_owned());
        Ok(Shown { version, versions, compatibility, compared_with, lines })
    };
    visit.show(&in_time(read).await?, page)
}

fn without_registry(visit: &Visit) -> Reply {
    visit.show(&Subjects { subjects: None }, |view, visit| list_page(view, visit, ""))
}

async fn in_time<T>(read: impl Future<Output = kauri_schema::Result<T>>) -> Result<T, Problem> {
    let late = kauri_schema::Error::Unavailable("the schema registry does not respond in time".to_owned());
    Ok(timeout(READ_TIMEOUT, read).await.unwrap_or(Err(late))?)
}

fn differences(before: &Version, after: &Version) -> Vec<String> {
    let texts = [before, after].map(|it| {
        let references = it
            .schema
            .references
            .iter()
            .map(|it| format!("// {} is version {} of {}\n", it.name, it.version, it.subject));
        references.collect::<String>() + it.schema.indented().trim_end()
    });
    let [old, new] = texts.each_ref().map(|text| Vec::from_iter(text.splitn(LINES_MAX, '\n')));
    let steps =
        capture_diff_slices_deadline(Algorithm::Patience, &old, &new, Some((Instant::now() + DIFF_TIMEOUT).into_std()));
    steps
        .iter()
        .flat_map(|step| step.iter_changes(&old, &new))
        .map(|it| format!("{} {}", it.tag(), it.value()))
        .collect()
}

fn subject_path(subject: &str) -> String {
    format!("/schemas/{}", encoded(subject))
}

fn list_page(view: &Subjects, visit: &Visit, filter: &str) -> Page {
    let advice = |text| html! { p { (with_code(text)) } };
    let body = html! {
        header.title { h1 { "Schemas" } (search("Subject", filter, &html! {})) }
        @match &view.subjects {
            None => (empty("No schema registry is set", &advice("Run `kauri registry`, and give its address in the node's setting `console_registry`."))),
            Some(subjects) if subjects.total == 0 => (empty("No subjects", &advice("Producers register their schemas, or run `kauri schema register orders-value order.avsc`."))),
            Some(subjects) => {
                (table("Subjects", &["Subject", "Format", ">Newest version", ">Schema id"], &html! {
                    @for it in &subjects.items { tr {
                        th.wrap scope="row" { a href=(subject_path(&it.subject)) { bdi { (it.subject) } } }
                        td { (it.format) } td.n { (it.version) } td.n { (it.id) }
                    } }
                }))
                (subjects.pager(visit))
            }
        }
    };
    Page::new("Schemas", body)
}

fn page(view: &Shown, visit: &Visit) -> Page {
    let Version { subject, version, id, schema } = &view.version;
    let body = html! {
        header.title {
            h1 { bdi { (subject) } }
            @if let Some(topic) = subject.strip_suffix("-value").or(subject.strip_suffix("-key")) {
                a.button href={ (topic_path(topic)) "/records" } { "Records" }
            }
        }
        (tiles(&[("Format", schema.format.to_string()), ("Version", version.to_string()), ("Schema id", id.to_string()), ("Compatibility", view.compatibility.to_lowercase().replace('_', " "))]))
        nav.pager aria-label="Versions" {
            span.muted { @if let Some(before) = view.compared_with { "Changes since version " (before) } @else { "The first version" } }
            @for other in view.versions.iter().filter(|it| it.abs_diff(*version) <= NEIGHBOURS || view.compared_with == Some(**it)) {
                a.button.primary[other == version] href=(visit.link(&[("version", &other.to_string())])) aria-current=[(other == version).then_some("page")] { (other) }
            }
        }
        pre #schema .card.diff { @for line in &view.lines {
            @if line.starts_with('+') { ins.good { (line) } } @else if line.starts_with('-') { del.bad { (line) } } @else { span { (line) } }
        } }
        @for it in &schema.references {
            p { "Uses " a href={ (subject_path(&it.subject)) "?version=" (it.version) } { bdi { (it.subject) } ", version " (it.version) } }
        }
    };
    Page::new(format!("Schemas of {subject}"), body)
}

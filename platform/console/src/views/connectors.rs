//! The connectors of Kauri Connect with their states, lags and errors, and the actions that pause, resume and restart one.
//!
//! Invariant: Connect has no users, so no request reaches a worker before the cluster has said that the user has
//! Describe on it, or Alter for a change. What no current worker reports is shown as unknown.

use std::time::Duration;

use axum::{Json, extract::Path, http::StatusCode};
use futures_util::{StreamExt, stream};
use kauri_client::admin::Operation;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use super::{CHANGE_TIMEOUT, ITEMS_PER_OFFSET, done};
use crate::{
    connect::{Connector, Report, Survey, Task, TopicLag, WORKER_TIMEOUT},
    format::{UNKNOWN, count, cut, encoded, known, latency, number, sentence, span},
    html::{Page, Tone, badge, empty, search, table, tiles, topic_path, verdict, with_code},
    problem::Problem,
    visit::{ListQuery, Missing, Paged, Reply, Visit},
};

/// How many sinks are measured at once.
const MEASURING_MAX: usize = 8;
/// How much of an error the list shows.
const EXCERPT_CHARACTERS_MAX: usize = 140;

#[derive(Serialize)]
struct Connectors {
    /// `None` if no worker is set, or if none has named a connector and some did not report.
    connectors: Option<Paged<Summary>>,
    needs_password: bool,
    missing: Missing,
}

#[derive(Serialize)]
struct Summary {
    group: String,
    #[serde(flatten)]
    connector: Connector,
    state: State,
    /// The offsets that a sink has not committed, in all and by topic.
    lag: Option<i64>,
    topics: Option<Vec<TopicLag>>,
    /// The age of the oldest change that a source has not read.
    lag_ms: Option<u64>,
    /// Why there is neither.
    lag_unknown: Option<String>,
}

/// Worst first. A connector has the worst state of its tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
enum State {
    Failed,
    Retrying,
    Unknown,
    Unassigned,
    Warning,
    Running,
    Paused,
    Stopped,
}

impl State {
    fn of(report: &Report) -> Self {
        let worst = report.connector.tasks.iter().map(Self::of_task).min();
        if report.is_current { worst.unwrap_or(Self::Stopped) } else { Self::Unknown }
    }

    fn of_task(task: &Task) -> Self {
        match task.state.as_str() {
            "FAILED" => Self::Failed,
            "RUNNING" if task.error.is_some() => Self::Retrying,
            "RUNNING" if !task.warnings.is_empty() => Self::Warning,
            "RUNNING" => Self::Running,
            "UNASSIGNED" => Self::Unassigned,
            "PAUSED" => Self::Paused,
            _ => Self::Unknown,
        }
    }

    fn verdict(self) -> (Tone, &'static str) {
        match self {
            Self::Failed => (Tone::Bad, "A task has failed. Repair the cause below; it then restarts by itself."),
            Self::Retrying => (Tone::Warning, "A task retries after an error, and moves no records meanwhile."),
            Self::Unknown => {
                (Tone::Warning, "The state is not known: the worker is starting, or does not reach its cluster.")
            }
            Self::Unassigned => {
                (Tone::Warning, "A task has not started yet. If that lasts, check that its worker runs.")
            }
            Self::Warning => (Tone::Warning, "The connector runs, but records may be missing. Read its warnings."),
            Self::Running => (Tone::Good, "The connector runs without errors or warnings."),
            Self::Paused => (Tone::Plain, "The connector is paused, and moves no records until you resume it."),
            Self::Stopped => (Tone::Plain, "The connector is stopped, and has no tasks until you resume it."),
        }
    }

    fn badge(self) -> Markup {
        badge(self.verdict().0, &format!("{self:?}"))
    }
}

impl Summary {
    async fn measure(group: String, report: Report, deadline: Instant) -> Self {
        let (state, Report { connector, worker, is_current, is_local }) = (State::of(&report), report);
        let lag_ms = connector.tasks.first().and_then(|task| task.lag_ms).filter(|_| is_current);
        let topics = if !is_current {
            Err("no worker has a current status".to_owned())
        } else if connector.direction == "sink" {
            let measured = timeout_at(deadline, worker.lag(&connector.name)).await;
            let late = |_| "the worker did not measure it in time".to_owned();
            measured.map_err(late).and_then(|topics| topics.map(Some).map_err(|problem| problem.message))
        } else if lag_ms.is_some() {
            Ok(None)
        } else if !is_local && matches!(state, State::Running | State::Warning) {
            Err("the source's worker does not respond, or is not in the setting console_connect".to_owned())
        } else {
            Err("a source measures it only while it follows the log of a database, without a snapshot or an error"
                .to_owned())
        };
        let (topics, lag_unknown) = topics.map_or_else(|reason| (None, Some(reason)), |topics| (topics, None));
        let lag = topics.as_ref().map(|topics| topics.iter().map(|it| it.lag).fold(0, i64::saturating_add));
        Self { group, connector, state, lag, topics, lag_ms, lag_unknown }
    }

    /// The worker looks up the start and the end of each partition.
    fn items(&self) -> usize {
        self.topics.iter().flatten().map(|it| 2 * ITEMS_PER_OFFSET * it.partitions).sum()
    }

    fn path(&self) -> String {
        format!("/connectors/{}/{}", encoded(&self.group), encoded(&self.connector.name))
    }

    fn lag_text(&self) -> String {
        match self.lag_ms {
            Some(lag @ ..60_000) => latency(lag as f64),
            Some(lag) => span(Duration::from_millis(lag)),
            None => known(self.lag, |lag| count(lag, "offset")),
        }
    }
}

pub(super) async fn show_all(visit: Visit) -> Reply {
    let query = visit.query::<ListQuery>()?;
    let Survey { reports, needs_password, missing } = survey(&visit, Operation::Describe).await?;
    let is_known = !reports.is_empty() || missing.is_empty() && !visit.console.setup.connect.is_empty();
    let mut reports = Vec::from_iter(reports.into_iter().filter(|((_, name), _)| query.matches(name)));
    reports.sort_by_key(|(_, report)| State::of(report));
    let (shown, deadline) = (query.page_of(reports), Instant::now() + WORKER_TIMEOUT);
    let measured = stream::iter(shown.items).map(|((group, _), report)| Summary::measure(group, report, deadline));
    let summaries: Vec<Summary> = measured.buffered(MEASURING_MAX).collect().await;
    let items = summaries.iter().map(Summary::items).sum();
    let view =
        Connectors { connectors: is_known.then(|| query.paged(shown.total, summaries)), needs_password, missing };
    visit.show(&view, |view, visit| list_page(view, visit, &query.filter).live(items))
}

pub(super) async fn show(visit: Visit, Path(key): Path<(String, String)>) -> Reply {
    let survey = survey(&visit, Operation::Describe).await?;
    // The list says how to go on, and a link to a connector still leads there after the login.
    let asks_for_password = survey.needs_password && !survey.reports.contains_key(&key) && !visit.is_api();
    if asks_for_password || visit.console.setup.connect.is_empty() {
        let view = Connectors { connectors: None, needs_password: survey.needs_password, missing: survey.missing };
        return visit.show(&view, |view, visit| list_page(view, visit, ""));
    }
    let (report, may_change) = (find(survey, &key)?, visit.may(Operation::Alter).await?);
    let view = Summary::measure(key.0, report, Instant::now() + WORKER_TIMEOUT).await;
    visit.show(&view, |view, _| page(view, may_change).live(view.items()))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Change {
    action: String,
}

pub(super) async fn change(visit: Visit, Path(key): Path<(String, String)>, Json(body): Json<Change>) -> Reply {
    let Report { connector, worker, .. } = find(survey(&visit, Operation::Alter).await?, &key)?;
    let (method, effect) = match body.action.as_str() {
        "pause" => ("PUT", "pausing"),
        "resume" => ("PUT", "resuming"),
        "restart" if connector.target == "RUNNING" => ("POST", "restarting"),
        "restart" => return Err(Problem::new(StatusCode::CONFLICT, "the connector does not run; resume it instead")),
        _ => return Err(Problem::bad("action must be pause, resume or restart")),
    };
    let changed = worker.change(method, &connector.name, &body.action, CHANGE_TIMEOUT).await;
    changed.map_err(|it| Problem::new(it.status, format!("{}; the change may still happen", it.message)))?;
    done(&format!("The connector {} is {effect}.", connector.name))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Login {
    password: String,
}

pub(super) async fn log_in(visit: Visit, Json(login): Json<Login>) -> Reply {
    visit.require(Operation::Describe).await?;
    match visit.session()?.connect.log_in(&visit.console.setup.connect, &login.password).await {
        0 => Err(Problem::new(StatusCode::FORBIDDEN, "no worker that asks for a password has accepted this one")),
        workers => done(&format!("The password was accepted by {}.", count(workers, "worker"))),
    }
}

async fn survey(visit: &Visit, needed: Operation) -> Result<Survey, Problem> {
    visit.require(needed).await?;
    Ok(visit.session()?.connect.survey(&visit.console.setup.connect).await)
}

fn find(mut survey: Survey, key @ (group, name): &(String, String)) -> Result<Report, Problem> {
    survey.reports.remove(key).ok_or_else(|| {
        if survey.missing.is_empty() || survey.reports.iter().any(|(key, it)| key.0 == *group && it.is_current) {
            return Problem::new(StatusCode::NOT_FOUND, format!("the group {group} has no connector {name}"));
        }
        Problem::new(StatusCode::BAD_GATEWAY, format!("the state of {name} is not known. {}", survey.missing.text()))
    })
}

fn list_page(view: &Connectors, visit: &Visit, filter: &str) -> Page {
    let (setup, advice) = (&visit.console.setup, |text| html! { p { (with_code(text)) } });
    let body = html! {
        header.title { h1 { "Connectors" } (search("Connector name", filter, &html! {})) }
        (view.missing.html())
        @if view.needs_password {
            form #connect-login .card.stack method="post" data-api="POST /api/connect/session" data-then="" {
                h2 { "Log in to Connect" }
                p.muted {
                    (with_code("Type the password of the workers' `--password-file`. The console keeps it until this session ends."))
                    @if setup.security.is_none() { " Security is off, so everybody who opens this console shares the session." }
                }
                div.fields {
                    label { "Password of Connect" input name="password" type="password" required autocomplete="off"; }
                    button.primary { "Log in" }
                }
                output {}
            }
        }
        @match &view.connectors {
            None if setup.connect.is_empty() => (empty("No worker of Connect is set", &advice(
                "Run `kauri-connect`, and give its address in the node's setting `console_connect`, or with `kauri dev --connect URL`."
            ))),
            None if view.needs_password => {},
            None => (empty("The connectors cannot be listed", &advice("Check that the workers run. This page keeps trying."))),
            Some(all) if all.total == 0 => (empty(
                if filter.is_empty() { "No connectors yet" } else { "No connector has this in its name" },
                &advice("Create one with `curl WORKER/connectors --json @FILE`."),
            )),
            Some(all) => {
                (table("Connectors", &["Connector", "Group", "Class", "State", ">Tasks", ">Lag", "Error or warning"], &html! {
                    @for it in &all.items { (row(it)) }
                }))
                (all.pager(visit))
            }
        }
    };
    Page::new("Connectors", body)
}

fn row(it: &Summary) -> Markup {
    let Connector { name, class, tasks, .. } = &it.connector;
    let mut messages = tasks.iter().flat_map(|task| &task.error).chain(tasks.iter().flat_map(|task| &task.warnings));
    html! {
        tr {
            th.wrap scope="row" { a href=(it.path()) { (name) } }
            td.wrap { bdi { (it.group) } }
            // Java's names begin with a long package.
            td { (class.as_deref().and_then(|class| class.rsplit('.').next()).unwrap_or(UNKNOWN)) }
            td data-flash { (it.state.badge()) }
            td.n { (number(tasks.len())) }
            td.n title=[it.lag_unknown.as_deref().map(sentence)] { b { (it.lag_text()) } }
            td.wrap { @if let Some(first) = messages.next() { (cut(first, EXCERPT_CHARACTERS_MAX).replace('\n', " · ")) } }
        }
    }
}

fn page(it: &Summary, may_change: bool) -> Page {
    let (Connector { name, direction, class, target, dead_letter_topic, tasks }, (tone, text)) =
        (&it.connector, it.state.verdict());
    let button = |label: &str, question: Option<&str>| {
        let action = label.to_lowercase();
        html! {
            form.inline id={ "connector-" (action) } data-fixed method="post" data-api={ "POST /api" (it.path()) }
                data-body=(serde_json::json!({ "action": action })) data-confirm=[question] {
                button { (label) }
                output {}
            }
        }
    };
    let body = html! {
        header.title {
            h1 { a.muted href="/connectors" { "Connectors" } span.muted { " / " } (name) }
            @if let Some(class) = class { (badge(Tone::Plain, class)) }
            (it.state.badge())
            @if may_change { div #actions {
                @if target == "RUNNING" {
                    (button("Pause", Some("Pause the connector? Meanwhile retention can delete what it has not read, and a database may keep its log for it.")))
                    (button("Restart", Some("Restart all tasks? Some warnings end with a restart, so read them first.")))
                } @else { (button("Resume", None)) }
            } }
        }
        (verdict(tone, &html! { (text) }))
        div #findings { @for task in tasks.iter().filter(|task| task.error.is_some() || !task.warnings.is_empty()) {
            article class={ "card finding " (State::of_task(task).verdict().0.class()) } {
                h2 { "Task " (task.id) }
                dl {
                    @for line in task.error.iter().flat_map(|error| error.lines()) { dt { "Error" } dd { (line) } }
                    @for warning in &task.warnings { dt { "Warning" } dd { (warning) } }
                }
            }
        } }
        (tiles(&[("Lag", it.lag_text()), ("Type", direction.clone()), ("Tasks", number(tasks.len())), ("Group", it.group.clone())]))
        div.notes {
            @if let Some(reason) = &it.lag_unknown { p.note { "The lag is not known: " (reason) "." } }
            @if let Some(topic) = dead_letter_topic {
                p.note { "Rejected records do not count as errors. They go to " a href={ (topic_path(topic)) "/records" } { (topic) } "." }
            }
        }
        section #tasks { @if !tasks.is_empty() && it.state != State::Unknown {
            h2 { "Tasks" }
            (table("Tasks", &["Task", "State", "Worker", "Progress"], &html! { @for task in tasks {
                tr {
                    th scope="row" { (task.id) }
                    td data-flash { (State::of_task(task).badge()) }
                    td.wrap { bdi { (task.worker.as_deref().unwrap_or("none")) } }
                    td.wrap {
                        @if let Some(progress) = &task.progress { p { (progress) } }
                        @for note in &task.notes { p { "Note: " (note) } }
                        @if let Some(result) = &task.verification { p { "Comparison with the source: " (result) } }
                    }
                }
            } }))
        } }
        section #topics { @if let Some(topics) = it.topics.as_ref().filter(|topics| !topics.is_empty()) {
            h2 { "Topics" }
            (table("Topics", &["Topic", ">Partitions", ">Lag"], &html! { @for it in topics {
                tr {
                    th.wrap scope="row" { a href={ (topic_path(&it.topic)) "/consumers" } { (it.topic) } }
                    td.n { (number(it.partitions)) }
                    td.n { b { (number(it.lag)) } }
                }
            } }))
            p.muted { "The marker of a transaction takes an offset too, so a sink that has caught up can keep a lag of 1 in each partition." }
        } }
    };
    Page::new(format!("Connector {name}"), body)
}

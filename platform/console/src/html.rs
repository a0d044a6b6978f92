//! The frame around every page, and the components that pages share.
//!
//! Invariant: all text passes through maud, which escapes it. Pages contain no script and no style of their own.

use std::time::Duration;

use axum::response::Html;
use kauri_protocol::messages::describe_replicas::METADATA_TOPIC;
use maud::{DOCTYPE, Markup, html};

use crate::{
    Finding, TopicPartition,
    format::{count, encoded, number, sentence},
    views::switches,
    visit::{Visit, page_with},
};

const SECTIONS: [(&str, &str); 8] = [
    ("/", "Cluster"),
    ("/topics", "Topics"),
    ("/groups", "Consumer groups"),
    ("/transactions", "Transactions"),
    ("/connectors", "Connectors"),
    ("/schemas", "Schemas"),
    ("/raft", "Raft"),
    ("/access", "Access"),
];
const REFRESH: Duration = Duration::from_secs(2);
/// The pause for each partition or replica that a refresh reads. It keeps the cost of an open page below 2 % of a
/// core however large the cluster is, which `tests/soak console-speed` checks.
const PAUSE_PER_ITEM: Duration = Duration::from_micros(800);
/// How many partitions a list names.
const NAMED_MAX: usize = 12;

pub(crate) struct Page {
    title: String,
    body: Markup,
    refresh: Option<Duration>,
}

impl Page {
    pub(crate) fn new(title: impl Into<String>, body: Markup) -> Self {
        Self { title: title.into(), body, refresh: None }
    }

    /// Makes the page refresh itself. `items` is how many partitions and replicas its view had to read.
    pub(crate) fn live(self, items: usize) -> Self {
        self.every(REFRESH.max(PAUSE_PER_ITEM.saturating_mul(items.try_into().unwrap_or(u32::MAX))))
    }

    pub(crate) fn every(self, pause: Duration) -> Self {
        Self { refresh: Some(pause), ..self }
    }

    pub(crate) fn render(self, visit: &Visit) -> Html<String> {
        let is_current = |path: &str| if path == "/" { visit.path == path } else { visit.path.starts_with(path) };
        let json = visit.link(&[]);
        let json = if visit.path == "/" { "/api/cluster".to_owned() } else { format!("/api{json}") };
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.title) " · Kauri" }
                    link rel="icon" href="/assets/icon.svg";
                    link rel="stylesheet" href="/assets/console.css";
                    script src="/assets/console.js" {}
                }
                body {
                    a.skip href="#main" { "Skip to the content" }
                    header.top {
                        a.brand href="/" { img src="/assets/icon.svg" alt="" width="24" height="24"; "Kauri" }
                        @if visit.session.is_some() {
                            nav aria-label="Sections" {
                                @for (path, name) in SECTIONS {
                                    a href=(path) aria-current=[is_current(path).then_some("page")] { (name) }
                                }
                            }
                        }
                        div.tools {
                            @if self.refresh.is_some() { button #pause type="button" title="Pause or resume the updates" { "Live" } }
                            button #theme type="button" aria-label="Switch between light and dark" title="Light or dark" { "◐" }
                            @if let Some(session) = visit.session.as_ref().filter(|_| visit.console.setup.security.is_some()) {
                                form method="post" data-api="DELETE /api/session" data-then="/" {
                                    button { "Log out " (session.user.as_deref().unwrap_or_default()) }
                                }
                            }
                        }
                    }
                    p #offline role="alert" hidden { "The console does not respond, so this page may be out of date. It keeps trying." }
                    div #live data-refresh=[self.refresh.map(|pause| pause.as_millis())] {
                        (switches(visit))
                        main #main tabindex="-1" { (self.body) }
                        footer {
                            "Kauri " (env!("CARGO_PKG_VERSION"))
                            @if let Some(pause) = self.refresh { " · updated every " (pause.as_secs()) " s" }
                            @if visit.session.is_some() { " · " a href=(json) { "This view as JSON" } }
                        }
                    }
                    output #toast {}
                }
            }
        };
        Html(page.into_string())
    }
}

/// How good a state is. A colour never stands alone: the text says the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    Good,
    Plain,
    Warning,
    Bad,
}

impl Tone {
    pub(crate) fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Plain => "plain",
            Self::Warning => "warning",
            Self::Bad => "bad",
        }
    }
}

pub(crate) fn badge(tone: Tone, text: &str) -> Markup {
    html! { span class={ "badge " (tone.class()) } { (text) } }
}

/// The one sentence that sums a page up.
pub(crate) fn verdict(tone: Tone, text: &Markup) -> Markup {
    html! { p #verdict class={ "verdict " (tone.class()) } { span { (text) } } }
}

pub(crate) fn tiles(tiles: &[(&str, String)]) -> Markup {
    html! { dl.tiles { @for (name, value) in tiles { div.card { dt { (name) } dd { (value) } } } } }
}

/// A table in a card. A heading that begins with `>` is that of a column of numbers.
pub(crate) fn table(name: &str, headings: &[&str], rows: &Markup) -> Markup {
    html! {
        div.card.scroll tabindex="0" role="region" aria-label=(name) {
            table {
                thead { tr { @for heading in headings {
                    th.n[heading.starts_with('>')] scope="col" { (heading.trim_start_matches('>')) }
                } } }
                tbody { (rows) }
            }
        }
    }
}

/// Stands in for a list without items, and says what to do.
pub(crate) fn empty(title: &str, advice: &Markup) -> Markup {
    html! { div.card.empty { @if !title.is_empty() { h2 { (title) } } (advice) } }
}

pub(crate) fn search(label: &str, filter: &str, more: &Markup) -> Markup {
    html! {
        form.search role="search" {
            input type="search" name="filter" value=(filter) placeholder=(label) aria-label=(label);
            (more)
            button { "Filter" }
        }
    }
}

pub(crate) fn topic_path(topic: &str) -> String {
    format!("/topics/{}", encoded(topic))
}

pub(crate) fn partition_link(topic: &str, partition: i32) -> Markup {
    let page = page_with(&topic_path(topic), partition.unsigned_abs() as usize);
    html! {
        @if topic == METADATA_TOPIC { a href="/raft" { "cluster metadata" } }
        @else { a href={ (page) "#partition-" (partition) } { (topic) "-" (partition) } }
    }
}

pub(crate) fn partition_links(partitions: &[TopicPartition]) -> Markup {
    let of_kind = |is_internal| partitions.iter().filter(move |it| it.topic.starts_with("__") == is_internal);
    html! {
        span.links {
            @for it in of_kind(false).chain(of_kind(true)).take(NAMED_MAX) { (partition_link(&it.topic, it.partition)) " " }
            @if partitions.len() > NAMED_MAX { span.muted { "and " (number(partitions.len() - NAMED_MAX)) " more" } }
        }
    }
}

pub(crate) fn findings(findings: &[Finding]) -> Markup {
    html! {
        div #findings {
            @for finding in findings {
                @let tone = if finding.stops { Tone::Bad } else { Tone::Warning };
                article class={ "card finding " (tone.class()) } {
                    h2 {
                        @match &finding.partitions[..] {
                            [] => "The cluster needs attention",
                            [only] if only.topic == METADATA_TOPIC => {
                                "The cluster metadata " @if finding.stops { "cannot be changed" } @else { "needs attention" }
                            }
                            all if finding.stops => { (count(all.len(), "partition")) " cannot be written" }
                            all => { "Check " (count(all.len(), "partition")) }
                        }
                        " " (badge(tone, finding.cause))
                    }
                    dl {
                        dt { "Why" } dd { (sentence(&finding.why)) }
                        dt { "Next step" } dd { (with_code(&sentence(finding.advice))) }
                        @if !finding.partitions.is_empty() { dt { "Affects" } dd { (partition_links(&finding.partitions)) } }
                    }
                }
            }
        }
    }
}

/// Text with commands between backquotes.
pub(crate) fn with_code(text: &str) -> Markup {
    html! { @for (index, part) in text.split('`').enumerate() { @if index % 2 == 1 { code { (part) } } @else { (part) } } }
}

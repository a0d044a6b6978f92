//! The records of a topic: the newest, or from an offset, a time or a cursor, with a filter.

use axum::extract::Path;
use kauri_client::Error;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};

use super::{
    payload::Payload,
    produce,
    reading::{Cursor, Origin, Record, Request, read},
    topic::heading,
};
use crate::{
    format::{count, number, parse_time, time},
    html::{Page, empty, topic_path, with_code},
    problem::Problem,
    visit::{Missing, Reply, Visit},
};

/// How many partitions one request reads. It bounds the work, and the length of a cursor.
const PARTITIONS_MAX: usize = 256;
const LIMIT: usize = 50;
const LIMIT_MAX: usize = 1000;
/// How much of each key and value is shown in a list, on a record's own page, and by the API at most.
const LIST_BYTES: usize = 4 << 10;
const RECORD_BYTES: usize = 1 << 20;
const API_BYTES_MAX: usize = 8 << 20;
/// The keys, values and headers of one response. HTML takes up to six times their size, and JSON twice.
const PAGE_BYTES_MAX: usize = 1 << 20;
const API_PAGE_BYTES_MAX: usize = 4 << 20;
/// The nodes of all JSON trees on a page. Two bytes of JSON can make a hundred of HTML.
const PAGE_NODES_MAX: usize = 30_000;
/// Reading an offset costs about as much as reading this part of a partition's state.
const OFFSETS_PER_ITEM: i64 = 4;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Options {
    partition: Option<i32>,
    from: Option<StartPosition>,
    offset: Option<i64>,
    time: Option<String>,
    before: Option<String>,
    after: Option<String>,
    filter: String,
    limit: Option<usize>,
    max_bytes: Option<usize>,
    uncommitted: bool,
    raw: bool,
    follow: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum StartPosition {
    Newest,
    Earliest,
    Offset,
    Time,
}

#[derive(Serialize)]
struct Records {
    topic: String,
    /// Oldest first.
    records: Vec<Record>,
    /// How many offsets the page covers.
    searched: i64,
    /// Cursors for the parameters of the same names.
    before: String,
    after: String,
    has_older: bool,
    has_newer: bool,
    missing: Missing,
}

pub(super) async fn show(visit: Visit, Path(topic): Path<String>) -> Reply {
    let (client, options, mut missing) = (visit.session()?.client()?, visit.query::<Options>()?, Missing::default());
    let description = client.admin().describe_topic(&topic).await?;
    let all = description.partitions.len();
    let partitions: Vec<i32> = match options.partition {
        Some(partition) if description.partitions.contains_key(&partition) => vec![partition],
        Some(partition) => {
            return Err(Error::NoPartition { topic: description.name, partition, partitions: all }.into());
        }
        None => description.partitions.into_keys().take(PARTITIONS_MAX).collect(),
    };
    if options.partition.is_none() && all > PARTITIONS_MAX {
        missing.add(format!(
            "Only the first {PARTITIONS_MAX} of {} partitions are read: name a partition to see another",
            number(all)
        ));
    }
    let (bytes, bytes_max) = if visit.is_api() { (RECORD_BYTES, API_BYTES_MAX) } else { (LIST_BYTES, RECORD_BYTES) };
    let topic_id = description.id.to_string();
    let request = Request {
        topic: description.name,
        origin: options.origin(&partitions, &topic_id, &mut missing)?,
        partitions,
        filter: options.filter.clone(),
        limit: options.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX),
        bytes_max: options.max_bytes.unwrap_or(bytes).min(bytes_max),
        page_bytes_max: if visit.is_api() { API_PAGE_BYTES_MAX } else { PAGE_BYTES_MAX },
        uncommitted: options.uncommitted,
        registry: visit.session()?.registry().filter(|_| !options.raw),
    };
    let found = read(&client, &request, &mut missing).await?;
    let cursor = |side: fn(&std::ops::Range<i64>) -> i64| {
        let positions = found.covered.iter().map(|(partition, range)| format!(".{partition}-{}", side(range)));
        format!("{topic_id}{}", positions.collect::<String>())
    };
    let view = Records {
        topic,
        searched: found.covered.values().map(|range| range.end - range.start).sum(),
        before: cursor(|range| range.start),
        after: cursor(|range| range.end),
        has_older: found.has_older,
        has_newer: found.has_newer,
        records: found.records,
        missing,
    };
    // The metadata is read three times, and each partition up to twice the limit.
    let offsets = view.searched.max((2 * request.limit * request.partitions.len()) as i64);
    let items = 3 * all + (offsets / OFFSETS_PER_ITEM) as usize;
    let is_backwards = matches!(request.origin, Origin::Before(_));
    visit.show(&view, |view, visit| {
        let page = page(view, visit, &options, is_backwards);
        if options.follow { page.live(items) } else { page }
    })
}

impl Options {
    fn start_position(&self) -> StartPosition {
        let implied = self.offset.map(|_| StartPosition::Offset).or(self.time.as_ref().map(|_| StartPosition::Time));
        self.from.or(implied).unwrap_or(StartPosition::Newest)
    }

    fn origin(&self, partitions: &[i32], topic_id: &str, missing: &mut Missing) -> Result<Origin, Problem> {
        Ok(match (&self.before, &self.after, self.start_position(), self.offset, &self.time) {
            (Some(cursor), ..) => Origin::Before(parse_cursor(cursor, topic_id, missing)?),
            (_, Some(cursor), ..) => Origin::After(parse_cursor(cursor, topic_id, missing)?),
            (_, _, StartPosition::Newest, ..) => Origin::Before(Cursor::new()),
            (_, _, StartPosition::Earliest, ..) => Origin::After(Cursor::new()),
            (_, _, StartPosition::Offset, Some(offset), _) => {
                Origin::After(partitions.iter().map(|it| (*it, offset)).collect())
            }
            (_, _, StartPosition::Time, _, Some(time)) => Origin::Time(parse_time(time)?),
            (_, _, StartPosition::Offset | StartPosition::Time, ..) => {
                return Err(Problem::bad("give the offset or the time to read from"));
            }
        })
    }
}

/// A cursor is the id of its topic, followed by `.partition-offset` for each partition.
fn parse_cursor(text: &str, topic_id: &str, missing: &mut Missing) -> Result<Cursor, Problem> {
    let position = |text: &str| {
        text.split_once('-').and_then(|(partition, offset)| partition.parse().ok().zip(offset.parse().ok()))
    };
    let mut parts = text.split('.');
    let id = parts.next().filter(|id| id.len() == topic_id.len());
    match id.zip(parts.map(position).collect::<Option<Cursor>>()) {
        None => Err(Problem::bad("malformed cursor: use one from a response")),
        Some((id, cursor)) if id == topic_id => Ok(cursor),
        Some(_) => {
            missing.add("The cursor belongs to a deleted topic or to another one, so reading starts over".to_owned());
            Ok(Cursor::new())
        }
    }
}

fn page(view: &Records, visit: &Visit, options: &Options, is_backwards: bool) -> Page {
    let mut records: Vec<&Record> = view.records.iter().collect();
    if is_backwards {
        records.reverse();
    }
    let turn = |before: &str, after: &str| visit.link(&[("before", before), ("after", after), ("follow", "")]);
    let newest =
        visit.link(&[("before", ""), ("after", ""), ("from", ""), ("offset", ""), ("time", ""), ("follow", "true")]);
    let mut nodes_left = PAGE_NODES_MAX;
    let body = html! {
        (heading(&view.topic, "Records"))
        (form(options))
        details #write .card.action { summary { "Write a record" } (produce::form(&view.topic)) }
        (view.missing.html())
        div #position .pager {
            span.muted {
                (count(records.len(), "record")) @if is_backwards { ", newest first" } @else { ", oldest first" }
                @if !options.filter.is_empty() { ", found in " (count(view.searched, "offset")) }
            }
            @if options.follow { a.button href=(visit.link(&[("follow", "")])) { "Stop following" } } @else {
                a.button href=(newest) { "Follow" }
                @if view.has_newer { a.button href=(turn("", &view.after)) { "Newer" } }
            }
            @if view.has_older { a.button href=(turn(&view.before, "")) { "Older" } }
        }
        @if records.is_empty() {
            (empty("No records here", &html! { p {
                @if view.has_older || view.has_newer { "Go on with Older or Newer, or change the filter." }
                @else if !options.filter.is_empty() { "No key, value or header contains this text. Upper and lower case differ." }
                @else { (with_code(&format!("Write one above, or run `echo hello | kauri produce {}`.", view.topic))) }
                @if !options.uncommitted { " Records of open and aborted transactions are left out." }
            } }))
        } @else {
            div #records .card.records {
                div.head aria-hidden="true" { span { "Time (UTC)" } span.n { "Partition" } span.n { "Offset" } span { "Key" } span { "Value" } }
                @for record in &records { (row(&view.topic, record, records.len() == 1, options.uncommitted, &mut nodes_left)) }
            }
        }
    };
    Page::new(format!("Records of {}", view.topic), body)
}

fn form(options: &Options) -> Markup {
    let origins = [
        (StartPosition::Newest, "newest", "the newest"),
        (StartPosition::Earliest, "earliest", "the first record"),
        (StartPosition::Offset, "offset", "an offset"),
        (StartPosition::Time, "time", "a time"),
    ];
    html! {
        form #browse .fields role="search" {
            label { "From" select name="from" { @for (from, value, text) in origins {
                option value=(value) selected[from == options.start_position()] { (text) }
            } } }
            label.if-offset { "Offset" input name="offset" type="number" min="0" value=[options.offset]; }
            label.if-time { "Time (UTC)" input name="time" type="datetime-local" step="1" value=[&options.time]; }
            label { "Partition" input name="partition" type="number" min="0" placeholder="all" value=[options.partition]; }
            label.wide { "Filter" input name="filter" type="search" placeholder="Text in a key, value or header" value=(options.filter); }
            label.check { input type="checkbox" name="uncommitted" value="true" checked[options.uncommitted]; "Uncommitted" }
            label.check title="Do not decode records that have a schema" { input type="checkbox" name="raw" value="true" checked[options.raw]; "Raw" }
            @if options.follow { input type="hidden" name="follow" value="true"; }
            button.primary { "Show" }
        }
    }
}

fn row(topic: &str, record: &Record, is_open: bool, uncommitted: bool, nodes_left: &mut usize) -> Markup {
    let Record { partition, offset, key, value, headers, .. } = record;
    let (key, value) = (key.as_ref(), value.as_ref());
    let address = format!(
        "{}/records?partition={partition}&offset={offset}&limit=1&max_bytes={RECORD_BYTES}&uncommitted={uncommitted}",
        topic_path(topic)
    );
    html! {
        details id={ "record-" (partition) "-" (offset) } open[is_open] data-fixed {
            summary {
                span.muted { (time(record.timestamp)) }
                span.n { (partition) }
                span.n { (number(offset)) }
                span { (Payload::preview(key)) }
                span { (Payload::preview(value)) }
            }
            dl {
                dt { "Key" } dd { (Payload::html(key, nodes_left)) }
                dt { "Value" } dd { (Payload::html(value, nodes_left)) }
                @for header in headers { dt { "Header " bdi.key { (header.key) } } dd { (Payload::html(header.value.as_ref(), nodes_left)) } }
                @if record.header_count > headers.len() { dt {} dd.muted { "and " (count(record.header_count - headers.len(), "more header")) } }
                dt {} dd { a href=(address) { "Open this record" @if key.into_iter().chain(value).any(Payload::is_truncated) { ", with up to 1 MiB" } } }
            }
        }
    }
}

//! `elasticsearch-sink`: keeps documents in Elasticsearch or OpenSearch, through `_bulk`.
//!
//! Invariant: every action has the topic's generation and the record's offset as its version, so a repeated or late write changes
//! nothing. The server remembers the version of a deleted document only for `index.gc_deletes`, 60 s by default.

mod reader;
mod receipt;
mod search;

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use reqwest::{
    Client, Method, StatusCode, Url,
    header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap},
};
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use self::{
    reader::IndexReader,
    receipt::{Receipt, Witness},
    search::{Content, Scroll},
};
use super::web::{self, Response};
use crate::{
    Change, Class, Error, Partition, Record, Rejected, Result, Review, Role, Setting, Settings, Sink, TableReader,
    Value, Written,
};

/// A longer id makes the server refuse the whole request.
const ID_BYTES_MAX: usize = 512;

/// The status of an action whose version is lower than the document's.
const CONFLICT: u16 = 409;
/// The default of `index.gc_deletes`.
const DELETES_KEPT: Duration = Duration::from_secs(60);
/// The server reads its clock only a few times a second.
const CLOCK_MARGIN: Duration = Duration::from_secs(1);
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Errors with the status 400 that are not the record's fault.
const INDEX_ERRORS: [&str; 3] = ["index_closed_exception", "invalid_index_name_exception", "validation_exception"];

pub(super) struct ElasticsearchSink {
    client: Client,
    url: Url,
    ignores_keys: bool,
    skips_truncations: bool,
    /// What the last write of each partition has done, until its review.
    writes: BTreeMap<Partition, Vec<Item>>,
    truncations: BTreeMap<Partition, Truncation>,
}

struct Truncation {
    offset: i64,
    step: TruncationStep,
}

enum TruncationStep {
    /// These documents are about to be deleted.
    Listed(Scroll),
    /// The server still remembers the versions of the deleted documents.
    Deleted { forgotten_at: Instant },
}

#[derive(Deserialize)]
struct Bulk {
    /// Each has one entry, named after the action.
    items: Vec<BTreeMap<String, Item>>,
}

#[derive(Deserialize)]
struct Item {
    status: u16,
    #[serde(default)]
    error: serde_json::Value,
    #[serde(default, rename = "_index")]
    index: String,
    #[serde(default, rename = "_id")]
    id: String,
    #[serde(default, rename = "_version")]
    version: u64,
    #[serde(default)]
    result: String,
    #[serde(skip)]
    is_delete: bool,
}

impl Sink for ElasticsearchSink {
    const CLASS: Class = Class {
        name: "elasticsearch-sink",
        description: "Writes each value as a document into the index that has the topic's name in lower case. The id is \
            the key or its only field, or `<topic>-<partition>-<offset>` without one. A tombstone deletes its document. The offset is the \
            document's version, so a key must stay in one partition of one topic. It is tested with OpenSearch; \
            Elasticsearch documents the same API, and was not run.",
        settings: &[
            Setting::url("url", "The server, such as `https://search:9200`.").required(),
            Setting::text("user", "The user for basic authentication."),
            Setting::secret("password", "The user's password."),
            Setting::secret("api.key", "An encoded API key, instead of a user."),
            Setting::boolean("key.ignore", "Makes each record a document of its own, as logs need.").default("false"),
            Setting::boolean(
                "truncate.enabled",
                "With `true`, the truncation of a table deletes all documents of its index, whoever has written them. \
                 With `false` it is skipped. By default it is rejected.",
            ),
            web::TIMEOUT,
        ],
        defaults: &[("key.converter", "string")],
    };

    fn role(settings: &Settings) -> Role {
        if settings.boolean("key.ignore") {
            return Role::Archive;
        }
        Role::Copy { applies_truncations: settings.optional("truncate.enabled") == Some("true") }
    }

    async fn check(settings: &Settings) -> Result<()> {
        let sink = Self::open(settings).await?;
        let mut response = Response::of(sink.client.get(sink.url), 0).await?;
        // A quote would let whoever validates read any address that the worker reaches.
        response.body.clear();
        let credential = if settings.optional("api.key").is_some() { "api.key" } else { "password" };
        match response.status {
            StatusCode::UNAUTHORIZED => Err(Error::setting(credential, response.describe())),
            // A user that may write need not be allowed to read the server's version.
            StatusCode::OK | StatusCode::FORBIDDEN => Ok(()),
            _ => Err(response.error()),
        }
    }

    async fn open(settings: &Settings) -> Result<Self> {
        let authorization = match ["user", "password", "api.key"].map(|name| settings.optional(name)) {
            [None, None, None] => None,
            [None, None, Some(key)] => Some(web::secret_header("api.key", &format!("ApiKey {key}"))?),
            [Some(user), Some(password), None] => {
                let encoded = BASE64_STANDARD.encode(format!("{user}:{password}"));
                Some(web::secret_header("password", &format!("Basic {encoded}"))?)
            }
            _ => return Err(Error::setting("user", "set either both `user` and `password`, or `api.key`")),
        };
        let headers: HeaderMap = authorization.map(|value| (AUTHORIZATION, value)).into_iter().collect();
        let (client, url) = web::client(settings, headers)?;
        Ok(Self {
            client,
            url,
            ignores_keys: settings.boolean("key.ignore"),
            skips_truncations: settings.optional("truncate.enabled") == Some("false"),
            writes: BTreeMap::new(),
            truncations: BTreeMap::new(),
        })
    }

    async fn write(&mut self, partition: &Partition, mut records: &[Record]) -> Result<Written> {
        loop {
            let mut body = Vec::new();
            let mut sent = Vec::new();
            let mut rejected = Vec::new();
            for record in records {
                match self.action(partition, record) {
                    Ok(None) => {}
                    Ok(Some(lines)) => {
                        body.extend(lines);
                        sent.push(record);
                    }
                    Err(reason) => rejected.push(Rejected::new(record, reason)),
                }
            }
            if !sent.is_empty() {
                let response = self.bulk(body).await?;
                match response.status {
                    StatusCode::OK => {
                        let items = items(&response.body, sent.len())?;
                        for (item, record) in items.iter().zip(sent) {
                            rejected.extend(item.rejection()?.map(|reason| Rejected::new(record, reason)));
                        }
                        self.writes.insert(partition.clone(), items);
                    }
                    StatusCode::PAYLOAD_TOO_LARGE if records.len() > 1 => {
                        records = &records[..records.len() / 2];
                        continue;
                    }
                    StatusCode::PAYLOAD_TOO_LARGE => return Ok(Written::rejecting(&records[0], response.describe())),
                    _ => return Err(response.error()),
                }
            }
            rejected.sort_by_key(|rejected| rejected.offset);
            return Ok(Written { rejected, ..Written::through(&records[records.len() - 1]) });
        }
    }

    async fn review(&mut self, partition: &Partition, text: &mut String, is_at_end: bool) -> Result<Review> {
        let items = self.writes.remove(partition).unwrap_or_default();
        let mut receipt = Receipt::read(text);
        let mut review = Review::Intact;
        if let Some(witness) = receipt.witness(&items)
            && !self.has(witness).await?
        {
            receipt.forget_witnesses();
            review = Review::Lost;
        }
        receipt.add(items);
        if is_at_end
            && review == Review::Intact
            && let Some(index) = receipt.take_refusals()
        {
            review = Review::Wrong(format!(
                "the index {index} has refused records of {}, because their documents have higher versions from \
                 another partition, topic or writer. Those documents may be stale or missing. Send all records of a \
                 document to one partition, as by making its id their key, and fill a new index",
                partition.topic
            ));
        }
        *text = receipt.write();
        Ok(review)
    }

    fn revoked(&mut self, partitions: &[Partition]) {
        self.truncations.retain(|partition, _| !partitions.contains(partition));
    }

    /// The first call lists the documents, and the second deletes exactly those versions. A query would also delete later
    /// documents, if this task were paused while another one took over.
    async fn truncate(&mut self, partition: &Partition, record: &Record) -> Result<Written> {
        let index = record.topic.to_lowercase();
        let last = self.truncations.remove(partition).filter(|it| it.offset == record.offset);
        let step = match last.map(|it| it.step) {
            None => {
                // A search sees a document only after a refresh.
                self.request(Method::POST, &[&index, "_refresh"], None).await?;
                TruncationStep::Listed(Scroll::open(self, &index, Content::Versions).await?)
            }
            Some(TruncationStep::Listed(documents)) => {
                self.delete(documents).await?;
                if matches!(record.change(), Change::Truncation { barrier: Some(it) } if it.partitions == 1) {
                    return Ok(Written::through(record));
                }
                // A key may come back in another partition, with a lower version than that of its deleted document.
                TruncationStep::Deleted {
                    forgotten_at: Instant::now() + self.deletes_kept(&index).await? + CLOCK_MARGIN,
                }
            }
            Some(TruncationStep::Deleted { forgotten_at }) if Instant::now() >= forgotten_at => {
                return Ok(Written::through(record));
            }
            Some(waiting) => waiting,
        };
        let reason = match step {
            TruncationStep::Listed(_) => format!("it is about to empty {index}"),
            TruncationStep::Deleted { .. } => format!("{index} remembers its deleted documents for index.gc_deletes"),
        };
        self.truncations.insert(partition.clone(), Truncation { offset: record.offset, step });
        Ok(Written::postponing(record, reason, Duration::MAX))
    }

    async fn reader(settings: &Settings, _: &Settings) -> Result<Box<dyn TableReader>> {
        if Self::role(settings) == Role::Archive {
            return Err(Error::setting("key.ignore", "the index has a document for each record, and is no copy"));
        }
        Ok(Box::new(IndexReader::new(Self::open(settings).await?, settings)))
    }
}

impl ElasticsearchSink {
    async fn delete(&self, mut listed: Scroll) -> Result<()> {
        loop {
            let documents = listed.next(self).await?;
            if documents.is_empty() {
                return Ok(());
            }
            let lines = documents.iter().map(|it| action_line("delete", &it.index, &it.id, it.version));
            let response = self.bulk(String::from_iter(lines).into_bytes()).await?;
            if response.status != StatusCode::OK {
                return Err(response.error());
            }
            for item in items(&response.body, documents.len())? {
                if let Some(reason) = item.rejection()? {
                    return Err(Error::fatal(reason));
                }
            }
        }
    }

    /// How long the index remembers the version of a deleted document.
    async fn deletes_kept(&self, index: &str) -> Result<Duration> {
        let request = self.client.get(self.url_of(&[index, "_settings", "index.gc_deletes"]));
        let response = Response::of(request, RESPONSE_BYTES_MAX).await?;
        match response.status {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND => return Ok(Duration::ZERO),
            status if web::is_retriable_status(status.as_u16()) => return Err(response.error()),
            // A user that may write need not be allowed to read the settings.
            _ => return Ok(DELETES_KEPT),
        }
        // An alias stands for indexes of other names.
        let indexes: BTreeMap<String, serde_json::Value> = serde_json::from_slice(&response.body).unwrap_or_default();
        let values = indexes.values().filter_map(|it| time_value(it["settings"]["index"]["gc_deletes"].as_str()?));
        Ok(values.max().unwrap_or(DELETES_KEPT))
    }

    async fn has(&self, Witness { index, id, version }: &Witness) -> Result<bool> {
        let url = self.url_of(&[index, "_mget"]);
        let request = self.client.post(url).header(CONTENT_TYPE, "application/json");
        let response =
            Response::of(request.body(json!({"docs": [{"_id": id, "_source": false}]}).to_string()), 0).await?;
        let found = serde_json::from_slice::<serde_json::Value>(&response.body).unwrap_or_default();
        match (response.status, &found["docs"][0]) {
            (StatusCode::OK, document)
                if document["error"].is_null() || document["error"]["type"] == "index_not_found_exception" =>
            {
                Ok(document["_version"].as_u64() >= Some(*version))
            }
            (StatusCode::OK | StatusCode::FORBIDDEN, _) => Err(Error::retriable(format!(
                "the user must be able to read {index}, to notice a loss: {}",
                response.describe()
            ))),
            _ => Err(response.error()),
        }
    }

    /// A record's lines in a bulk request. `None` if it changes nothing.
    fn action(&self, partition: &Partition, record: &Record) -> Result<Option<Vec<u8>>, String> {
        match record.change() {
            Change::Superseded => return Ok(None),
            Change::Truncation { .. } if self.skips_truncations => return Ok(None),
            Change::Truncation { .. } => {
                return Err("its table was truncated, and the index still has the documents of its rows. \
                            truncate.enabled=true deletes all documents of the index, unless key.ignore is set, and \
                            truncate.enabled=false keeps them"
                    .to_owned());
            }
            // An archive of whole events shows the placeholder as every reader of the topic sees it.
            Change::Upsert { row, .. }
                if row.unavailable().next().is_some() && !(self.ignores_keys && record.is_event()) =>
            {
                return Err(
                    "it lacks a large value that did not change; set unchanged.values=reread for its source".to_owned()
                );
            }
            Change::Upsert { .. } | Change::Delete { .. } => {}
        }
        // As in Java, a delete event is indexed like any other. The tombstone after it deletes the document.
        let is_delete = record.value.value.is_null();
        let id = match document_id(&record.key.value).filter(|_| !self.ignores_keys) {
            Some(id) => id,
            None if is_delete => return Err("a tombstone without a key names no document".to_owned()),
            None => format!("{}-{}", web::name_of(partition), record.offset),
        };
        if !(1..=ID_BYTES_MAX).contains(&id.len()) {
            return Err(format!("the key has {} bytes, and an id must have 1 to {ID_BYTES_MAX}", id.len()));
        }
        let action = if is_delete { "delete" } else { "index" };
        let mut lines = action_line(action, &record.topic.to_lowercase(), &id, partition.order(record)).into_bytes();
        if !is_delete {
            let start = lines.len();
            web::write_json(&record.value.value, &mut lines)?;
            if lines[start] != b'{' {
                return Err("a document must be a JSON object".to_owned());
            }
            lines.push(b'\n');
        }
        Ok(Some(lines))
    }

    fn url_of(&self, path: &[&str]) -> Url {
        let mut url = self.url.clone();
        url.path_segments_mut().expect("an HTTP URL has a path").pop_if_empty().extend(path);
        url
    }

    async fn bulk(&self, body: Vec<u8>) -> Result<Response> {
        let mut url = self.url_of(&["_bulk"]);
        url.query_pairs_mut().append_pair(
            "filter_path",
            "items.*.status,items.*.error,items.*._index,items.*._id,items.*._version,items.*.result",
        );
        let request = self.client.post(url).header(CONTENT_TYPE, "application/x-ndjson").body(body);
        Response::of(request, RESPONSE_BYTES_MAX).await
    }
}

/// A duration in the server's settings, such as `30s`.
fn time_value(text: &str) -> Option<Duration> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit_millis = match &text[number.len()..] {
        "ms" | "" => 1,
        "s" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    Some(Duration::from_millis(unit_millis) * number.parse::<u32>().ok()?)
}

fn items(response: &[u8], count: usize) -> Result<Vec<Item>> {
    let actions = serde_json::from_slice::<Bulk>(response).into_iter().flat_map(|bulk| bulk.items).flatten();
    let items = Vec::from_iter(actions.map(|(action, item)| Item { is_delete: action == "delete", ..item }));
    if items.len() != count {
        return Err(Error::setting("url", "the response to _bulk lacks items; is this Elasticsearch or OpenSearch?"));
    }
    Ok(items)
}

/// The id of the document with this key: the key's text, or that of its only field. `None` without a key.
fn document_id(key: &Value) -> Option<String> {
    let key = match key {
        Value::Struct(fields) if fields.len() == 1 => &fields[0].1,
        key => key,
    };
    match key {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        Value::Bytes(bytes) => Some(BASE64_STANDARD.encode(bytes)),
        other => Some(serde_json::to_string(other).expect("a decimal is the text of a JSON number")),
    }
}

/// The server takes an equal version too. So the last record of a document succeeds when it is repeated.
fn action_line(action: &str, index: &str, id: &str, version: u64) -> String {
    let target = json!({"_index": index, "_id": id, "version": version, "version_type": "external_gte"});
    format!("{}\n", json!({action: target}))
}

impl Item {
    /// Why the server will never take this action. After an error all are sent again, which their versions make harmless.
    fn rejection(&self) -> Result<Option<String>> {
        let Self { status, error, .. } = self;
        let reason = || format!("the server responded with {status} {error}");
        match *status {
            // The receipt finds out whether a conflict came from a repeated record.
            200..300 | CONFLICT => Ok(None),
            404 if self.is_delete => Ok(None),
            400 if !INDEX_ERRORS.iter().any(|kind| error["type"] == *kind) => Ok(Some(reason())),
            status if web::is_retriable_status(status) => Err(Error::retriable(reason())),
            _ => Err(Error::fatal(reason())),
        }
    }
}

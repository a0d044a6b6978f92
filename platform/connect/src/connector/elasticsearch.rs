//! `elasticsearch-sink`: keeps documents in Elasticsearch or OpenSearch, through `_bulk`.
//!
//! Invariant: every action has the topic's generation and the record's offset as its version, so a repeated or late write changes
//! nothing. The server remembers the version of a deleted document only for `index.gc_deletes`, 60 s by default.

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use reqwest::{
    Client, StatusCode, Url,
    header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap},
};
use serde::Deserialize;
use serde_json::json;

use super::web::{self, Response};
use crate::{
    Class, Error, Partition, Record, Rejected, Result, Setting, Settings, Sink, Value, Written,
    data::{header, is_placeholder},
};

/// A longer id makes the server refuse the whole request.
const ID_BYTES_MAX: usize = 512;
/// The bits of a version that hold the offset.
const OFFSET_BITS: u32 = 48;
const WITNESSES_MAX: usize = 4;
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Errors with the status 400 that are not the record's fault.
const INDEX_ERRORS: [&str; 3] = ["index_closed_exception", "invalid_index_name_exception", "validation_exception"];

pub(super) struct ElasticsearchSink {
    client: Client,
    url: Url,
    ignores_keys: bool,
    /// What the last write of each partition has done, until its review.
    writes: BTreeMap<Partition, Vec<Item>>,
}

/// The index, id and version of a document. A receipt has the last few, because the sink may delete them.
type Witness = (String, String, u64);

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
            web::TIMEOUT,
        ],
        defaults: &[("key.converter", "string")],
    };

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
        Ok(Self { client, url, ignores_keys: settings.boolean("key.ignore"), writes: BTreeMap::new() })
    }

    async fn write(&mut self, partition: &Partition, mut records: &[Record]) -> Result<Written> {
        loop {
            let mut body = Vec::new();
            let mut sent = Vec::new();
            let mut rejected = Vec::new();
            for record in records.iter().filter(|record| record.header(header::SUPERSEDED).is_none()) {
                match self.action(partition, record) {
                    Ok(lines) => {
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
                        let items = items(&response.body, &sent)?;
                        rejected.extend(rejections(&items, &sent)?);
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

    async fn review(&mut self, partition: &Partition, receipt: &mut String) -> Result<bool> {
        let items = self.writes.remove(partition).unwrap_or_default();
        let mut witnesses: Vec<Witness> = serde_json::from_str(receipt).unwrap_or_default();
        witnesses.retain(|(_, id, _)| !items.iter().any(|item| item.is_delete && item.id == *id));
        let has_kept = match witnesses.last() {
            Some(witness) => self.has(witness).await?,
            None => true,
        };
        witnesses.retain(|_| has_kept);
        for item in items {
            witnesses.retain(|(_, id, _)| !(item.id == *id && (item.is_delete || item.status < 300)));
            witnesses.extend(matches!(&*item.result, "created" | "updated").then_some((
                item.index,
                item.id,
                item.version,
            )));
            witnesses.drain(..witnesses.len().saturating_sub(WITNESSES_MAX));
        }
        *receipt = json!(witnesses).to_string();
        Ok(has_kept)
    }
}

impl ElasticsearchSink {
    async fn has(&self, (index, id, version): &Witness) -> Result<bool> {
        let mut url = self.url.clone();
        url.path_segments_mut().expect("an HTTP URL has a path").pop_if_empty().extend([index, "_mget"]);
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

    /// A record's lines in a bulk request.
    fn action(&self, partition: &Partition, record: &Record) -> Result<Vec<u8>, String> {
        let is_delete = record.value.value.is_null();
        if record.is_truncation() {
            return Err("its table was truncated, and the index still has the documents of its rows".to_owned());
        }
        let key = match &record.key.value {
            _ if self.ignores_keys => &Value::Null,
            Value::Struct(fields) if fields.len() == 1 => &fields[0].1,
            key => key,
        };
        let id = match key {
            Value::Null if is_delete => return Err("a tombstone without a key names no document".to_owned()),
            Value::Null => format!("{}-{}", web::name_of(partition), record.offset),
            Value::String(text) => text.clone(),
            Value::Bytes(bytes) => BASE64_STANDARD.encode(bytes),
            other => serde_json::to_string(other).map_err(|error| error.to_string())?,
        };
        if !(1..=ID_BYTES_MAX).contains(&id.len()) {
            return Err(format!("the key has {} bytes, and an id must have 1 to {ID_BYTES_MAX}", id.len()));
        }
        let index = record.topic.to_lowercase();
        let version = (u64::from(partition.generation) << OFFSET_BITS) + record.offset.cast_unsigned();
        let target = json!({"_index": index, "_id": id, "version": version, "version_type": "external"});
        if is_delete {
            return Ok(format!("{{\"delete\":{target}}}\n").into_bytes());
        }
        let mut lines = format!("{{\"index\":{target}}}\n").into_bytes();
        let start = lines.len();
        web::write_json(&record.value.value, &mut lines)?;
        if lines[start] != b'{' {
            return Err("a document must be a JSON object".to_owned());
        }
        let has_placeholder =
            matches!(&record.value.value, Value::Struct(fields) if fields.iter().any(|(_, it)| is_placeholder(it)));
        if has_placeholder && record.header(header::LITERAL).is_none() {
            return Err(
                "it lacks a large value that did not change; set unchanged.values=reread for its source".to_owned()
            );
        }
        lines.push(b'\n');
        Ok(lines)
    }

    async fn bulk(&self, body: Vec<u8>) -> Result<Response> {
        let mut url = self.url.clone();
        url.path_segments_mut().expect("an HTTP URL has a path").pop_if_empty().push("_bulk");
        url.query_pairs_mut().append_pair(
            "filter_path",
            "items.*.status,items.*.error,items.*._index,items.*._id,items.*._version,items.*.result",
        );
        let request = self.client.post(url).header(CONTENT_TYPE, "application/x-ndjson").body(body);
        Response::of(request, RESPONSE_BYTES_MAX).await
    }
}

fn items(response: &[u8], sent: &[&Record]) -> Result<Vec<Item>> {
    let actions = serde_json::from_slice::<Bulk>(response).into_iter().flat_map(|bulk| bulk.items).flatten();
    let items = Vec::from_iter(actions.map(|(action, item)| Item { is_delete: action == "delete", ..item }));
    if items.len() != sent.len() {
        return Err(Error::setting("url", "the response to _bulk lacks items; is this Elasticsearch or OpenSearch?"));
    }
    Ok(items)
}

/// Reads the status of each action. If one may pass, all are sent again, which their versions make harmless.
fn rejections(items: &[Item], sent: &[&Record]) -> Result<Vec<Rejected>> {
    let mut rejected = Vec::new();
    for (&Item { status, ref error, .. }, record) in items.iter().zip(sent) {
        let reason = || format!("the server responded with {status} {error}");
        match status {
            200..300 | 409 => {}
            404 if record.value.value.is_null() => {}
            400 if !INDEX_ERRORS.iter().any(|kind| error["type"] == *kind) => {
                rejected.push(Rejected::new(record, reason()));
            }
            _ if web::is_retriable_status(status) => return Err(Error::retriable(reason())),
            _ => return Err(Error::fatal(reason())),
        }
    }
    Ok(rejected)
}

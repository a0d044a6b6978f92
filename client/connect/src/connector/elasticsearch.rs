//! `elasticsearch-sink`: keeps documents in Elasticsearch or OpenSearch, through `_bulk`.
//!
//! Invariant: every action has the record's offset as its external version, so a repeated or late write changes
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
use crate::{Class, Error, Partition, Record, Rejected, Result, Setting, Settings, Sink, Value, Written};

/// A longer id makes the server refuse the whole request.
const ID_BYTES_MAX: usize = 512;
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Errors with the status 400 that are not the record's fault.
const INDEX_ERRORS: [&str; 3] = ["index_closed_exception", "invalid_index_name_exception", "validation_exception"];

pub(super) struct ElasticsearchSink {
    client: Client,
    url: Url,
    ignores_keys: bool,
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
}

impl Sink for ElasticsearchSink {
    const CLASS: Class = Class {
        name: "elasticsearch-sink",
        description: "Writes each value as a document into the index that has the topic's name in lower case. The id is \
            the key, or `<topic>-<partition>-<offset>` without one. A tombstone deletes its document. The offset is the \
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
        Ok(Self { client, url, ignores_keys: settings.boolean("key.ignore") })
    }

    async fn write(&mut self, partition: &Partition, mut records: &[Record]) -> Result<Written> {
        loop {
            let (mut body, mut sent, mut rejected) = (Vec::new(), Vec::new(), Vec::new());
            for record in records {
                match self.action(partition, record) {
                    Ok(lines) => {
                        body.extend(lines);
                        sent.push(record);
                    }
                    Err(reason) => rejected.push(Rejected { offset: record.offset, reason }),
                }
            }
            if !sent.is_empty() {
                let response = self.bulk(body).await?;
                match response.status {
                    StatusCode::OK => rejected.extend(rejections(&response.body, &sent)?),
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
}

impl ElasticsearchSink {
    /// A record's lines in a bulk request.
    fn action(&self, partition: &Partition, record: &Record) -> Result<Vec<u8>, String> {
        let is_delete = record.value.value.is_null();
        let id = match if self.ignores_keys { &Value::Null } else { &record.key.value } {
            Value::Null if is_delete => return Err("a tombstone without a key names no document".to_owned()),
            Value::Null => format!("{}-{}-{}", partition.topic, partition.index, record.offset),
            Value::String(text) => text.clone(),
            Value::Bytes(bytes) => BASE64_STANDARD.encode(bytes),
            other => serde_json::to_string(other).map_err(|error| error.to_string())?,
        };
        if !(1..=ID_BYTES_MAX).contains(&id.len()) {
            return Err(format!("the key has {} bytes, and an id must have 1 to {ID_BYTES_MAX}", id.len()));
        }
        let index = record.topic.to_lowercase();
        let target = json!({"_index": index, "_id": id, "version": record.offset, "version_type": "external"});
        if is_delete {
            return Ok(format!("{{\"delete\":{target}}}\n").into_bytes());
        }
        let mut lines = format!("{{\"index\":{target}}}\n").into_bytes();
        let start = lines.len();
        web::write_json(&record.value.value, &mut lines)?;
        if lines[start] != b'{' {
            return Err("a document must be a JSON object".to_owned());
        }
        lines.push(b'\n');
        Ok(lines)
    }

    async fn bulk(&self, body: Vec<u8>) -> Result<Response> {
        let mut url = self.url.clone();
        url.path_segments_mut().expect("an HTTP URL has a path").pop_if_empty().push("_bulk");
        url.query_pairs_mut().append_pair("filter_path", "items.*.status,items.*.error");
        let request = self.client.post(url).header(CONTENT_TYPE, "application/x-ndjson").body(body);
        Response::of(request, RESPONSE_BYTES_MAX).await
    }
}

/// Reads the status of each action. If one may pass, all are sent again, which their versions make harmless.
fn rejections(response: &[u8], sent: &[&Record]) -> Result<Vec<Rejected>> {
    let bulk = serde_json::from_slice::<Bulk>(response).ok();
    let items: Vec<_> = bulk.into_iter().flat_map(|bulk| bulk.items).flat_map(BTreeMap::into_values).collect();
    if items.len() != sent.len() {
        return Err(Error::setting("url", "the response to _bulk lacks items; is this Elasticsearch or OpenSearch?"));
    }
    let mut rejected = Vec::new();
    for (Item { status, error }, record) in items.into_iter().zip(sent) {
        let reason = || format!("the server responded with {status} {error}");
        match status {
            200..300 | 409 => {}
            404 if record.value.value.is_null() => {}
            400 if !INDEX_ERRORS.iter().any(|kind| error["type"] == *kind) => {
                rejected.push(Rejected { offset: record.offset, reason: reason() });
            }
            _ if web::is_retriable_status(status) => return Err(Error::retriable(reason())),
            _ => return Err(Error::fatal(reason())),
        }
    }
    Ok(rejected)
}

//! Reads the documents of an index.
//!
//! Invariant: a response that lacks a shard is an error, because its documents would look deleted.

use reqwest::{Method, StatusCode, Url, header::CONTENT_TYPE};
use serde::Deserialize;
use serde_json::{Value as Json, json, value::RawValue};

use super::{ElasticsearchSink, RESPONSE_BYTES_MAX, Response};
use crate::{Error, Result};

/// How long the server keeps a scroll between two pages. A comparison rests in between.
const KEEP_ALIVE: &str = "10m";

/// The parts of the server's responses that are used.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Found {
    #[serde(rename = "_scroll_id")]
    scroll_id: Option<String>,
    #[serde(rename = "_shards")]
    shards: Json,
    timed_out: bool,
    pub(super) hits: Hits,
    /// Of `_mget`.
    pub(super) docs: Vec<Document>,
    pub(super) aggregations: Json,
}

#[derive(Default, Deserialize)]
pub(super) struct Hits {
    pub(super) hits: Vec<Document>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Document {
    #[serde(rename = "_index")]
    pub(super) index: String,
    #[serde(rename = "_id")]
    pub(super) id: String,
    #[serde(rename = "_version")]
    pub(super) version: u64,
    /// As text, so that no number passes through a float.
    #[serde(rename = "_source")]
    pub(super) source: Option<Box<RawValue>>,
    error: Json,
}

/// What a scroll returns of each document.
#[derive(Clone, Copy)]
pub(super) enum Content {
    Versions,
    Sources,
}

/// All documents that an index had when this was opened.
pub(super) struct Scroll {
    /// `None` at the end.
    id: Option<String>,
    first_page: Vec<Document>,
}

impl Scroll {
    /// An index that does not exist has no documents.
    pub(super) async fn open(sink: &ElasticsearchSink, index: &str, content: Content) -> Result<Self> {
        let query = match content {
            Content::Versions => json!({"sort": ["_doc"], "size": 5000, "_source": false, "version": true}),
            Content::Sources => json!({"sort": ["_doc"], "size": 256}),
        };
        let mut url = sink.url_of(&[index, "_search"]);
        url.query_pairs_mut().append_pair("scroll", KEEP_ALIVE);
        let found = sink.send(Method::POST, url, Some(query)).await?.unwrap_or_default();
        Ok(Self { id: found.scroll_id, first_page: found.hits.hits })
    }

    /// Empty at the end.
    pub(super) async fn next(&mut self, sink: &ElasticsearchSink) -> Result<Vec<Document>> {
        const PATH: &[&str] = &["_search", "scroll"];
        if !self.first_page.is_empty() {
            return Ok(std::mem::take(&mut self.first_page));
        }
        let Some(id) = self.id.take() else { return Ok(Vec::new()) };
        let found = sink.request(Method::POST, PATH, Some(json!({"scroll": KEEP_ALIVE, "scroll_id": id}))).await?;
        let found = found.ok_or_else(|| Error::retriable("the server has dropped a search that was not complete"))?;
        if found.hits.hits.is_empty() {
            // It would expire by itself.
            sink.request(Method::DELETE, PATH, Some(json!({"scroll_id": id}))).await.ok();
        } else {
            self.id = found.scroll_id.or(Some(id));
        }
        Ok(found.hits.hits)
    }
}

impl ElasticsearchSink {
    /// `None` if the server responds with 404.
    pub(super) async fn request(&self, method: Method, path: &[&str], body: Option<Json>) -> Result<Option<Found>> {
        self.send(method, self.url_of(path), body).await
    }

    async fn send(&self, method: Method, url: Url, body: Option<Json>) -> Result<Option<Found>> {
        let mut request = self.client.request(method, url);
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, "application/json").body(body.to_string());
        }
        let response = Response::of(request, RESPONSE_BYTES_MAX).await?;
        match response.status {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND => return Ok(None),
            _ => return Err(response.error()),
        }
        let malformed = |_| Error::retriable("the server's response is malformed, or too large");
        let found: Found = serde_json::from_slice(&response.body).map_err(malformed)?;
        let count = |name: &str| found.shards[name].as_u64().unwrap_or(0);
        // A refresh also counts the replicas that have no node, which do no harm.
        let lacks_shard = count("failed") > 0 || found.scroll_id.is_some() && count("successful") < count("total");
        if found.timed_out || lacks_shard || found.docs.iter().any(|it| !it.error.is_null()) {
            return Err(Error::retriable("a shard of the index does not respond"));
        }
        Ok(Some(found))
    }
}

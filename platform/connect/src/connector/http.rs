//! `http-sink`: POSTs records to a URL, at least once.
//!
//! Invariant: a partition's next request starts only when the one before has succeeded or was rejected for good.

use std::time::Duration;

use reqwest::{
    Client, Url,
    header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue},
};
use tokio::time::Instant;

use super::web::{self, Response};
use crate::{Class, Error, Partition, Record, Result, Setting, Settings, Sink, Value, Written};

/// Single records are committed at this interval, which bounds what a crash repeats.
const COMMIT_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct HttpSink {
    client: Client,
    url: Url,
    sends_lines: bool,
    /// An error that followed some successes. The next call returns it, after those are committed.
    deferred: Option<Error>,
}

impl Sink for HttpSink {
    const CLASS: Class = Class {
        name: "http-sink",
        description: "POSTs records at least once, in order within a partition. The header `Idempotency-Key` is \
            `<topic>-<partition>-<offset>`, or `<topic>-<partition>-<first offset>-<last offset>` for JSON lines. For a topic \
            that was created again, the partition has `.1`, `.2` and so on after it. 400, \
            413 and 422 reject a record; a rejected batch is halved until the record is found. 401, 403, 408, 409, 425, \
            429 and 5xx are retried, not before `Retry-After`. Other statuses, redirects included, fail the task.",
        settings: &[
            Setting::url("url", "Where to POST.").required(),
            Setting::choice(
                "body",
                &["record", "json-lines"],
                "`record` sends each value by itself, and an empty body for a tombstone. `json-lines` sends a batch, with \
                 one value on each line; for values that are plain text, set `value.converter=string`.",
            )
            .default("record"),
            Setting::secret("authorization", "The header `Authorization`, such as `Bearer ${env:CONNECT_TOKEN}`."),
            Setting::list(
                "headers",
                "More headers, each as `Name:value`. `Content-Type` is `application/json` or `application/x-ndjson` \
                 unless it is set here.",
            ),
            web::TIMEOUT,
        ],
        defaults: &[("key.converter", "bytes"), ("value.converter", "bytes")],
    };

    const USES_TOPIC: bool = false;

    /// It sends nothing, because any request could have an effect.
    async fn check(settings: &Settings) -> Result<()> {
        Self::open(settings).await.map(drop)
    }

    async fn open(settings: &Settings) -> Result<Self> {
        let sends_lines = settings.text("body") == "json-lines";
        let content_type = if sends_lines { "application/x-ndjson" } else { "application/json" };
        let mut headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(content_type))]);
        for header in settings.list("headers") {
            let parse = |(name, value): (&str, &str)| Some((name.parse().ok()?, value.trim().parse().ok()?));
            let parsed: Option<(HeaderName, _)> = header.split_once(':').and_then(parse);
            let (name, value) = parsed.ok_or(Error::setting("headers", "write each header as `Name:value`"))?;
            if name == AUTHORIZATION {
                return Err(Error::setting("headers", "`Authorization` is a secret; use the setting `authorization`"));
            }
            headers.insert(name, value);
        }
        if let Some(value) = settings.optional("authorization") {
            headers.insert(AUTHORIZATION, web::secret_header("authorization", value)?);
        }
        let (client, url) = web::client(settings, headers)?;
        Ok(Self { client, url, sends_lines, deferred: None })
    }

    async fn write(&mut self, partition: &Partition, records: &[Record]) -> Result<Written> {
        self.deferred.take().map_or(Ok(()), Err)?;
        if self.sends_lines {
            self.send_lines(partition, records).await
        } else {
            self.send_each(partition, records).await
        }
    }
}

impl HttpSink {
    async fn send_each(&mut self, partition: &Partition, records: &[Record]) -> Result<Written> {
        let deadline = Instant::now() + COMMIT_INTERVAL;
        let mut written = None;
        for record in records {
            let mut body = Vec::new();
            match &record.value.value {
                Value::Null => {}
                Value::Bytes(bytes) => body.extend_from_slice(bytes),
                value => value.write_json(&mut body),
            }
            match self.post(partition, &record.offset.to_string(), body).await {
                Ok(None) => written = Some(Written::through(record)),
                Ok(Some(reason)) => return Ok(Written::rejecting(record, reason)),
                Err(error) if written.is_none() => return Err(error),
                Err(error) => self.deferred = Some(error),
            }
            if self.deferred.is_some() || Instant::now() >= deadline {
                break;
            }
        }
        Ok(written.expect("Sink::write gets at least one record"))
    }

    async fn send_lines(&self, partition: &Partition, records: &[Record]) -> Result<Written> {
        let mut body = Vec::new();
        let mut ends = Vec::new();
        for record in records {
            match web::write_json(&record.value.value, &mut body) {
                Ok(()) => body.push(b'\n'),
                Err(reason) if ends.is_empty() => return Ok(Written::rejecting(record, reason)),
                Err(_) => break,
            }
            ends.push(body.len());
        }
        let mut count = ends.len();
        loop {
            let first = &records[0];
            let last = &records[count - 1];
            let offsets = format!("{}-{}", first.offset, last.offset);
            match self.post(partition, &offsets, body[..ends[count - 1]].to_vec()).await? {
                None => return Ok(Written::through(last)),
                Some(reason) if count == 1 => return Ok(Written::rejecting(first, reason)),
                Some(_) => count /= 2,
            }
        }
    }

    /// Returns the reason if the server rejects the body.
    async fn post(&self, partition: &Partition, offsets: &str, body: Vec<u8>) -> Result<Option<String>> {
        let key = format!("{}-{offsets}", web::name_of(partition));
        let response =
            Response::of(self.client.post(self.url.clone()).header("Idempotency-Key", key).body(body), 0).await?;
        match response.status.as_u16() {
            200..300 => Ok(None),
            400 | 413 | 422 => Ok(Some(response.describe())),
            _ => Err(response.error()),
        }
    }
}

//! `s3-sink`: writes records into objects of JSON lines or Parquet, exactly once.
//!
//! Invariant: an object is named by its first offset, is never replaced, and says at which offset the next one begins.
//! So all tasks follow one chain of objects, whichever of them wrote each, and however they cut their batches.

mod parquet;

use std::{collections::BTreeMap, io::Write, time::Duration};

use flate2::{Compression, write::GzEncoder};
use object_store::{
    Attribute, ClientOptions, GetOptions, ObjectStore, PutMode, PutOptions, PutPayload, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey},
    path::Path,
};
use serde::Serialize;

use crate::{
    Class, Error, Partition, Record, Rejected, Result, Review, Setting, Settings, Sink, Value, Written, calendar,
};

const DAY_MILLIS: i64 = 86_400_000;
/// An empty object that shows whether the store refuses to replace objects. Query engines skip names with `_`.
const PROBE: &str = "_kauri-connect";
const NEXT_OFFSET: &str = "next-offset";
/// Tells an object of this topic from one of a deleted topic with the same name.
const FIRST_TIMESTAMP: &str = "first-timestamp";

pub(crate) struct S3Sink {
    store: AmazonS3,
    prefix: Path,
    is_parquet: bool,
    is_dated: bool,
    has_only_values: bool,
    is_compressed: bool,
    /// The last object of each partition, until its review.
    objects: BTreeMap<Partition, Path>,
    /// By topic.
    schemas: BTreeMap<String, parquet::Schemas>,
}

/// One line of JSON. Parquet has the same columns.
#[derive(Serialize)]
struct Line<'a> {
    partition: i32,
    offset: i64,
    timestamp: Option<i64>,
    key: &'a Value,
    value: &'a Value,
}

impl Sink for S3Sink {
    const CLASS: Class = Class {
        name: "s3-sink",
        description: "Writes objects named `<prefix>/<topic>/date=<day>/<partition>-<first offset>`, exactly once. Each \
                      row has `partition`, `offset`, `timestamp`, `key` and `value`. The store must support conditional \
                      writes, as Amazon S3 and MinIO do.",
        settings: &[
            Setting::url("url", "`s3://bucket/prefix`.").required(),
            Setting::url("endpoint", "The address of a store other than Amazon's."),
            Setting::text("region", "The bucket's region. The default is `AWS_REGION`, or `us-east-1`."),
            Setting::text("access.key.id", "Without it, the worker's `AWS_` variables or its role apply."),
            Setting::secret("secret.access.key", "The secret of `access.key.id`."),
            Setting::choice(
                "format",
                &["json", "json-values", "parquet"],
                "JSON lines, JSON lines with only the values, or Parquet with Snappy. Parquet rejects values without a schema.",
            )
            .default("json"),
            Setting::choice("compression", &["gzip", "none"], "That of JSON lines.").default("gzip").only_with("format", &["json", "json-values"]),
            Setting::choice(
                "layout",
                &["dated", "partitioned"],
                "`partitioned` names objects as Confluent's sink does: `<topic>/partition=<partition>/<topic>+<partition>+<first offset>`.",
            )
            .default("dated"),
        ],
        defaults: &[("batch.size", "100000"), ("batch.bytes", "8388608"), ("linger.ms", "60000")],
    };

    const USES_TOPIC: bool = false;

    async fn check(settings: &Settings) -> Result<()> {
        let sink = Self::new(settings)?;
        // A GET, because only its response names the error. Without the right to list, a missing object is denied.
        let Err(error) = sink.store.get_opts(&sink.path(&[PROBE]), GetOptions::default()).await else { return Ok(()) };
        match error.to_string() {
            text if text.contains("NoSuchKey") || text.contains("AccessDenied") => Ok(()),
            text if text.contains("InvalidAccessKeyId") => {
                Err(Error::setting("access.key.id", "the store does not know it"))
            }
            text if text.contains("SignatureDoesNotMatch") => Err(Error::setting("secret.access.key", "it is wrong")),
            _ => Err(failure(error)),
        }
    }

    async fn check_samples(settings: &Settings, records: &[Record]) -> Result<Vec<Rejected>> {
        if settings.text("format") != "parquet" {
            return Ok(Vec::new());
        }
        let rejection = |record| {
            let reason = parquet::encode(0, std::slice::from_ref(record), &mut parquet::Schemas::default()).err()?;
            Some(Rejected::new(record, reason))
        };
        Ok(records.iter().filter_map(rejection).collect())
    }

    async fn open(settings: &Settings) -> Result<Self> {
        let sink = Self::new(settings)?;
        for _ in 0..2 {
            match sink.store.put_opts(&sink.path(&[PROBE]), PutPayload::new(), PutMode::Create.into()).await {
                Ok(_) => {}
                Err(object_store::Error::AlreadyExists { .. }) => return Ok(sink),
                Err(error) => return Err(failure(error)),
            }
        }
        Err(Error::setting(
            "endpoint",
            "the store ignores If-None-Match, so records could repeat: use one that obeys it",
        ))
    }

    async fn write(&mut self, partition: &Partition, records: &[Record]) -> Result<Written> {
        let first = &records[0];
        let day_of = |record: &Record| record.timestamp.unwrap_or_default().div_euclid(DAY_MILLIS);
        let records =
            &records[..records.iter().take_while(|record| !self.is_dated || day_of(record) <= day_of(first)).count()];
        let (extension, (bytes, count)) = if self.is_parquet {
            let schemas = self.schemas.entry(partition.topic.clone()).or_default();
            match parquet::encode(partition.index, records, schemas) {
                Ok(encoded) => ("parquet", encoded),
                Err(reason) => return Ok(Written::rejecting(first, reason)),
            }
        } else {
            let extension = [["json", "json.gz"], ["jsonl", "jsonl.gz"]][usize::from(self.is_dated)];
            (
                extension[usize::from(self.is_compressed)],
                (self.json_lines(partition.index, records).await, records.len()),
            )
        };

        let (year, month, day) = calendar::date(day_of(first));
        // Not the topic after transforms: two topics that are routed to one name have the same offsets.
        let Partition { topic, index, .. } = partition;
        let offset = first.offset;
        let (directory, name) = match self.is_dated {
            true => (format!("date={year:04}-{month:02}-{day:02}"), format!("{index}-{offset:020}")),
            false => (format!("partition={index}"), format!("{topic}+{index}+{offset:010}")),
        };
        let path = self.path(&[topic, &directory, &format!("{name}.{extension}")]);
        let written = Written::through(&records[count - 1]);
        let timestamp = first.timestamp.unwrap_or_default();
        let metadata = [(NEXT_OFFSET, written.next_offset), (FIRST_TIMESTAMP, timestamp)];
        let attributes = metadata.map(|(name, number)| (Attribute::Metadata(name.into()), number.to_string()));
        let options =
            PutOptions { mode: PutMode::Create, attributes: attributes.into_iter().collect(), ..PutOptions::default() };
        self.objects.insert(partition.clone(), path.clone());
        match self.store.put_opts(&path, bytes.into(), options).await {
            Ok(_) => return Ok(written),
            Err(object_store::Error::AlreadyExists { .. }) => {}
            Err(error) => return Err(failure(error)),
        }

        let existing = self.store.get_opts(&path, GetOptions::new().with_head(true)).await.map_err(failure)?.attributes;
        let number = |name: &'static str| existing.get(&Attribute::Metadata(name.into()))?.parse::<i64>().ok();
        match number(NEXT_OFFSET) {
            Some(next) if next > first.offset && number(FIRST_TIMESTAMP) == Some(timestamp) => Ok(Written::until(next)),
            _ => Err(Error::setting(
                "url",
                format!("{path} exists, and holds other records: move it, or choose another prefix"),
            )),
        }
    }

    async fn review(&mut self, partition: &Partition, receipt: &mut String, _: bool) -> Result<Review> {
        let mut review = Review::Intact;
        if let Some(path) = Path::parse(&receipt).ok().filter(|_| !receipt.is_empty())
            && let Err(error) = self.store.get_opts(&path, GetOptions::new().with_range(Some(0..1_u64))).await
        {
            // Without the right to list, a missing object is denied.
            if !["NoSuchKey", "AccessDenied"].iter().any(|code| error.to_string().contains(code)) {
                return Err(failure(error));
            }
            review = Review::Lost;
            *receipt = String::new();
        }
        self.objects.remove(partition).into_iter().for_each(|path| *receipt = path.to_string());
        Ok(review)
    }
}

impl S3Sink {
    fn new(settings: &Settings) -> Result<Self> {
        let malformed = || Error::setting("url", "write it as s3://bucket/prefix");
        let location = settings.text("url").strip_prefix("s3://").ok_or_else(malformed)?;
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let mut builder = match (settings.optional("access.key.id"), settings.optional("secret.access.key")) {
            (Some(id), Some(secret)) => AmazonS3Builder::new().with_access_key_id(id).with_secret_access_key(secret),
            (None, None) => with_workers_credentials(settings, bucket)?,
            _ => return Err(Error::setting("secret.access.key", "set both it and `access.key.id`, or neither")),
        };
        if let Some(region) =
            settings.optional("region").map(str::to_owned).or_else(|| std::env::var("AWS_REGION").ok())
        {
            builder = builder.with_region(region);
        }
        if let Some(endpoint) = settings.optional("endpoint") {
            builder = builder.with_endpoint(endpoint);
        }
        crate::tls_provider();
        let client = ClientOptions::new()
            .with_allow_http(endpoint_of(&builder).is_some_and(|endpoint| endpoint.starts_with("http://")))
            .with_timeout(Duration::from_secs(120));
        // The worker retries for longer, and shows the error meanwhile.
        let retry = RetryConfig { max_retries: 2, ..RetryConfig::default() };
        let store = builder.with_bucket_name(bucket).with_client_options(client).with_retry(retry).build();
        Ok(Self {
            store: store.map_err(|error| Error::setting("url", error))?,
            prefix: Path::parse(prefix).map_err(|error| Error::setting("url", error))?,
            is_parquet: settings.text("format") == "parquet",
            is_dated: settings.text("layout") == "dated",
            has_only_values: settings.text("format") == "json-values",
            is_compressed: settings.text("compression") == "gzip",
            objects: BTreeMap::new(),
            schemas: BTreeMap::new(),
        })
    }

    async fn json_lines(&self, partition: i32, records: &[Record]) -> Vec<u8> {
        let mut gzip = self.is_compressed.then(|| GzEncoder::new(Vec::new(), Compression::new(3)));
        let mut lines = Vec::new();
        for chunk in records.chunks(256) {
            for Record { offset, timestamp, key, value, .. } in chunk {
                let line =
                    Line { partition, offset: *offset, timestamp: *timestamp, key: &key.value, value: &value.value };
                match self.has_only_values {
                    true => line.value.write_json(&mut lines),
                    false => serde_json::to_writer(&mut lines, &line).expect("a decimal is the text of a JSON number"),
                }
                lines.push(b'\n');
            }
            if let Some(gzip) = &mut gzip {
                gzip.write_all(&lines).expect("writing to a Vec cannot fail");
                lines.clear();
            }
            // Other tasks and heartbeats share this thread.
            tokio::task::yield_now().await;
        }
        gzip.map_or(lines, |gzip| gzip.finish().expect("writing to a Vec cannot fail"))
    }

    fn path(&self, parts: &[&str]) -> Path {
        self.prefix.parts().chain(parts.iter().map(|&part| part.into())).collect()
    }
}

/// The worker's variables or role. They go only to Amazon or to the worker's own endpoint, so a connector that could
/// send them to another host is refused.
fn with_workers_credentials(settings: &Settings, bucket: &str) -> Result<AmazonS3Builder> {
    let builder = AmazonS3Builder::from_env();
    let is_own =
        |named: &str| endpoint_of(&builder).is_some_and(|own| own.trim_end_matches('/') == named.trim_end_matches('/'));
    if !settings.optional("endpoint").is_none_or(is_own) {
        let advice = "set `access.key.id` and `secret.access.key`, or give the worker this address as AWS_ENDPOINT_URL";
        return Err(Error::setting("endpoint", format!("the worker's own credentials are not sent there; {advice}")));
    }
    // Region and bucket become parts of host names. With the region `s3`, a host would be somebody's bucket.
    let is_label =
        |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
    if !settings.optional("region").is_none_or(|it| is_label(it) && !it.to_ascii_lowercase().starts_with("s3")) {
        return Err(Error::setting("region", "it must be the name of a region, such as eu-west-1"));
    }
    if !bucket.split('.').all(is_label) {
        return Err(Error::setting("url", "the bucket's name must have only letters, digits, `.`, `_` and `-`"));
    }
    Ok(builder)
}

fn endpoint_of(builder: &AmazonS3Builder) -> Option<String> {
    [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint].iter().find_map(|key| builder.get_config_value(key))
}

/// Everything but a missing bucket may pass: the store is down or busy, or credentials rotate.
fn failure(error: object_store::Error) -> Error {
    let text = error.to_string();
    if text.contains("NoSuchBucket") {
        return Error::setting("url", "the bucket does not exist: create it");
    }
    // Only the status and S3's error code are quoted. The endpoint may be any server that the worker reaches, and a
    // response to a wrong signature repeats the session token. object_store has no public type for these errors.
    let Some((request, response)) = text.split_once("Server returned ") else {
        return Error::retriable(format!("S3: {text}"));
    };
    let status = response.strip_prefix("non-2xx status code: ").and_then(|rest| rest.split(':').next());
    let code = response.split_once("<Code>").and_then(|(_, rest)| Some(rest.split_once("</Code>")?.0));
    let code = code.filter(|code| code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphabetic()));
    let code = code.map(|code| format!(" ({code})")).unwrap_or_default();
    Error::retriable(format!("S3: {request}the store responded with {}{code}", status.unwrap_or("an error")))
}

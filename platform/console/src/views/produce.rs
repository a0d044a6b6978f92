//! Writes records. The response comes when a majority of the replicas has them on disk.

use axum::{Json, extract::Path, response::IntoResponse};
use base64::prelude::{BASE64_STANDARD, Engine};
use kauri_client::NewRecord;
use maud::{Markup, html};
use serde::{Deserialize, Deserializer, de};
use serde_json::{Value, json, value::RawValue};

use crate::{
    html::topic_path,
    problem::Problem,
    visit::{Reply, Visit},
};

const RECORDS_MAX: usize = 10_000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    key: Option<Payload>,
    value: Option<Payload>,
    #[serde(default)]
    headers: Vec<Header>,
    partition: Option<u16>,
    /// Milliseconds since 1970.
    timestamp: Option<i64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    key: String,
    value: Option<Payload>,
}

enum Payload {
    Text(String),
    Binary { base64: String },
}

/// An untagged enum would first build a tree of whatever JSON stands here.
impl<'de> Deserialize<'de> for Payload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Binary {
            base64: String,
        }
        let json = <&RawValue>::deserialize(deserializer)?.get();
        let payload = match json.starts_with('{') {
            true => serde_json::from_str(json).map(|Binary { base64 }| Self::Binary { base64 }),
            false => serde_json::from_str(json).map(Self::Text),
        };
        payload.map_err(|_| de::Error::custom(r#"a key or value must be a string, {"base64": "..."} or null"#))
    }
}

/// Takes one record or an array of them.
pub(super) async fn produce(visit: Visit, Path(topic): Path<String>, Json(body): Json<Box<RawValue>>) -> Reply {
    let client = visit.session()?.client()?;
    let body = body.get();
    if serde_json::from_str::<Vec<de::IgnoredAny>>(body).is_ok_and(|all| all.len() > RECORDS_MAX) {
        return Err(Problem::bad(format!("send at most {RECORDS_MAX} records at once")));
    }
    let records = if body.starts_with('[') {
        serde_json::from_str(body)
    } else {
        serde_json::from_str(body).map(|only| vec![only])
    };
    let records: Vec<Record> = records.map_err(|error| Problem::bad(error.to_string()))?;
    let mut headers = records.iter().flat_map(|record| &record.headers);
    if records.len() > 1 && headers.any(|header| header.key.as_bytes().starts_with(kauri_client::CONDITION_PREFIX)) {
        // One status could not say that some are stored and others are not.
        return Err(Problem::bad("send a record with a condition in a request of its own"));
    }
    // The producer would wait for a missing topic or partition to appear.
    let partitions = client.admin().describe_topic(&topic).await?.partitions.len();
    let records = records.iter().map(|record| new_record(record, partitions)).collect::<Result<Vec<_>, _>>()?;
    let written = client.send_all(&topic, records).await?;
    let message = match &written[..] {
        [only] => format!("The record was written to partition {}.", only.partition),
        all => format!("{} records were written.", all.len()),
    };
    let written: Value = written.iter().map(|it| json!({ "partition": it.partition, "offset": it.offset })).collect();
    Ok(Json(json!({ "message": message, "records": written })).into_response())
}

fn new_record(record: &Record, partitions: usize) -> Result<NewRecord<'_>, Problem> {
    let bytes = |payload: &Option<Payload>| match payload {
        None => Ok(None),
        Some(Payload::Text(text)) => Ok(Some(text.clone().into_bytes())),
        Some(Payload::Binary { base64 }) => {
            BASE64_STANDARD.decode(base64).map(Some).map_err(|error| Problem::bad(format!("malformed base64: {error}")))
        }
    };
    let mut new = NewRecord::new(bytes(&record.value)?).key(bytes(&record.key)?);
    for header in &record.headers {
        new = new.header(&header.key, bytes(&header.value)?);
    }
    match record.partition {
        Some(partition) if usize::from(partition) >= partitions => {
            return Err(Problem::bad(format!("there is no partition {partition}: the topic has {partitions}")));
        }
        Some(partition) => new = new.partition(partition.into()),
        None => {}
    }
    match record.timestamp {
        Some(..0) => Err(Problem::bad("timestamp must be milliseconds since 1970")),
        Some(timestamp) => Ok(new.timestamp(timestamp)),
        None => Ok(new),
    }
}

pub(super) fn form(topic: &str) -> Markup {
    html! {
        form.fields method="post" data-api={ "POST /api" (topic_path(topic)) "/records" } {
            label.wide { "Key" input name="key" placeholder="null" autocomplete="off"; }
            label { "Partition" input name="partition" type="number" min="0" placeholder="by the key"; }
            label.full { "Value" textarea name="value" rows="4" placeholder="Text or JSON. Empty writes null, a tombstone." {} }
            label.wide { "Headers" textarea name="headers" rows="1" placeholder="name: value, one on each line" data-pairs {} }
            button.primary { "Write" }
            output {}
        }
    }
}

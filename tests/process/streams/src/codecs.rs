//! The typed codecs as one of the clients of tests/system/schemas/test_serializers.py, which describes the requests.

use std::{collections::BTreeMap, error::Error};

use base64::{Engine, prelude::BASE64_STANDARD};
use kauri_schema::{Avro, Codec, Encoding, Format, JsonSchema, Protobuf, Registry, Schema};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[derive(Serialize, Deserialize, prost::Message)]
struct Order {
    #[prost(sint32, tag = "1")]
    id: i32,
    #[prost(btree_map = "string, string", tag = "2")]
    tags: BTreeMap<String, String>,
    #[prost(string, optional, tag = "3")]
    note: Option<String>,
    #[prost(message, tag = "4")]
    price: Option<Money>,
}

#[derive(Serialize, Deserialize, prost::Message)]
struct Money {
    #[prost(int32, tag = "1")]
    cents: i32,
}

#[derive(Deserialize)]
struct Request {
    format: Format,
    files: [File; 2],
    #[serde(flatten)]
    action: Action,
}

#[derive(Deserialize)]
struct File {
    name: String,
    text: String,
}

#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
enum Action {
    Write { topic: String, value: Order },
    Read { record: String },
}

#[tokio::main]
pub(crate) async fn run(url: &str) -> Result<()> {
    let registry = Registry::new(url)?;
    for line in std::io::stdin().lines() {
        let request: Request = serde_json::from_str(&line?)?;
        let response = match request.format {
            Format::Avro => respond(&registry, Avro::new(&registry), request).await?,
            Format::Json => respond(&registry, JsonSchema::new(&registry), request).await?,
            Format::Protobuf => respond(&registry, Protobuf::new(&registry), request).await?,
        };
        println!("{response}");
    }
    Ok(())
}

async fn respond(registry: &Registry, codec: Codec<Order, impl Encoding<Order>>, request: Request) -> Result<Value> {
    let ([used, own], subject) = (request.files, format!("codecs-{:?}-money", request.format));
    registry.register(&subject, &Schema::new(request.format, used.text)).await?;
    let codec = codec.schema(&own.text).reference(&used.name, &subject, 1);
    Ok(match request.action {
        Action::Write { topic, value } => json!(BASE64_STANDARD.encode(codec.encode(&topic, &value).await?)),
        Action::Read { record } => json!(codec.decode(&BASE64_STANDARD.decode(record)?).await?),
    })
}

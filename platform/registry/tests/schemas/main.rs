//! The registry's rules and API, and the codecs of kauri-schema, through a registry in memory.

mod api;
mod codecs;
mod equality;
mod hostile;
mod rules;
mod streams;

use kauri_schema::{Budget, Error, Format, Registry, Schema, Value};

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(future)
}

/// In all texts of these tests, `'` stands for `"`.
fn schema(format: Format, text: &str) -> Schema {
    let head = if format == Format::Protobuf && !text.starts_with("syntax") { "syntax = 'proto3'; " } else { "" };
    Schema::new(format, [head, text].concat().replace('\'', "\""))
}

/// An Avro record with these fields.
fn record(fields: &str) -> String {
    format!("{{'type':'record','name':'R','fields':[{fields}]}}").replace('\'', "\"")
}

fn register(registry: &Registry, subject: &str, format: Format, text: &str) -> Result<i32, Error> {
    block_on(registry.register(subject, &schema(format, text)))
}

fn encode(registry: &Registry, id: i32, json: &str) -> Result<Vec<u8>, Error> {
    let value = Value::from_json(json.replace('\'', "\"").as_bytes()).unwrap();
    let mut bytes = Vec::new();
    block_on(registry.by_id(id))?.encode(&value, None, &mut bytes).map(|()| bytes)
}

fn decode(registry: &Registry, bytes: &[u8]) -> Result<String, Error> {
    let decoded = block_on(registry.decode(bytes, &mut Budget::default()))?;
    Ok(serde_json::to_string(&decoded.value).unwrap().replace('"', "'"))
}

#[track_caller]
fn assert_fails<T>(result: Result<T, impl ToString>, expected: &str) {
    let message = result.err().map(|error| error.to_string());
    assert!(message.as_ref().is_some_and(|it| it.contains(expected)), "{message:?} lacks {expected:?}");
}

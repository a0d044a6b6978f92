//! Records in Avro, Protobuf and JSON Schema, with any registry that has Confluent's API.
//!
//! A record is a zero byte, its schema's id in four big-endian bytes, for Protobuf the indexes of its message, and the
//! payload. [`Avro`], [`Protobuf`] and [`JsonSchema`] read and write Rust types. [`Registry::decode`] reads any record.
//!
//! ```no_run
//! use kauri_schema::{Avro, Registry};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Order { id: i64 }
//!
//! const ORDER: &str = r#"{"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]}"#;
//!
//! # async fn example() -> kauri_schema::Result<()> {
//! let orders = Avro::<Order>::new(&Registry::new("http://127.0.0.1:8081")?).schema(ORDER);
//! let bytes = orders.encode("orders", &Order { id: 7 }).await?;
//! assert_eq!(orders.decode(&bytes).await?.id, 7);
//! # Ok(()) }
//! ```
//!
//! Invariant: only [`Error::Record`] blames a record, and neither a schema nor a record takes unbounded memory or stack.
#![forbid(unsafe_code)]
#![warn(missing_docs)]
#![cfg_attr(not(all(feature = "avro", feature = "json", feature = "protobuf")), allow(unused))]

#[cfg(feature = "avro")]
#[doc(hidden)]
pub mod avro;
mod budget;
mod cache;
mod canonical;
mod codec;
#[doc(hidden)]
pub mod decimal;
mod error;
mod http;
#[cfg(feature = "json")]
#[doc(hidden)]
pub mod json;
#[cfg(feature = "protobuf")]
#[doc(hidden)]
pub mod protobuf;
mod registry;
mod schema;
mod typed;
mod value;

pub use self::{
    budget::Budget,
    canonical::Canonical,
    codec::*,
    error::{Error, Result},
    http::Http,
    registry::{Call, Decoded, Registry, Response, Transport, Version, path_segment},
    schema::{Format, Notation, Parsed, Reference, Registered, Schema, schema_id},
    value::Value,
};

/// How deeply a schema or a record may be nested. More could exhaust the stack.
pub const DEPTH_MAX: usize = 64;
/// The longest text of one schema, in bytes.
pub const SCHEMA_BYTES_MAX: usize = 512 << 10;
/// How many schemas one schema may refer to, directly or through others.
pub const REFERENCES_MAX: usize = 100;
/// The longest name in a schema. Parsers copy a name into everything that it encloses.
const NAME_BYTES_MAX: usize = 512;

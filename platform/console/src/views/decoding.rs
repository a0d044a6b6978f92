//! Turns the keys and values of one page into JSON, if they have a schema in the registry.
//!
//! Invariant: a page waits boundedly for the registry, and says so if it shows or searches such a record undecoded.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kauri_client::Bytes;
use kauri_schema::{Budget, Error, Registered, Registry, schema_id};
use tokio::time::timeout;

use super::payload::Payload;

const SCHEMA_TIMEOUT: Duration = Duration::from_secs(2);
const RECORD_BYTES_MAX: usize = 8 << 20;
/// Binary numbers look like ids. After so many that the registry lacks, it is asked for no further one.
const UNKNOWN_MAX: usize = 20;

/// For the keys or for the values of a page.
pub(super) struct Decoder {
    /// `None` after it has failed.
    registry: Option<Registry>,
    /// Whether the registry has each id.
    ids: BTreeMap<i32, bool>,
    /// It may be too large for the session's cache.
    last: Option<Arc<Registered>>,
    /// The first reason why bytes with an id were not decoded.
    pub(super) failure: Option<String>,
}

/// A key or a value as it is shown and searched.
pub(super) struct Part {
    pub(super) bytes: Bytes,
    /// The format and the id, if the bytes were decoded.
    schema: Option<(kauri_schema::Format, i32)>,
}

impl Decoder {
    pub(super) fn new(registry: Option<Registry>) -> Self {
        Self { registry, ids: BTreeMap::new(), last: None, failure: None }
    }

    pub(super) async fn decode(&mut self, bytes: Option<&Bytes>) -> Option<Part> {
        let raw = Part { bytes: bytes?.clone(), schema: None };
        let is_wanted = |id: &i32| {
            self.ids.get(id).copied().unwrap_or_else(|| self.ids.values().filter(|it| !**it).count() < UNKNOWN_MAX)
        };
        let Some((id, registry)) = schema_id(&raw.bytes).filter(is_wanted).zip(self.registry.as_ref()) else {
            return Some(raw);
        };
        // A few bytes can take long to decode, so other requests and the page's deadline get their turns.
        tokio::task::yield_now().await;
        let late = |_| Err(Error::Unavailable("the schema registry does not respond in time".to_owned()));
        let schema = match self.last.take().filter(|last| last.id == id) {
            Some(last) => Ok(last),
            None => timeout(SCHEMA_TIMEOUT, registry.by_id(id)).await.unwrap_or_else(late),
        };
        self.last = schema.clone().ok();
        self.ids.insert(id, schema.is_ok());
        match schema.and_then(|it| Ok((it.decode(&raw.bytes, &mut Budget::new(RECORD_BYTES_MAX))?.0, it.schema.format)))
        {
            Ok((value, format)) => Some(Part {
                bytes: serde_json::to_vec(&value).expect("a value serializes as JSON").into(),
                schema: Some((format, id)),
            }),
            Err(error) => {
                self.registry.take_if(|_| matches!(error, Error::Unavailable(_) | Error::Refused { .. }));
                self.failure.get_or_insert(error.to_string());
                Some(raw)
            }
        }
    }
}

impl Part {
    pub(super) fn payload(&self, bytes_max: usize) -> Payload {
        Payload::new(&self.bytes, bytes_max).decoded_with(self.schema)
    }
}

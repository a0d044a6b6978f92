//! Records with a schema as JSON, for `kauri consume` and `kauri produce`.
//!
//! Invariant: a record that cannot be decoded is printed as it is, with a warning. If a registry that was named is
//! down, the command waits and then fails.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use kauri_schema::{Budget, Error, Notation, Registered, Registry, Value, schema_id};

use crate::text::{note, one_line};

/// Binary numbers look like ids. After so many that the registry lacks, it is asked for no further one.
const UNKNOWN_MAX: usize = 100;

/// Reads records with a schema as JSON. The default one decodes nothing.
#[derive(Default)]
pub struct Decoder {
    /// With whether it was named.
    registry: Option<(Registry, bool)>,
    /// Of keys and of values: whether the registry has each id, and the ids that were reported.
    known: [BTreeSet<i32>; 2],
    unknown: [BTreeSet<i32>; 2],
    reported: BTreeSet<i32>,
    /// There is no registry, and that was not said yet.
    has_hint: bool,
    notation: Notation,
}

impl Decoder {
    /// Takes the registry, and whether it was named.
    pub fn new(registry: Option<(Registry, bool)>, notation: Notation) -> Self {
        let registry = registry.map(|(it, is_named)| (it.reject_unknown_ids(), is_named));
        Self { has_hint: registry.is_none(), registry, notation, ..Self::default() }
    }

    /// The key and the value as JSON, each if it has a schema.
    pub(crate) async fn decode(&mut self, record: &kauri_client::Record) -> Result<[Option<Bytes>; 2], Error> {
        if self.has_hint && schema_id(record.bytes()).is_some() {
            self.has_hint = false;
            note("these records may have a schema; --registry URL prints them as JSON");
        }
        let mut decoded = [None, None];
        for (at, (part, bytes)) in [("key", &record.key), ("value", &record.value)].into_iter().enumerate() {
            let (bytes, known, unknown) =
                (bytes.as_deref().unwrap_or_default(), &mut self.known[at], &mut self.unknown[at]);
            let is_wanted = |id: &i32| known.contains(id) || unknown.len() < UNKNOWN_MAX && !unknown.contains(id);
            let Some((id, (registry, is_named))) = schema_id(bytes).filter(is_wanted).zip(self.registry.as_ref())
            else {
                continue;
            };
            let error = match registry
                .by_id(id)
                .await
                .inspect(|_| _ = known.insert(id))
                .and_then(|it| it.decode_as(self.notation, bytes, &mut Budget::default()))
            {
                Ok((value, _)) => {
                    decoded[at] = Some(serde_json::to_vec(&value).expect("a value serializes as JSON").into());
                    continue;
                }
                Err(error @ (Error::Record(_) | Error::Invalid(_))) => error,
                Err(error) if *is_named => return Err(error),
                Err(error) => {
                    self.registry = None;
                    error
                }
            };
            unknown.extend((!known.contains(&id)).then_some(id));
            if unknown.len() == UNKNOWN_MAX && !known.contains(&id) {
                note(&format!(
                    "warning: after {UNKNOWN_MAX} unknown ids, a {part} with any new id is printed as with --raw"
                ));
            } else if self.reported.insert(id) {
                let (topic, partition, offset, error) =
                    (&record.topic, record.partition, record.offset, one_line(&error.to_string()));
                note(&format!(
                    "warning: the {part} at {topic}-{partition}@{offset}, and any like it, is printed as with --raw: {error}"
                ));
            }
        }
        Ok(decoded)
    }
}

/// Writes JSON as records with a schema.
pub struct Encoder {
    /// Of keys and of values.
    pub schemas: [Option<Arc<Registered>>; 2],
    /// The Protobuf message of the values.
    pub message: Option<String>,
    /// That of the JSON.
    pub notation: Notation,
}

impl Encoder {
    /// Whether keys and values have a schema.
    pub(crate) fn parts(&self) -> [bool; 2] {
        self.schemas.each_ref().map(Option::is_some)
    }

    /// Replaces the JSON of a key and a value by their records. JSON's null is Kafka's.
    pub fn encode(&self, parts: [&mut Option<Bytes>; 2]) -> Result<(), Error> {
        for ((part, schema), message) in parts.into_iter().zip(&self.schemas).zip([None, self.message.as_deref()]) {
            let Some((json, schema)) = part.as_ref().zip(schema.as_ref()) else { continue };
            let value = Value::from_json(json).map_err(|error| Error::Record(format!("it is not JSON: {error}")))?;
            let mut bytes = Vec::new();
            *part = if value.is_null() {
                None
            } else {
                Some(schema.encode_as(self.notation, &value, message, &mut bytes).map(|()| bytes.into())?)
            };
        }
        Ok(())
    }
}

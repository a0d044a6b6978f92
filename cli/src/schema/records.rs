//! Records with a schema as JSON, for `kauri consume` and `kauri produce`.
//!
//! Invariant: a record that cannot be decoded is printed as it is, with a warning. If a registry that was named is
//! down, the command waits and then fails.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use clap::Args;
use kauri_schema::{Budget, Error, Registered, Registry, Value, schema_id};

use super::RegistryAddress;
use crate::{cluster::Cluster, failure::Failure, moves::note, one_line};

/// Binary numbers look like ids. After so many that the registry lacks, it is asked for no further one.
const UNKNOWN_MAX: usize = 100;

#[derive(Default)]
pub(crate) struct Decoder {
    /// With whether it was named.
    registry: Option<(Registry, bool)>,
    /// Of keys and of values: whether the registry has each id, and the ids that were reported.
    known: [BTreeSet<i32>; 2],
    unknown: [BTreeSet<i32>; 2],
    reported: BTreeSet<i32>,
    /// There is no registry, and that was not said yet.
    has_hint: bool,
}

impl Decoder {
    pub(crate) fn new(cluster: &Cluster, address: &RegistryAddress) -> Result<Self, Failure> {
        let registry = cluster.registry(address)?.map(|(it, is_named)| (it.reject_unknown_ids(), is_named));
        Ok(Self { has_hint: registry.is_none(), registry, ..Self::default() })
    }

    /// The key and the value as JSON, each if it has a schema.
    pub(crate) async fn decode(&mut self, record: &kauri_client::Record) -> Result<[Option<Bytes>; 2], Failure> {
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
                .and_then(|it| it.decode(bytes, &mut Budget::default()))
            {
                Ok((value, _)) => {
                    decoded[at] = Some(serde_json::to_vec(&value).expect("a value serializes as JSON").into());
                    continue;
                }
                Err(error @ (Error::Record(_) | Error::Invalid(_))) => error,
                Err(error) if *is_named => return Err(error.into()),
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
                    "warning: the {part} at {topic}/{partition}@{offset}, and any like it, is printed as with --raw: {error}"
                ));
            }
        }
        Ok(decoded)
    }
}

// The flags of `kauri produce`.
#[derive(Debug, Args)]
pub(crate) struct Encoding {
    /// Read values as JSON, and write them with a registered schema: the newest of TOPIC-value, or as --schema=SUBJECT
    /// or --schema=ID
    #[arg(long, value_name = "SUBJECT|ID", require_equals = true, num_args = 0..=1, default_missing_value = "")]
    schema: Option<String>,
    /// The same for keys, with TOPIC-key
    #[arg(long, value_name = "SUBJECT|ID", require_equals = true, num_args = 0..=1, default_missing_value = "")]
    key_schema: Option<String>,
    /// The Protobuf message of the values [default: the first one]
    #[arg(long, value_name = "NAME", requires = "schema")]
    message: Option<String>,
    #[command(flatten)]
    address: RegistryAddress,
    #[arg(skip)]
    loaded: [Option<Arc<Registered>>; 2],
}

impl Encoding {
    pub(crate) async fn load(&mut self, cluster: &Cluster, topic: &str) -> Result<(), Failure> {
        for ((part, named), loaded) in
            [("key", &self.key_schema), ("value", &self.schema)].into_iter().zip(&mut self.loaded)
        {
            let Some(named) = named else { continue };
            let registry = cluster.registry(&self.address)?.ok_or(Failure::NoRegistry)?.0.reject_unknown_ids();
            let subject = if named.is_empty() { &format!("{topic}-{part}") } else { named };
            let id = if let Ok(id) = named.parse() { id } else { registry.version(subject, None).await?.id };
            *loaded = Some(registry.by_id(id).await?);
        }
        Ok(())
    }

    /// Whether keys and values have a schema.
    pub(crate) fn parts(&self) -> [bool; 2] {
        self.loaded.each_ref().map(Option::is_some)
    }

    /// Replaces the JSON of a key and a value by their records. JSON's null is Kafka's.
    pub(crate) fn encode(&self, parts: [&mut Option<Bytes>; 2]) -> Result<(), Error> {
        for ((part, schema), message) in parts.into_iter().zip(&self.loaded).zip([None, self.message.as_deref()]) {
            let Some((json, schema)) = part.as_ref().zip(schema.as_ref()) else { continue };
            let value = Value::from_json(json).map_err(|error| Error::Record(format!("it is not JSON: {error}")))?;
            let mut bytes = Vec::new();
            *part = if value.is_null() {
                None
            } else {
                Some(schema.encode(&value, message, &mut bytes).map(|()| bytes.into())?)
            };
        }
        Ok(())
    }
}

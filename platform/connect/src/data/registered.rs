//! The converters that use a schema registry. Each reads all three formats; `avro` also writes.
//!
//! Invariant: a task reaches the registry only in `prepare_*`, whose errors make it wait. So neither an outage nor a
//! refused schema makes a record a dead letter.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use kauri_schema::{Format, Http, Notation, Parsed, Registered, Registry, path_segment, schema_id};
use siphasher::sip::SipHasher13;

use super::{Budget, Data, PerSchema, Placement, Schema, Type, Value, envelope::conform, mapping};
use crate::{Error, Result, Settings};

/// After this time the task shows that it waits.
const RETRY_FOR: Duration = Duration::from_secs(2);
const CACHE_BYTES: usize = 16 << 20;
/// How many mapped schemas a converter keeps.
const KNOWN_MAX: usize = 64;
const NO_SCHEMA: &str = "it has no schema, which Avro needs; use `json`";

#[derive(Debug)]
pub(crate) struct Schemas {
    registry: Registry,
    /// `key` or `value`.
    part: &'static str,
    settings: Settings,
    /// The id in each topic.
    written: PerSchema<BTreeMap<Arc<str>, i32>>,
    /// By id and message. A recursive schema has no counterpart.
    mapped: BTreeMap<(i32, Option<String>), Option<Arc<Schema>>>,
    /// For strings and bytes that have no schema.
    plain: [Arc<Schema>; 2],
    /// That of the record that was last prepared, or why that is malformed.
    prepared: Result<Arc<Registered>, String>,
}

impl Schemas {
    pub(crate) fn new(settings: &Settings, part: &'static str) -> Result<Self> {
        let setting = |name| settings.optional(&format!("{part}.converter.{name}"));
        let url = "schema.registry.url";
        let http = Http::new(setting(url).unwrap_or_default());
        let mut http = http.map_err(|error| Error::setting(&format!("{part}.converter.{url}"), error))?;
        if let Some(login) = setting("basic.auth.user.info") {
            let (user, password) = login.split_once(':').unwrap_or((login, ""));
            http = http.login(user, password);
        }
        let registry = Registry::with(
            http.trust(setting("schema.registry.ssl.truststore.certificates").unwrap_or_default().as_bytes()),
        );
        Ok(Self::with(
            if setting("unknown.ids") == Some("reject") { registry.reject_unknown_ids() } else { registry },
            settings,
            part,
        ))
    }

    pub(crate) fn with(registry: Registry, settings: &Settings, part: &'static str) -> Self {
        Self {
            registry: registry.retry_for(RETRY_FOR).cache_bytes(CACHE_BYTES),
            part,
            settings: settings.clone(),
            written: PerSchema::new(),
            mapped: BTreeMap::new(),
            plain: [Type::String, Type::Bytes].map(|kind| Schema::required(kind).into()),
            prepared: Err(String::new()),
        }
    }

    /// Whether the registry responds, and takes the login.
    pub(crate) async fn check(&self) -> Result<()> {
        let types = self.registry.request::<serde_json::Value>("GET", "/schemas/types", None).await;
        types.map(drop).map_err(|error| Error::setting(&format!("{}.converter.schema.registry.url", self.part), error))
    }

    pub(crate) fn prepared(&self) -> Result<&Arc<Registered>, String> {
        self.prepared.as_ref().map_err(String::clone)
    }

    /// `None` if the registry has no such schema.
    pub(crate) async fn find(&self, id: i32) -> Result<Option<Arc<Registered>>> {
        match self.registry.clone().reject_unknown_ids().by_id(id).await {
            Err(kauri_schema::Error::Record(_)) => Ok(None),
            found => found.map(Some).map_err(|error| self.failure(&error)),
        }
    }

    pub(crate) async fn prepare_read(&mut self, bytes: &[u8]) -> Result<()> {
        match schema_id(bytes) {
            Some(id) => return self.prepare(id).await,
            None => self.prepared = Err("it does not begin with a zero byte and the id of a schema".to_owned()),
        }
        Ok(())
    }

    pub(super) async fn prepare_write(&mut self, topic: &Arc<str>, data: &Data, placement: Placement) -> Result<()> {
        let Some(schema) = &self.schema_of(data) else {
            self.prepared = Err(NO_SCHEMA.to_owned());
            return Ok(());
        };
        if let Some(&id) = self.written.get(schema, BTreeMap::new).get(topic) {
            return self.prepare(id).await;
        }
        if placement == Placement::All {
            // A truncation has another key than a row, and is not unwrapped. The topic's subjects would refuse it.
            let avro = kauri_schema::Schema::new(Format::Avro, mapping::to_avro(schema).to_string());
            let subject = format!("_truncation-{:016x}", SipHasher13::new().hash(avro.text.as_bytes()));
            let id = Box::pin(self.registry.register(&subject, &avro)).await.map_err(|error| self.failure(&error))?;
            return self.prepare(id).await;
        }
        let id = Box::pin(self.register(topic, schema)).await.map_err(|error| self.failure(&error))?;
        self.written.get(schema, BTreeMap::new).insert(Arc::clone(topic), id);
        self.prepare(id).await
    }

    fn schema_of(&self, data: &Data) -> Option<Arc<Schema>> {
        let [string, bytes] = &self.plain;
        match (&data.schema, &data.value) {
            (None, Value::String(_)) => Some(Arc::clone(string)),
            (None, Value::Bytes(_)) => Some(Arc::clone(bytes)),
            (schema, _) => schema.clone(),
        }
    }

    /// See [`Converter::try_encode`](super::Converter::try_encode).
    pub(super) async fn try_write(&self, topic: Option<&str>, data: &Data) -> Result<(), String> {
        let schema = self.schema_of(data).ok_or(NO_SCHEMA)?;
        let avro = kauri_schema::Schema::new(Format::Avro, mapping::to_avro(&schema).to_string());
        Parsed::new(&avro, &[]).map_err(|why| format!("its schema has no form in Avro: {why}"))?;
        let Some(topic) = topic else { return Ok(()) };
        if self.setting("auto.register.schemas") == Some("false") {
            let refusal = self.register(topic, &schema).await.err().filter(|error| !error.is_retriable());
            return refusal.map_or(Ok(()), |error| Err(error.to_string()));
        }
        let subject = self.subject(topic, &schema);
        let path = format!("/compatibility/subjects/{}/versions?verbose=true", path_segment(&subject));
        // Registries differ in how they respond for a new subject, so only a clear refusal counts.
        let verdict: serde_json::Value =
            self.registry.request("POST", &path, Some(&serde_json::json!(avro))).await.unwrap_or_default();
        // A subject takes a schema that it has, even if later versions differ.
        if verdict["is_compatible"] == false && self.registry.look_up(&subject, &avro).await.is_err() {
            let advice = format!("if all readers can take the change, run `kauri schema level {subject} none`");
            return Err(format!("the registry would refuse its schema: {}; {advice}", verdict["messages"]));
        }
        Ok(())
    }

    fn setting(&self, name: &str) -> Option<&str> {
        self.settings.optional(&format!("{}.converter.{name}", self.part))
    }

    fn subject(&self, topic: &str, schema: &Schema) -> String {
        let part = self.part;
        match self.setting(&format!("{part}.subject.name.strategy")) {
            Some("record") => mapping::record_name(schema),
            Some("topic-record") => format!("{topic}-{}", mapping::record_name(schema)),
            _ => format!("{topic}-{part}"),
        }
    }

    pub(super) fn write(&self, value: &Value, out: &mut Vec<u8>) -> Result<(), String> {
        self.prepared()?.encode(value, None, out).map_err(|error| error.to_string())
    }

    pub(super) fn read(&mut self, bytes: &Bytes, budget: &mut Budget) -> Result<Data, String> {
        let registered = Arc::clone(self.prepared()?);
        let (value, message) =
            registered.decode_as(Notation::Fields, bytes, budget).map_err(|error| error.to_string())?;
        if self.mapped.len() > KNOWN_MAX {
            self.mapped.clear();
        }
        let entry = self.mapped.entry((registered.id, message));
        let schema = entry.or_insert_with_key(|(_, message)| mapping::from_registry(&registered, message.as_deref()));
        let Some(schema) = schema
            .as_ref()
            .filter(|schema| registered.schema.format != Format::Json || mapping::covers(schema, &value))
        else {
            return Ok(value.into());
        };
        Ok(Data::new(conform(value, schema, budget)?, schema))
    }

    async fn prepare(&mut self, id: i32) -> Result<()> {
        if !self.prepared.as_ref().is_ok_and(|schema| schema.id == id) {
            self.prepared = match self.registry.by_id(id).await {
                Err(kauri_schema::Error::Record(reason)) => Err(reason),
                found => Ok(found.map_err(|error| self.failure(&error))?),
            };
        }
        Ok(())
    }

    async fn register(&self, topic: &str, schema: &Schema) -> kauri_schema::Result<i32> {
        let subject = self.subject(topic, schema);
        let avro = kauri_schema::Schema::new(Format::Avro, mapping::to_avro(schema).to_string());
        match (self.setting("auto.register.schemas"), self.setting("use.latest.version")) {
            (Some("false"), Some("true")) => {
                let latest = self.registry.version(&subject, None).await?.id;
                mapping::check_units(schema, &*self.registry.by_id(latest).await?).map(|()| latest)
            }
            (Some("false"), _) => self.registry.look_up(&subject, &avro).await.map(|it| it.id),
            _ => self.registry.register(&subject, &avro).await,
        }
    }

    fn failure(&self, error: &kauri_schema::Error) -> Error {
        let part = self.part;
        let advice = match error {
            kauri_schema::Error::UnknownId(_) => {
                format!("; if the record is malformed, set {part}.converter.unknown.ids=reject")
            }
            _ if error.status() == Some(409) => {
                "; if all readers can take the change, run `kauri schema level SUBJECT none`".to_owned()
            }
            _ => String::new(),
        };
        let message = format!("{part}.converter: {error}{advice}");
        if error.is_retriable() { Error::retriable(message) } else { Error::fatal(message) }
    }
}

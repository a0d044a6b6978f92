//! The forms that the keys of a source's topic have had, so that a row keeps its key's bytes and its partition.
//!
//! A key in JSON includes the names of its fields, and often its schema; one in Avro has its schema's id. So a migration
//! would move its row to another partition.
//! Invariant: a key is placed by its bytes in the oldest form that it fits, among the first count of
//! partitions. Unless a field was renamed, it also has those bytes, so compaction and joins see one key.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kauri_client::{Start, admin::TopicDescription, partition_of_key};
use kauri_schema::{Format, Parsed, Registered, schema_id};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::time::timeout;

use super::{Worker, cluster_error};
use crate::{
    Data, Error, Health, Result, Schema, Type, Value,
    data::{Converter, PerSchema, from_registry, header, pack_decimals, schema_from_json, schema_to_json},
};

/// Further forms are not remembered. So many come only from tables that are routed to one topic.
const FORMS_MAX: usize = 32;
/// The last offsets of a partition that are searched for the key of an earlier producer.
const LAST_OFFSETS: i64 = 100;
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The row `keys/<connector>/<topic>` of the offsets topic.
#[derive(Debug, Serialize, Deserialize)]
struct Stored {
    topic_id: String,
    partitions: i32,
    /// Whether the newest keys have the id of a schema.
    #[serde(default)]
    has_ids: bool,
    /// Oldest first.
    forms: Vec<Form>,
    /// The first two topics before transforms that its change events had.
    #[serde(default)]
    origins: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Form {
    /// The fields in their order. A key that is no struct has none.
    names: Vec<String>,
    /// Its exact text, if the key has it.
    schema: Option<String>,
    /// The id and the text of its schema in Avro, of which `schema` is then the counterpart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    avro: Option<(i32, String)>,
}

/// How keys of one schema are written in one form.
struct Fit {
    form: Form,
    /// For each field of the form: the key's field, and the bits of the form's integer.
    fields: Vec<(usize, u32)>,
    /// The form has the key's own names, and the converter's readers can read it.
    is_reusable: bool,
    avro: Option<Registered>,
}

pub(super) struct Keys {
    row: String,
    stored: Stored,
    has_changed: bool,
    fits: PerSchema<Vec<Fit>>,
    /// A key has come that fits no earlier form.
    has_moved: bool,
    /// The ids of forms for which the registry has another schema, or none.
    lost_ids: Vec<i32>,
}

impl Keys {
    /// `wanted` is the count of partitions that the configuration names.
    pub(super) async fn load(
        worker: &Worker,
        connector: &str,
        topic: &TopicDescription,
        wanted: Option<i32>,
        converter: &mut Converter,
    ) -> Result<Self> {
        let row = format!("keys/{connector}/{}", topic.name);
        let topic_id = topic.id.to_string();
        let stored = worker.0.offsets.rows().get::<Stored>(&row);
        let partitions = topic.partitions.len() as i32;
        let mut has_changed = false;
        let writes_ids = converter.schemas().is_some();
        let mut stored = match stored {
            Some(stored) if stored.topic_id == topic_id => stored,
            earlier => {
                let late = |_| Error::retriable(format!("the last keys of {} could not be read", topic.name));
                let key = timeout(READ_TIMEOUT, last_key(worker, &topic.name)).await.map_err(late)??;
                let has_ids = key
                    .as_ref()
                    .filter(|_| !matches!(converter, Converter::Bytes))
                    .map_or(writes_ids, |key| schema_id(key).is_some());
                converter.prepare_read(key.as_ref()).await?;
                let forms =
                    Vec::from_iter(key.and_then(|key| Form::of_bytes(&key).or_else(|| Form::of_prepared(converter))));
                has_changed = !forms.is_empty();
                // A restored topic has a new id, and its rows must stay in their partitions.
                let is_restored = |it: &Stored| it.partitions <= partitions && it.has_ids == has_ids && has_changed;
                match earlier.filter(is_restored) {
                    Some(earlier) => Stored { topic_id, ..earlier },
                    None => Stored { topic_id, partitions, has_ids, forms, origins: Vec::new() },
                }
            }
        };
        if wanted == Some(partitions) && stored.partitions != partitions {
            stored.partitions = partitions;
            has_changed = true;
        }
        let has_moved = std::mem::replace(&mut stored.has_ids, writes_ids) != writes_ids;
        has_changed |= has_moved;
        let mut lost_ids = Vec::new();
        for ((id, text), schemas) in
            Vec::from_iter(stored.forms.iter().filter_map(|form| form.avro.as_ref().zip(converter.schemas())))
        {
            let json = |text| serde_json::from_str::<serde_json::Value>(text).ok();
            let found = schemas.find(*id).await?;
            lost_ids.extend(found.as_ref().is_none_or(|it| json(&it.schema.text) != json(text)).then_some(*id));
        }
        Ok(Self { row, stored, has_changed, fits: PerSchema::new(), has_moved, lost_ids })
    }

    /// The key's bytes, and its partition unless the SDK may choose that.
    pub(super) fn encode(
        &mut self,
        key: Data,
        converter: &mut Converter,
    ) -> Result<(Option<Bytes>, Option<i32>), String> {
        let has_form = !matches!(converter, Converter::Bytes | Converter::String);
        let Some(schema) = key.schema.clone().filter(|_| has_form && !key.value.is_null()) else {
            return Ok((converter.encode(key)?, None));
        };
        let has_schema = matches!(converter, Converter::JsonWithSchemas(_));
        let is_readable = |form: &Form| match &form.avro {
            Some((id, _)) => converter.schemas().is_some() && !self.lost_ids.contains(id),
            None => converter.schemas().is_none() && form.schema.is_some() == has_schema,
        };
        let fits = self.fits.get(&schema, || {
            let names = schema.fields().iter().map(|field| field.name.to_string()).collect();
            let json = Form { names, schema: has_schema.then(|| schema_to_json(&schema).to_string()), avro: None };
            let own = Form::of_prepared(converter).unwrap_or(json);
            let mut fits =
                Vec::from_iter(self.stored.forms.iter().filter_map(|form| form.fit(&schema, is_readable(form))));
            self.has_moved |= fits.is_empty() && !self.stored.forms.is_empty();
            if !self.stored.forms.contains(&own) && self.stored.forms.len() < FORMS_MAX {
                fits.extend(own.fit(&schema, is_readable(&own)));
                self.has_moved |= !self.lost_ids.is_empty();
                self.stored.forms.push(own);
                self.has_changed = true;
            }
            fits
        });
        let found = fits.iter().find_map(|fit| {
            let mut key = key.clone();
            match (&fit.avro, &fit.form.schema) {
                (Some(_), _) => {}
                (None, Some(_)) => pack_decimals(&mut key.value, &schema).ok()?,
                (None, None) => converter.pack(&mut key).ok()?,
            }
            Some((fit.bytes(&key.value)?, fit.is_reusable))
        });
        let own = match &found {
            Some((bytes, true)) => Some(bytes.clone()),
            _ => converter.encode(key)?,
        };
        let placed = found.map(|(bytes, _)| bytes).or(own.clone());
        Ok((own, placed.map(|bytes| partition_of_key(&bytes, self.stored.partitions))))
    }

    /// Notes the topic that a change event had before transforms.
    pub(super) fn add_origin(&mut self, origin: &str) {
        if !self.is_shared() && self.stored.origins.iter().all(|known| known != origin) {
            self.stored.origins.push(origin.to_owned());
            self.has_changed = true;
        }
    }

    /// Whether the topic has the rows of several tables.
    pub(super) fn is_shared(&self) -> bool {
        self.stored.origins.len() > 1
    }

    /// The row to write in the transaction of the last key, if it has changed.
    pub(super) fn take_change(&mut self) -> Option<(&str, Vec<u8>)> {
        let json = || serde_json::to_vec(&self.stored).expect("the worker's rows always serialize as JSON");
        std::mem::take(&mut self.has_changed).then(|| (&*self.row, json()))
    }

    /// Whether a key has come that fits no earlier form. The caller then warns of it.
    pub(super) fn take_move(&mut self) -> bool {
        std::mem::take(&mut self.has_moved)
    }

    pub(super) fn add_health(&self, topic: &str, partitions: i32, health: &mut Health) {
        let first = self.stored.partitions;
        if self.has_moved {
            health.warnings.push(format!(
                "the keys of {topic} have other fields or types than before, or another format, so their rows may \
                 have other partitions; a sink that was behind then may have old values, until a new snapshot"
            ));
        } else if first != partitions && !self.stored.forms.is_empty() {
            health.notes.push(format!(
                "{topic} has {partitions} partitions, and its rows stay in the first {first}; when no reader is \
                 behind, set topic.creation.default.partitions={partitions} to move them"
            ));
        }
    }
}

impl Form {
    /// That of a key that another producer has written, such as Debezium.
    fn of_bytes(key: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Envelope<'a> {
            #[serde(borrow)]
            schema: &'a RawValue,
            payload: &'a RawValue,
        }
        let envelope = serde_json::from_slice::<Envelope<'_>>(key).ok();
        let payload = Value::from_json(envelope.as_ref().map_or(key, |it| it.payload.get().as_bytes())).ok()?;
        let fields = if let Value::Struct(fields) = payload { fields } else { Vec::new() };
        let names = fields.iter().map(|(name, _)| name.to_string()).collect();
        Some(Self { names, schema: envelope.map(|it| it.schema.get().to_owned()), avro: None })
            .filter(|it| it.schema.as_deref() != Some("null"))
    }

    /// That of the schema that a converter with a registry has prepared.
    fn of_prepared(converter: &Converter) -> Option<Self> {
        let registered = converter.schemas()?.prepared().ok()?;
        let schema = from_registry(registered, None)?;
        let names = schema.fields().iter().map(|it| it.name.to_string()).collect();
        let avro = (registered.id, registered.schema.text.clone());
        Some(Self { names, schema: Some(schema_to_json(&schema).to_string()), avro: Some(avro) })
    }

    /// `None` if the keys of this schema mean something else than those of this form.
    fn fit(&self, schema: &Arc<Schema>, is_readable: bool) -> Option<Fit> {
        let parts = |schema: &Arc<Schema>| match &schema.kind {
            Type::Struct(fields) => fields.iter().map(|field| Arc::clone(&field.schema)).collect(),
            _ => vec![Arc::clone(schema)],
        };
        let new = parts(schema);
        let named = schema.fields();
        let old = match &self.schema {
            Some(text) => parts(&schema_from_json(&Value::from_json(text.as_bytes()).ok()?).ok()?),
            None => new.iter().map(|_| Arc::new(Schema::required(Type::Int64))).collect(),
        };
        if (old.len(), self.names.len()) != (new.len(), named.len()) {
            return None;
        }
        let by_name = self.names.iter().map(|name| named.iter().position(|field| *field.name == **name));
        let by_name = by_name.collect::<Option<Vec<_>>>();
        let is_reusable = by_name.is_some() && is_readable;
        let order = by_name.filter(|order| !order.is_empty()).unwrap_or_else(|| (0..new.len()).collect());
        let bits = |kind: &Type| {
            [Type::Int8, Type::Int16, Type::Int32, Type::Int64].iter().position(|it| it == kind).map(|at| 8 << at)
        };
        let field = |(index, old): (usize, &Arc<Schema>)| {
            let new = &new[index];
            let old_bits = bits(&old.kind);
            // A name gives a number its unit. Text means the same with any name.
            let is_same = (old.name == new.name || new.kind == Type::String)
                && (old.kind == new.kind || old_bits.and(bits(&new.kind)).is_some());
            (is_same || self.schema.is_none()).then_some((index, old_bits.unwrap_or(64)))
        };
        let avro = self.avro.as_ref().map(|(id, text)| {
            let schema = kauri_schema::Schema::new(Format::Avro, text);
            Parsed::new(&schema, &[]).map(|parsed| Registered { id: *id, schema: schema.into(), parsed })
        });
        Some(Fit {
            avro: avro.transpose().ok()?,
            form: self.clone(),
            fields: order.into_iter().zip(&old).map(field).collect::<Option<_>>()?,
            is_reusable,
        })
    }
}

impl Fit {
    /// `None` if a number is too large for the form. No such key was ever written in it.
    fn bytes(&self, key: &Value) -> Option<Bytes> {
        if let Some(avro) = &self.avro {
            // Avro takes an array for the fields of a record.
            let value = match key {
                Value::Struct(all) => Value::Array(
                    self.fields.iter().map(|(at, _)| Some(all.get(*at)?.1.clone())).collect::<Option<_>>()?,
                ),
                key => key.clone(),
            };
            let mut bytes = Vec::with_capacity(32);
            return avro.encode(&value, None, &mut bytes).ok().map(|()| bytes.into());
        }
        let mut bytes = Vec::with_capacity(64 + self.form.schema.as_ref().map_or(0, String::len));
        for part in self.form.schema.iter().flat_map(|schema| ["{\"schema\":", schema, ",\"payload\":"]) {
            bytes.extend_from_slice(part.as_bytes());
        }
        for (number, &(index, bits)) in self.fields.iter().enumerate() {
            let name = self.form.names.get(number);
            let value = if let (Value::Struct(fields), Some(_)) = (key, name) { &fields.get(index)?.1 } else { key };
            if matches!(value, Value::Integer(number) if !matches!(number >> (bits - 1), 0 | -1)) {
                return None;
            }
            if let Some(name) = name {
                bytes.push(if number == 0 { b'{' } else { b',' });
                serde_json::to_writer(&mut bytes, name).ok()?;
                bytes.push(b':');
            }
            value.write_json(&mut bytes);
        }
        bytes.extend(self.form.names.first().map(|_| b'}').into_iter().chain(self.form.schema.as_ref().map(|_| b'}')));
        Some(bytes.into())
    }
}

/// A recent key of the topic. A login that may only write gets none.
async fn last_key(worker: &Worker, topic: &str) -> Result<Option<Bytes>> {
    let client = worker.client();
    let found = async {
        for (partition, offsets) in client.admin().offsets(topic).await?.into_iter().filter(|(_, it)| !it.is_empty()) {
            let start = Start::Offset(offsets.start.max(offsets.end - LAST_OFFSETS));
            let mut records = client.subscribe(topic).partitions([partition]).start(start).read_uncommitted().await?;
            let mut key = None;
            while let Some(record) = records.next_until(&[(topic, partition, offsets.end)]).await? {
                key = record.key.clone().filter(|_| record.header(header::TRUNCATE).is_none()).or(key);
            }
            if key.is_some() {
                return Ok(key);
            }
        }
        Ok::<_, kauri_client::Error>(None)
    };
    match found.await {
        Err(error) if error.kind() == kauri_client::ErrorKind::AccessDenied => Ok(None),
        found => found.map_err(cluster_error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Field;

    const DEBEZIUM: &str = r#"{"schema":{"type":"struct","fields":[{"type":"int32","optional":false,"field":"id"}],"optional":false,"name":"t.Key"},"payload":{"id":7}}"#;

    #[test]
    fn a_key_keeps_its_bytes_when_it_is_widened_and_its_partition_when_it_is_renamed() {
        let stored = Stored {
            topic_id: String::new(),
            partitions: 1000,
            has_ids: false,
            origins: Vec::new(),
            forms: vec![Form::of_bytes(DEBEZIUM.as_bytes()).unwrap()],
        };
        let mut keys = Keys {
            row: String::new(),
            stored,
            has_changed: false,
            fits: PerSchema::new(),
            has_moved: false,
            lost_ids: Vec::new(),
        };
        let mut encode = |name: &str, kind, value: Value| {
            let schema = Arc::new(Schema::required(Type::Struct(vec![Field::new(name, Schema::optional(kind))])));
            let key = Data::new(Value::Struct(vec![(name.into(), value)]), &schema);
            let (bytes, partition) = keys.encode(key, &mut Converter::new("json", true)).unwrap();
            (String::from_utf8(bytes.unwrap().into()).unwrap(), partition.unwrap(), keys.has_moved)
        };
        let partition = partition_of_key(DEBEZIUM.as_bytes(), 1000);
        assert_eq!(encode("id", Type::Int32, 7.into()), (DEBEZIUM.to_owned(), partition, false));
        assert_eq!(encode("id", Type::Int64, 7.into()), (DEBEZIUM.to_owned(), partition, false));
        let large = encode("id", Type::Int64, (1 << 31).into());
        assert!(large.0.contains("int64") && large.1 == partition_of_key(large.0.as_bytes(), 1000));
        let renamed = encode("number", Type::Int64, 7.into());
        assert!(renamed.0.contains(r#"{"number":7}"#) && renamed.1 == partition);
        assert_eq!(encode("number", Type::Int64, (1 << 31).into()).1, large.1);
        assert!(encode("id", Type::String, "7".into()).2);
    }
}

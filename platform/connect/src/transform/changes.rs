//! The transforms for change events: the row after a change, and the router of an outbox. Both follow Debezium's.

use std::sync::Arc;

use super::{Route, fields};
use crate::{
    Cause, Change, Data, Error, Field, Placement, Record, Result, Schema, Settings, Type, Value, calendar,
    data::{Budget, PerSchema, header},
};

#[derive(Debug)]
pub(super) struct NewState {
    deletes: Deletes,
    /// Each has its new name, and the path to its value in the envelope.
    fields: Vec<(Arc<str>, String)>,
    headers: Vec<(Arc<str>, String)>,
    /// Those of the new and of the old row, by the schema of the envelope.
    schemas: [PerSchema<Option<Arc<Schema>>>; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deletes {
    Tombstone,
    Drop,
    Rewrite { keeps_tombstones: bool },
}

#[derive(Debug)]
pub(super) struct Outbox {
    settings: Settings,
    pub(super) route: Route,
    additions: Vec<Addition>,
}

/// One more column of the outbox that an event gets.
#[derive(Debug)]
struct Addition {
    column: String,
    /// Otherwise it becomes a field beside the payload.
    is_header: bool,
    name: Arc<str>,
}

fn header_of(value: &Value) -> Option<bytes::Bytes> {
    let mut text = Vec::new();
    match value {
        Value::Null => return None,
        Value::String(own) => text.extend(own.bytes()),
        value => value.write_json(&mut text),
    }
    Some(text.into())
}

impl NewState {
    pub(super) fn new(settings: &Settings) -> Self {
        let added = |list: &str| {
            let add = |item: &str| {
                let (path, name) = item.split_once(':').unwrap_or((item, item));
                let name = format!(
                    "{}{}",
                    settings.optional(&format!("{list}.prefix")).unwrap_or_default(),
                    name.replace('.', "_")
                );
                (
                    name.into(),
                    if path.contains('.') || path == "op" || path.starts_with("ts_") {
                        path.to_owned()
                    } else {
                        format!("source.{path}")
                    },
                )
            };
            settings.list(list).into_iter().map(add).collect()
        };
        let deletes = match settings.text("delete.tombstone.handling.mode") {
            "tombstone" => Deletes::Tombstone,
            "drop" => Deletes::Drop,
            mode => Deletes::Rewrite { keeps_tombstones: mode != "rewrite" },
        };
        Self {
            deletes,
            fields: added("add.fields"),
            headers: added("add.headers"),
            schemas: [PerSchema::new(), PerSchema::new()],
        }
    }

    /// Whether a copy loses the rows that its table loses.
    pub(super) fn keeps_deletes(&self) -> bool {
        matches!(self.deletes, Deletes::Tombstone | Deletes::Rewrite { keeps_tombstones: true })
    }

    /// Returns whether the record is kept.
    pub(super) fn apply(&mut self, record: &mut Record, budget: &mut Budget) -> Result<bool, String> {
        if record.value.value.is_null() {
            return Ok(self.keeps_deletes());
        }
        let is_delete = match record.change_of_event() {
            None => {
                return Err("the value is no change of a row: it needs `after`, and an `op` of c, r, u or d".to_owned());
            }
            Some(Change::Delete { .. } | Change::Truncation { .. }) if self.deletes == Deletes::Drop => {
                return Ok(false);
            }
            Some(Change::Truncation { .. }) if self.keeps_deletes() => {
                record.headers.push((header::OPERATION.to_owned(), Some("t".into())));
                return Ok(true);
            }
            Some(Change::Truncation { .. }) => {
                let advice = "a Filter with HasHeaderKey `__truncate` drops it";
                return Err(format!("a truncation has no rows to mark as deleted; {advice}"));
            }
            Some(Change::Delete { .. }) => true,
            Some(Change::Upsert { .. } | Change::Superseded) => false,
        };
        let envelope = &record.value.value;
        let mut find = |(name, path): &(Arc<str>, String)| {
            let value = path
                .split('.')
                .try_fold(envelope, |value, part| value.field(part))
                .ok_or_else(|| fields::missing(path))?;
            budget.charge_text(name).and(budget.charge_text(value.as_str().unwrap_or_default()))?;
            if matches!(value, Value::Struct(_) | Value::Array(_)) {
                Err(format!("`{path}` is no single value"))
            } else {
                Ok((Arc::clone(name), value.clone()))
            }
        };
        let mut added = self.fields.iter().map(&mut find).collect::<Result<Vec<_>, String>>()?;
        let headers = self.headers.iter().map(&mut find).collect::<Result<Vec<_>, String>>()?;
        // A sink could not tell the update of a row without a key from a new row.
        let own = record
            .key
            .value
            .is_null()
            .then(|| (header::OPERATION.to_owned(), envelope.field("op").and_then(header_of)));
        record
            .headers
            .extend(headers.into_iter().map(|(name, value)| (name.to_string(), header_of(&value))).chain(own));
        if is_delete && self.deletes == Deletes::Tombstone {
            record.value = Data::NULL;
            return Ok(true);
        }
        let marks = self.deletes != Deletes::Tombstone && self.deletes != Deletes::Drop;
        let envelope = record.value.schema.clone();
        let part = if is_delete { "before" } else { "after" };
        fields::extract(&mut record.value, part)?;
        added.extend(marks.then(|| ("__deleted".into(), is_delete.to_string().into())));
        if added.is_empty() {
            return Ok(true);
        }
        let row = fields::of(&mut record.value.value)?;
        row.retain(|(name, _)| added.iter().all(|(new, _)| new != name));
        let schema = |envelope: &Arc<Schema>| {
            let own = envelope.field(part)?;
            let mut all = Vec::from_iter(
                own.fields().iter().filter(|field| added.iter().all(|(new, _)| *new != field.name)).cloned(),
            );
            for (name, path) in &self.fields {
                let found = path.split('.').try_fold(envelope, |schema, part| schema.field(part))?;
                all.push(Field::new(Arc::clone(name), Schema { optional: true, ..Schema::clone(found) }));
            }
            all.extend(marks.then(|| Field::new("__deleted", Schema::optional(Type::String))));
            Some(Arc::new(Schema { kind: Type::Struct(all), ..Schema::clone(own) }))
        };
        record.value.schema = envelope
            .and_then(|envelope| self.schemas[usize::from(is_delete)].get(&envelope, || schema(&envelope)).clone());
        row.extend(added);
        Ok(true)
    }
}

impl Outbox {
    pub(super) fn new(settings: &Settings) -> Result<Self> {
        const PLACEMENT: &str = "table.fields.additional.placement";
        let addition = |item: &str| match Vec::from_iter(item.split(':'))[..] {
            [column, place @ ("header" | "envelope")] => {
                Ok(Addition { column: column.to_owned(), is_header: place == "header", name: column.into() })
            }
            [column, place @ ("header" | "envelope"), name] => {
                Ok(Addition { column: column.to_owned(), is_header: place == "header", name: name.into() })
            }
            _ => Err(Error::setting(PLACEMENT, format!("write column:header or column:envelope, and not `{item}`"))),
        };
        let additions = settings.list(PLACEMENT).into_iter().map(addition).collect::<Result<_>>()?;
        Ok(Self {
            route: Route::new(settings, "route.topic.regex", "route.topic.replacement")?,
            settings: settings.clone(),
            additions,
        })
    }

    /// Whether this change of the outbox is an event.
    fn publishes(&self, record: &Record) -> Result<bool, String> {
        match record.change() {
            Change::Upsert { cause: Cause::Insert, .. } => Ok(true),
            Change::Upsert { cause: Cause::Snapshot, .. } => match self.settings.text("snapshot.rows") {
                "publish" => Ok(true),
                "skip" => Ok(false),
                _ => Err("the outbox has older rows, and a snapshot would not keep their order. To keep it, set the \
                          transform's snapshot.rows=skip, and then delete those rows and insert them again in order. \
                          snapshot.rows=publish sends them in any order"
                    .to_owned()),
            },
            Change::Upsert { .. } | Change::Superseded => {
                if self.settings.text("table.op.invalid.behavior") == "fatal" {
                    return Err("a row of the outbox was updated".to_owned());
                }
                tracing::warn!(topic = &*record.topic, "a row of the outbox was updated, which is no event");
                Ok(false)
            }
            // Applications clean their outboxes up.
            Change::Delete { .. } | Change::Truncation { .. } => Ok(false),
        }
    }

    /// Returns whether the record is kept.
    pub(super) fn apply(&self, record: &mut Record, budget: &mut Budget) -> Result<bool, String> {
        if !record.is_event() {
            return Ok(!record.value.value.is_null());
        }
        if !self.publishes(record)? {
            return Ok(false);
        }
        let mut row = std::mem::take(&mut record.value);
        let source_time = row.value.field("source").and_then(|source| source.field("ts_ms")).cloned();
        fields::extract(&mut row, "after")?;
        let column = |name: &str| {
            let value = row.value.field(name).ok_or_else(|| fields::missing(name))?.clone();
            Ok::<_, String>(Data { value, schema: row.schema.as_ref().and_then(|schema| schema.field(name)).cloned() })
        };
        let named = |setting| column(self.settings.text(setting));
        let time = self.settings.optional("table.field.event.timestamp").map(column).transpose()?;
        let Data { value: time, schema } = time.unwrap_or_else(|| source_time.unwrap_or_default().into());
        let nanos =
            schema.and_then(|schema| calendar::unit(schema.name.as_deref()?)).map_or(1_000_000, |(_, nanos)| nanos);
        record.timestamp = match time {
            Value::Null => None,
            Value::Integer(number) => i64::try_from(i128::from(number) * i128::from(nanos) / 1_000_000).ok(),
            _ => {
                return Err(
                    "the column of table.field.event.timestamp must be a number, or a timestamp without a zone"
                        .to_owned(),
                );
            }
        };
        record.topic = self
            .route
            .apply(named("route.by.field")?.value.as_str().ok_or("the column of route.by.field has no text")?)?;
        record.key = named("table.field.event.key")?;
        record.placement = Placement::Ordered;
        record.headers.push(("id".to_owned(), header_of(&named("table.field.event.id")?.value)));
        let mut payload = named("table.field.event.payload")?;
        let is_empty = payload.value.is_null() || payload.value.as_str() == Some("");
        if let Some(json) =
            payload.value.as_str().filter(|_| self.settings.boolean("table.expand.json.payload") && !is_empty)
        {
            payload = Value::parse(json.as_bytes(), budget)
                .map_err(|error| format!("the payload is not JSON: {error}"))?
                .into();
        }
        let mut parts = vec![(Arc::from("payload"), payload)];
        for Addition { column: name, is_header, name: new } in &self.additions {
            let data = column(name)?;
            budget.charge_text(data.value.as_str().unwrap_or_default())?;
            if *is_header {
                record.headers.push((new.to_string(), header_of(&data.value)));
            } else {
                parts.push((Arc::clone(new), data));
            }
        }
        let has_envelope = parts.len() > 1 && !(is_empty && self.settings.boolean("route.tombstone.on.empty.payload"));
        record.value = match has_envelope {
            true => fields::join(parts),
            false if is_empty && self.settings.boolean("route.tombstone.on.empty.payload") => Data::NULL,
            false => parts.swap_remove(0).1,
        };
        Ok(true)
    }
}

//! Changes of a struct's fields. Each is written once, for the fields of values and of schemas alike.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{Data, Error, Field, Record, Result, Schema, Settings, Type, Value, connector::Direction, data::Budget};

type Name = Arc<str>;

#[derive(Debug)]
pub(super) enum Change {
    Replace { include: Vec<Name>, exclude: Vec<Name>, renames: BTreeMap<Name, Name> },
    Insert(Vec<(Name, Inserted)>),
    Mask { names: Vec<Name>, replacement: String },
    Select(Vec<Name>),
}

#[derive(Debug)]
pub(super) enum Inserted {
    Topic,
    Partition,
    Offset,
    Timestamp,
    Constant(String),
}

/// What can be inserted about a record.
pub(super) struct Origin {
    topic: Arc<str>,
    partition: Option<i32>,
    offset: i64,
    timestamp: Option<i64>,
}

impl Origin {
    pub(super) fn of(record: &Record, partition: Option<i32>) -> Self {
        Self { topic: Arc::clone(&record.topic), partition, offset: record.offset, timestamp: record.timestamp }
    }
}

impl Change {
    pub(super) fn replace(settings: &Settings) -> Result<Self> {
        let pair = |pair: &str| match pair.split_once(':') {
            Some((old, new)) => Ok((old.into(), new.into())),
            None => Err(Error::setting("renames", format!("write `old:new`, not `{pair}`"))),
        };
        let renames = settings.list("renames").into_iter().map(pair).collect::<Result<_>>()?;
        Ok(Self::Replace { include: names(settings, "include"), exclude: names(settings, "exclude"), renames })
    }

    pub(super) fn insert(settings: &Settings, direction: Direction) -> Result<Self> {
        let constant = settings.optional("static.value");
        if constant.is_some() != settings.optional("static.field").is_some() {
            return Err(Error::setting("static.value", "set it together with static.field"));
        }
        let mut all = Vec::new();
        for (setting, inserted) in [
            ("topic.field", Inserted::Topic),
            ("partition.field", Inserted::Partition),
            ("offset.field", Inserted::Offset),
            ("timestamp.field", Inserted::Timestamp),
            ("static.field", Inserted::Constant(constant.unwrap_or_default().to_owned())),
        ] {
            let Some(name) = settings.optional(setting) else { continue };
            if direction == Direction::Source && matches!(inserted, Inserted::Partition | Inserted::Offset) {
                return Err(Error::setting(setting, "a source's records have no partition and no offset yet"));
            }
            all.push((name.into(), inserted));
        }
        Ok(Self::Insert(all))
    }

    pub(super) fn mask(settings: &Settings) -> Self {
        let replacement = settings.optional("replacement").unwrap_or_default().to_owned();
        Self::Mask { names: names(settings, "fields"), replacement }
    }

    pub(super) fn select(settings: &Settings) -> Self {
        Self::Select(names(settings, "fields"))
    }

    /// The first field that it is to hide, and would not, because that is in a row of this change event.
    pub(super) fn misses(&self, event: &Value) -> Option<&str> {
        let (Self::Mask { names, .. } | Self::Replace { exclude: names, .. }) = self else { return None };
        let is_in_row =
            |name: &str| ["before", "after"].iter().filter_map(|part| event.field(part)?.field(name)).next().is_some();
        let columns = names
            .iter()
            .filter(|name| event.field(name).is_none())
            .map(|name| name.trim_start_matches("after.").trim_start_matches("before."));
        columns.into_iter().find(|name| is_in_row(name))
    }

    pub(super) fn apply(
        &self,
        fields: &mut Vec<(Name, Value)>,
        origin: &Origin,
        budget: &mut Budget,
    ) -> Result<(), String> {
        match self {
            Self::Mask { names, replacement } => {
                let mut masked = fields.iter_mut().filter(|(name, _)| names.contains(name));
                masked.try_for_each(|(_, value)| mask(value, replacement, budget))?;
            }
            Self::Replace { renames, .. } => renames.values().try_for_each(|name| budget.charge_text(name))?,
            Self::Insert(all) => {
                for (name, inserted) in all {
                    budget.charge_text(name)?;
                    budget.charge_text(if let Inserted::Constant(text) = inserted { text } else { &origin.topic })?;
                }
            }
            Self::Select(_) => {}
        }
        self.reshape(fields, |inserted| match inserted {
            Inserted::Topic => (*origin.topic).into(),
            Inserted::Partition => origin.partition.map(i64::from).into(),
            Inserted::Offset => origin.offset.into(),
            Inserted::Timestamp => origin.timestamp.into(),
            Inserted::Constant(text) => text.as_str().into(),
        })
    }

    /// The schema after the change. A map has none, because its values may no longer have one type.
    pub(super) fn schema(&self, schema: &Schema) -> Option<Schema> {
        let Type::Struct(fields) = &schema.kind else { return None };
        let mut fields: Vec<_> = fields.iter().cloned().map(|field| (field.name, field.schema)).collect();
        let inserted = |inserted: &Inserted| match inserted {
            Inserted::Topic | Inserted::Constant(_) => Schema::optional(Type::String),
            Inserted::Partition => Schema::optional(Type::Int32),
            Inserted::Offset => Schema::optional(Type::Int64),
            Inserted::Timestamp => Schema::optional(Type::Int64).named(crate::calendar::TIMESTAMP),
        };
        self.reshape(&mut fields, |it| Arc::new(inserted(it))).ok()?;
        let kind = Type::Struct(fields.into_iter().map(|(name, schema)| Field { name, schema }).collect());
        Some(if matches!(self, Self::Select(_)) { Schema::required(kind) } else { Schema { kind, ..schema.clone() } })
    }

    fn reshape<T: Clone>(&self, fields: &mut Vec<(Name, T)>, make: impl Fn(&Inserted) -> T) -> Result<(), String> {
        match self {
            Self::Replace { include, exclude, renames } => {
                fields.retain(|(name, _)| !exclude.contains(name) && (include.is_empty() || include.contains(name)));
                for (name, _) in &mut *fields {
                    *name = Arc::clone(renames.get(name).unwrap_or(name));
                }
                let is_repeated = |new: &&Name| fields.iter().filter(|(name, _)| name == *new).count() > 1;
                if let Some(name) = renames.values().find(is_repeated) {
                    return Err(format!("two fields would be named `{name}`"));
                }
            }
            Self::Insert(all) => {
                for (name, inserted) in all {
                    fields.retain(|(other, _)| other != name);
                    fields.push((Arc::clone(name), make(inserted)));
                }
            }
            Self::Mask { .. } => {}
            Self::Select(names) => {
                let find = |name: &Name| fields.iter().find(|(it, _)| it == name).cloned().ok_or_else(|| missing(name));
                *fields = names.iter().map(find).collect::<Result<_, _>>()?;
            }
        }
        Ok(())
    }
}

/// Replaces a struct by one of its fields. Null stays null.
pub(super) fn extract(data: &mut Data, name: &str) -> Result<(), String> {
    if !data.value.is_null() {
        let fields = of(&mut data.value)?;
        let index = fields.iter().position(|(it, _)| &**it == name).ok_or_else(|| missing(name))?;
        data.value = fields.swap_remove(index).1;
    }
    data.schema = data.schema.as_ref().and_then(|schema| schema.field(name)).cloned();
    Ok(())
}

/// A struct of these fields. It has a schema if all of them have one.
pub(super) fn join(parts: Vec<(Name, Data)>) -> Data {
    let fields = parts
        .iter()
        .map(|(name, data)| Some(Field::new(Arc::clone(name), data.schema.clone()?)))
        .collect::<Option<_>>();
    let value = Value::Struct(parts.into_iter().map(|(name, data)| (name, data.value)).collect());
    Data { value, schema: fields.map(|fields| Arc::new(Schema::required(Type::Struct(fields)))) }
}

pub(super) fn of(value: &mut Value) -> Result<&mut Vec<(Name, Value)>, String> {
    match value {
        Value::Struct(fields) => Ok(fields),
        _ => Err("it needs a struct; check that the converter is `json`".to_owned()),
    }
}

pub(super) fn missing(name: &str) -> String {
    format!("there is no field `{name}`")
}

/// Without repetitions, each of which would copy its field.
fn names(settings: &Settings, list: &str) -> Vec<Name> {
    let mut seen = BTreeSet::new();
    settings.list(list).into_iter().filter(|name| seen.insert(*name)).map(Name::from).collect()
}

fn mask(value: &mut Value, replacement: &str, budget: &mut Budget) -> Result<(), String> {
    match value {
        Value::Null => {}
        Value::Boolean(value) => *value = false,
        Value::Integer(number) => *number = 0,
        Value::Float32(number) => *number = 0.0,
        Value::Float64(number) => *number = 0.0,
        Value::Decimal(text) => "0".clone_into(text),
        Value::String(text) => {
            budget.charge_text(replacement)?;
            replacement.clone_into(text);
        }
        Value::Bytes(bytes) => bytes.clear(),
        Value::Array(items) => items.clear(),
        // A schema may require the fields.
        Value::Struct(fields) => fields.iter_mut().try_for_each(|(_, value)| mask(value, replacement, budget))?,
    }
    Ok(())
}

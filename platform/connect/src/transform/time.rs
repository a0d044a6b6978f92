//! Times in other forms. All is in UTC.

use super::pattern::Pattern;
use crate::{
    Error, Result, Schema, Settings, Type, Value,
    calendar::{self, Meaning},
};

pub(super) const DAY_MILLIS: i64 = 86_400_000;

/// The change of one value by `TimestampConverter`.
#[derive(Debug)]
pub(super) struct Conversion {
    target: String,
    pattern: Option<Pattern>,
    /// The unit of a plain number.
    nanos: i64,
}

impl Conversion {
    pub(super) fn new(settings: &Settings) -> Result<Self> {
        let target = settings.text("target.type");
        let pattern = settings.optional("format").map(|it| Pattern::new("format", it)).transpose()?;
        if target == "string" && pattern.is_none() {
            return Err(Error::setting("format", "target.type=string needs it"));
        }
        let units = [("seconds", 1_000_000_000), ("microseconds", 1000), ("nanoseconds", 1)];
        let nanos = units
            .into_iter()
            .find(|(name, _)| *name == settings.text("unix.precision"))
            .map_or(1_000_000, |(_, nanos)| nanos);
        Ok(Self { target: target.to_owned(), pattern, nanos })
    }

    pub(super) fn schema(&self) -> Schema {
        match &*self.target {
            "string" => Schema::optional(Type::String),
            "unix" => Schema::optional(Type::Int64),
            "Date" => Schema::optional(Type::Int32).named(calendar::DATE),
            "Time" => Schema::optional(Type::Int32).named(calendar::TIME),
            _ => Schema::optional(Type::Int64).named(calendar::TIMESTAMP),
        }
    }

    /// Java would read one of Debezium's types in the unit of `unix.precision`. Here its own unit holds.
    pub(super) fn value(&self, value: &Value, schema: Option<&Schema>) -> Option<Value> {
        let scale = |number: i64, from: i64, to: i64| {
            i64::try_from((i128::from(number) * i128::from(from)).div_euclid(to.into())).ok()
        };
        let unit = schema
            .and_then(|schema| calendar::unit(schema.name.as_deref()?))
            .filter(|(meaning, _)| *meaning != Meaning::Duration);
        let millis = match value {
            Value::Integer(number) => scale(*number, unit.map_or(self.nanos, |(_, nanos)| nanos), 1_000_000)?,
            value => self.pattern.as_ref()?.parse(value.as_str()?)?,
        };
        Some(match &*self.target {
            "string" => self.pattern.as_ref()?.format(millis).into(),
            "unix" => scale(millis, 1_000_000, self.nanos)?.into(),
            "Date" => i64::from(i32::try_from(millis.div_euclid(DAY_MILLIS)).ok()?).into(),
            "Time" => millis.rem_euclid(DAY_MILLIS).into(),
            _ => millis.into(),
        })
    }
}

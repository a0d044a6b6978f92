//! Converts a field into a parameter for a column. The database parses and checks the result.
//!
//! Invariant: nothing is guessed. A number becomes a time only if a schema names its unit.

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;

use crate::{
    Schema, Value,
    connector::{
        calendar,
        database::temporal::{self, DAY_MICROS},
    },
};

/// The types of columns, as far as they need different parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::connector::database) enum ColumnKind {
    /// Also booleans, which both databases take as 0 and 1.
    Integer,
    Decimal,
    Bytes,
    Date,
    Time,
    Timestamp,
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::connector::database) enum Parameter {
    Null,
    /// Only for a column of integers: MySQL would compare text with a number as two floats.
    Integer(i64),
    Text(String),
    /// Only for a column of bytes.
    Bytes(Bytes),
}

impl Parameter {
    /// The error completes "the field x".
    pub(super) fn new(value: &Value, schema: Option<&Schema>, column: ColumnKind) -> Result<Self, &'static str> {
        use ColumnKind as To;
        let logical = schema.and_then(|schema| schema.name.as_deref());
        Ok(Self::Text(match (value, column) {
            (Value::Null, _) => return Ok(Self::Null),
            (Value::Boolean(value), To::Integer) => return Ok(Self::Integer((*value).into())),
            (Value::Integer(number), To::Integer) => return Ok(Self::Integer(*number)),
            (Value::Bytes(bytes), To::Bytes) => return Ok(Self::Bytes(bytes.clone())),
            (Value::String(text), To::Bytes) if schema.is_some() => return Ok(Self::Bytes(text.clone().into())),
            (Value::String(text), To::Bytes) => {
                return Ok(Self::Bytes(BASE64_STANDARD.decode(text).map_err(|_| "is not Base64")?.into()));
            }
            (_, To::Bytes) => return Err("is not bytes"),
            (Value::Bytes(bytes), To::Integer) if logical == Some("io.debezium.data.Bits") && bytes.len() <= 8 => {
                return Ok(Self::Integer(bytes.iter().rev().fold(0, |bits, &byte| bits << 8 | i64::from(byte))));
            }
            (Value::Bytes(bytes), _) => String::from_utf8(bytes.to_vec()).map_err(|_| "is not UTF-8")?,

            (Value::Integer(number), To::Date | To::Time | To::Timestamp) => {
                time_text(*number, logical.or((column == To::Date && schema.is_none()).then_some(temporal::DATE)))?
            }
            (Value::String(text), To::Timestamp) => timestamp_text(text),
            (Value::String(text), To::Decimal) if text == "POSITIVE_INFINITY" => "Infinity".to_owned(),
            (Value::String(text), To::Decimal) if text == "NEGATIVE_INFINITY" => "-Infinity".to_owned(),
            (Value::String(text) | Value::Decimal(text), _) => text.clone(),
            (Value::Float32(number), _) if !number.is_finite() => number.to_string(),
            (Value::Float64(number), _) if !number.is_finite() => number.to_string(),
            _ => serde_json::to_string(value).map_err(|_| "has no JSON form")?,
        }))
    }
}

/// SQL's text for a value of one of Debezium's or Kafka Connect's logical types.
fn time_text(number: i64, logical: Option<&str>) -> Result<String, &'static str> {
    let times = |unit: i64| number.checked_mul(unit).ok_or("is out of range");
    let micros = match (logical.unwrap_or_default(), number) {
        (temporal::DATE, 0x7fff_ffff) | (_, temporal::INFINITY) => return Ok("infinity".to_owned()),
        (temporal::DATE, -0x8000_0000) | (_, temporal::NEGATIVE_INFINITY) => return Ok("-infinity".to_owned()),
        (temporal::DATE | "org.apache.kafka.connect.data.Date", _) => {
            let (year, month, day) = calendar::date(i32::try_from(number).map_err(|_| "is out of range")?.into());
            return Ok(with_era(year, &format!("{month:02}-{day:02}")));
        }
        (temporal::TIME | "org.apache.kafka.connect.data.Time", _) => return Ok(temporal::time_text(times(1000)?, 3)),
        (temporal::MICRO_TIME, _) => return Ok(temporal::time_text(number, 6)),
        (temporal::TIMESTAMP | "org.apache.kafka.connect.data.Timestamp", _) => times(1000)?,
        (temporal::MICRO_TIMESTAMP, _) => number,
        _ => return Err("is a number without a unit of time: set schemas.enable=true on the converters of both sides"),
    };
    let (year, month, day) = calendar::date(micros.div_euclid(DAY_MICROS));
    Ok(with_era(year, &format!("{month:02}-{day:02} {}", temporal::time_text(micros.rem_euclid(DAY_MICROS), 6))))
}

/// MySQL does not know ISO 8601's `Z`, and PostgreSQL not its signed years. Sessions are in UTC.
fn timestamp_text(text: &str) -> String {
    let parts = text.strip_suffix('Z').and_then(|text| {
        let (year, rest) = text.split_at(1 + text.get(1..)?.find('-')?);
        Some((year.parse::<i32>().ok()?, &rest[1..]))
    });
    parts.map_or_else(|| text.to_owned(), |(year, rest)| with_era(year.into(), rest))
}

fn with_era(year: i64, rest: &str) -> String {
    if year > 0 { format!("{year:04}-{rest}") } else { format!("{:04}-{rest} BC", 1 - year) }
}

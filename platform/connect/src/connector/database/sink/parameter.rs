//! Converts a field into a parameter for a column. The database parses and checks the result.
//!
//! Invariant: nothing is guessed. A number becomes a time only if a schema names its unit.

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;

use super::ColumnKind;
use crate::{
    Schema, Value, calendar,
    connector::database::{
        hexadecimal,
        temporal::{self, DAY_MICROS, Meaning},
    },
    data::unpack_decimal,
};

/// PostgreSQL's limits. They bound the work and the zeros that a small record can ask for.
const SCALE_MAX: i64 = 16_383;
const DECIMAL_BYTES_MAX: usize = 64 << 10;
const BITS_MAX: usize = 1 << 16;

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
    pub(in crate::connector::database) fn new(
        value: &Value,
        schema: Option<&Schema>,
        column: &ColumnKind,
    ) -> Result<Self, &'static str> {
        use ColumnKind as To;
        let logical = schema.and_then(|schema| schema.name.as_deref()).unwrap_or_default();
        let has_bits = logical == "io.debezium.data.Bits";
        let has_shape = logical.starts_with("io.debezium.data.geometry.");
        let text = match (value, column) {
            (Value::Null, _) => return Ok(Self::Null),
            (Value::Boolean(value), To::Integer | To::Bits) => return Ok(Self::Integer((*value).into())),
            (Value::Integer(number), To::Integer) => return Ok(Self::Integer(*number)),
            (Value::Bytes(bytes), To::Bytes) => return Ok(Self::Bytes(bytes.clone())),
            (Value::String(text), To::Bytes) if schema.is_some() => return Ok(Self::Bytes(text.clone().into())),
            (Value::String(_), To::Bytes) => return bytes(Some(value)).map(Self::Bytes).ok_or("is not Base64"),
            (Value::Struct(_), _) if has_shape => return shape(value, column).ok_or("is no geometry"),
            (_, To::Bytes) => return Err("is not bytes"),
            (Value::Bytes(bytes), To::Integer) if has_bits && bytes.len() <= 8 => {
                return Ok(Self::Integer(bytes.iter().rev().fold(0, |bits, &byte| bits << 8 | i64::from(byte))));
            }
            (Value::Bytes(bytes), _) if has_bits => {
                let length = schema
                    .and_then(|schema| schema.parameters.get("length")?.parse().ok())
                    .filter(|it| *it <= BITS_MAX);
                let bit =
                    |at: usize| if bytes.get(at / 8).is_some_and(|byte| byte >> (at % 8) & 1 == 1) { '1' } else { '0' };
                (0..length.unwrap_or(bytes.len() * 8)).rev().map(bit).collect()
            }
            (Value::Bytes(bytes), _) => String::from_utf8(bytes.to_vec()).map_err(|_| "is not UTF-8")?,

            (Value::Integer(number), To::Date | To::Time | To::Timestamp | To::UnixTime) => {
                time_text(*number, if *column == To::Date && schema.is_none() { temporal::DATE } else { logical })?
            }
            (Value::Integer(number), To::Other) if temporal::unit(logical).is_some() => time_text(*number, logical)?,
            (Value::String(text), To::Timestamp | To::UnixTime) => timestamp_text(text),
            (Value::String(text), To::Decimal) if text == "POSITIVE_INFINITY" => "Infinity".to_owned(),
            (Value::String(text), To::Decimal) if text == "NEGATIVE_INFINITY" => "-Infinity".to_owned(),
            (Value::String(text) | Value::Decimal(text), _) => text.clone(),
            (Value::Struct(_), _) if *column == To::Decimal || logical == super::super::decimal::VARIABLE_SCALE => {
                let scale = value
                    .field("scale")
                    .and_then(|scale| if let Value::Integer(scale) = scale { Some(*scale) } else { None });
                let scale = scale.filter(|scale| (-SCALE_MAX..=SCALE_MAX).contains(scale));
                let digits = bytes(value.field("value")).filter(|digits| digits.len() <= DECIMAL_BYTES_MAX);
                digits.zip(scale).map(|(digits, scale)| unpack_decimal(&digits, scale as i32)).ok_or("is no number")?
            }
            (Value::Array(_), To::Array(items)) => array_text(value, schema, items)?,
            (Value::Float32(number), _) if !number.is_finite() => number.to_string(),
            (Value::Float64(number), _) if !number.is_finite() => number.to_string(),
            _ => serde_json::to_string(value).map_err(|_| "has no JSON form")?,
        };
        let is_epoch = *column == To::UnixTime
            && text.strip_prefix("1970-01-01").is_some_and(|time| time.chars().all(|c| " T0:.".contains(c)));
        Ok(Self::Text(if is_epoch { "0000-00-00 00:00:00".to_owned() } else { text }))
    }

    /// As PostgreSQL reads it.
    pub(in crate::connector::database) fn text(&self) -> Option<String> {
        match self {
            Self::Null => None,
            Self::Integer(number) => Some(number.to_string()),
            Self::Text(text) => Some(text.clone()),
            Self::Bytes(bytes) => Some(format!("\\x{}", hexadecimal(bytes))),
        }
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Null | Self::Integer(_) => &[],
            Self::Text(text) => text.as_bytes(),
            Self::Bytes(bytes) => bytes,
        }
    }
}

/// Without a schema they are in Base64.
fn bytes(value: Option<&Value>) -> Option<Bytes> {
    match value? {
        Value::Bytes(bytes) => Some(bytes.clone()),
        value => BASE64_STANDARD.decode(value.as_str()?).ok().map(Bytes::from),
    }
}

/// MySQL's bytes, PostgreSQL's point, or the text of PostGIS.
fn shape(value: &Value, column: &ColumnKind) -> Option<Parameter> {
    let system = if let Some(Value::Integer(id)) = value.field("srid") { u32::try_from(*id).ok() } else { None };
    Some(match (column, value.field("x").zip(value.field("y")), system) {
        (ColumnKind::Bytes, ..) => {
            Parameter::Bytes([&system.unwrap_or(0).to_le_bytes()[..], &bytes(value.field("wkb"))?].concat().into())
        }
        (_, Some((Value::Float64(x), Value::Float64(y))), None) => Parameter::Text(format!("({x},{y})")),
        _ => Parameter::Text(format!("SRID={};{}", system.unwrap_or(0), hexadecimal(&bytes(value.field("wkb"))?))),
    })
}

/// PostgreSQL's text of an array, or of one of its items.
fn array_text(value: &Value, schema: Option<&Schema>, kind: &ColumnKind) -> Result<String, &'static str> {
    let Value::Array(items) = value else {
        let text = Parameter::new(value, schema, kind)?.text();
        return Ok(text.map_or_else(
            || "NULL".to_owned(),
            |text| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")),
        ));
    };
    let schema =
        schema.and_then(|schema| if let crate::Type::Array(items) = &schema.kind { Some(&**items) } else { None });
    Ok(format!(
        "{{{}}}",
        items.iter().map(|item| array_text(item, schema, kind)).collect::<Result<Vec<_>, _>>()?.join(",")
    ))
}

/// SQL's text for a value of one of Debezium's or Kafka Connect's logical types.
fn time_text(number: i64, logical: &str) -> Result<String, &'static str> {
    let unknown = "is a number without a unit of time: set schemas.enable=true on the converters of both sides";
    let (meaning, nanos) = temporal::unit(logical).ok_or(unknown)?;
    let micros =
        || i64::try_from((i128::from(number) * i128::from(nanos)).div_euclid(1000)).map_err(|_| "is out of range");
    Ok(match (meaning, number) {
        (Meaning::Date, 0x7fff_ffff) | (Meaning::Timestamp, temporal::INFINITY) => "infinity".to_owned(),
        (Meaning::Date, -0x8000_0000) | (Meaning::Timestamp, temporal::NEGATIVE_INFINITY) => "-infinity".to_owned(),
        (Meaning::Date, _) => {
            let (year, month, day) = calendar::date(i32::try_from(number).map_err(|_| "is out of range")?.into());
            with_era(year, &format!("{month:02}-{day:02}"))
        }
        (Meaning::Time | Meaning::Duration, _) => temporal::time_text(micros()?, 6),
        (Meaning::Timestamp, _) => {
            let (year, month, day) = calendar::date(micros()?.div_euclid(DAY_MICROS));
            let time = micros()?.rem_euclid(DAY_MICROS);
            with_era(year, &format!("{month:02}-{day:02} {}", temporal::time_text(time, 6)))
        }
    })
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

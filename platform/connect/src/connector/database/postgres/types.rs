//! Turns PostgreSQL's text of a value into Debezium's value. Snapshots and the log both come through here.

use bytes::Bytes;
use tokio_postgres::types::Type as Pg;

use crate::{
    Schema, Type, Value, calendar,
    connector::database::{
        decimal,
        temporal::{self, DAY_MICROS, SECOND_MICROS},
    },
    data::UNAVAILABLE,
};

/// The types that are not left as text, as in Debezium.
#[derive(Clone, Copy, Debug)]
pub(super) struct Forms {
    pub(super) has_arrays: bool,
    pub(super) has_durations: bool,
}

/// How the text of a column is read. Times have their number of digits after the point.
#[derive(Clone, Debug)]
pub(in crate::connector::database) enum Kind {
    Boolean,
    Integer(Type),
    Float32,
    Float64,
    /// With its precision and scale.
    Numeric(Option<(i32, i32)>),
    /// With the name of its logical type.
    Text(Option<&'static str>),
    Bytes,
    Date,
    Time(u8),
    ZonedTime,
    Timestamp(u8),
    ZonedTimestamp(u8),
    Duration,
    Array(Box<Self>),
}

impl Kind {
    pub(super) const ENUM: Self = Self::Text(Some("io.debezium.data.Enum"));

    /// `None` for a type that a user or an extension has defined.
    pub(super) fn built_in(oid: u32, modifier: i32, forms: Forms) -> Option<Self> {
        let digits = u8::try_from(modifier).unwrap_or(6);
        let kind = Pg::from_oid(oid)?;
        // An array whose items are not separated by commas stays text.
        if let (tokio_postgres::types::Kind::Array(item), true) =
            (kind.kind(), forms.has_arrays && kind != Pg::BOX_ARRAY)
        {
            return Self::built_in(item.oid(), modifier, forms).map(|item| Self::Array(item.into()));
        }
        Some(match kind {
            Pg::INTERVAL if forms.has_durations => Self::Duration,
            Pg::BOOL => Self::Boolean,
            Pg::INT2 => Self::Integer(Type::Int16),
            Pg::INT4 => Self::Integer(Type::Int32),
            Pg::INT8 | Pg::OID => Self::Integer(Type::Int64),
            Pg::FLOAT4 => Self::Float32,
            Pg::FLOAT8 => Self::Float64,
            Pg::NUMERIC => Self::Numeric(self::digits(modifier)),
            Pg::BYTEA => Self::Bytes,
            Pg::UUID => Self::Text(Some("io.debezium.data.Uuid")),
            Pg::JSON | Pg::JSONB => Self::Text(Some("io.debezium.data.Json")),
            Pg::DATE => Self::Date,
            Pg::TIME => Self::Time(digits),
            Pg::TIMETZ => Self::ZonedTime,
            Pg::TIMESTAMP => Self::Timestamp(digits),
            Pg::TIMESTAMPTZ => Self::ZonedTimestamp(digits),
            _ => Self::Text(None),
        })
    }

    pub(super) fn schema(&self) -> Schema {
        let (kind, name) = match self {
            Self::Boolean => (Type::Boolean, None),
            Self::Integer(kind) => (kind.clone(), None),
            Self::Float32 => (Type::Float32, None),
            Self::Float64 => (Type::Float64, None),
            Self::Numeric(digits) => return decimal::as_text(*digits),
            Self::Duration => (Type::Int64, Some(temporal::MICRO_DURATION)),
            Self::Array(item) => (Type::Array(item.schema().into()), None),
            Self::Text(name) => (Type::String, *name),
            Self::Bytes => (Type::Bytes, None),
            Self::Date => (Type::Int32, Some(temporal::DATE)),
            Self::Time(..=3) => (Type::Int32, Some(temporal::TIME)),
            Self::Time(_) => (Type::Int64, Some(temporal::MICRO_TIME)),
            Self::ZonedTime => (Type::String, Some("io.debezium.time.ZonedTime")),
            Self::Timestamp(digits) => return temporal::timestamp_schema(*digits),
            Self::ZonedTimestamp(_) => (Type::String, Some(temporal::ZONED_TIMESTAMP)),
        };
        Schema { name: name.map(str::to_owned), ..Schema::optional(kind) }
    }

    /// What stands for an unchanged TOAST value. Only text and bytes have a placeholder.
    pub(super) fn unavailable(&self) -> Value {
        match self {
            Self::Bytes => Value::Bytes(Bytes::from_static(UNAVAILABLE.as_bytes())),
            Self::Text(_) => UNAVAILABLE.into(),
            _ => Value::Null,
        }
    }

    /// Completes "the table x".
    pub(super) fn mismatch(column: &str) -> String {
        format!(
            "has a value in {column} that does not fit its type; arrays of several dimensions need array.handling.mode=text"
        )
    }

    /// `None` if the text is malformed, or the value does not fit its type.
    pub(super) fn value(&self, text: &str) -> Option<Value> {
        Some(match (self, text) {
            (Self::Boolean, _) => Value::Boolean(text == "t"),
            (Self::Integer(_), _) => Value::Integer(text.parse().ok()?),
            (Self::Float32, _) => Value::Float32(text.parse().ok()?),
            (Self::Float64, _) => Value::Float64(text.parse().ok()?),
            (Self::Numeric(_), "NaN") => "NAN".into(),
            (Self::Numeric(_), "Infinity") => "POSITIVE_INFINITY".into(),
            (Self::Numeric(_), "-Infinity") => "NEGATIVE_INFINITY".into(),
            (Self::Numeric(_) | Self::Text(_), _) | (Self::ZonedTimestamp(_), "infinity" | "-infinity") => text.into(),
            (Self::Bytes, _) => {
                let digit = |byte: u8| char::from(byte).to_digit(16);
                let pairs = text.strip_prefix("\\x")?.as_bytes().as_chunks().0.iter();
                Value::Bytes(
                    pairs.map(|&[high, low]| Some((digit(high)? << 4 | digit(low)?) as u8)).collect::<Option<_>>()?,
                )
            }
            (Self::Duration, _) => Value::Integer(temporal::duration(text)?),
            (Self::Array(item), _) => {
                let values =
                    items(text)?.into_iter().map(|text| text.map_or(Some(Value::Null), |text| item.value(&text)));
                Value::Array(values.collect::<Option<_>>()?)
            }
            (Self::Date, "infinity") => Value::Integer(i32::MAX.into()),
            (Self::Date, "-infinity") => Value::Integer(i32::MIN.into()),
            (Self::Date, _) => Value::Integer(date_and_time(text)?.0),
            (Self::Time(digits), _) => temporal::in_unit(time(text)?, *digits),
            (Self::ZonedTime, _) => {
                let (local, zone) = text.split_at(text.find(['+', '-'])?);
                let offset = time(&zone[1..])? * if zone.starts_with('-') { -1 } else { 1 };
                let text = temporal::time_text((time(local)? - offset).rem_euclid(DAY_MICROS), 6);
                format!("{}Z", text.trim_end_matches('0').trim_end_matches('.')).into()
            }
            (Self::Timestamp(_), "infinity") => Value::Integer(temporal::INFINITY),
            (Self::Timestamp(_), "-infinity") => Value::Integer(temporal::NEGATIVE_INFINITY),
            (Self::Timestamp(digits), _) => temporal::in_unit(timestamp(text)?, *digits),
            (Self::ZonedTimestamp(digits), _) => temporal::zoned_timestamp(timestamp(text)?, *digits),
        })
    }
}

/// The precision and the scale in the modifier of a `numeric`. The scale has 11 bits with a sign.
pub(super) fn digits(modifier: i32) -> Option<(i32, i32)> {
    (modifier >= 4).then(|| ((modifier - 4) >> 16, (modifier - 4) << 21 >> 21))
}

/// The items of `{a,"b c",NULL}`. `None` for several dimensions, or for bounds that do not begin at 1.
fn items(text: &str) -> Option<Vec<Option<String>>> {
    let mut rest = text.strip_prefix('{')?.strip_suffix('}')?;
    let mut items = Vec::new();
    while !rest.is_empty() {
        if let Some(quoted) = rest.strip_prefix('"') {
            let mut item = String::new();
            let mut letters = quoted.chars();
            while let Some(letter) = letters.next().filter(|letter| *letter != '"') {
                item.push(if letter == '\\' { letters.next()? } else { letter });
            }
            items.push(Some(item));
            rest = letters.as_str().trim_start_matches(',');
        } else {
            let (item, after) = rest.split_once(',').unwrap_or((rest, ""));
            items.push(
                Some(item).filter(|item| !item.contains('{')).map(|item| (item != "NULL").then(|| item.to_owned()))?,
            );
            rest = after;
        }
    }
    Some(items)
}

/// Microseconds since 1970.
fn timestamp(text: &str) -> Option<i64> {
    let (days, rest) = date_and_time(text)?;
    days.checked_mul(DAY_MICROS)?.checked_add(time(rest.strip_suffix("+00").unwrap_or(rest))?)
}

/// Splits `YYYY-MM-DD[ time][ BC]` into days since 1970 and the time.
fn date_and_time(text: &str) -> Option<(i64, &str)> {
    let (text, is_bc) = text.strip_suffix(" BC").map_or((text, false), |text| (text, true));
    let (date, time) = text.split_once(' ').unwrap_or((text, ""));
    let mut parts = date.split('-').map(|part| part.parse::<u32>().ok().map(i64::from));
    let year = parts.next()??;
    let month = parts.next()??;
    let day = parts.next()??;
    Some((calendar::days(if is_bc { 1 - year } else { year }, month, day), time))
}

/// The microseconds of `HH[:MM[:SS[.ffffff]]]`.
fn time(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let mut micros = i64::from(fraction.parse::<u32>().ok()?) * 10_i64.pow(6_usize.checked_sub(fraction.len())? as u32);
    for (part, seconds) in whole.split(':').zip([3600, 60, 1]) {
        micros += i64::from(part.parse::<u8>().ok()?) * seconds * SECOND_MICROS;
    }
    Some(micros)
}

//! Turns MySQL's values into Debezium's. Snapshots and the log both come through here.
//!
//! Invariant: a column has the same [`Kind::schema`] whether the catalog or the log describes it.

use mysql_async::{Value as Sql, binlog::jsonb};
use mysql_common::binlog::jsonb::{JsonDom, JsonNumber, JsonScalar};

use super::Described;
use crate::{
    Schema, Type, Value, calendar,
    connector::database::{
        decimal,
        temporal::{self, DAY_MICROS, SECOND_MICROS},
    },
};

/// How the values of a column are read. Times have their number of digits after the point.
#[derive(Clone, Debug)]
pub(in crate::connector::database) enum Kind {
    Integer {
        bytes: u8,
        is_unsigned: bool,
    },
    Year,
    Float32,
    Float64,
    /// With its precision and scale.
    Decimal((i32, i32)),
    Text(Charset),
    /// The log leaves out the zeros that fill a `BINARY` column to this length.
    Bytes {
        length: usize,
    },
    /// The log has numbers that stand for these names. A snapshot has the names.
    Enum(Vec<String>),
    Set(Vec<String>),
    Json,
    Bits(usize),
    Date,
    Time,
    DateTime(u8),
    Timestamp(u8),
}

#[derive(Clone, Copy, Debug)]
pub(in crate::connector::database) enum Charset {
    Utf8,
    Latin1,
}

impl Charset {
    /// The error is advice.
    pub(super) fn named(name: &str) -> Result<Self, String> {
        match name {
            "utf8mb4" | "utf8mb3" | "ascii" => Ok(Self::Utf8),
            "latin1" => Ok(Self::Latin1),
            _ => Err(format!("has the character set {name}, which cannot be captured: convert it to utf8mb4")),
        }
    }

    pub(super) fn decode(self, bytes: Vec<u8>) -> Option<String> {
        // MySQL's latin1 is Windows-1252, which differs from Unicode in the 32 characters from 0x80 on.
        const HIGH: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";
        let latin1 = |&byte: &u8| {
            if let 0x80..0xa0 = byte { HIGH.chars().nth(usize::from(byte - 0x80)) } else { Some(byte.into()) }
        };
        match self {
            Self::Utf8 => String::from_utf8(bytes).ok(),
            Self::Latin1 => bytes.iter().map(latin1).collect(),
        }
    }
}

impl Kind {
    /// The kind of a column in a snapshot, where the server converts text to UTF-8.
    pub(super) fn described(column: &Described) -> Self {
        let integer = |bytes| Self::Integer { bytes, is_unsigned: column.column_type.contains("unsigned") };
        match column.data_type.as_str() {
            "tinyint" => integer(1),
            "smallint" => integer(2),
            "mediumint" => integer(3),
            "int" => integer(4),
            "bigint" => integer(8),
            "year" => Self::Year,
            "float" => Self::Float32,
            "double" => Self::Float64,
            "decimal" => {
                let mut numbers = column.column_type.split(['(', ',', ')']).filter_map(|part| part.parse().ok());
                Self::Decimal(numbers.next().zip(numbers.next()).unwrap_or((10, 0)))
            }
            "enum" => Self::Enum(Vec::new()),
            "set" => Self::Set(Vec::new()),
            "json" => Self::Json,
            "bit" => Self::Bits(column.column_type.trim_matches(|c: char| !c.is_ascii_digit()).parse().unwrap_or(1)),
            "date" => Self::Date,
            "time" => Self::Time,
            "datetime" => Self::DateTime(column.digits),
            "timestamp" => Self::Timestamp(column.digits),
            _ if column.charset.is_some() => Self::Text(Charset::Utf8),
            _ => Self::Bytes { length: 0 },
        }
    }

    pub(super) fn schema(&self) -> Schema {
        let (kind, name) = match self {
            Self::Integer { bytes: 1, .. } | Self::Integer { bytes: 2, is_unsigned: false } => (Type::Int16, None),
            Self::Integer { bytes: 2 | 3, .. } | Self::Integer { bytes: 4, is_unsigned: false } => (Type::Int32, None),
            // Debezium's default turns the upper half into negative numbers.
            Self::Integer { bytes: 8, is_unsigned: true } => (Type::Decimal { scale: 0 }, None),
            Self::Integer { .. } => (Type::Int64, None),
            Self::Year => (Type::Int32, Some("io.debezium.time.Year")),
            Self::Float32 => (Type::Float32, None),
            Self::Float64 => (Type::Float64, None),
            Self::Decimal(digits) => return decimal::as_text(Some(*digits)),
            Self::Text(_) => (Type::String, None),
            Self::Bytes { .. } => (Type::Bytes, None),
            Self::Enum(_) => (Type::String, Some("io.debezium.data.Enum")),
            Self::Set(_) => (Type::String, Some("io.debezium.data.EnumSet")),
            Self::Json => (Type::String, Some("io.debezium.data.Json")),
            Self::Bits(1) => (Type::Boolean, None),
            Self::Bits(_) => (Type::Bytes, Some("io.debezium.data.Bits")),
            Self::Date => (Type::Int32, Some(temporal::DATE)),
            Self::Time => (Type::Int64, Some(temporal::MICRO_TIME)),
            Self::DateTime(digits) => return temporal::timestamp_schema(*digits),
            Self::Timestamp(_) => (Type::String, Some(temporal::ZONED_TIMESTAMP)),
        };
        Schema { name: name.map(str::to_owned), ..Schema::optional(kind) }
    }

    /// A date with a zero in it is null. In a column that cannot be null it is the start of 1970, as in Debezium.
    pub(super) fn or_epoch(&self, value: Value, is_nullable: bool) -> Value {
        match self {
            _ if is_nullable || !value.is_null() => value,
            Self::Timestamp(digits) => temporal::zoned_timestamp(0, *digits),
            _ => Value::Integer(0),
        }
    }

    /// Converts a value of a result in the binary protocol. `None` if it does not fit the kind.
    pub(super) fn value(&self, value: Sql) -> Option<Value> {
        Some(match (self, value) {
            // Dates with a zero in them name no day.
            (_, Sql::NULL | Sql::Date(_, 0, ..) | Sql::Date(_, _, 0, ..)) => Value::Null,
            (Self::Integer { bytes: 8, is_unsigned: true }, Sql::Int(number)) => Value::Decimal(number.to_string()),
            (Self::Integer { bytes: 8, is_unsigned: true }, Sql::UInt(number)) => Value::Decimal(number.to_string()),
            (Self::Integer { .. } | Self::Year, Sql::Int(number)) => Value::Integer(number),
            (Self::Float32, Sql::Float(number)) => Value::Float32(number),
            (Self::Float64, Sql::Double(number)) => Value::Float64(number),
            (Self::Text(charset), Sql::Bytes(bytes)) => charset.decode(bytes)?.into(),
            (Self::Decimal(_) | Self::Enum(_) | Self::Set(_) | Self::Json, Sql::Bytes(bytes)) => {
                String::from_utf8(bytes).ok()?.into()
            }
            (Self::Bytes { length }, Sql::Bytes(mut bytes)) => {
                bytes.resize(bytes.len().max(*length), 0);
                Value::Bytes(bytes.into())
            }
            (Self::Bits(1), Sql::Bytes(bytes)) => Value::Boolean(bytes != [0]),
            (Self::Bits(_), Sql::Bytes(bytes)) => Value::Bytes(bytes.into_iter().rev().collect()),
            (Self::Time, Sql::Time(is_negative, days, hours, minutes, seconds, micros)) => {
                let micros = i64::from(days) * DAY_MICROS + clock(hours, minutes, seconds, micros);
                Value::Integer(if is_negative { -micros } else { micros })
            }
            (_, Sql::Date(year, month, day, hours, minutes, seconds, micros)) => {
                let days = calendar::days(year.into(), month.into(), day.into());
                let micros = days * DAY_MICROS + clock(hours, minutes, seconds, micros);
                match self {
                    // ALLOW_INVALID_DATES stores a 31st of February.
                    _ if day > 28 && calendar::date(days).2 < 28 => return None,
                    Self::Date => Value::Integer(days),
                    Self::DateTime(digits) => temporal::in_unit(micros, *digits),
                    Self::Timestamp(digits) => temporal::zoned_timestamp(micros, *digits),
                    _ => return None,
                }
            }
            _ => return None,
        })
    }
}

fn clock(hours: u8, minutes: u8, seconds: u8, micros: u32) -> i64 {
    (i64::from(hours) * 3600 + i64::from(minutes) * 60 + i64::from(seconds)) * SECOND_MICROS + i64::from(micros)
}

/// Appends binary JSON as compact text. mysql_common's own conversion would sort the keys, and quote decimals.
pub(super) fn write_json(value: jsonb::Value<'_>, out: &mut Vec<u8>) -> Option<()> {
    fn members<'a>(
        brackets: &[u8; 2],
        members: impl Iterator<Item = Option<(Option<jsonb::ObjectKey<'a>>, jsonb::Value<'a>)>>,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        out.push(brackets[0]);
        for (index, member) in members.enumerate() {
            let (key, value) = member?;
            out.extend((index > 0).then_some(b','));
            if let Some(key) = key {
                serde_json::to_writer(&mut *out, &key.value()).ok()?;
                out.push(b':');
            }
            write_json(value, out)?;
        }
        out.push(brackets[1]);
        Some(())
    }
    match value {
        jsonb::Value::SmallArray(array) => members(b"[]", array.iter().map(|item| Some((None, item.ok()?))), out),
        jsonb::Value::LargeArray(array) => members(b"[]", array.iter().map(|item| Some((None, item.ok()?))), out),
        jsonb::Value::SmallObject(object) => {
            members(b"{}", object.iter().map(|pair| pair.ok().map(|(k, v)| (Some(k), v))), out)
        }
        jsonb::Value::LargeObject(object) => {
            members(b"{}", object.iter().map(|pair| pair.ok().map(|(k, v)| (Some(k), v))), out)
        }
        scalar => match scalar.parse().ok()? {
            JsonDom::Scalar(JsonScalar::Number(JsonNumber::Decimal(number))) => {
                out.extend(number.to_string().bytes());
                Some(())
            }
            scalar => serde_json::to_writer(out, &serde_json::Value::from(scalar)).ok(),
        },
    }
}

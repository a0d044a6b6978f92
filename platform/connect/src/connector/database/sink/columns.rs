//! The columns that a table has, and the types that the schemas of fields ask for.

use super::Parameter;
use crate::{
    Schema, Type, Value,
    connector::database::{
        decimal,
        temporal::{self, Meaning},
    },
    data::unscale,
};

pub(in crate::connector::database) struct Column {
    pub(in crate::connector::database) name: String,
    pub(in crate::connector::database) kind: ColumnKind,
    pub(in crate::connector::database) limit: Limit,
    pub(in crate::connector::database) is_key: bool,
    pub(in crate::connector::database) is_generated: bool,
    /// Its `=` ignores case, accents or trailing spaces.
    pub(in crate::connector::database) folds: bool,
    /// Another type would lose nothing of it: in MySQL no default or `NOT NULL`, and in PostgreSQL no domain or array.
    pub(in crate::connector::database) is_plain: bool,
    /// The conditions that it has exactly a given value, each as the text before and after that value's placeholder.
    pub(in crate::connector::database) equals: Vec<[String; 2]>,
}

/// The types of columns, as far as they need different parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::connector::database) enum ColumnKind {
    /// Also booleans, which both databases take as 0 and 1.
    Integer,
    Decimal,
    Bytes,
    /// PostgreSQL's, which are written as text.
    Bits,
    Date,
    Time,
    Timestamp,
    /// MySQL's `TIMESTAMP`, whose second 0 is written as a date of zeros.
    UnixTime,
    Array(Box<Self>),
    Other,
}

/// What a column holds, if it would round or change other values, or a wider type of its kind exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::connector::database) enum Limit {
    None,
    /// The bits of a signed integer.
    Bits(u32),
    /// The precision and the scale, if it has them.
    Digits(Option<(i32, i32)>),
    Float32,
    Float64,
    Date,
    /// The digits after the point of a timestamp.
    Fraction(usize),
    /// The same, for a time that has at most 24 hours.
    Clock(usize),
    /// The characters of a text. Both databases refuse a longer one, unless it is longer only by spaces.
    Length(usize),
    /// JSON whose numbers are 64-bit integers or floats.
    #[cfg_attr(not(any(test, feature = "mysql")), expect(dead_code))]
    BinaryJson,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::connector::database) enum ColumnType {
    Boolean,
    SmallInt,
    Integer,
    BigInt,
    Real,
    Double,
    /// With its precision and scale, as far as they are known.
    Decimal(Option<i32>, Option<i32>),
    Text,
    Uuid,
    Json,
    Bytes,
    Bits,
    Date,
    Time,
    ZonedTime,
    Interval,
    Timestamp,
    ZonedTimestamp,
    Array(Box<Self>),
}

impl ColumnType {
    pub(in crate::connector::database) fn of(schema: &Schema) -> Self {
        let name = schema.name.as_deref().unwrap_or_default();
        if let Some((meaning, _)) = temporal::unit(name) {
            return match meaning {
                Meaning::Date => Self::Date,
                Meaning::Time => Self::Time,
                Meaning::Duration => Self::Interval,
                Meaning::Timestamp => Self::Timestamp,
            };
        }
        match (&schema.kind, decimal::digits(schema), name) {
            (_, Some(Some((precision, scale))), _) => Self::Decimal(Some(precision), Some(scale)),
            (Type::Decimal { scale }, ..) => Self::Decimal(None, Some(*scale)),
            (_, Some(None), _) => Self::Decimal(None, None),
            (.., temporal::ZONED_TIMESTAMP) => Self::ZonedTimestamp,
            (.., "io.debezium.time.ZonedTime") => Self::ZonedTime,
            (.., "io.debezium.data.Uuid") => Self::Uuid,
            (.., "io.debezium.data.Bits") => Self::Bits,
            (.., "io.debezium.data.Json") | (Type::Struct(_) | Type::Map { .. }, ..) => Self::Json,
            (Type::Boolean, ..) => Self::Boolean,
            (Type::Int8 | Type::Int16, ..) => Self::SmallInt,
            (Type::Int32, ..) => Self::Integer,
            (Type::Int64, ..) => Self::BigInt,
            (Type::Float32, ..) => Self::Real,
            (Type::Float64, ..) => Self::Double,
            (Type::String, ..) => Self::Text,
            (Type::Bytes, ..) => Self::Bytes,
            (Type::Array(items), ..) => Self::Array(Self::of(items).into()),
        }
    }

    /// Whether a column of numbers would get only the encoding of such a value. MySQL has no better type for
    /// booleans and intervals.
    pub(in crate::connector::database) fn needs_own_type(&self, is_mysql: bool) -> bool {
        matches!(self, Self::Date | Self::Time | Self::Timestamp)
            || !is_mysql && matches!(self, Self::Boolean | Self::Interval)
    }

    /// The kind of a column that is read with this type.
    pub(in crate::connector::database) fn kind(&self) -> ColumnKind {
        match self {
            Self::Boolean | Self::SmallInt | Self::Integer | Self::BigInt | Self::Bits => ColumnKind::Integer,
            Self::Decimal(..) => ColumnKind::Decimal,
            Self::Bytes => ColumnKind::Bytes,
            Self::Date => ColumnKind::Date,
            Self::Time | Self::ZonedTime | Self::Interval => ColumnKind::Time,
            Self::Timestamp | Self::ZonedTimestamp => ColumnKind::Timestamp,
            Self::Array(items) => ColumnKind::Array(items.kind().into()),
            Self::Real | Self::Double | Self::Text | Self::Uuid | Self::Json => ColumnKind::Other,
        }
    }
}

impl Limit {
    /// The type that a column needs, if it would change or refuse this value. Unless it `is_exact`, a float or a time
    /// may be rounded, because that is what the column's type asks for.
    pub(super) fn exceeded_by(
        self,
        parameter: &Parameter,
        schema: Option<&Schema>,
        is_exact: bool,
    ) -> Option<ColumnType> {
        let text = match (self, parameter) {
            (Self::Bits(bits @ ..64), Parameter::Integer(number)) => {
                return (!matches!(number >> (bits - 1), 0 | -1)).then_some(ColumnType::BigInt);
            }
            (Self::None, _) | (_, Parameter::Null | Parameter::Integer(_) | Parameter::Bytes(_)) => return None,
            (_, Parameter::Text(text)) => &**text,
        };
        let wanted = schema.map_or(ColumnType::Text, ColumnType::of);
        let is_exact = is_exact && schema.is_some() || matches!(wanted, ColumnType::Decimal(..));
        let digits = text.trim_start_matches('-');
        // As a number, `007` would be `7`. A word is left to the database.
        let is_code = wanted == ColumnType::Text
            && (digits.starts_with(['+', ' '])
                || digits.starts_with('0') && digits[1..].starts_with(|c: char| c.is_ascii_digit()));
        let is_word = text.parse::<f64>().is_err();
        let fraction = || {
            text.split_once('.')
                .map_or(0, |(_, rest)| rest.trim_end_matches(|c: char| c == '0' || !c.is_ascii_digit()).len())
        };
        let is_changed = match self {
            Self::Bits(_) if !is_exact => !is_word && unscale(text, 0).is_none(),
            _ if !is_exact => false,
            Self::Bits(_) => is_code || text.parse::<i128>().is_err(),
            Self::Digits(_) | Self::Float32 | Self::Float64 if is_code || is_word => {
                wanted == ColumnType::Text && !text.ends_with("NAN")
            }
            Self::Digits(Some((precision, scale))) if digits.starts_with(|c: char| c.is_ascii_digit()) => {
                unscale(text, scale).is_none_or(|number| number.magnitude().to_string().len() as i32 > precision)
            }
            Self::Float32 if wanted != ColumnType::Real => {
                text.parse::<f32>().is_ok_and(|it| !is_same_number(text, &it.to_string()))
            }
            Self::Float64 if !matches!(wanted, ColumnType::Real | ColumnType::Double) => !is_float(text),
            Self::Length(length) => text.len() > length && text.chars().count() > length,
            Self::Date => text.contains(':'),
            Self::Fraction(digits) => fraction() > digits,
            Self::Clock(_) if text.starts_with('-') || text.find(':') > Some(2) || text > "24:00:00.000000" => {
                return Some(ColumnType::Interval);
            }
            Self::Clock(digits) => fraction() > digits,
            Self::BinaryJson => {
                return Value::from_json(text.as_bytes())
                    .is_ok_and(|it| has_long_number(&it))
                    .then_some(ColumnType::Text);
            }
            Self::None | Self::Digits(_) | Self::Float32 | Self::Float64 => false,
        };
        is_changed.then(|| match (self, wanted) {
            (Self::Digits(Some((precision, scale))), ColumnType::Decimal(Some(new_precision), Some(new_scale))) => {
                let both = new_scale.max(scale);
                ColumnType::Decimal(Some((new_precision - new_scale).max(precision - scale) + both), Some(both))
            }
            (Self::Length(_), _) => ColumnType::Text,
            (Self::Float32, ColumnType::Integer) => ColumnType::Double,
            (_, ColumnType::Decimal(..) | ColumnType::SmallInt | ColumnType::Integer | ColumnType::BigInt) => {
                ColumnType::Decimal(None, None)
            }
            (_, wanted) => wanted,
        })
    }
}

/// For two numbers in any notation. One that is not finite equals anything.
fn is_same_number(one: &str, other: &str) -> bool {
    const SCALE: i32 = 400;
    one == other
        || !one.ends_with(|c: char| c.is_ascii_digit())
        || unscale(one, SCALE).is_some_and(|it| Some(it) == unscale(other, SCALE))
}

/// Whether a number comes back from a 64-bit float as it is.
pub(in crate::connector::database) fn is_float(number: &str) -> bool {
    number.parse::<f64>().is_ok_and(|float| is_same_number(number, &float.to_string()))
}

fn has_long_number(json: &Value) -> bool {
    match json {
        Value::Decimal(number) => number.parse::<u64>().is_err() && !is_float(number),
        Value::Array(items) => items.iter().any(has_long_number),
        Value::Struct(fields) => fields.iter().any(|(_, value)| has_long_number(value)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_that_would_change_a_value_needs_another_type() {
        let text = Schema::optional(Type::String);
        let float = Schema::optional(Type::Float64);
        let money = decimal::as_text(Some((9, 4)));
        let time = temporal::timestamp_schema(6);
        let cents = Limit::Digits(Some((8, 2)));
        for (limit, schema, kept, changed, needed) in [
            (Limit::Bits(32), &text, "-70", "007", ColumnType::Text),
            (Limit::Bits(64), &float, "19", "19.49", ColumnType::Double),
            (cents, &float, "1e3", "4e-3", ColumnType::Double),
            (cents, &text, "0.50", "1.239", ColumnType::Text),
            (cents, &money, "-999999.9900", "1.2345", ColumnType::Decimal(Some(10), Some(4))),
            (Limit::Float32, &float, "0.1", "0.123456789", ColumnType::Double),
            (Limit::Float64, &money, "0.10", "0.12345678901234567891", ColumnType::Decimal(None, None)),
            (
                Limit::Fraction(3),
                &time,
                "2020-01-01 00:00:00.123000",
                "2020-01-01 00:00:00.123400",
                ColumnType::Timestamp,
            ),
            (Limit::Clock(6), &text, "24:00:00.000000", "-01:00:00.000000", ColumnType::Interval),
            (
                Limit::BinaryJson,
                &text,
                "[1.5,18446744073709551615]",
                r#"{"a":[0.12345678901234567891]}"#,
                ColumnType::Text,
            ),
        ] {
            let needs = |value: &str| limit.exceeded_by(&Parameter::Text(value.to_owned()), Some(schema), true);
            assert_eq!((needs(kept), needs(changed)), (None, Some(needed)), "{limit:?} with {kept} and {changed}");
        }
        assert!(Limit::Bits(32).exceeded_by(&Parameter::Text("1.5".to_owned()), None, false).is_some());
    }
}

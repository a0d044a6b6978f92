//! Reads the rows in the binary log. A table's columns come from the log itself, so `ALTER TABLE` needs no history.
//!
//! mysql_common parses the values. Its rows are not used, because each builds a description of all columns.

use std::collections::BTreeMap;

use mysql_async::{
    Value as Sql,
    binlog::{
        events::{OptionalMetaExtractor, OptionalMetadataField, TableMapEvent},
        value::BinlogValue,
    },
    consts::ColumnType,
};
use mysql_common::io::ParseBuf;

use super::types::{Charset, Kind, write_json};
use crate::{
    Field, Value,
    connector::database::temporal::{self, SECOND_MICROS},
};

/// The columns of a table, as one TABLE_MAP event describes them.
pub(super) struct Columns {
    columns: Vec<Column>,
    /// Indexes of the primary key's columns, ascending.
    pub(super) key: Vec<usize>,
}

struct Column {
    name: String,
    kind: Kind,
    stored: ColumnType,
    metadata: Vec<u8>,
    is_nullable: bool,
}

impl Columns {
    /// `charsets` has the name of each collation's character set. The error completes "the table x".
    pub(super) fn new(event: &TableMapEvent<'_>, charsets: &BTreeMap<u16, String>) -> Result<Self, String> {
        use ColumnType::*;
        let lacking = || "was logged without its metadata: run `SET PERSIST binlog_row_metadata = FULL`".to_owned();
        let extractor = OptionalMetaExtractor::new(event.iter_optional_meta()).map_err(|_| lacking())?;
        let mut names = extractor.iter_column_name();
        let mut signs = extractor.iter_signedness();
        let mut collations = extractor.iter_charset();
        let mut name_collations = extractor.iter_enum_and_set_charset();
        let mut enums = Vec::<Vec<Vec<u8>>>::new();
        let mut sets = Vec::<Vec<Vec<u8>>>::new();
        for field in event.iter_optional_meta().flatten() {
            match field {
                OptionalMetadataField::EnumStrValue(all) => {
                    enums.extend(all.iter_values().map_while(|one| {
                        Some(one.ok()?.values().iter().map(|name| name.value_raw().to_vec()).collect())
                    }));
                }
                OptionalMetadataField::SetStrValue(all) => {
                    sets.extend(all.iter_values().map_while(|one| {
                        Some(one.ok()?.values().iter().map(|name| name.value_raw().to_vec()).collect())
                    }));
                }
                _ => {}
            }
        }
        let mut enums = enums.into_iter();
        let mut sets = sets.into_iter();

        let mut columns = Vec::new();
        for index in 0..event.columns_count() as usize {
            let name = names.next().and_then(Result::ok).ok_or_else(lacking)?.name().into_owned();
            let unknown = || format!("has the column {name} of a type that cannot be captured");
            let stored = event.get_column_type(index).ok().flatten().ok_or_else(unknown)?;
            let metadata = event.get_column_metadata(index).ok_or_else(unknown)?.to_vec();
            let [first, second] = [0, 1].map(|at| metadata.get(at).copied().unwrap_or_default());
            let is_unsigned = stored.is_numeric_type() && signs.next().ok_or_else(lacking)?;
            let charset = |collation: Option<std::io::Result<u16>>| match collation
                .and_then(|id| charsets.get(&id.ok()?))
                .ok_or_else(lacking)?
                .as_str()
            {
                "binary" => Ok(None),
                other => Charset::named(other).map(Some).map_err(|why| format!("has the column {name}, which {why}")),
            };
            let mut members = |names: Option<Vec<Vec<u8>>>| {
                let charset = charset(name_collations.next())?.unwrap_or(Charset::Latin1);
                names.and_then(|names| names.into_iter().map(|name| charset.decode(name)).collect()).ok_or_else(lacking)
            };
            let kind = match stored {
                MYSQL_TYPE_TINY => Kind::Integer { bytes: 1, is_unsigned },
                MYSQL_TYPE_SHORT => Kind::Integer { bytes: 2, is_unsigned },
                MYSQL_TYPE_INT24 => Kind::Integer { bytes: 3, is_unsigned },
                MYSQL_TYPE_LONG => Kind::Integer { bytes: 4, is_unsigned },
                MYSQL_TYPE_LONGLONG => Kind::Integer { bytes: 8, is_unsigned },
                MYSQL_TYPE_YEAR => Kind::Year,
                MYSQL_TYPE_FLOAT => Kind::Float32,
                MYSQL_TYPE_DOUBLE => Kind::Float64,
                MYSQL_TYPE_NEWDECIMAL => Kind::Decimal((first.into(), second.into())),
                MYSQL_TYPE_STRING | MYSQL_TYPE_VARCHAR | MYSQL_TYPE_BLOB | MYSQL_TYPE_VECTOR => {
                    let length = if stored == MYSQL_TYPE_STRING { second.into() } else { 0 };
                    charset(collations.next())?.map_or(Kind::Bytes { length }, Kind::Text)
                }
                MYSQL_TYPE_GEOMETRY => Kind::Bytes { length: 0 },
                MYSQL_TYPE_ENUM => Kind::Enum(members(enums.next())?),
                MYSQL_TYPE_SET => Kind::Set(members(sets.next())?),
                MYSQL_TYPE_JSON => Kind::Json,
                MYSQL_TYPE_BIT => Kind::Bits(usize::from(second) * 8 + usize::from(first)),
                MYSQL_TYPE_NEWDATE => Kind::Date,
                MYSQL_TYPE_TIME2 => Kind::Time,
                MYSQL_TYPE_DATETIME2 => Kind::DateTime(first),
                MYSQL_TYPE_TIMESTAMP2 => Kind::Timestamp(first),
                _ => return Err(unknown()),
            };
            columns.push(Column { name, kind, stored, metadata, is_nullable: event.null_bitmask()[index] });
        }
        let key = extractor
            .iter_primary_key()
            .map(|index| index.ok().map(|index| index as usize).filter(|&index| index < columns.len()));
        let mut key = key.collect::<Option<Vec<_>>>().ok_or_else(lacking)?;
        key.sort_unstable();
        Ok(Self { columns, key })
    }

    pub(super) fn fields(&self) -> Vec<Field> {
        self.columns.iter().map(|column| Field::new(&*column.name, column.kind.schema())).collect()
    }

    /// Takes one image with all columns from `input`. The error is the name of a column whose value is malformed.
    pub(super) fn row<'a>(&'a self, input: &mut ParseBuf<'a>) -> Result<Vec<Value>, &'a str> {
        let nulls = input.checked_eat(self.columns.len().div_ceil(8)).ok_or("")?;
        let mut row = Vec::with_capacity(self.columns.len());
        for (index, column) in self.columns.iter().enumerate() {
            let is_null = nulls[index / 8] >> (index % 8) & 1 == 1;
            row.push(if is_null {
                Value::Null
            } else {
                column.kind.or_epoch(column.value(input).ok_or(&*column.name)?, column.is_nullable)
            });
        }
        Ok(row)
    }
}

impl Column {
    fn value<'a>(&'a self, input: &mut ParseBuf<'a>) -> Option<Value> {
        // mysql_common 0.37 loses the sign of MEDIUMINT, the year 0000, timestamps after 2038 and negative fractions.
        match self.kind {
            Kind::Integer { bytes: 3, is_unsigned: false } => {
                return Some(Value::Integer(i64::from(input.checked_eat_u24_le()?) << 40 >> 40));
            }
            Kind::Year => {
                return input.checked_eat_u8().map(|year| if year == 0 { 0 } else { 1900 + i64::from(year) }.into());
            }
            Kind::Timestamp(digits) => {
                let (seconds, micros) = seconds_and_micros(input, 4, digits, 0)?;
                return Some(if seconds == 0 {
                    Value::Null
                } else {
                    temporal::zoned_timestamp(seconds * SECOND_MICROS + micros, digits)
                });
            }
            Kind::Time => {
                let (clock, micros) = seconds_and_micros(input, 3, *self.metadata.first()?, 0x80_0000)?;
                let seconds = clock / 4096 * 3600 + clock / 64 % 64 * 60 + clock % 64;
                return Some(Value::Integer(seconds * SECOND_MICROS + micros));
            }
            _ => {}
        }
        let is_unsigned = matches!(self.kind, Kind::Integer { is_unsigned: true, .. });
        match (&self.kind, input.parse((self.stored, &self.metadata[..], is_unsigned, false)).ok()?) {
            // 0 is what a server that is not strict stores for an unknown name.
            (Kind::Enum(_), BinlogValue::Value(Sql::Int(0))) => Some("".into()),
            (Kind::Enum(names), BinlogValue::Value(Sql::Int(number))) => {
                Some(names.get(number as usize - 1)?.as_str().into())
            }
            (Kind::Set(names), BinlogValue::Value(Sql::Bytes(bits))) => {
                let is_set = |index: &usize| bits.get(index / 8).is_some_and(|byte| byte >> (index % 8) & 1 == 1);
                Some((0..names.len()).filter(is_set).map(|index| &*names[index]).collect::<Vec<_>>().join(",").into())
            }
            (kind, BinlogValue::Value(value)) => kind.value(value),
            (kind, BinlogValue::Jsonb(json)) => {
                let mut text = Vec::new();
                write_json(json, &mut text)?;
                kind.value(Sql::Bytes(text))
            }
            (_, BinlogValue::JsonDiff(_)) => None,
        }
    }
}

/// Reads one big-endian number: `bytes` for the whole seconds plus `bias`, and a byte for every two `digits` of the
/// fraction. Both results have the number's sign.
fn seconds_and_micros(input: &mut ParseBuf<'_>, bytes: usize, digits: u8, bias: i64) -> Option<(i64, i64)> {
    let fraction_bytes = u32::from(digits.min(6).div_ceil(2));
    let number =
        input.checked_eat(bytes + fraction_bytes as usize)?.iter().fold(0, |sum, &byte| sum << 8 | i64::from(byte));
    let scale = 256_i64.pow(fraction_bytes);
    let number = number - bias * scale;
    Some((number / scale, number % scale * 100_i64.pow(3 - fraction_bytes)))
}

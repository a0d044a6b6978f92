//! Encodes records as one Parquet file, with the columns `partition`, `offset`, `timestamp`, `key` and `value`.
//!
//! The parquet crate writes the file. This module splits nested values into columns with definition and repetition
//! levels, for which the crate would otherwise need Arrow, and a second copy of every batch.

use std::sync::Arc;

use parquet::{
    basic::{Compression, LogicalType, Repetition, TimeUnit, Type as Physical},
    column::writer::ColumnWriter,
    data_type::{ByteArray, FixedLenByteArray},
    errors::Result,
    file::{properties::WriterProperties, writer::SerializedFileWriter},
    schema::types::{Type as Node, TypePtr},
};

use crate::{Data, Record, Schema, Type, Value};

/// What fits into 16 bytes, and what query engines read.
const DECIMAL_DIGITS: i32 = 38;
/// The nulls of one file. A null struct adds one to each of its columns, with four bytes of levels.
const NULLS_MAX: usize = 8 << 20;
/// The memory for the metadata of all columns, and about that of one without its path.
const SCHEMA_BYTES_MAX: usize = 32 << 20;
const COLUMN_BYTES: usize = 2048;

/// Encodes the first records that share their schemas, and returns how many. The error rejects the first record.
pub(super) fn encode(partition: i32, records: &[Record], last: &mut Schemas) -> Result<(Vec<u8>, usize), String> {
    let (mut records, own) = last.next(records);
    let key_schema = own.key.schema();
    let value_schema = own.value.schema();
    let timestamp = Schema::optional(Type::Int64).named("org.apache.kafka.connect.data.Timestamp");
    let schemas = [
        ("partition", &Schema::optional(Type::Int32)),
        ("offset", &Schema::optional(Type::Int64)),
        ("timestamp", &timestamp),
        ("key", &*key_schema),
        ("value", &*value_schema),
    ];
    let unsupported = |error| format!("its schema has no form in Parquet: {error}");
    if schemas.iter().map(|(_, schema)| schema_bytes(schema, 0)).sum::<usize>() > SCHEMA_BYTES_MAX {
        let first = &records[0];
        // The schema of a null comes from a later record.
        if records.len() > 1 && (first.key.value.is_null() || first.value.value.is_null()) {
            return encode(partition, &records[..1], last);
        }
        return Err("its schema has too many columns for Parquet, or too long names".to_owned());
    }

    // A record that does not fit has left some of its values in the columns, so they are filled again without it.
    'attempt: loop {
        let mut columns = schemas.map(|(_, schema)| Column::new(schema, 0));
        let nulls_left = &mut { NULLS_MAX };
        for (index, record) in records.iter().enumerate() {
            let [key, value] = cells(record, &value_schema);
            let key_text = match key {
                Data { value: Value::Null | Value::String(_), .. } | Data { schema: Some(_), .. } => None,
                Data { value: Value::Bytes(bytes), .. } if str::from_utf8(bytes).is_ok() => {
                    Some(String::from_utf8_lossy(bytes).into_owned().into())
                }
                Data { value, .. } => serde_json::to_string(value).ok().map(Value::String),
            };
            let origin = [i64::from(partition).into(), record.offset.into(), record.timestamp.into()];
            let row = origin.iter().chain([key_text.as_ref().unwrap_or(&key.value), &value.value]);
            let reason = if value.schema.is_none() && !value.value.is_null() {
                "Parquet needs a value with a schema: set value.converter.schemas.enable=true here and at the source"
            } else if columns.iter_mut().zip(row).all(|(column, value)| column.push(value, 0, 0, nulls_left).is_some())
            {
                continue;
            } else {
                "a value does not fit its schema or has millions of nulls, or a decimal has more than 38 digits"
            };
            if index == 0 {
                return Err(reason.to_owned());
            }
            records = &records[..index];
            continue 'attempt;
        }
        let fields = schemas.iter().map(|(name, schema)| node(name, schema, Repetition::OPTIONAL));
        let bytes = write(fields.collect::<Result<_>>().map_err(unsupported)?, columns).map_err(unsupported)?;
        *last = own;
        return Ok((bytes, records.len()));
    }
}

/// Parquet keeps several copies of the whole path for each column.
fn schema_bytes(schema: &Schema, path_bytes: usize) -> usize {
    let below = |name: &str, schema| schema_bytes(schema, path_bytes + size_of::<String>() + name.len());
    match &schema.kind {
        Type::Struct(fields) => fields.iter().map(|field| below(&field.name, &field.schema)).sum(),
        Type::Array(items) => below("list.element", items),
        Type::Map { keys, values } => below("key_value.key", keys) + below("key_value.value", values),
        _ => COLUMN_BYTES + 4 * path_bytes,
    }
}

/// The schema of keys or of values.
#[derive(Clone, Default)]
enum Known {
    /// There were only nulls.
    #[default]
    Nothing,
    /// They have no schema.
    Text,
    Schema(Arc<Schema>),
}

impl Known {
    /// Whether `data` has the schema of those before it. A null has every schema.
    fn admits(&self, data: &Data) -> bool {
        match (self, &data.schema) {
            (Self::Nothing, _) | (Self::Text, None) => true,
            (Self::Schema(known), Some(schema)) if known == schema => true,
            _ => data.value.is_null(),
        }
    }

    fn learn(&mut self, data: &Data) {
        if matches!(self, Self::Nothing) && !data.value.is_null() {
            *self = data.schema.clone().map_or(Self::Text, Self::Schema);
        }
    }

    fn or(self, earlier: &Self) -> Self {
        if let Self::Nothing = self { earlier.clone() } else { self }
    }

    fn schema(&self) -> Arc<Schema> {
        match self {
            Self::Nothing => Schema::optional(Type::Struct(Vec::new())).into(),
            Self::Text => Schema::optional(Type::String).into(),
            Self::Schema(schema) => Arc::clone(schema),
        }
    }
}

/// The schemas of a topic's last object. An object with only tombstones or truncations gets them too, so that query
/// engines can read all objects as one table.
#[derive(Clone, Default)]
pub(super) struct Schemas {
    key: Known,
    value: Known,
}

impl Schemas {
    /// Returns the first records that share their schemas, and those schemas.
    fn next<'r>(&self, records: &'r [Record]) -> (&'r [Record], Self) {
        let mut own = Self::default();
        let mut count = 0;
        for record in records {
            if !record.is_truncation() {
                if !own.key.admits(&record.key) || !own.value.admits(&record.value) {
                    break;
                }
                own.key.learn(&record.key);
                own.value.learn(&record.value);
            }
            count += 1;
        }
        let mut next = Self { key: own.key.or(&self.key), value: own.value.or(&self.value) };
        // The schema of a truncation lacks the table's columns, so it is the last choice.
        if let Some(event) = records[..count].iter().find(|it| it.is_truncation() && !it.is_unwrapped()) {
            next.value.learn(&event.value);
        }
        (&records[..count], next)
    }
}

/// The key and the value that a record has in an object whose values have this schema. A truncation has no key, and
/// among unwrapped rows no value either.
fn cells<'r>(record: &'r Record, schema: &Schema) -> [&'r Data; 2] {
    static NULL: Data = Data::NULL;
    if !record.is_truncation() {
        return [&record.key, &record.value];
    }
    let fits = Column::new(schema, 0).push(&record.value.value, 0, 0, &mut { NULLS_MAX }).is_some();
    [&NULL, if fits { &record.value } else { &NULL }]
}

fn write(fields: Vec<TypePtr>, mut columns: [Column<'_>; 5]) -> Result<Vec<u8>> {
    let schema = Node::group_type_builder("record").with_fields(fields).build()?;
    let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
    let mut file = SerializedFileWriter::new(Vec::new(), Arc::new(schema), Arc::new(properties))?;
    let mut group = file.next_row_group()?;
    let mut leaves = Vec::new();
    columns.iter_mut().for_each(|column| column.for_leaves(&mut |leaf| leaves.push(std::mem::take(leaf))));
    for leaf in leaves {
        let mut column = group.next_column()?.expect("the schema has a column for each leaf");
        let defined = Some(&leaf.definitions[..]);
        let repeated = Some(&leaf.repetitions[..]);
        match column.untyped() {
            ColumnWriter::BoolColumnWriter(writer) => {
                writer.write_batch(&leaf.numbers(|bits| bits != 0), defined, repeated)
            }
            ColumnWriter::Int32ColumnWriter(writer) => {
                writer.write_batch(&leaf.numbers(|bits| bits as i32), defined, repeated)
            }
            ColumnWriter::Int64ColumnWriter(writer) => writer.write_batch(&leaf.numbers, defined, repeated),
            ColumnWriter::FloatColumnWriter(writer) => {
                writer.write_batch(&leaf.numbers(|bits| f32::from_bits(bits as u32)), defined, repeated)
            }
            ColumnWriter::DoubleColumnWriter(writer) => {
                writer.write_batch(&leaf.numbers(|bits| f64::from_bits(bits as u64)), defined, repeated)
            }
            ColumnWriter::ByteArrayColumnWriter(writer) => writer.write_batch(&leaf.arrays, defined, repeated),
            ColumnWriter::FixedLenByteArrayColumnWriter(writer) => {
                let arrays: Vec<FixedLenByteArray> = leaf.arrays.iter().cloned().map(Into::into).collect();
                writer.write_batch(&arrays, defined, repeated)
            }
            ColumnWriter::Int96ColumnWriter(_) => unreachable!("the sink never creates an INT96 column"),
        }?;
        column.close()?;
    }
    group.close()?;
    file.into_inner()
}

/// Parquet's schema. Everything but the key of a map is optional.
fn node(name: &str, schema: &Schema, repetition: Repetition) -> Result<TypePtr> {
    let group = |name, repetition, logical, fields: Vec<TypePtr>| {
        let group = Node::group_type_builder(name).with_repetition(repetition).with_logical_type(logical);
        group.with_fields(fields).build().map(Arc::new)
    };
    let optional = |name, schema| node(name, schema, Repetition::OPTIONAL);
    let logical = schema.name.as_deref().unwrap_or_default();
    let logical = logical.strip_prefix("io.debezium.time.").or(logical.strip_prefix("org.apache.kafka.connect.data."));
    let (physical, logical) = match (&schema.kind, logical) {
        // Parquet has no empty group. Its type for a column of nulls converts to any other.
        (Type::Struct(fields), _) if fields.is_empty() => (Physical::INT32, Some(LogicalType::Unknown)),
        (Type::Struct(fields), _) => {
            let fields = fields.iter().map(|field| optional(&field.name, &field.schema));
            return group(name, repetition, None, fields.collect::<Result<_>>()?);
        }
        (Type::Array(items), _) => {
            let list = group("list", Repetition::REPEATED, None, vec![optional("element", items)?])?;
            return group(name, repetition, Some(LogicalType::List), vec![list]);
        }
        (Type::Map { keys, values }, _) => {
            let pair = vec![node("key", keys, Repetition::REQUIRED)?, optional("value", values)?];
            let pairs = group("key_value", Repetition::REPEATED, None, pair)?;
            return group(name, repetition, Some(LogicalType::Map), vec![pairs]);
        }
        (Type::Boolean, _) => (Physical::BOOLEAN, None),
        (Type::Int8, _) => (Physical::INT32, Some(LogicalType::integer(8, true))),
        (Type::Int16, _) => (Physical::INT32, Some(LogicalType::integer(16, true))),
        (Type::Int32, Some("Date")) => (Physical::INT32, Some(LogicalType::Date)),
        (Type::Int32, _) => (Physical::INT32, None),
        // Debezium's timestamps have no zone, and Kafka Connect's are in UTC.
        (Type::Int64, Some(unit @ ("Timestamp" | "MicroTimestamp"))) => {
            let is_utc = schema.name.as_deref().is_some_and(|name| name.starts_with("org.apache"));
            let unit = if unit == "Timestamp" { TimeUnit::MILLIS } else { TimeUnit::MICROS };
            (Physical::INT64, Some(LogicalType::timestamp(is_utc, unit)))
        }
        (Type::Int64, _) => (Physical::INT64, None),
        (Type::Float32, _) => (Physical::FLOAT, None),
        (Type::Float64, _) => (Physical::DOUBLE, None),
        (Type::Decimal { scale }, _) => {
            (Physical::FIXED_LEN_BYTE_ARRAY, Some(LogicalType::decimal(*scale, DECIMAL_DIGITS)))
        }
        (Type::String, _) => (Physical::BYTE_ARRAY, Some(LogicalType::String)),
        (Type::Bytes, _) => (Physical::BYTE_ARRAY, None),
    };
    let mut leaf = Node::primitive_type_builder(name, physical).with_repetition(repetition).with_logical_type(logical);
    if let Type::Decimal { scale } = schema.kind {
        leaf = leaf.with_length(16).with_precision(DECIMAL_DIGITS).with_scale(scale);
    }
    leaf.build().map(Arc::new)
}

/// The values of one part of a schema.
enum Column<'a> {
    Leaf(&'a Type, Leaf),
    Struct(Vec<(&'a str, Self)>),
    /// The element of an array, or the key and the value of a map. `level` counts the repeated groups down to this one.
    Repeated {
        level: i16,
        parts: Vec<Self>,
    },
}

#[derive(Default)]
struct Leaf {
    definitions: Vec<i16>,
    repetitions: Vec<i16>,
    /// Booleans, integers, and the bits of floats.
    numbers: Vec<i64>,
    arrays: Vec<ByteArray>,
}

impl<'a> Column<'a> {
    fn new(schema: &'a Schema, level: i16) -> Self {
        let repeated = |parts: &[&'a Schema]| Self::Repeated {
            level: level + 1,
            parts: parts.iter().map(|part| Self::new(part, level + 1)).collect(),
        };
        match &schema.kind {
            Type::Struct(fields) if !fields.is_empty() => {
                Self::Struct(fields.iter().map(|field| (&*field.name, Self::new(&field.schema, level))).collect())
            }
            Type::Array(items) => repeated(&[items]),
            Type::Map { keys, values } => repeated(&[keys, values]),
            kind => Self::Leaf(kind, Leaf::default()),
        }
    }

    /// Adds a value whose parents are defined down to the level `defined`. `None` if it does not fit the schema.
    fn push(&mut self, value: &Value, defined: i16, repeated: i16, nulls_left: &mut usize) -> Option<()> {
        let count = match (&mut *self, value) {
            (_, Value::Null) => return self.push_null(defined, repeated, nulls_left),
            (Self::Leaf(kind, leaf), _) => return leaf.push(kind, value, defined + 1, repeated),
            (Self::Struct(columns), Value::Struct(fields)) if columns.len() == fields.len() => {
                let mut pairs = columns.iter_mut().zip(fields);
                return pairs.try_for_each(|((expected, column), (name, value))| {
                    column.push(value, defined + 1, repeated, nulls_left).filter(|()| **expected == **name)
                });
            }
            (Self::Repeated { level, parts }, Value::Array(items)) => {
                for (index, item) in items.iter().enumerate() {
                    let repeated = if index == 0 { repeated } else { *level };
                    match (&mut parts[..], item) {
                        ([element], _) => element.push(item, defined + 2, repeated, nulls_left)?,
                        (_, Value::Array(pair)) if pair.len() == 2 => {
                            Self::push_pair(parts, &pair[0], &pair[1], defined, repeated, nulls_left)?;
                        }
                        _ => return None,
                    }
                }
                items.len()
            }
            (Self::Repeated { level, parts }, Value::Struct(pairs)) if parts.len() == 2 => {
                for (index, (key, value)) in pairs.iter().enumerate() {
                    Self::push_pair(
                        parts,
                        &(**key).into(),
                        value,
                        defined,
                        if index == 0 { repeated } else { *level },
                        nulls_left,
                    )?;
                }
                pairs.len()
            }
            _ => return None,
        };
        if count == 0 {
            self.push_null(defined + 1, repeated, nulls_left)?;
        }
        Some(())
    }

    /// The key is required, so it adds no level.
    fn push_pair(
        parts: &mut [Self],
        key: &Value,
        value: &Value,
        defined: i16,
        repeated: i16,
        nulls_left: &mut usize,
    ) -> Option<()> {
        parts[0].push(key, defined + 1, repeated, nulls_left).filter(|()| !key.is_null())?;
        parts[1].push(value, defined + 2, repeated, nulls_left)
    }

    fn push_null(&mut self, defined: i16, repeated: i16, nulls_left: &mut usize) -> Option<()> {
        self.for_leaves(&mut |leaf| {
            leaf.definitions.push(defined);
            leaf.repetitions.push(repeated);
            *nulls_left = nulls_left.saturating_sub(1);
        });
        (*nulls_left > 0).then_some(())
    }

    fn for_leaves(&mut self, visit: &mut dyn FnMut(&mut Leaf)) {
        match self {
            Self::Leaf(_, leaf) => visit(leaf),
            Self::Struct(columns) => columns.iter_mut().for_each(|(_, column)| column.for_leaves(visit)),
            Self::Repeated { parts, .. } => parts.iter_mut().for_each(|part| part.for_leaves(visit)),
        }
    }
}

impl Leaf {
    fn push(&mut self, kind: &Type, value: &Value, defined: i16, repeated: i16) -> Option<()> {
        match (kind, value) {
            (Type::Boolean, Value::Boolean(value)) => self.numbers.push((*value).into()),
            (Type::Int8, Value::Integer(number)) => self.numbers.push(i8::try_from(*number).ok()?.into()),
            (Type::Int16, Value::Integer(number)) => self.numbers.push(i16::try_from(*number).ok()?.into()),
            (Type::Int32, Value::Integer(number)) => self.numbers.push(i32::try_from(*number).ok()?.into()),
            (Type::Int64, Value::Integer(number)) => self.numbers.push(*number),
            (Type::Float32, Value::Float32(number)) => self.numbers.push(number.to_bits().into()),
            (Type::Float64, Value::Float64(number)) => self.numbers.push(number.to_bits() as i64),
            (Type::Decimal { scale }, Value::Decimal(text)) => {
                self.arrays.push(unscaled(text, *scale)?.to_be_bytes().to_vec().into());
            }
            (Type::String, Value::String(text)) => self.arrays.push(text.as_str().into()),
            (Type::Bytes, Value::Bytes(bytes)) => self.arrays.push(bytes.clone().into()),
            _ => return None,
        }
        self.definitions.push(defined);
        self.repetitions.push(repeated);
        Some(())
    }

    fn numbers<T>(&self, convert: fn(i64) -> T) -> Vec<T> {
        self.numbers.iter().copied().map(convert).collect()
    }
}

/// A decimal times ten to the power of `scale`, if that is whole and has at most [`DECIMAL_DIGITS`] digits.
fn unscaled(text: &str, scale: i32) -> Option<i128> {
    let (digits, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let fraction = fraction.trim_end_matches('0');
    let shift = i64::from(scale) + i64::from(exponent.parse::<i32>().ok()?) - fraction.len() as i64;
    let number =
        format!("{whole}{fraction}").parse::<i128>().ok()?.checked_mul(10_i128.checked_pow(shift.try_into().ok()?)?)?;
    (number.unsigned_abs() < 10_u128.pow(DECIMAL_DIGITS as u32)).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Field;

    #[test]
    fn nulls_and_names_times_columns_are_bounded() {
        let fields = (0..2000).map(|index| Field::new(format!("f{index}"), Schema::optional(Type::Int8)));
        let rows = Arc::new(Schema::optional(Type::Array(Schema::optional(Type::Struct(fields.collect())).into())));
        let record = |name: &str, nulls| {
            let schema = Schema::optional(Type::Struct(vec![Field::new(name, Arc::clone(&rows))]));
            let value = Value::Struct(vec![(name.into(), Value::Array(vec![Value::Null; nulls]))]);
            [Record::new("t", Data::NULL, Data::new(value, &schema.into()))]
        };
        let encode = |partition, records: &[Record]| encode(partition, records, &mut Schemas::default());
        assert!(encode(0, &record("a", 10)).is_ok());
        assert!(encode(0, &record("a", 5000)).unwrap_err().contains("nulls"));
        assert!(encode(0, &record(&"a".repeat(10_000), 1)).unwrap_err().contains("long names"));
    }
}

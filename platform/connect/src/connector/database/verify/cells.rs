//! Gives the values of a table and of its copy one form, in which equal values have equal texts.

use std::{
    collections::BTreeMap,
    hash::{Hash, Hasher},
};

use crate::{
    Field, Value,
    connector::database::{
        sink::{ColumnKind, ColumnType, Parameter, is_float},
        temporal,
    },
};

/// The columns of a row that both sides have. Null is `None`.
pub(super) type Cells = Vec<Option<String>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Copy,
}

/// A column that both sides have.
pub(super) struct Column {
    pub(super) source: Place,
    pub(super) copy: Place,
    /// MySQL drops the spaces with which PostgreSQL fills a `char`.
    pub(super) trims: bool,
    /// The type of the copy's column.
    pub(super) kind: ColumnType,
}

/// Where one side has a column in its rows, and with which type.
pub(super) struct Place {
    pub(super) index: usize,
    pub(super) field: Field,
}

impl Column {
    pub(super) fn place(&self, side: Side) -> &Place {
        match side {
            Side::Source => &self.source,
            Side::Copy => &self.copy,
        }
    }

    pub(super) fn cell(&self, side: Side, row: &[Value]) -> Option<String> {
        let Place { index, field } = self.place(side);
        // PostgreSQL keeps a time of more than a day as an interval, and prints that in ISO 8601.
        if let Some(micros) = row[*index].as_str().and_then(temporal::duration)
            && self.source.field.schema.time_unit().is_some()
        {
            return Some(temporal::time_text(micros, 6));
        }
        canonical(&row[*index], field, &self.kind, self.trims)
    }
}

pub(super) fn hash(cells: Option<&Cells>) -> u64 {
    let mut hasher = siphasher::sip::SipHasher13::new();
    cells.hash(&mut hasher);
    hasher.finish()
}

/// JSON with its fields in order, and its numbers in one notation.
fn sorted(json: Value) -> Value {
    match json {
        Value::Array(items) => Value::Array(items.into_iter().map(sorted).collect()),
        Value::Struct(fields) => {
            Value::Struct(BTreeMap::from_iter(fields).into_iter().map(|(name, it)| (name, sorted(it))).collect())
        }
        Value::Decimal(text) => match text.parse::<f64>() {
            Ok(number) if is_float(&text) => Value::Decimal(number.to_string()),
            _ => Value::Decimal(text),
        },
        json => json,
    }
}

/// A text that is equal for equal values, in whichever type they come.
fn canonical(value: &Value, field: &Field, column: &ColumnType, trims: bool) -> Option<String> {
    let kind = column.kind();
    let Ok(parameter) = Parameter::new(value, Some(&field.schema), &kind) else {
        return serde_json::to_string(value).ok();
    };
    let mut text = parameter.text()?;
    let is_number = matches!(column, ColumnType::Real | ColumnType::Double)
        || matches!(kind, ColumnKind::Decimal | ColumnKind::Integer);
    if (is_number || matches!(kind, ColumnKind::Time | ColumnKind::Timestamp))
        && text.contains('.')
        && !text.contains(['e', 'E'])
    {
        text.truncate(text.trim_end_matches('0').trim_end_matches('.').len());
    }
    Some(match column {
        ColumnType::Json => Value::from_json(text.as_bytes())
            .ok()
            .and_then(|it| serde_json::to_string(&sorted(it)).ok())
            .unwrap_or(text),
        ColumnType::Real | ColumnType::Double | ColumnType::Decimal(..)
            if text.contains(['e', 'E']) && is_float(&text) =>
        {
            text.parse::<f64>().map_or(text, |number| number.to_string())
        }
        ColumnType::Timestamp | ColumnType::ZonedTimestamp => text.replace('T', " "),
        ColumnType::Decimal(..) => text.to_ascii_lowercase(),
        ColumnType::Text if trims => text.trim_end_matches(' ').to_owned(),
        _ => text,
    })
}

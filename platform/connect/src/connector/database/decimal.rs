//! The schemas of decimal columns, with the parameters in which Debezium tells their digits.

use crate::{Schema, Type};

pub(super) const VARIABLE_SCALE: &str = "io.debezium.data.VariableScaleDecimal";
const SOURCE_TYPE: &str = "__debezium.source.column.type";
const LENGTH: &str = "__debezium.source.column.length";
const SCALE: &str = "__debezium.source.column.scale";
const PRECISION: &str = "connect.decimal.precision";

/// That of a decimal as text, with its precision and scale if the column has them.
pub(super) fn as_text(digits: Option<(i32, i32)>) -> Schema {
    let digits =
        digits.into_iter().flat_map(|(precision, scale)| [(LENGTH, precision.to_string()), (SCALE, scale.to_string())]);
    let parameters = digits.chain([(SOURCE_TYPE, "NUMERIC".to_owned())]).map(|(name, value)| (name.to_owned(), value));
    Schema { parameters: parameters.collect(), ..Schema::optional(Type::String) }
}

pub(super) fn precise(precision: i32, scale: i32) -> Schema {
    Schema {
        parameters: [(PRECISION.to_owned(), precision.to_string())].into(),
        ..Schema::optional(Type::Decimal { scale })
    }
}

/// For a decimal in any form: its precision and scale, if the schema has them.
pub(super) fn digits(schema: &Schema) -> Option<Option<(i32, i32)>> {
    let number = |name| schema.parameters.get(name)?.parse().ok();
    match schema.kind {
        Type::Decimal { scale } => Some(number(PRECISION).map(|precision| (precision, scale))),
        Type::String if schema.parameters.get(SOURCE_TYPE).is_some_and(|it| it == "NUMERIC" || it == "DECIMAL") => {
            Some(number(LENGTH).zip(number(SCALE)))
        }
        _ => (schema.name.as_deref() == Some(VARIABLE_SCALE)).then_some(None),
    }
}

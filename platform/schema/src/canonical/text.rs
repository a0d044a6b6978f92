//! JSON with one spelling for each value: members are sorted, and `1`, `1.0` and `10e-1` are the same.
//!
//! Invariant: an integer keeps all its digits.

use std::collections::BTreeMap;

use crate::Value;

pub(super) type Members<'a> = BTreeMap<&'a str, &'a Value>;

/// What a format's parsers make of a number with a point or an exponent.
#[derive(Clone, Copy)]
pub(super) enum Fractions {
    Exact,
    NearestDouble,
}

pub(super) fn parse(text: &str) -> Result<Value, String> {
    Value::from_json(text.as_bytes()).map_err(|error| format!("it is not JSON: {error}"))
}

/// Empty for all but an object. The last of two members with one name counts, as in the parsers.
pub(super) fn members(value: &Value) -> Members<'_> {
    let mut members = Members::new();
    if let Value::Struct(all) = value {
        members.extend(all.iter().map(|(name, member)| (&**name, member)));
    }
    members
}

pub(super) fn print(value: &Value, fractions: Fractions) -> String {
    match value {
        Value::Integer(integer) => number(&integer.to_string()),
        Value::Decimal(text) => match (fractions, text.parse::<f64>()) {
            (Fractions::NearestDouble, Ok(double)) if double.is_finite() && text.contains(['.', 'e', 'E']) => {
                number(&format!("{double:e}"))
            }
            _ => number(text),
        },
        Value::Array(items) => list(items.iter().map(|item| print(item, fractions))),
        Value::Struct(_) => object(members(value).into_iter().map(|(name, member)| (name, print(member, fractions)))),
        _ => serde_json::to_string(value).expect("the value was JSON"),
    }
}

pub(super) fn list(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", Vec::from_iter(items).join(","))
}

pub(super) fn object<'a>(members: impl IntoIterator<Item = (&'a str, String)>) -> String {
    let members = members.into_iter().map(|(name, member)| format!("{}:{member}", quoted(name)));
    format!("{{{}}}", Vec::from_iter(members).join(","))
}

pub(super) fn quoted(text: &str) -> String {
    serde_json::to_string(text).expect("any text is a JSON string")
}

/// A decimal number as its significant digits and their exponent.
pub(crate) fn number(text: &str) -> String {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let Ok(exponent) = exponent.parse::<i32>() else { return text.to_owned() };
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    let digits = digits.trim_start_matches(['-', '0']);
    let significant = digits.trim_end_matches('0');
    if significant.is_empty() {
        return "0".to_owned();
    }
    let sign = if text.starts_with('-') { "-" } else { "" };
    let zeros = digits.len() - significant.len();
    format!("{sign}{significant}e{}", i64::from(exponent) + zeros as i64 - fraction.len() as i64)
}

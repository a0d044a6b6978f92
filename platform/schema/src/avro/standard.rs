//! Avro's own JSON encoding (Avro 1.12, "JSON Encoding").
//!
//! Each branch of a union besides null is named by its type, and bytes and decimals are strings with one character for
//! each byte. Invariant: only [`Notation::Standard`](crate::Notation) means this, because `"abcd"` is also Base64.

use std::{collections::BTreeMap, sync::Arc};

use apache_avro::types::Value as Datum;

use super::{Kind, Types, names::unescape, read::scalar};
use crate::{Budget, Value, decimal::unpack_within, schema::in_field};

impl Types {
    pub(crate) fn read_standard(&self, payload: &[u8], budget: &mut Budget) -> Result<Value, String> {
        self.to_standard(self.root, self.read_datum(payload)?, budget)
    }

    pub(crate) fn write_standard(&self, value: &Value, out: &mut Vec<u8>) -> Result<(), String> {
        self.write(&self.to_plain(self.root, value, &mut Budget::default())?, out)
    }

    fn to_standard(&self, at: usize, datum: Datum, budget: &mut Budget) -> Result<Value, String> {
        let own = &self.all[at];
        budget.charge(size_of::<(Arc<str>, Value)>())?;
        let mut member = |name: &str, of_type, datum| {
            budget.charge_text(name)?;
            self.to_standard(of_type, datum, budget).map(|value| (Arc::from(name), value))
        };
        match (&own.kind, datum) {
            (_, Datum::Union(_, datum)) if *datum == Datum::Null => Ok(Value::Null),
            (Kind::Union(branches), Datum::Union(index, datum)) => {
                let of_type = branches[index as usize].of_type;
                Ok(Value::Struct(vec![member(&self.all[of_type].written_name, of_type, *datum)?]))
            }
            (Kind::Array(of_type), Datum::Array(items)) => {
                let items = items.into_iter().map(|item| self.to_standard(*of_type, item, budget));
                items.collect::<Result<_, _>>().map(Value::Array)
            }
            (Kind::Map(of_type), Datum::Map(entries)) => {
                let sorted = BTreeMap::from_iter(entries).into_iter();
                sorted.map(|(key, datum)| member(&key, *of_type, datum)).collect::<Result<_, _>>().map(Value::Struct)
            }
            (Kind::Record { fields, .. }, Datum::Record(data)) => {
                let members = fields.iter().zip(data).map(|(it, (_, datum))| member(&it.name, it.of_type, datum));
                members.collect::<Result<_, _>>().map(Value::Struct)
            }
            (_, Datum::Bytes(bytes) | Datum::Fixed(_, bytes)) => {
                let text = String::from_iter(bytes.into_iter().map(char::from));
                budget.charge_text(&text).map(|()| text.into())
            }
            (_, Datum::Enum(index, symbol)) => scalar(own, own, Datum::Enum(index, unescape(symbol)), budget),
            (_, datum) => scalar(own, own, datum, budget),
        }
    }

    /// A value of another type is left for the writer to refuse.
    fn to_plain(&self, at: usize, value: &Value, budget: &mut Budget) -> Result<Value, String> {
        let own = &self.all[at];
        match (&own.kind, value) {
            (_, Value::Null) => Ok(Value::Null),
            (Kind::Union(branches), _) => {
                let unnamed = "it must name a branch of its union, as {\"type\": value}";
                let Value::Struct(members) = value else { return Err(unnamed.to_owned()) };
                let [(name, inner)] = &members[..] else { return Err(unnamed.to_owned()) };
                let branch = branches.iter().find(|it| self.all[it.of_type].written_name == **name).ok_or(unnamed)?;
                branch.wrap(self.to_plain(branch.of_type, inner, budget)?, budget)
            }
            (Kind::Array(of_type), Value::Array(items)) => {
                let items = items.iter().map(|item| self.to_plain(*of_type, item, budget));
                items.collect::<Result<_, _>>().map(Value::Array)
            }
            (Kind::Map(of_type), Value::Struct(entries)) => {
                let entries =
                    entries.iter().map(|(key, it)| Ok((Arc::clone(key), self.to_plain(*of_type, it, budget)?)));
                entries.collect::<Result<_, _>>().map(Value::Struct)
            }
            (Kind::Record { fields, positions }, Value::Struct(members)) => {
                let members = members.iter().map(|(name, value)| {
                    let at = positions.get(&**name).ok_or_else(|| in_field(name, "the schema has no such field"))?;
                    let value =
                        self.to_plain(fields[*at].of_type, value, budget).map_err(|why| in_field(name, &why))?;
                    Ok((Arc::clone(&fields[*at].label), value))
                });
                members.collect::<Result<_, _>>().map(Value::Struct)
            }
            (Kind::Record { .. }, _) => Err(format!("it must be of the type {own}")),
            (Kind::Bytes | Kind::Fixed(_), Value::String(text)) => {
                let bytes = text.chars().map(u8::try_from).collect::<Result<Vec<_>, _>>();
                let bytes = bytes.map_err(|_| "each byte must be a character up to \\u00ff")?;
                match own.scale {
                    Some(scale) => unpack_within(&bytes, scale, budget).map(Value::Decimal),
                    None => Ok(Value::Bytes(bytes.into())),
                }
            }
            _ => Ok(value.clone()),
        }
    }
}

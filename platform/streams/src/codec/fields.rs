//! The names of the fields and variants of a type, as its `Deserialize` asks for them.
//!
//! No value can be made up for every type. So each attempt leads to one part, notes what that asks for, and fails.
//! Invariant: the result depends only on the type. It lacks what serde reads without naming it, as with `flatten` or
//! `untagged`, and the content of variants.

use std::iter::once;

use serde::de::{
    DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor,
    value::{Error, MapDeserializer, SeqDeserializer},
};

/// These limits end the search in a recursive type.
const DEPTH_MAX: usize = 12;
const NAMES_MAX: usize = 256;

type Name = &'static str;

/// Sorted paths, such as `address.city`.
pub(super) fn of<T: DeserializeOwned>() -> Vec<String> {
    let mut paths = vec![Vec::new()];
    let mut probed = 0;
    while probed < paths.len() && paths.len() < NAMES_MAX {
        let path = paths[probed].clone();
        let mut names: &[Name] = &[];
        // It fails in any case.
        let _ = T::deserialize(Probe { path: &path, depth: 0, names: &mut names });
        paths.extend(names.iter().map(|name| [&path[..], &[*name]].concat()));
        probed += 1;
    }
    let mut fields = Vec::from_iter(paths[1..].iter().map(|path| path.join(".")));
    fields.sort();
    fields
}

struct Probe<'a> {
    /// The fields that lead to the part.
    path: &'a [Name],
    depth: usize,
    /// Gets the fields or variants of that part.
    names: &'a mut &'static [Name],
}

impl Probe<'_> {
    fn inner(self) -> Result<Self, Error> {
        if self.depth == DEPTH_MAX { end() } else { Ok(Self { depth: self.depth + 1, ..self }) }
    }
}

fn end<T>() -> Result<T, Error> {
    Err(Error::custom("the attempt has ended"))
}

impl IntoDeserializer<'_> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: Name,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some((field, path)) = self.path.split_first() else {
            *self.names = fields;
            return end();
        };
        visitor.visit_map(MapDeserializer::new(once((*field, Self { path, ..self }.inner()?))))
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: Name, variants: &'static [Name], _: V) -> Result<V::Value, Error> {
        if self.path.is_empty() {
            *self.names = variants;
        }
        end()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self.inner()?)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: Name, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self.inner()?)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(once(self.inner()?)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(MapDeserializer::new(once(("key", self.inner()?))))
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        end()
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf
        unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

#[cfg(test)]
#[expect(dead_code, reason = "only the names of the fields are read")]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    #[derive(Deserialize)]
    struct Order {
        total: u64,
        lines: BTreeMap<String, Vec<Line>>,
    }

    #[derive(Deserialize)]
    struct Line {
        price: Option<Result<u64, String>>,
    }

    #[derive(Deserialize)]
    struct Tree {
        left: Vec<Self>,
        right: Vec<Self>,
        forest: Forest,
    }

    #[derive(Deserialize)]
    struct Forest(Vec<Self>);

    #[test]
    fn nested_names_are_found_and_recursion_ends() {
        assert_eq!(super::of::<Order>(), ["lines", "lines.price", "lines.price.Err", "lines.price.Ok", "total"]);
        assert!(super::of::<Tree>().contains(&"left.right.forest".to_owned()));
    }
}

//! The canonical form of an Avro schema: its type, and then the named types that it reaches, by their full names.
//!
//! So it does not matter whether a type is defined in place or in a reference. Unlike Avro's "Parsing Canonical Form",
//! it has defaults, docs, aliases and other attributes.
//! Invariant: it leaves out only what Java's parser drops. What is not valid Avro stays as it is written.

use std::collections::{BTreeMap, BTreeSet};

use super::text::{Fractions, Members, list, members, object, parse, print, quoted};
use crate::{Budget, Value};

const PRIMITIVES: [&str; 8] = ["null", "boolean", "int", "long", "float", "double", "bytes", "string"];
/// Java drops these from a type whose kind has no use for them.
const RESERVED: [&str; 10] =
    ["type", "name", "namespace", "doc", "aliases", "fields", "symbols", "size", "items", "values"];
/// fastavro adds these to a schema that it has parsed.
const PARSER_MARKS: [&str; 2] = ["__fastavro_parsed", "__named_schemas"];
/// A namespace is copied into each name within it.
const NAMES_BYTES_MAX: usize = 32 << 20;

/// The members of an object, each in its canonical form.
type Forms<'a> = BTreeMap<&'a str, String>;

pub(super) fn form(text: &str, used: &[(&str, &str)]) -> Result<String, String> {
    let mut walk = Walk {
        declared: BTreeSet::new(),
        definitions: BTreeMap::new(),
        uses: BTreeSet::new(),
        budget: Budget::new(NAMES_BYTES_MAX),
    };
    for (_, text) in used {
        walk.any_type(&parse(text)?, "")?;
    }
    walk.uses.clear();
    let root = walk.any_type(&parse(text)?, "")?;
    let mut reached = BTreeMap::new();
    while let Some(name) = walk.uses.pop_first() {
        if let Some(definition) = walk.definitions.remove(&name) {
            walk.uses.extend(definition.uses);
            reached.insert(name, definition.form);
        }
    }
    Ok(root + &list(reached.into_values()))
}

struct Walk {
    /// The full names so far, also of the records whose definitions have not ended.
    declared: BTreeSet<String>,
    definitions: BTreeMap<String, Definition>,
    /// The full names in the present definition.
    uses: BTreeSet<String>,
    budget: Budget,
}

struct Definition {
    form: String,
    uses: BTreeSet<String>,
}

impl Walk {
    fn any_type(&mut self, json: &Value, namespace: &str) -> Result<String, String> {
        match json {
            Value::String(name) => return self.type_name(name, namespace),
            Value::Array(branches) => {
                let branches = branches.iter().map(|branch| self.any_type(branch, namespace));
                return branches.collect::<Result<Vec<_>, _>>().map(list);
            }
            _ => {}
        }
        let members = members(json);
        let Some(kind) = members.get("type") else { return Ok(plain(json)) };
        let mut forms = attributes(&members, &RESERVED);
        match kind.as_str() {
            Some(kind @ ("record" | "error" | "enum" | "fixed")) => {
                return self.named_type(kind, &members, forms, namespace);
            }
            Some(kind @ ("array" | "map")) => {
                let key = if kind == "array" { "items" } else { "values" };
                forms.insert(key, self.any_type(member(&members, key), namespace)?);
            }
            Some(kind) if PRIMITIVES.contains(&kind) && !forms.is_empty() => {}
            // Parsers ignore attributes beside the name of a named type.
            Some(name) => return self.type_name(name, namespace),
            None if forms.is_empty() => return self.any_type(kind, namespace),
            None => _ = forms.insert("type", self.any_type(kind, namespace)?),
        }
        forms.entry("type").or_insert_with(|| plain(kind));
        Ok(object(forms))
    }

    fn type_name(&mut self, name: &str, namespace: &str) -> Result<String, String> {
        if PRIMITIVES.contains(&name) {
            return Ok(quoted(name));
        }
        let inner = self.full_name(name, namespace)?;
        // Java prints a type without a namespace by its short name, also within a namespace.
        let outer = format!(".{name}");
        let is_outer = !self.declared.contains(&inner) && self.declared.contains(&outer);
        Ok(self.use_name(if is_outer { outer } else { inner }))
    }

    fn named_type(
        &mut self,
        kind: &str,
        members: &Members<'_>,
        mut forms: Forms<'_>,
        outer: &str,
    ) -> Result<String, String> {
        let written = member(members, "name").as_str().unwrap_or_default();
        let name = self.full_name(written, member(members, "namespace").as_str().unwrap_or(outer))?;
        let (namespace, _) = name.rsplit_once('.').expect("a full name has a dot");
        self.declared.insert(name.clone());
        // An error differs from a record only in a protocol, and Confluent's `normalize` prints it as one.
        forms.insert("type", quoted(if kind == "error" { "record" } else { kind }));
        forms.insert("name", quoted(&name));
        self.add_doc_and_aliases(members, namespace, &mut forms)?;

        let outer_uses = std::mem::take(&mut self.uses);
        match (kind, member(members, "fields")) {
            ("enum", _) => {
                forms.retain(|key, form| *key != "default" || form != "null");
                forms.insert("symbols", plain(member(members, "symbols")))
            }
            ("fixed", _) => forms.insert("size", integer(member(members, "size"))),
            (_, Value::Array(fields)) => {
                let fields = fields.iter().map(|field| self.field(field, namespace));
                forms.insert("fields", list(fields.collect::<Result<Vec<_>, _>>()?))
            }
            (_, invalid) => forms.insert("fields", plain(invalid)),
        };
        let uses = std::mem::replace(&mut self.uses, outer_uses);

        let form = object(forms);
        if self.definitions.get(&name).is_some_and(|first| first.form != form) {
            // The name stands for the first definition, so this one stays in its place.
            self.uses.extend(uses);
            return Ok(form);
        }
        self.definitions.insert(name.clone(), Definition { form, uses });
        Ok(self.use_name(name))
    }

    fn field(&mut self, json: &Value, namespace: &str) -> Result<String, String> {
        let members = members(json);
        let Some(of_type) = members.get("type") else { return Ok(plain(json)) };
        let mut forms = attributes(&members, &["type", "doc", "aliases", "order", "default"]);
        forms.insert("type", self.any_type(of_type, namespace)?);
        self.add_doc_and_aliases(&members, "", &mut forms)?;
        if let Some(order) = member(&members, "order").as_str().filter(|it| !it.eq_ignore_ascii_case("ascending")) {
            forms.insert("order", quoted(&order.to_lowercase()));
        }
        if let Some(value) = members.get("default") {
            forms.insert("default", default(value, of_type));
        }
        Ok(object(forms))
    }

    fn add_doc_and_aliases(
        &mut self,
        members: &Members<'_>,
        namespace: &str,
        forms: &mut Forms<'_>,
    ) -> Result<(), String> {
        if let Some(doc) = member(members, "doc").as_str().filter(|doc| !doc.is_empty()) {
            forms.insert("doc", quoted(doc));
        }
        let mut aliases = BTreeSet::new();
        if let Value::Array(written) = member(members, "aliases") {
            for alias in written.iter().filter_map(Value::as_str) {
                aliases.insert(quoted(&self.full_name(alias, namespace)?));
            }
        }
        if !aliases.is_empty() {
            forms.insert("aliases", list(aliases));
        }
        Ok(())
    }

    /// Without a namespace it begins with a dot, so that it is never the name of a primitive.
    fn full_name(&mut self, name: &str, namespace: &str) -> Result<String, String> {
        let full = if name.contains('.') { name.to_owned() } else { format!("{namespace}.{name}") };
        self.budget.charge_text(&full).map_err(|_| format!("its full names have more than {NAMES_BYTES_MAX} bytes"))?;
        Ok(full)
    }

    fn use_name(&mut self, name: String) -> String {
        let form = quoted(&name);
        self.uses.insert(name);
        form
    }
}

fn member<'a>(members: &Members<'a>, key: &str) -> &'a Value {
    members.get(key).copied().unwrap_or(&Value::Null)
}

fn attributes<'a>(members: &Members<'a>, except: &[&str]) -> Forms<'a> {
    let kept = members.iter().filter(|(key, _)| !except.contains(key) && !PARSER_MARKS.contains(key));
    kept.map(|(&key, value)| (key, if matches!(key, "scale" | "precision") { integer(value) } else { plain(value) }))
        .collect()
}

/// Java prints the default of a float as the number that it has parsed, also if that was written as a string.
fn default(value: &Value, of_type: &Value) -> String {
    let float = match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Decimal(text) | Value::String(text) => text.parse().ok(),
        _ => None,
    };
    match (only_kind(of_type), float) {
        (Some("float"), Some(float)) if (float as f32).is_finite() => format!("{:e}", float as f32),
        (Some("float" | "double"), Some(float)) => format!("{float:e}"),
        (Some("int" | "long"), _) => integer(value),
        // The point chooses the branch of a union such as `["int", "double"]`.
        (None, _) if takes_integer_first(of_type) => integer(value),
        _ => plain(value),
    }
}

/// The word for a type, or for the only branch of a union besides null.
fn only_kind(of_type: &Value) -> Option<&str> {
    match of_type {
        Value::Array(branches) => {
            let mut kinds = branches.iter().map(only_kind).filter(|kind| *kind != Some("null"));
            kinds.next()?.filter(|_| kinds.next().is_none())
        }
        Value::Struct(_) => only_kind(member(&members(of_type), "type")),
        _ => of_type.as_str(),
    }
}

fn takes_integer_first(of_type: &Value) -> bool {
    let Value::Array(branches) = of_type else { return false };
    let first = branches.iter().filter_map(only_kind).find(|kind| matches!(*kind, "int" | "long" | "float" | "double"));
    matches!(first, Some("int" | "long"))
}

/// Where Avro wants an integer, readers do not take `2.0` for `2`.
fn integer(json: &Value) -> String {
    if let Value::Integer(number) = json { format!("#{number}") } else { plain(json) }
}

fn plain(json: &Value) -> String {
    print(json, Fractions::NearestDouble)
}

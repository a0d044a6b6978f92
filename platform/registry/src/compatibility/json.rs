//! Whether a JSON Schema accepts every document of another.
//!
//! Each keyword of the reader must follow from the writer. Invariant: what cannot be proved is incompatible. A pair
//! that is being proved counts as proved further down, which is sound because every cycle enters a smaller document.

use std::{cmp::Ordering, collections::BTreeSet};

use kauri_schema::json::{ANYTHING, Document, NOTHING, Node};
use serde_json::Value as Json;

use super::Steps;

const PROOF_DEPTH_MAX: usize = 128;

/// A set of types, with one bit for each.
type Types = u8;
const NULL: Types = 1;
const BOOLEAN: Types = 2;
const INTEGER: Types = 4;
/// With the numbers that are no integers.
const NUMBER: Types = INTEGER | 8;
const STRING: Types = 16;
const ARRAY: Types = 32;
const OBJECT: Types = 64;
const ANY: Types = 127;
const NAMES: [(&str, Types); 7] = [
    ("null", NULL),
    ("boolean", BOOLEAN),
    ("integer", INTEGER),
    ("number", NUMBER),
    ("string", STRING),
    ("array", ARRAY),
    ("object", OBJECT),
];

/// The path within the document, and the rule.
type Proof = Result<(), (String, String)>;

pub(super) fn reason(reader: &Document, writer: &Document, steps: &mut Steps) -> Option<String> {
    if let Some(flaw) = reader.flaw.as_ref().or(writer.flaw.as_ref()) {
        return Some(format!("a schema that is not valid here cannot be compared ({flaw}); set the level NONE once"));
    }
    let mut prover = Prover { reader: &reader.nodes, writer: &writer.nodes, steps, assumed: Vec::new(), depth: 0 };
    prover.accepts(reader.root, writer.root, ANY).err().map(|(path, rule)| format!("at #{path}: {rule}"))
}

struct Prover<'a> {
    reader: &'a [Node],
    writer: &'a [Node],
    steps: &'a mut Steps,
    assumed: Vec<(usize, usize, Types)>,
    depth: usize,
}

impl Prover<'_> {
    /// Whether the reader's node `at` accepts those documents of the writer's node `from` that have one of `types`.
    fn accepts(&mut self, at: usize, from: usize, types: Types) -> Proof {
        if self.assumed.contains(&(at, from, types)) || self.is_equal(at, from) {
            return Ok(());
        }
        let own = &self.reader[at];
        // These have the same rule as `properties` and `items`.
        let keywords =
            own.constraints.keys().map(String::as_str).chain(own.parts.iter().map(|(keyword, _)| match *keyword {
                "additionalProperties" | "patternProperties" => "properties",
                "prefixItems" => "items",
                keyword => keyword,
            }));
        self.assumed.push((at, from, types));
        let proof = BTreeSet::from_iter(keywords)
            .into_iter()
            .rev()
            .try_for_each(|keyword| self.follows(at, keyword, from, types));
        self.assumed.pop();
        proof
    }

    /// A keyword follows from the writer's own keywords, from one part that it must meet, or from all alternatives.
    fn follows(&mut self, at: usize, keyword: &str, from: usize, types: Types) -> Proof {
        let written = &self.writer[from];
        if !self.steps.take(1 + self.reader[at].size + written.size) || self.depth >= PROOF_DEPTH_MAX {
            return require(false, || "the schemas are nested too deeply to compare".to_owned());
        }
        let types = types & types_of(written) & applies_to(keyword);
        if types == 0 {
            return Ok(());
        }
        self.depth += 1;
        // Most references stand alone, and would be followed twice.
        let mut proof = match written.one("$ref").filter(|_| written.parts.len() == 1 && written.constraints.is_empty())
        {
            Some(_) => Err(Default::default()),
            None => self.follows_directly(at, keyword, from, types),
        };
        for (_, part) in written.all("allOf").iter().chain(written.all("$ref")) {
            proof = proof.or_else(|_| self.follows(at, keyword, *part, types));
        }
        for parts in ["anyOf", "oneOf"].map(|it| written.all(it)).into_iter().filter(|parts| !parts.is_empty()) {
            proof = proof.or_else(|_| parts.iter().try_for_each(|(_, part)| self.follows(at, keyword, *part, types)));
        }
        self.depth -= 1;
        proof
    }

    fn follows_directly(&mut self, at: usize, keyword: &str, from: usize, types: Types) -> Proof {
        let (own, written) = (&self.reader[at], &self.writer[from]);
        let (value, parts) = (own.get(keyword), own.all(keyword));
        let holds = match keyword {
            "type" => {
                let lacking = NAMES.iter().find(|(_, it)| it & types & !declared_types(own) != 0);
                return require(lacking.is_none(), || match at {
                    NOTHING => "the reader allows nothing here".to_owned(),
                    _ => format!("the reader does not accept the type {}", lacking.map_or("", |it| it.0)),
                });
            }
            "enum" | "const" => {
                let own = BTreeSet::from_iter(
                    if keyword == "enum" { items(value) } else { std::slice::from_ref(value) }
                        .iter()
                        .map(Json::to_string),
                );
                let lacking = values(written)
                    .map(|all| all.iter().find(|it| type_of(it) & types != 0 && !own.contains(&it.to_string())));
                if let Some(Some(lacking)) = lacking {
                    return require(false, || format!("the reader's `{keyword}` lacks {:.100}", lacking.to_string()));
                }
                lacking.is_some()
            }
            "required" => {
                let known = BTreeSet::from_iter(items(written.get(keyword)).iter().filter_map(Json::as_str));
                let lacking = items(value).iter().filter_map(Json::as_str).find(|name| !known.contains(name));
                return lacking
                    .map_or(Ok(()), |name| within(name, require(false, || "only the reader requires it".to_owned())));
            }
            "minimum" | "exclusiveMinimum" | "maximum" | "exclusiveMaximum" => {
                let (inclusive, exclusive, inwards) = match keyword.ends_with("inimum") {
                    true => ("minimum", "exclusiveMinimum", Ordering::Greater),
                    false => ("maximum", "exclusiveMaximum", Ordering::Less),
                };
                [inclusive, exclusive].iter().any(|bound| {
                    compare(written.get(bound), value)
                        .is_some_and(|it| it == inwards || it.is_eq() && (keyword == inclusive || *bound == exclusive))
                })
            }
            "minLength" | "minItems" | "minProperties" => {
                *value == 0 || compare(written.get(keyword), value).is_some_and(Ordering::is_ge)
            }
            "maxLength" | "maxItems" | "maxProperties" => {
                compare(written.get(keyword), value).is_some_and(Ordering::is_le)
            }
            "multipleOf" => {
                written.get(keyword) == value
                    || written.get(keyword).as_u64().zip(value.as_u64()).is_some_and(|(it, of)| it.is_multiple_of(of))
            }
            "uniqueItems" => *value == false || written.get(keyword) == value,
            "properties" => return self.properties(own, written),
            "items" => {
                let item = |node: &Node, at: usize| {
                    node.all("prefixItems").get(at).map(|it| it.1).or(node.one("items")).unwrap_or(ANYTHING)
                };
                let count = own.all("prefixItems").len().max(written.all("prefixItems").len());
                return (0..=count)
                    .try_for_each(|at| within(&at.to_string(), self.accepts(item(own, at), item(written, at), ANY)));
            }
            "allOf" | "$ref" => return parts.iter().try_for_each(|(_, part)| self.accepts(*part, from, types)),
            "anyOf" | "oneOf" if !self.has_equal(own, written, keyword) => {
                let mut each = (0..Types::BITS).map(|bit| types & 1 << bit).filter(|one| *one != 0);
                return each.try_for_each(|one| self.alternative(parts, keyword, from, one));
            }
            "if" | "then" | "else" => ["if", "then", "else"].iter().all(|it| self.has_equal(own, written, it)),
            "contains" | "minContains" | "maxContains" => {
                ["contains", "minContains", "maxContains"].iter().all(|it| self.has_equal(own, written, it))
            }
            // These depend on all other keywords.
            "unevaluatedProperties" | "unevaluatedItems" => self.is_equal(at, from),
            "$dynamicRef" | "$recursiveRef" => false,
            _ => self.has_equal(own, written, keyword),
        };
        require(holds, || format!("the reader's `{keyword}` is new, stricter or different"))
    }

    /// One of the parts must accept the documents of one type. In a `oneOf`, no other may accept any of them.
    fn alternative(&mut self, parts: &[(String, usize)], keyword: &str, from: usize, types: Types) -> Proof {
        let mut proof =
            require(false, || format!("no part of the reader's `{keyword}` accepts all values of the writer"));
        let possible = Vec::from_iter(parts.iter().filter(|(_, part)| !self.is_disjoint(*part, from, types, 0)));
        if keyword == "oneOf" && possible.len() > 1 {
            return require(false, || {
                "several parts of the reader's `oneOf` may accept one value; tell them apart by a required `const`, or use `anyOf`".to_owned()
            });
        }
        for (_, part) in possible {
            proof = proof.or_else(|_| self.accepts(*part, from, types));
        }
        proof
    }

    fn properties(&mut self, own: &Node, written: &Node) -> Proof {
        let [patterns, written_patterns] = [own, written].map(|node| node.all("patternProperties"));
        let [rest, written_rest] = [own, written].map(|node| node.one("additionalProperties").unwrap_or(ANYTHING));
        // Patterns are not evaluated, so any of them may match any name.
        let unnamed = || written_patterns.iter().map(|it| it.1).chain([written_rest]);
        for (name, part) in own.all("properties") {
            let proof = match named(written.all("properties"), name) {
                Some(from) => self.accepts(*part, from, ANY),
                None => unnamed().try_for_each(|from| self.accepts(*part, from, ANY)).map_err(|_| {
                    let rule = "only the reader has this property, and the writer's object is open, so it may have any value; set additionalProperties to false from the first version on";
                    (String::new(), rule.to_owned())
                }),
            };
            within(name, proof)?;
        }
        for (pattern, part) in patterns {
            let mut all = written.all("properties").iter().map(|it| it.1).chain(unnamed());
            let proof = match named(written_patterns, pattern) {
                Some(from) => self.accepts(*part, from, ANY),
                None => all.try_for_each(|from| self.accepts(*part, from, ANY)),
            };
            within(pattern, proof)?;
        }
        for keyword in ["properties", "patternProperties"] {
            for (name, from) in written.all(keyword).iter().filter(|(name, _)| named(own.all(keyword), name).is_none())
            {
                within(name, self.accepts(rest, *from, ANY))?;
            }
        }
        within("(additionalProperties)", self.accepts(rest, written_rest, ANY))
    }

    /// Whether no document of these types meets both nodes.
    fn is_disjoint(&mut self, at: usize, from: usize, types: Types, depth: usize) -> bool {
        let (own, written) = (&self.reader[at], &self.writer[from]);
        if depth > 8 || !self.steps.take(1 + own.size + written.size) {
            return false;
        }
        let types = types & types_of(own) & types_of(written);
        let texts = |node| values(node)?.iter().map(Json::as_str).collect::<Option<BTreeSet<_>>>();
        let property = |node: &Node, name| {
            let rest = node.one("additionalProperties").filter(|_| node.all("patternProperties").is_empty());
            named(node.all("properties"), name).or(rest).unwrap_or(ANYTHING)
        };
        let mut required =
            [own, written].into_iter().flat_map(|node| items(node.get("required"))).filter_map(Json::as_str);
        let conjuncts = |node: &Node| Vec::from_iter(node.all("allOf").iter().chain(node.all("$ref")).map(|it| it.1));
        types == 0
            || texts(own).zip(texts(written)).is_some_and(|(one, other)| one.is_disjoint(&other))
            || types == OBJECT
                && required.any(|name| self.is_disjoint(property(own, name), property(written, name), ANY, depth + 3))
            || conjuncts(own).into_iter().any(|part| self.is_disjoint(part, from, types, depth + 1))
            || conjuncts(written).into_iter().any(|part| self.is_disjoint(at, part, types, depth + 1))
    }

    fn has_equal(&mut self, own: &Node, written: &Node, keyword: &str) -> bool {
        let (parts, others) = (own.all(keyword), written.all(keyword));
        own.get(keyword) == written.get(keyword)
            && parts.len() == others.len()
            && parts.iter().zip(others).all(|(one, other)| one.0 == other.0 && self.is_equal(one.1, other.1))
    }

    fn is_equal(&mut self, at: usize, from: usize) -> bool {
        let (mut open, mut seen) = (vec![(at, from)], BTreeSet::new());
        while let Some((at, from)) = open.pop() {
            let (own, written) = (&self.reader[at], &self.writer[from]);
            if !self.steps.take(1 + own.size)
                || own.constraints != written.constraints
                || own.parts.len() != written.parts.len()
            {
                return false;
            }
            for ((keyword, parts), (other_keyword, others)) in own.parts.iter().zip(&written.parts) {
                // A dynamic reference may lead to any subschema around it.
                let is_dynamic = matches!(*keyword, "$dynamicRef" | "$recursiveRef") && !self.assumed.is_empty();
                if is_dynamic
                    || keyword != other_keyword
                    || !parts.iter().map(|it| &it.0).eq(others.iter().map(|it| &it.0))
                {
                    return false;
                }
                open.extend(
                    parts.iter().zip(others).map(|(one, other)| (one.1, other.1)).filter(|pair| seen.insert(*pair)),
                );
            }
        }
        true
    }
}

fn require(holds: bool, rule: impl FnOnce() -> String) -> Proof {
    if holds { Ok(()) } else { Err((String::new(), rule())) }
}

fn within(name: &str, proof: Proof) -> Proof {
    proof.map_err(|(path, rule)| (format!("/{name:.100}{path}"), rule))
}

fn named(sorted: &[(String, usize)], name: &str) -> Option<usize> {
    sorted.binary_search_by(|(found, _)| found.as_str().cmp(name)).ok().map(|at| sorted[at].1)
}

fn items(json: &Json) -> &[Json] {
    json.as_array().map_or(std::slice::from_ref(json), |items| items)
}

/// All documents that the node can accept, if it lists them.
fn values(node: &Node) -> Option<&[Json]> {
    node.constraints.get("const").map(std::slice::from_ref).or(node.constraints.get("enum").map(items))
}

/// A float holds no large integer exactly.
fn compare(one: &Json, other: &Json) -> Option<Ordering> {
    let integers = one.as_number()?.as_i128().zip(other.as_number()?.as_i128());
    let floats = one
        .as_f64()?
        .partial_cmp(&other.as_f64()?)
        .filter(|it| it.is_ne() || one == other || one.as_f64().is_some_and(|it| it.abs() < 1e15));
    integers.map(|(one, other)| one.cmp(&other)).or(floats)
}

fn declared_types(node: &Node) -> Types {
    let of = |names| {
        NAMES.iter().filter(|(name, _)| items(names).iter().any(|it| it == name)).fold(0, |all, (_, it)| all | it)
    };
    node.constraints.get("type").map_or(ANY, of)
}

fn types_of(node: &Node) -> Types {
    declared_types(node) & values(node).map_or(ANY, |values| values.iter().fold(0, |all, value| all | type_of(value)))
}

fn type_of(value: &Json) -> Types {
    match value {
        Json::Null => NULL,
        Json::Bool(_) => BOOLEAN,
        Json::Number(number) if number.is_f64() => NUMBER,
        Json::Number(_) => INTEGER,
        Json::String(_) => STRING,
        Json::Array(_) => ARRAY,
        Json::Object(_) => OBJECT,
    }
}

/// Documents of other types meet the keyword.
fn applies_to(keyword: &str) -> Types {
    match keyword {
        "minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum" | "multipleOf" => NUMBER,
        "minLength" | "maxLength" | "pattern" | "format" => STRING,
        "items" | "minItems" | "maxItems" | "uniqueItems" | "contains" => ARRAY,
        "properties" | "required" | "minProperties" | "maxProperties" | "propertyNames" | "dependencies" => OBJECT,
        _ => ANY,
    }
}

//! Whether a JSON Schema accepts every document of another.
//!
//! Each keyword of the reader must follow from the writer. A goal that is being proved counts as proved further down,
//! which is sound because every cycle enters a smaller document.
//!
//! Invariant: what cannot be proved is incompatible. Two assumptions are those of Confluent's registry: a reader fills
//! in the default of a required property, and a document is of only one of the kinds of objects in a `oneOf`.

mod alternatives;
mod keywords;
mod objects;

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use kauri_schema::json::{ANYTHING, Document, NOTHING, Node, Pattern};
use serde_json::Value as Json;

use self::keywords::{
    ANY, NAMES, Types, applies_to, compare, conjuncts, declared_types, items, named, names, type_of, types_of, values,
};
use super::Steps;

const PROOF_DEPTH_MAX: usize = 128;

pub(super) fn reason(reader: &Document, writer: &Document, steps: &mut Steps) -> Option<String> {
    if let Some(flaw) = reader.flaw.as_ref().or(writer.flaw.as_ref()) {
        return Some(format!("a schema that is not valid here cannot be compared ({flaw}); set the level NONE once"));
    }
    let mut prover = Prover {
        reader: &reader.nodes,
        writer: &writer.nodes,
        steps,
        assumed: Vec::new(),
        depth: 0,
        patterns: BTreeMap::new(),
    };
    let gap = prover.accepts(reader.root, writer.root, ANY).err()?;
    Some(format!("at #{}: {}", gap.path, gap.rule))
}

type Proof = Result<(), Gap>;

/// Where a proof fails.
struct Gap {
    /// Within the document.
    path: String,
    rule: String,
}

/// The arguments of [`Prover::accepts`].
#[derive(PartialEq)]
struct Goal {
    at: usize,
    from: usize,
    types: Types,
}

/// In its methods, `own` is the reader's node at the position `at`, and `written` is the writer's at `from`.
struct Prover<'a> {
    reader: &'a [Node],
    writer: &'a [Node],
    steps: &'a mut Steps,
    assumed: Vec<Goal>,
    depth: usize,
    /// Those that were needed so far. `None` stands for one that is not evaluated.
    patterns: BTreeMap<&'a str, Option<Pattern>>,
}

impl Prover<'_> {
    /// Whether the reader's node accepts those documents of the writer's node that have one of `types`.
    fn accepts(&mut self, at: usize, from: usize, types: Types) -> Proof {
        if !self.steps.take(1) {
            return refuse("the schemas are too complex to compare");
        }
        let goal = Goal { at, from, types };
        if self.assumed.contains(&goal) || self.is_equal(at, from) {
            return Ok(());
        }
        let own = &self.reader[at];
        let mut keywords = BTreeSet::from_iter(own.constraints.keys().map(String::as_str));
        // Keywords that depend on each other share one rule.
        keywords.extend(own.parts.iter().map(|(keyword, _)| match *keyword {
            "additionalProperties" | "patternProperties" => "properties",
            "prefixItems" => "items",
            keyword => keyword,
        }));
        self.assumed.push(goal);
        // Backwards, `type` comes early, and gives the plainest reason.
        let proof = keywords.into_iter().rev().try_for_each(|keyword| self.follows(at, keyword, from, types));
        self.assumed.pop();
        proof
    }

    /// A keyword follows from the writer's own keywords, from one part that it must meet, or from all alternatives.
    fn follows(&mut self, at: usize, keyword: &str, from: usize, types: Types) -> Proof {
        let written = &self.writer[from];
        if !self.steps.take(1 + self.reader[at].size + written.size) || self.depth >= PROOF_DEPTH_MAX {
            return refuse("the schemas are nested too deeply to compare");
        }
        let types = types & types_of(written) & applies_to(keyword);
        if types == 0 {
            return Ok(());
        }
        self.depth += 1;
        // Most references stand alone, and would be followed twice.
        let is_only_ref = written.one("$ref").is_some() && written.parts.len() == 1 && written.constraints.is_empty();
        let mut proof = if is_only_ref { differs(keyword) } else { self.follows_directly(at, keyword, from, types) };
        for part in conjuncts(written) {
            proof = proof.or_else(|_| self.follows(at, keyword, part, types));
        }
        for parts in ["anyOf", "oneOf"].map(|it| written.all(it)).into_iter().filter(|parts| !parts.is_empty()) {
            proof = proof.or_else(|_| parts.iter().try_for_each(|(_, part)| self.follows(at, keyword, *part, types)));
        }
        self.depth -= 1;
        proof
    }

    fn follows_directly(&mut self, at: usize, keyword: &str, from: usize, types: Types) -> Proof {
        let own = &self.reader[at];
        let written = &self.writer[from];
        let value = own.get(keyword);
        let written_value = written.get(keyword);
        let parts = own.all(keyword);
        let holds = match keyword {
            "type" if at == NOTHING => return refuse("the reader allows nothing here"),
            "type" => match NAMES.iter().find(|(_, it)| it & types & !declared_types(own) != 0) {
                Some((name, _)) => return refuse(format!("the reader does not accept the type {name}")),
                None => true,
            },
            "enum" => return lists_all(keyword, items(value), written, types),
            "const" => return lists_all(keyword, std::slice::from_ref(value), written, types),
            "minimum" | "exclusiveMinimum" | "maximum" | "exclusiveMaximum" => is_within(keyword, value, written),
            "minLength" | "minItems" | "minProperties" => {
                *value == 0 || compare(written_value, value).is_some_and(Ordering::is_ge)
            }
            "maxLength" | "maxItems" | "maxProperties" => compare(written_value, value).is_some_and(Ordering::is_le),
            "multipleOf" => {
                let integers = written_value.as_u64().zip(value.as_u64());
                written_value == value || integers.is_some_and(|(it, of)| it.is_multiple_of(of))
            }
            "uniqueItems" => *value == false || written_value == value,
            "items" => return self.items(own, written),
            "required" => return self.required(own, written),
            "properties" => return self.properties(at, from),
            "unevaluatedProperties" if !self.is_equal(at, from) => return self.unevaluated_properties(at, from),
            "dependentRequired" => {
                value.as_object().into_iter().flatten().all(|(name, list)| {
                    BTreeSet::from_iter(names(list)).is_subset(&names(&written_value[name]).collect())
                })
            }
            "dependencies" | "dependentSchemas" | "propertyNames" => parts.iter().all(|(name, part)| {
                self.accepts(*part, named(written.all(keyword), name).unwrap_or(ANYTHING), ANY).is_ok()
            }),
            "allOf" | "$ref" => return parts.iter().try_for_each(|(_, part)| self.accepts(*part, from, types)),
            "anyOf" | "oneOf" if !self.has_equal(own, written, keyword) => {
                let mut each = (0..Types::BITS).map(|bit| types & 1 << bit).filter(|one| *one != 0);
                return each.try_for_each(|one| self.alternative(at, keyword, from, one));
            }
            "not" => own.one(keyword).zip(written.one(keyword)).is_some_and(|(at, from)| self.excludes_less(at, from)),
            "if" | "then" | "else" => ["if", "then", "else"].iter().all(|it| self.has_equal(own, written, it)),
            "contains" | "minContains" | "maxContains" => {
                ["contains", "minContains", "maxContains"].iter().all(|it| self.has_equal(own, written, it))
            }
            // It depends on all other keywords.
            "unevaluatedItems" => self.is_equal(at, from),
            "$dynamicRef" | "$recursiveRef" => false,
            _ => self.has_equal(own, written, keyword),
        };
        if holds { Ok(()) } else { differs(keyword) }
    }

    /// The position after the longer prefix stands for all further ones.
    fn items(&mut self, own: &Node, written: &Node) -> Proof {
        let item = |node: &Node, at: usize| {
            node.all("prefixItems").get(at).map(|(_, part)| *part).or(node.one("items")).unwrap_or(ANYTHING)
        };
        let count = own.all("prefixItems").len().max(written.all("prefixItems").len());
        (0..=count).try_for_each(|at| within(&at.to_string(), self.accepts(item(own, at), item(written, at), ANY)))
    }

    /// Within a `not` the sides change places: the writer must exclude all that the reader excludes.
    fn excludes_less(&mut self, at: usize, from: usize) -> bool {
        let mut reversed = Prover {
            reader: self.writer,
            writer: self.reader,
            steps: self.steps,
            assumed: Vec::new(),
            depth: self.depth,
            patterns: BTreeMap::new(),
        };
        reversed.accepts(from, at, ANY).is_ok()
    }

    fn has_equal(&mut self, own: &Node, written: &Node, keyword: &str) -> bool {
        let parts = own.all(keyword);
        let others = written.all(keyword);
        own.get(keyword) == written.get(keyword)
            && parts.len() == others.len()
            && parts.iter().zip(others).all(|(one, other)| one.0 == other.0 && self.is_equal(one.1, other.1))
    }

    /// Whether the two graphs have the same keywords from here on.
    fn is_equal(&mut self, at: usize, from: usize) -> bool {
        let mut open = vec![(at, from)];
        let mut seen = BTreeSet::new();
        while let Some((at, from)) = open.pop() {
            let own = &self.reader[at];
            let written = &self.writer[from];
            if !self.steps.take(1 + own.size)
                || own.constraints != written.constraints
                || own.parts.len() != written.parts.len()
            {
                return false;
            }
            for ((keyword, parts), (other_keyword, others)) in own.parts.iter().zip(&written.parts) {
                // A dynamic reference may lead to any subschema around it.
                let is_dynamic = matches!(*keyword, "$dynamicRef" | "$recursiveRef") && self.depth > 0;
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

/// The writer must list its values too, and the reader must have each.
fn lists_all(keyword: &str, listed: &[Json], written: &Node, types: Types) -> Proof {
    let Some(written) = values(written) else { return differs(keyword) };
    let listed = BTreeSet::from_iter(listed.iter().map(Json::to_string));
    let mut possible = written.iter().filter(|it| type_of(it) & types != 0).map(Json::to_string);
    match possible.find(|value| !listed.contains(value)) {
        Some(lacking) => refuse(format!("the reader's `{keyword}` lacks {lacking:.100}")),
        None => Ok(()),
    }
}

/// Whether the writer's numbers keep the reader's bound.
fn is_within(keyword: &str, bound: &Json, written: &Node) -> bool {
    let keeps = |inclusive: &str, exclusive: &str, inwards: Ordering| {
        let order = |keyword| compare(written.get(keyword), bound);
        order(inclusive).is_some_and(|it| it == inwards || it.is_eq() && keyword == inclusive)
            || order(exclusive).is_some_and(|it| it == inwards || it.is_eq())
    };
    match keyword {
        "minimum" | "exclusiveMinimum" => keeps("minimum", "exclusiveMinimum", Ordering::Greater),
        _ => keeps("maximum", "exclusiveMaximum", Ordering::Less),
    }
}

fn refuse(rule: impl Into<String>) -> Proof {
    Err(Gap { path: String::new(), rule: rule.into() })
}

fn differs(keyword: &str) -> Proof {
    refuse(format!("the reader's `{keyword}` is new, stricter or different"))
}

fn within(name: &str, proof: Proof) -> Proof {
    proof.map_err(|gap| Gap { path: format!("/{name:.100}{}", gap.path), ..gap })
}

//! The rules for a reader's `anyOf` and `oneOf`.
//!
//! Invariant: one part provably accepts the writer's documents. The other parts of a `oneOf` provably accept none of
//! them, unless all describe objects. Kinds of events are seldom provably disjoint, because their objects are open.

use std::collections::BTreeSet;

use kauri_schema::json::{ANYTHING, Node};
use serde_json::Value as Json;

use super::{
    Proof, Prover,
    keywords::{ANY, OBJECT, Types, conjuncts, named, names, types_of, values},
    objects::with_conjuncts,
    refuse,
};

/// How far the search for a contradiction goes. A `$ref` counts as one level.
const DISJOINT_DEPTH_MAX: usize = 8;
const LEVELS_PER_PROPERTY: usize = 3;
const OVERLAP: &str =
    "several parts of the reader's `oneOf` may accept one value; tell them apart by a required `const`, or use `anyOf`";

impl Prover<'_> {
    /// `types` has one type, because each may be accepted by another part.
    pub(super) fn alternative(&mut self, at: usize, keyword: &str, from: usize, types: Types) -> Proof {
        let parts = self.reader[at].all(keyword).iter().map(|(_, part)| *part);
        let possible = Vec::from_iter(parts.filter(|part| !self.is_disjoint(*part, from, types, 0)));
        let may_overlap = keyword == "oneOf" && possible.len() > 1;
        if may_overlap && !self.are_kinds_of_objects(&possible, from) {
            return refuse(OVERLAP);
        }
        let mut proof = refuse(format!("no part of the reader's `{keyword}` accepts all values of the writer"));
        for part in possible {
            if proof.is_err() {
                proof = self.accepts(part, from, types);
            } else if may_overlap && types == OBJECT && self.accepts(part, from, types).is_ok() {
                // Then the reader would refuse each of these documents.
                return refuse(OVERLAP);
            }
        }
        proof
    }

    fn are_kinds_of_objects(&mut self, parts: &[usize], from: usize) -> bool {
        let mut has_properties =
            |nodes, at| with_conjuncts(nodes, at, self.steps).iter().any(|node| !node.all("properties").is_empty());
        has_properties(self.writer, from) && parts.iter().all(|part| has_properties(self.reader, *part))
    }

    /// Whether no document of these types meets both nodes.
    fn is_disjoint(&mut self, at: usize, from: usize, types: Types, depth: usize) -> bool {
        let own = &self.reader[at];
        let written = &self.writer[from];
        if depth > DISJOINT_DEPTH_MAX || !self.steps.take(1 + own.size + written.size) {
            return false;
        }
        let types = types & types_of(own) & types_of(written);
        // Only strings, because a number has several spellings.
        let texts = |node| values(node)?.iter().map(Json::as_str).collect::<Option<BTreeSet<_>>>();
        types == 0
            || texts(own).zip(texts(written)).is_some_and(|(one, other)| one.is_disjoint(&other))
            || types == OBJECT && self.has_disjoint_property(own, written, depth + LEVELS_PER_PROPERTY)
            || conjuncts(own).any(|part| self.is_disjoint(part, from, types, depth + 1))
            || conjuncts(written).any(|part| self.is_disjoint(at, part, types, depth + 1))
    }

    /// Whether one side requires a property of which no value meets both.
    fn has_disjoint_property(&mut self, own: &Node, written: &Node, depth: usize) -> bool {
        let property = |node: &Node, name| {
            let rest = node.one("additionalProperties").filter(|_| node.all("patternProperties").is_empty());
            named(node.all("properties"), name).or(rest).unwrap_or(ANYTHING)
        };
        let mut required = Vec::from_iter(names(own.get("required")));
        // The reader fills in a new property that has a default.
        required.retain(|name| named(written.all("properties"), name).is_some() || !self.has_default(own, name));
        required.extend(names(written.get("required")));
        required.into_iter().any(|name| self.is_disjoint(property(own, name), property(written, name), ANY, depth))
    }
}

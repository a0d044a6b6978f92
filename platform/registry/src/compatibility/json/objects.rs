//! The rules for the properties of objects.
//!
//! Invariant: each value that the writer may give to a name is checked against each subschema that the reader may apply
//! to that name. A pattern that is not evaluated may match any name, or none.

use std::collections::{BTreeMap, BTreeSet};

use kauri_schema::json::{ANYTHING, Node, Pattern};

use super::{
    Proof, Prover, Steps,
    keywords::{ANY, conjuncts, named, names},
    refuse, within,
};

/// The work to compile a pattern.
const PATTERN_STEPS: usize = 10_000;
/// With these, it depends on the document which of its properties are evaluated.
const CONDITIONS: [&str; 7] =
    ["anyOf", "oneOf", "if", "dependencies", "dependentSchemas", "$dynamicRef", "$recursiveRef"];
/// These evaluate properties that they do not name.
const WILDCARDS: [&str; 3] = ["patternProperties", "additionalProperties", "unevaluatedProperties"];
const OPEN: &str = "only the reader has this property, and the writer's object is open, so it may have any value; set additionalProperties to false from the first version on";

/// The subschemas for the members of an object.
struct Members<'a> {
    named: BTreeMap<&'a str, usize>,
    patterns: BTreeMap<&'a str, usize>,
    /// For a name that neither of those has.
    rest: usize,
}

impl<'a> Members<'a> {
    fn of(node: &'a Node) -> Self {
        Self {
            named: by_name(node, "properties").collect(),
            patterns: by_name(node, "patternProperties").collect(),
            rest: node.one("additionalProperties").unwrap_or(ANYTHING),
        }
    }

    /// As `unevaluatedProperties` of the first node sees them. The others are its conjuncts.
    fn unevaluated(nodes: &[&'a Node]) -> Self {
        // Of several subschemas for one name, the outermost is kept.
        let mut named = BTreeMap::new();
        named.extend(nodes.iter().rev().flat_map(|node| by_name(node, "properties")));
        Self { named, rest: unevaluated(nodes[0]).unwrap_or(ANYTHING), ..Self::of(nodes[0]) }
    }
}

impl<'a> Prover<'a> {
    pub(super) fn required(&self, own: &Node, written: &Node) -> Proof {
        let known = BTreeSet::from_iter(names(written.get("required")));
        match names(own.get("required")).find(|name| !known.contains(name) && !self.has_default(own, name)) {
            Some(name) => within(name, refuse("only the reader requires it, and it has no default")),
            None => Ok(()),
        }
    }

    pub(super) fn has_default(&self, own: &Node, name: &str) -> bool {
        let Some(at) = named(own.all("properties"), name) else { return false };
        self.reader[at].has_default || self.reader[at].one("$ref").is_some_and(|at| self.reader[at].has_default)
    }

    /// Also `patternProperties` and `additionalProperties`.
    pub(super) fn properties(&mut self, at: usize, from: usize) -> Proof {
        let own = Members::of(&self.reader[at]);
        let written = self.written_members(from);
        for (name, part) in &own.named {
            within(name, self.named_property(name, *part, &written))?;
        }
        for (pattern, part) in &own.patterns {
            within(pattern, self.pattern_property(pattern, *part, &written))?;
        }
        self.other_properties(&own, &written)
    }

    pub(super) fn unevaluated_properties(&mut self, at: usize, from: usize) -> Proof {
        let own = Members::unevaluated(&with_conjuncts(self.reader, at, self.steps));
        let written = self.written_members(from);
        self.other_properties(&own, &written)
    }

    /// `unevaluatedProperties` closes the writer's object only if all that it evaluates is known.
    fn written_members(&mut self, from: usize) -> Members<'a> {
        let written = &self.writer[from];
        if unevaluated(written).is_none() {
            return Members::of(written);
        }
        let nodes = with_conjuncts(self.writer, from, self.steps);
        let has_any = |nodes: &[&Node], keywords: &[&str]| {
            nodes.iter().flat_map(|node| &node.parts).any(|(keyword, _)| keywords.contains(keyword))
        };
        let is_known = !has_any(&nodes, &CONDITIONS) && !has_any(&nodes[1..], &WILDCARDS);
        if is_known { Members::unevaluated(&nodes) } else { Members::of(written) }
    }

    fn named_property(&mut self, name: &str, at: usize, written: &Members<'a>) -> Proof {
        if let Some(from) = written.named.get(name) {
            return self.accepts(at, *from, ANY);
        }
        for (pattern, from) in &written.patterns {
            self.accepts_if_matched(pattern, name, at, *from)?;
        }
        let holds = self.accepts(at, written.rest, ANY).is_ok() || self.has_pattern_for(written, name);
        if holds { Ok(()) } else { refuse(OPEN) }
    }

    fn pattern_property(&mut self, pattern: &'a str, at: usize, written: &Members<'a>) -> Proof {
        if let Some(from) = written.patterns.get(pattern) {
            return self.accepts(at, *from, ANY);
        }
        for (name, from) in &written.named {
            self.accepts_if_matched(pattern, name, at, *from)?;
        }
        // Any two patterns may match the same name.
        written.patterns.values().chain([&written.rest]).try_for_each(|from| self.accepts(at, *from, ANY))
    }

    /// The writer's members for which the reader has neither a name nor a pattern.
    fn other_properties(&mut self, own: &Members<'a>, written: &Members<'a>) -> Proof {
        for (name, from) in written.named.iter().filter(|(name, _)| !own.named.contains_key(*name)) {
            let proof = self.accepts(own.rest, *from, ANY);
            if proof.is_err() && !self.has_pattern_for(own, name) {
                return within(name, proof);
            }
        }
        for (pattern, from) in written.patterns.iter().filter(|(pattern, _)| !own.patterns.contains_key(*pattern)) {
            within(pattern, self.accepts(own.rest, *from, ANY))?;
        }
        within("(additionalProperties)", self.accepts(own.rest, written.rest, ANY))
    }

    /// The proof is tried first, because it costs less than a pattern.
    fn accepts_if_matched(&mut self, pattern: &'a str, name: &str, at: usize, from: usize) -> Proof {
        let proof = self.accepts(at, from, ANY);
        if proof.is_err() && self.matches(pattern, name) == Some(false) { Ok(()) } else { proof }
    }

    fn has_pattern_for(&mut self, members: &Members<'a>, name: &str) -> bool {
        members.patterns.keys().any(|pattern| self.matches(pattern, name) == Some(true))
    }

    /// `None` if the pattern is not evaluated.
    fn matches(&mut self, pattern: &'a str, name: &str) -> Option<bool> {
        let compilation = if self.patterns.contains_key(pattern) { 0 } else { PATTERN_STEPS };
        if !self.steps.take(1 + compilation + name.len()) {
            return None;
        }
        let compiled = self.patterns.entry(pattern).or_insert_with(|| Pattern::new(pattern));
        compiled.as_ref().map(|compiled| compiled.matches(name))
    }
}

/// A node, and then all that its documents must meet too. If the steps run out, the whole check fails.
pub(super) fn with_conjuncts<'a>(nodes: &'a [Node], at: usize, steps: &mut Steps) -> Vec<&'a Node> {
    let mut found = Vec::new();
    let mut open = vec![at];
    while let Some(at) = open.pop() {
        found.push(&nodes[at]);
        if !steps.take(1 + nodes[at].size) {
            break;
        }
        open.extend(conjuncts(&nodes[at]));
    }
    found
}

/// Beside `additionalProperties`, no property is left for it.
fn unevaluated(node: &Node) -> Option<usize> {
    node.one("unevaluatedProperties").filter(|_| node.one("additionalProperties").is_none())
}

fn by_name<'a>(node: &'a Node, keyword: &'static str) -> impl Iterator<Item = (&'a str, usize)> {
    node.all(keyword).iter().map(|(name, part)| (&**name, *part))
}

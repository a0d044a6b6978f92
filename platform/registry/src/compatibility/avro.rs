//! Avro's schema resolution (Avro 1.12), as Java's `SchemaCompatibility` decides it.
//!
//! Beyond that, a decimal keeps its scale and a time its unit: most readers would take the old number for a new one.
//! Invariant: each pair of types is compared once, so a recursive schema takes no recursion.

use std::collections::BTreeSet;

use kauri_schema::avro::{Kind, Type, Types};

use super::{REASONS_MAX, Steps};

/// A pair is remembered, so it costs memory too.
const PAIR_STEPS: usize = 10;

pub(super) fn reasons(reader: &Types, writer: &Types, steps: &mut Steps) -> Vec<String> {
    let root = Pair { own: reader.root, written: writer.root, place: None };
    let mut comparison = Comparison { reader, writer, open: vec![root], reasons: Vec::new() };
    let mut seen = BTreeSet::new();
    while let Some(pair) = comparison.open.pop() {
        if comparison.reasons.len() >= REASONS_MAX || !steps.take(0) {
            break;
        }
        if seen.insert([pair.own, pair.written]) {
            let before = comparison.open.len();
            comparison.compare(pair, steps);
            steps.take(reader.all[pair.own].names() + PAIR_STEPS * (comparison.open.len() - before));
        }
    }
    comparison.reasons
}

struct Comparison<'a> {
    reader: &'a Types,
    writer: &'a Types,
    /// The pairs that are still to be compared.
    open: Vec<Pair<'a>>,
    reasons: Vec<String>,
}

/// A type of the reader that must read a type of the writer, by their positions.
#[derive(Clone, Copy)]
struct Pair<'a> {
    own: usize,
    written: usize,
    /// `None` outside of all records.
    place: Option<Place<'a>>,
}

#[derive(Clone, Copy)]
struct Place<'a> {
    record: &'a str,
    field: &'a str,
}

impl<'a> Comparison<'a> {
    /// Compares the types themselves, and adds the pairs of their parts.
    fn compare(&mut self, pair: Pair<'a>, steps: &mut Steps) {
        let own = &self.reader.all[pair.own];
        let written = &self.writer.all[pair.written];
        let place = pair.place;
        match (&own.kind, &written.kind, own.mismatch(written)) {
            (_, Kind::Union(branches), _) => {
                self.open.extend(branches.iter().map(|it| Pair { written: it.of_type, ..pair }));
            }
            (Kind::Union(branches), ..) => {
                steps.take(branches.iter().map(|it| 1 + self.reader.all[it.of_type].aliases.len()).sum());
                match self.reader.branch_for(branches, written) {
                    Some(branch) => self.open.push(Pair { own: branch.of_type, ..pair }),
                    None => self.refuse(place, &format!("the reader's union lacks {written}")),
                }
            }
            (.., Some(rule)) => self.refuse(place, &rule),
            (Kind::Array(own), Kind::Array(written), _) | (Kind::Map(own), Kind::Map(written), _) => {
                self.open.push(Pair { own: *own, written: *written, place });
            }
            (Kind::Enum { symbols, default: None }, Kind::Enum { symbols: used, .. }, _) => {
                if let Some(symbol) = used.keys().find(|symbol| !symbols.contains_key(*symbol)) {
                    self.refuse(place, &format!("the reader's {own} lacks the symbol {symbol}, and has no default"));
                }
            }
            (Kind::Record { .. }, ..) => self.compare_fields(own, written),
            (Kind::String, ..) | (_, Kind::String, _) if own.scale != written.scale => {
                self.refuse(place, "one side has text, and the other the bytes of a decimal");
            }
            _ => {
                if let Some((own, written)) = own.scale.zip(written.scale).filter(|(own, written)| own != written) {
                    self.refuse(place, &format!("a decimal of scale {written} would be read with the scale {own}"));
                }
            }
        }
    }

    fn compare_fields(&mut self, own: &'a Type, written: &Type) {
        // The pair that is added last is compared first.
        for field in own.fields().iter().rev() {
            let place = Some(Place { record: &own.name, field: &field.name });
            match written.position_for(field) {
                Some(at) => self.open.push(Pair { own: field.of_type, written: written.fields()[at].of_type, place }),
                None if field.default.is_some() => {}
                None => self.refuse(place, "the writer lacks it, so it needs a default of its type"),
            }
        }
    }

    fn refuse(&mut self, place: Option<Place<'_>>, rule: &str) {
        self.reasons.push(match place {
            Some(Place { record, field }) => format!("field `{field}` of {record}: {rule}"),
            None => rule.to_owned(),
        });
    }
}

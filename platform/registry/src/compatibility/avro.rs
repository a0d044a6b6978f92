//! Avro's schema resolution (Avro 1.12), as Java's `SchemaCompatibility` decides it.
//!
//! Beyond that, a decimal keeps its scale and a time its unit: most readers would take the old number for a new one.

use std::collections::BTreeSet;

use kauri_schema::avro::{Kind, Types};

use super::{REASONS_MAX, Steps};

/// A pair is remembered, so it costs memory too.
const PAIR_STEPS: usize = 10;

pub(super) fn reasons(reader: &Types, writer: &Types, steps: &mut Steps) -> Vec<String> {
    let (mut reasons, mut seen) = (Vec::new(), BTreeSet::new());
    // Each pair has the record and the field that it is in.
    let mut open = vec![(reader.root, writer.root, None)];
    while let Some((at, from, place)) = open.pop().filter(|_| reasons.len() < REASONS_MAX && steps.take(0)) {
        if !seen.insert((at, from)) {
            continue;
        }
        let (own, written, before) = (&reader.all[at], &writer.all[from], open.len());
        let mut refuse = |place: Option<(&str, &str)>, rule: String| {
            reasons
                .push(place.map_or(String::new(), |(record, field)| format!("field `{field}` of {record}: ")) + &rule);
        };
        match (&own.kind, &written.kind, own.mismatch(written)) {
            (_, Kind::Union(branches), _) => open.extend(branches.iter().map(|it| (at, it.of_type, place))),
            (Kind::Union(branches), ..) => {
                steps.take(branches.iter().map(|it| 1 + reader.all[it.of_type].aliases.len()).sum());
                match reader.branch_for(branches, written) {
                    Some(branch) => open.push((branch.of_type, from, place)),
                    None => refuse(place, format!("the reader's union lacks {written}")),
                }
            }
            (.., Some(rule)) => refuse(place, rule),
            (Kind::Array(own), Kind::Array(written), _) | (Kind::Map(own), Kind::Map(written), _) => {
                open.push((*own, *written, place));
            }
            (Kind::Enum { symbols, default: None }, Kind::Enum { symbols: used, .. }, _) => {
                if let Some(symbol) = used.keys().find(|symbol| !symbols.contains_key(*symbol)) {
                    refuse(place, format!("the reader's {own} lacks the symbol {symbol}, and has no default"));
                }
            }
            (Kind::Record { fields, .. }, ..) => {
                for field in fields.iter().rev() {
                    let place = Some((&*own.name, &*field.name));
                    match written.position_for(field) {
                        Some(position) => open.push((field.of_type, written.fields()[position].of_type, place)),
                        None if field.default.is_some() => {}
                        None => refuse(place, "the writer lacks it, so it needs a default of its type".to_owned()),
                    }
                }
            }
            (Kind::String, ..) | (_, Kind::String, _) if own.scale != written.scale => {
                refuse(place, "one side has text, and the other the bytes of a decimal".to_owned());
            }
            _ => {
                if let Some((own, written)) = own.scale.zip(written.scale).filter(|(own, written)| own != written) {
                    refuse(place, format!("a decimal of scale {written} would be read with the scale {own}"));
                }
            }
        }
        steps.take(own.names() + PAIR_STEPS * (open.len() - before));
    }
    reasons
}

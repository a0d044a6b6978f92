//! Finds the schemas that a schema refers to, and parses it with them.
//!
//! Invariant: at most [`REFERENCES_MAX`] references are followed, each once.

use std::collections::BTreeSet;

use kauri_schema::{Parsed, REFERENCES_MAX, Reference, Schema};

use crate::{
    refusal::{Code, Refusal, Result},
    registration::NAME_BYTES_MAX,
    state::State,
};

struct Walk<'a> {
    state: &'a State,
    seen: BTreeSet<&'a Reference>,
    used: Vec<(&'a Reference, &'a str)>,
}

pub(crate) fn parse(state: &State, schema: &Schema) -> Result<Parsed> {
    Parsed::new(schema, &used(state, &schema.references)?).map_err(|why| invalid(schema, &why))
}

pub(crate) fn invalid(schema: &Schema, why: &str) -> Refusal {
    Code::InvalidSchema.because(format!("the schema is not valid {}: {why}", schema.format))
}

/// Each transitive reference with its text, after those that it uses.
pub(crate) fn used<'a>(state: &'a State, references: &'a [Reference]) -> Result<Vec<(&'a Reference, &'a str)>> {
    let mut walk = Walk { state, seen: BTreeSet::new(), used: Vec::new() };
    walk.add(references).map_err(|why| Code::InvalidSchema.because(why))?;
    Ok(walk.used)
}

impl<'a> Walk<'a> {
    fn add(&mut self, references: &'a [Reference]) -> Result<(), String> {
        for reference @ Reference { name, subject, version } in references {
            let Some(found) = self.state.version(subject, *version) else {
                return Err(format!("the reference {name} needs version {version} of {subject}; register that first"));
            };
            if !self.seen.insert(reference) {
                continue;
            }
            if self.seen.len().max(references.len()) > REFERENCES_MAX || name.len() > NAME_BYTES_MAX {
                return Err(format!(
                    "a schema has at most {REFERENCES_MAX} references, with names of {NAME_BYTES_MAX} bytes"
                ));
            }
            let schema = self.state.stored_of(found).schema();
            self.add(&schema.references)?;
            self.used.push((reference, &schema.text));
        }
        Ok(())
    }
}

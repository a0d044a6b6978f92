//! A schema that a client has sent: its stored form, its equals, and whether a subject takes it.
//!
//! Invariant: outside of the mode IMPORT, a new version is compatible with those that its subject's level names.

use std::{collections::BTreeSet, sync::Arc};

use base64::{Engine, prelude::BASE64_STANDARD};
use kauri_schema::{Parsed, REFERENCES_MAX, Reference, Schema, Value, protobuf};
use sha2::{Digest, Sha256};

use crate::{
    compatibility::{Steps, reasons},
    refusal::{Code, Result},
    state::{Change, Mode, State, Stored, Version},
};

/// The longest name of a subject or a reference.
pub(crate) const NAME_BYTES_MAX: usize = 512;

pub(crate) struct Candidate<'a> {
    state: &'a State,
    subject: &'a str,
    stored: Arc<Stored>,
    parsed: Parsed,
    /// Those of equal schemas.
    ids: BTreeSet<i32>,
}

impl<'a> Candidate<'a> {
    pub(crate) fn new(state: &'a State, subject: &'a str, mut schema: Schema, normalizes: bool) -> Result<Self> {
        for it in schema.references.iter_mut().filter(|it| it.version == -1) {
            it.version = state.versions(&it.subject).iter().rfind(|it| !it.is_deleted).map_or(-1, |it| it.number);
        }
        let mut parsed = parse(state, &schema)?;
        let [exact, normalized] = if let Parsed::Protobuf(file) = &parsed {
            let printed = protobuf::print(file);
            if protobuf::descriptor_bytes(&schema.text).is_some() {
                schema.text.clone_from(&printed);
                parsed = parse(state, &schema)?;
            }
            [printed.clone(), printed]
        } else {
            let mut value =
                Value::from_json(schema.text.as_bytes()).map_err(|error| Code::InvalidSchema.because(error))?;
            schema.text = serde_json::to_string(&value).expect("the value was JSON");
            sort_keys(&mut value);
            [schema.text.clone(), serde_json::to_string(&value).expect("the value was JSON")]
        };
        let digest = |text| {
            let all = serde_json::json!([schema.format, BTreeSet::from_iter(&schema.references), text]);
            BASE64_STANDARD.encode(Sha256::digest(all.to_string())).into()
        };
        let stored = Arc::new(Stored { digests: [exact, normalized].map(digest), schema });
        let ids = state.ids_of(&stored, normalizes || state.in_force(subject, |it| it.normalize)).collect();
        Ok(Self { state, subject, stored, parsed, ids })
    }

    /// The newest version of the subject that has this schema.
    pub(crate) fn version(&self, with_deleted: bool) -> Option<&'a Version> {
        self.state
            .versions(self.subject)
            .iter()
            .rfind(|it| (with_deleted || !it.is_deleted) && self.ids.contains(&it.id))
    }

    /// Why it may not follow the `only` version, or else those that the subject's level names. Empty if it may.
    pub(crate) fn conflicts(&self, only: Option<&Version>) -> Result<Vec<String>> {
        let (level, mut steps) = (self.state.in_force(self.subject, |it| it.level), Steps::default());
        let all = only.map_or(self.state.versions(self.subject), std::slice::from_ref);
        for version in all.iter().rev().filter(|it| !it.is_deleted).take(level.versions()) {
            let (number, schema) = (version.number, self.state.schema_of(version));
            let bytes =
                schema.text.len() + used(self.state, &schema.references)?.iter().map(|it| it.1.len()).sum::<usize>();
            steps.take(bytes / 4);
            let old = parse(self.state, schema)?;
            let directions = [
                (
                    level.is_backward(),
                    &self.parsed,
                    &old,
                    format!("the new schema cannot read data of version {number}"),
                ),
                (
                    level.is_forward(),
                    &old,
                    &self.parsed,
                    format!("version {number} cannot read data of the new schema"),
                ),
            ];
            let found = directions.into_iter().filter(|it| it.0).flat_map(|(_, reader, writer, what)| {
                reasons(reader, writer, &mut steps).into_iter().map(move |why| format!("{what} ({level}): {why}"))
            });
            let found = Vec::from_iter(found);
            if !found.is_empty() {
                return Ok(found);
            }
        }
        Ok(Vec::new())
    }

    /// The id that it has or gets. A client may choose id and version only in the mode IMPORT.
    pub(crate) fn register(self, id: Option<i32>, number: Option<i32>) -> Result<(i32, Option<Change>)> {
        let (state, subject, refuse) = (self.state, self.subject, |why: String| Err(Code::NotPermitted.because(why)));
        let (versions, mode) = (state.versions(subject), state.in_force(subject, |it| it.mode));
        let is_wanted = |it: &&Version| {
            id.is_none_or(|id| id == it.id) && number.map_or(!it.is_deleted, |number| number == it.number)
        };
        if let Some(found) = versions.iter().filter(is_wanted).rfind(|it| self.ids.contains(&it.id)) {
            return Ok((found.id, None));
        }
        let exhausted = || Code::NotPermitted.because("no higher id or version is left");
        let next = versions.last().map_or(Some(1), |it| it.number.checked_add(1));
        let version = number.or(next).ok_or_else(exhausted)?;
        let (id, origin) = match (mode, id) {
            (Mode::ReadOnly, _) => return refuse(format!("{subject} is in the mode READONLY")),
            (Mode::Import, None) => {
                return refuse(format!(
                    "{subject} is in the mode IMPORT, and needs an id; let `kauri schema import` finish, or run it again"
                ));
            }
            (Mode::Import, Some(id)) if state.schema(id).is_some() && !self.ids.contains(&id) => {
                return refuse(format!("the id {id} has another schema"));
            }
            (Mode::Import, Some(_)) if versions.iter().any(|it| it.number == version) => {
                return refuse(format!("version {version} of {subject} has another schema or id"));
            }
            (Mode::Import, Some(id)) => (id, None),
            (Mode::ReadWrite, None) if Some(version) == next => {
                let conflicts = self.conflicts(None)?;
                if !conflicts.is_empty() {
                    return Err(Code::Incompatible
                        .because(format!("the schema is incompatible with {subject}: {}", conflicts.join("; "))));
                }
                match self.ids.first() {
                    Some(id) => (*id, None),
                    None => (state.next_id().ok_or_else(exhausted)?, Some(state.origin().to_owned())),
                }
            }
            (Mode::ReadWrite, _) => return refuse("ids and versions can be chosen only in the mode IMPORT".to_owned()),
        };
        let stored = state.schema(id).cloned().unwrap_or(self.stored);
        Ok((id, Some(Change::Register { subject: subject.into(), version, id, stored, origin })))
    }
}

pub(crate) fn parse(state: &State, schema: &Schema) -> Result<Parsed> {
    let parsed = Parsed::new(schema, &used(state, &schema.references)?);
    parsed.map_err(|why| Code::InvalidSchema.because(format!("the schema is not valid {}: {why}", schema.format)))
}

/// Each transitive reference with its text, after those that it uses.
fn used<'a>(state: &'a State, references: &'a [Reference]) -> Result<Vec<(&'a Reference, &'a str)>> {
    fn add<'a>(
        state: &'a State,
        references: &'a [Reference],
        seen: &mut BTreeSet<&'a Reference>,
        used: &mut Vec<(&'a Reference, &'a str)>,
    ) -> Result<(), String> {
        for reference @ Reference { name, subject, version } in references {
            let found = state.versions(subject).iter().find(|it| it.number == *version);
            let missing = || format!("the reference {name} needs version {version} of {subject}; register that first");
            let schema = state.schema_of(found.ok_or_else(missing)?);
            if !seen.insert(reference) {
                continue;
            } else if seen.len().max(references.len()) > REFERENCES_MAX || name.len() > NAME_BYTES_MAX {
                return Err(format!(
                    "a schema has at most {REFERENCES_MAX} references, with names of {NAME_BYTES_MAX} bytes"
                ));
            }
            add(state, &schema.references, seen, used)?;
            used.push((reference, &schema.text));
        }
        Ok(())
    }
    let mut used = Vec::new();
    add(state, references, &mut BTreeSet::new(), &mut used)
        .map(|()| used)
        .map_err(|why| Code::InvalidSchema.because(why))
}

fn sort_keys(value: &mut Value) {
    if let Value::Struct(members) = value {
        members.sort_by(|one, other| one.0.cmp(&other.0));
        members.iter_mut().for_each(|(_, member)| sort_keys(member));
    } else if let Value::Array(items) = value {
        items.iter_mut().for_each(sort_keys);
    }
}

//! A schema that a client has sent: its equals, and whether a subject takes it.
//!
//! Invariant: outside of the mode IMPORT, a new version is valid, and compatible with those that its subject's level
//! names. A schema that the subject has already is found without either check.

use std::sync::Arc;

use kauri_schema::{Parsed, Schema};

use crate::{
    compatibility::{Steps, reasons},
    instance::RECORD_BYTES_MAX,
    references::{invalid, parse, used},
    refusal::{Code, Refusal, Result},
    state::{Change, Mode, State, Version},
    stored::{Equality, Guid, Metadata, Stored},
};

/// The longest name of a subject or a reference.
pub(crate) const NAME_BYTES_MAX: usize = 512;
/// Leaves room for the rest of a record.
const IMPORT_BYTES_MAX: usize = RECORD_BYTES_MAX - (64 << 10);
/// In a reference, this stands for the newest version.
const LATEST: i32 = -1;
/// Parsing this much takes about as long as a step of a comparison.
const BYTES_PER_STEP: usize = 4;

pub(crate) struct Candidate<'a> {
    state: &'a State,
    subject: &'a str,
    stored: Stored,
    equality: Equality,
}

/// What a client may choose in the mode IMPORT.
#[derive(Clone, Copy)]
pub(crate) struct Choice {
    pub(crate) id: Option<i32>,
    pub(crate) version: Option<i32>,
    pub(crate) guid: Option<Guid>,
}

pub(crate) struct Registration {
    pub(crate) version: Version,
    pub(crate) stored: Arc<Stored>,
    /// `None` if the subject has the schema already.
    pub(crate) change: Option<Change>,
}

impl<'a> Candidate<'a> {
    pub(crate) fn new(
        state: &'a State,
        subject: &'a str,
        mut schema: Schema,
        metadata: Option<Metadata>,
        normalizes: bool,
    ) -> Self {
        for reference in schema.references.iter_mut().filter(|it| it.version == LATEST) {
            reference.version = state.latest(&reference.subject).map_or(LATEST, |it| it.number);
        }
        let normalizes = normalizes || state.in_force(subject, |it| it.normalize);
        let equality = if normalizes { Equality::Normalized } else { Equality::Exact };
        Self { state, subject, stored: Stored::new(state, schema, metadata), equality }
    }

    pub(crate) fn parse(&self) -> Result<Parsed> {
        parse(self.state, self.stored.schema())
    }

    /// The version of the subject that has this schema, among those that are `is_wanted`.
    ///
    /// An import or 0.1.0 may have left several. Each producer should keep its id, so the closest spelling wins.
    pub(crate) fn find(&self, is_wanted: impl Fn(&Version) -> bool) -> Option<&'a Version> {
        let stored_of = |version: &Version| &**self.state.stored_of(version);
        let mut equal = Vec::from_iter(self.state.versions(self.subject));
        equal.retain(|version| is_wanted(version) && self.matches(stored_of(version)));
        let newest_spelled_as = |model: &Stored, equality| {
            let alike = equal.iter().copied().filter(|version| stored_of(version).is_spelled_as(model, equality));
            alike.max_by_key(|version| (stored_of(version).metadata() == self.stored.metadata(), version.number))
        };
        newest_spelled_as(&self.stored, self.equality)
            // Some registries sort the members of what they store.
            .or_else(|| newest_spelled_as(&self.stored, Equality::Normalized))
            // The oldest spelling, so that one which is added later moves nobody else.
            .or_else(|| newest_spelled_as(stored_of(equal.first()?), Equality::Exact))
    }

    /// A serializer knows no metadata, and must find a schema that has some.
    fn matches(&self, known: &Stored) -> bool {
        self.stored.metadata().is_none_or(|own| known.metadata() == Some(own))
            && self.stored.equals(known, self.state, self.equality)
    }

    /// Why it may not follow the `only` version, or else those that the subject's level names. Empty if it may.
    pub(crate) fn conflicts(&self, only: Option<&Version>) -> Result<Vec<String>> {
        let new = self.parse()?;
        if self.find(|version| !version.is_deleted).is_none() {
            new.check_new().map_err(|why| invalid(self.stored.schema(), &why))?;
        }
        let level = self.state.in_force(self.subject, |it| it.level);
        let mut steps = Steps::default();
        let all = only.map_or(self.state.versions(self.subject), std::slice::from_ref);
        for version in all.iter().rev().filter(|it| !it.is_deleted).take(level.versions()) {
            let number = version.number;
            let old = match self.parse_version(version, &mut steps) {
                Ok(old) => old,
                Err(Refusal { message, .. }) => {
                    return Ok(vec![format!(
                        "version {number} was imported, and cannot be compared ({message}); soft-delete it, or set the \
                         level NONE"
                    )]);
                }
            };
            let mut found = Vec::new();
            if level.is_backward() {
                let explain = |why| format!("the new schema cannot read data of version {number} ({level}): {why}");
                found.extend(reasons(&new, &old, &mut steps).into_iter().map(explain));
            }
            if level.is_forward() {
                let explain = |why| format!("version {number} cannot read data of the new schema ({level}): {why}");
                found.extend(reasons(&old, &new, &mut steps).into_iter().map(explain));
            }
            if !found.is_empty() {
                return Ok(found);
            }
        }
        Ok(Vec::new())
    }

    fn parse_version(&self, version: &Version, steps: &mut Steps) -> Result<Parsed> {
        let schema = self.state.stored_of(version).schema();
        let used_bytes: usize = used(self.state, &schema.references)?.iter().map(|(_, text)| text.len()).sum();
        steps.take((schema.text.len() + used_bytes) / BYTES_PER_STEP);
        parse(self.state, schema)
    }

    pub(crate) fn register(self, choice: Choice) -> Result<Registration> {
        let Self { state, subject, .. } = self;
        let is_chosen = |it: &Version| {
            choice.id.is_none_or(|id| id == it.id)
                && choice.version.map_or(!it.is_deleted, |number| number == it.number)
        };
        if let Some(found) = self.find(is_chosen) {
            return Ok(Registration { version: *found, stored: Arc::clone(state.stored_of(found)), change: None });
        }
        let last = state.versions(subject).last();
        // 0.1.0 took such names, and its subjects go on.
        if subject.starts_with(":.") && last.is_none() {
            return Err(Code::InvalidSubject.because("contexts are not supported"));
        }
        let next = last.map_or(Some(1), |it| it.number.checked_add(1));
        let number = choice.version.or(next).ok_or_else(exhausted)?;
        match (state.in_force(subject, |it| it.mode), choice.id) {
            (Mode::ReadOnly, _) => refuse(format!("{subject} is in the mode READONLY")),
            (Mode::Import, Some(id)) => self.import(number, id, choice.guid),
            (Mode::Import, None) => refuse(format!(
                "{subject} is in the mode IMPORT, and needs an id; let `kauri schema import` finish, or run it again"
            )),
            (Mode::ReadWrite, None) if Some(number) == next => self.add(number),
            (Mode::ReadWrite, _) => refuse("ids and versions can be chosen only in the mode IMPORT".to_owned()),
        }
    }

    /// Takes what another registry has taken, also if it does not parse here.
    fn import(mut self, number: i32, id: i32, guid: Option<Guid>) -> Result<Registration> {
        let state = self.state;
        let is_other = |id| state.schema(id).is_some_and(|known| !self.matches(known));
        if is_other(id) {
            return refuse(format!("the id {id} has another schema"));
        }
        if state.version(self.subject, number).is_some() {
            return refuse(format!("version {number} of {} has another schema or id", self.subject));
        }
        if let Some(guid) = guid.filter(|guid| state.ids_of(*guid).any(is_other)) {
            return refuse(format!("the GUID {guid} has another schema"));
        }
        if serde_json::to_vec(&self.stored).expect("a schema serializes as JSON").len() > IMPORT_BYTES_MAX {
            return Err(Code::InvalidSchema.because(format!("the schema has more than {IMPORT_BYTES_MAX} bytes")));
        }
        self.stored = self.stored.with_guid(guid);
        Ok(self.into_registration(number, id, None))
    }

    fn add(mut self, number: i32) -> Result<Registration> {
        let Self { state, subject, equality, .. } = self;
        let conflicts = self.conflicts(None)?;
        if !conflicts.is_empty() {
            let reason = format!("the schema is incompatible with {subject}: {}", conflicts.join("; "));
            return Err(Code::Incompatible.because(reason));
        }
        // A soft-deleted schema comes back with its id.
        if let Some(deleted) = self.find(|_| true) {
            return Ok(self.into_registration(number, deleted.id, None));
        }
        self.stored = self.stored.inheriting(state.latest(subject).map(|latest| &**state.stored_of(latest)));
        // With other references, this subject would depend on subjects that its client has not named.
        let equals = state.schemas().filter(|(_, known)| {
            known.metadata() == self.stored.metadata() && self.has_references_of(known) && self.matches(known)
        });
        match equals.min_by_key(|(_, known)| !known.is_spelled_as(&self.stored, equality)) {
            Some((id, _)) => Ok(self.into_registration(number, id, None)),
            None => {
                let id = state.next_id().ok_or_else(exhausted)?;
                Ok(self.into_registration(number, id, state.origin().map(|origin| origin.to_string())))
            }
        }
    }

    fn has_references_of(&self, known: &Stored) -> bool {
        let own = &self.stored.schema().references;
        let other = &known.schema().references;
        own.len() == other.len() && own.iter().all(|reference| other.contains(reference))
    }

    fn into_registration(self, number: i32, id: i32, origin: Option<String>) -> Registration {
        let stored = self.state.schema(id).cloned().unwrap_or_else(|| self.stored.into());
        let change =
            Change::Register { subject: self.subject.into(), version: number, id, stored: Arc::clone(&stored), origin };
        Registration { version: Version { number, id, is_deleted: false }, stored, change: Some(change) }
    }
}

fn refuse<T>(reason: String) -> Result<T> {
    Err(Code::NotPermitted.because(reason))
}

fn exhausted() -> Refusal {
    Code::NotPermitted.because("no higher id or version is left")
}

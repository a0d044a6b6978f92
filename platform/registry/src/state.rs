//! Schemas, subjects and their settings, and the changes that the topic has as JSON.
//!
//! Invariant: applying is a pure function of state and change, and parses no schema. Each version has a schema, and an
//! id never names two of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kauri_schema::Schema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::compatibility::Level;

const BYTES_MAX: usize = 256 << 20;
/// About the memory of a version or a setting, without its texts.
const ENTRY_BYTES: usize = 1 << 10;
/// The ids that are left to another registry, or to the time after a backup.
const ID_GAP: i32 = 1_000_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Mode {
    #[default]
    ReadWrite,
    ReadOnly,
    Import,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Change {
    /// `origin` is that of the state in which the id was chosen. An imported or known id has none.
    Register { subject: Arc<str>, version: i32, id: i32, stored: Arc<Stored>, origin: Option<String> },
    /// Without a version: all of them, and the subject's settings.
    Delete { subject: Arc<str>, version: Option<i32>, permanent: bool },
    /// The empty subject has the global settings.
    Configure { subject: Arc<str>, settings: Settings },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    #[serde(flatten)]
    pub(crate) schema: Schema,
    /// Hashes that are equal for equal schemas: as written, and normalized.
    pub(crate) digests: [Arc<str>; 2],
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Version {
    pub(crate) number: i32,
    pub(crate) id: i32,
    pub(crate) is_deleted: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) level: Option<Level>,
    pub(crate) normalize: Option<bool>,
    pub(crate) mode: Option<Mode>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    /// Names the cluster and the topic that hold this state. A restore or a mirror has another.
    origin: String,
    /// With the count of versions that have each.
    schemas: BTreeMap<i32, (Arc<Stored>, usize)>,
    /// By the normalized digest.
    ids: BTreeSet<(Arc<str>, i32)>,
    /// Sorted, and never empty.
    subjects: BTreeMap<Arc<str>, Vec<Version>>,
    settings: BTreeMap<Arc<str>, Settings>,
    /// The highest id so far, and whether it was chosen under another origin.
    last_id: (i32, bool),
    changes: u64,
    bytes: usize,
}

impl State {
    /// An empty state for another topic. Records may still have the ids of this one.
    pub(crate) fn successor(&self, origin: String) -> Self {
        Self { origin, last_id: (self.last_id.0, self.last_id.0 > 0), ..Self::default() }
    }

    pub(crate) fn origin(&self) -> &str {
        &self.origin
    }

    /// How many changes were applied.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn schema(&self, id: i32) -> Option<&Arc<Stored>> {
        self.schemas.get(&id).map(|(stored, _)| stored)
    }

    pub(crate) fn schema_of(&self, version: &Version) -> &Schema {
        &self.schemas[&version.id].0.schema
    }

    /// The ids of equal schemas. Imports can bring several.
    pub(crate) fn ids_of(&self, stored: &Stored, normalizes: bool) -> impl Iterator<Item = i32> {
        let [exact, normalized] = &stored.digests;
        let ids = self.ids.range((Arc::clone(normalized), 0)..=(Arc::clone(normalized), i32::MAX)).map(|(_, id)| *id);
        ids.filter(move |id| normalizes || self.schemas[id].0.digests[0] == *exact)
    }

    /// Where the last id was chosen, later ones may be in use. The gap differs between two restores of one backup.
    pub(crate) fn next_id(&self) -> Option<i32> {
        let hash = Sha256::digest(&self.origin);
        let gap = ID_GAP + i32::from_be_bytes([0, hash[0], hash[1], hash[2]]) % ID_GAP;
        self.last_id.0.checked_add(if self.last_id.1 { gap } else { 1 })
    }

    /// With the soft-deleted ones.
    pub(crate) fn versions(&self, subject: &str) -> &[Version] {
        self.subjects.get(subject).map_or(&[], |versions| versions)
    }

    pub(crate) fn subjects(&self) -> impl Iterator<Item = (&str, &[Version])> {
        self.subjects.iter().map(|(subject, versions)| (&**subject, &versions[..]))
    }

    pub(crate) fn all_versions(&self) -> impl Iterator<Item = (&str, &Version)> {
        self.subjects().flat_map(|(subject, versions)| versions.iter().map(move |version| (subject, version)))
    }

    pub(crate) fn settings(&self, subject: &str) -> Settings {
        self.settings.get(subject).copied().unwrap_or_default()
    }

    /// The subject's own setting, or the global one, or the default.
    pub(crate) fn in_force<T: Default>(&self, subject: &str, setting: fn(Settings) -> Option<T>) -> T {
        setting(self.settings(subject)).or(setting(self.settings(""))).unwrap_or_default()
    }

    pub(crate) fn has_room_for(&self, change: &Change) -> bool {
        match change {
            Change::Register { stored, .. } => self.bytes + ENTRY_BYTES + stored.bytes() <= BYTES_MAX,
            Change::Configure { subject, .. } => {
                self.settings.contains_key(subject) || self.bytes + ENTRY_BYTES <= BYTES_MAX
            }
            Change::Delete { .. } => true,
        }
    }

    /// Returns false, and changes nothing, if the change would break an invariant. No instance writes such a one.
    pub(crate) fn apply(&mut self, change: Change) -> bool {
        match change {
            _ if !self.has_room_for(&change) => return false,
            Change::Register { subject, version, id, stored, origin } => {
                let Err(at) = self.versions(&subject).binary_search_by_key(&version, |it| it.number) else {
                    return false;
                };
                if id.min(version) < 1 || self.schema(id).is_some_and(|known| known.digests != stored.digests) {
                    return false;
                }
                self.subjects
                    .entry(subject)
                    .or_default()
                    .insert(at, Version { number: version, id, is_deleted: false });
                self.bytes += ENTRY_BYTES
                    + if self.ids.insert((Arc::clone(&stored.digests[1]), id)) { stored.bytes() } else { 0 };
                self.schemas.entry(id).or_insert((stored, 0)).1 += 1;
                if id > self.last_id.0 {
                    self.last_id = (id, origin.as_ref() != Some(&self.origin));
                }
            }
            Change::Delete { subject, version, permanent } => {
                let Some(mut versions) = self.subjects.remove(&subject) else { return false };
                let is_named = |it: &mut Version| version.is_none_or(|number| number == it.number);
                versions.iter_mut().for_each(|it| it.is_deleted |= is_named(it));
                versions.extract_if(.., |it| permanent && is_named(it)).for_each(|it| self.release(it.id));
                if version.is_none() {
                    self.configure(Arc::clone(&subject), Settings::default());
                }
                self.subjects.extend((!versions.is_empty()).then_some((subject, versions)));
            }
            Change::Configure { subject, settings } => self.configure(subject, settings),
        }
        self.changes += 1;
        true
    }

    fn release(&mut self, id: i32) {
        let (stored, uses) = self.schemas.get_mut(&id).expect("each version has a schema");
        (*uses, self.bytes) = (*uses - 1, self.bytes - ENTRY_BYTES);
        if *uses == 0 {
            self.bytes -= stored.bytes();
            self.ids.remove(&(Arc::clone(&stored.digests[1]), id));
            self.schemas.remove(&id);
        }
    }

    fn configure(&mut self, subject: Arc<str>, settings: Settings) {
        self.bytes -= self.settings.remove(&subject).map_or(0, |_| ENTRY_BYTES);
        if settings != Settings::default() {
            self.settings.insert(subject, settings);
            self.bytes += ENTRY_BYTES;
        }
    }
}

impl Stored {
    fn bytes(&self) -> usize {
        self.schema.text.len()
            + self.schema.references.iter().map(|it| 100 + it.name.len() + it.subject.len()).sum::<usize>()
    }
}

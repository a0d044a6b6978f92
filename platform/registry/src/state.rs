//! Schemas, subjects and their settings, and the changes that the topic has as JSON.
//!
//! Invariant: applying is a pure function of state and change, and parses no schema. Each version has a schema, and an
//! id never names two of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use kauri_client::Str;
use kauri_protocol::Uuid;
use kauri_schema::Reference;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{
    compatibility::Level,
    stored::{Equality, Guid, Stored},
};

/// The settings of this subject are those of the whole registry.
pub(crate) const GLOBAL: &str = "";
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
    /// The subject may be [`GLOBAL`].
    Configure { subject: Arc<str>, settings: Settings },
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

/// The topic that holds a state. A restore or a mirror has another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) topic: Uuid,
    pub(crate) cluster: Str,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    /// Empty until the cluster has responded.
    cluster_id: Str,
    /// `None` while there is no topic.
    topic_id: Option<Uuid>,
    schemas: BTreeMap<i32, Shared>,
    /// An import can give one GUID several ids.
    guids: BTreeSet<(Guid, i32)>,
    /// Sorted, and never empty.
    subjects: BTreeMap<Arc<str>, Vec<Version>>,
    settings: BTreeMap<Arc<str>, Settings>,
    highest_id: HighestId,
    changes: u64,
    /// Without the metadata. Apply counts as 0.1.0 does, so that both take the same records during an upgrade.
    bytes: usize,
    metadata_bytes: usize,
}

#[derive(Clone, Debug)]
struct Shared {
    stored: Arc<Stored>,
    /// How many versions have it.
    uses: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct HighestId {
    id: i32,
    /// It was chosen under another origin, where later ones may be in use.
    is_foreign: bool,
}

impl State {
    pub(crate) fn in_memory() -> Self {
        Self { topic_id: Some(Uuid::default()), ..Self::default() }
    }

    /// The empty state after the registry's topic was deleted or replaced. It keeps the highest schema id,
    /// because existing records may still use the old ids.
    pub(crate) fn successor(&self, cluster_id: Str, topic_id: Option<Uuid>) -> Self {
        let highest_id = HighestId { id: self.highest_id.id, is_foreign: self.highest_id.id > 0 };
        Self { cluster_id, topic_id, highest_id, ..Self::default() }
    }

    pub(crate) fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    pub(crate) fn topic_id(&self) -> Option<Uuid> {
        self.topic_id
    }

    pub(crate) fn origin(&self) -> Option<Origin> {
        self.topic_id.map(|topic| Origin { topic, cluster: self.cluster_id.clone() })
    }

    /// How many changes were applied.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes + self.metadata_bytes
    }

    pub(crate) fn schema(&self, id: i32) -> Option<&Arc<Stored>> {
        self.schemas.get(&id).map(|shared| &shared.stored)
    }

    /// With their ids, the lowest first.
    pub(crate) fn schemas(&self) -> impl Iterator<Item = (i32, &Stored)> {
        self.schemas.iter().map(|(id, shared)| (*id, &*shared.stored))
    }

    pub(crate) fn stored_of(&self, version: &Version) -> &Arc<Stored> {
        &self.schemas[&version.id].stored
    }

    pub(crate) fn ids_of(&self, guid: Guid) -> impl Iterator<Item = i32> {
        self.guids.range((guid, 0)..=(guid, i32::MAX)).map(|(_, id)| *id)
    }

    pub(crate) fn highest_id(&self) -> i32 {
        self.highest_id.id
    }

    /// The gap after a foreign id differs between two restores of one backup.
    pub(crate) fn next_id(&self) -> Option<i32> {
        let hash = Sha256::digest(self.origin().unwrap_or_default().to_string());
        let gap = ID_GAP + i32::from_be_bytes([0, hash[0], hash[1], hash[2]]) % ID_GAP;
        self.highest_id.id.checked_add(if self.highest_id.is_foreign { gap } else { 1 })
    }

    /// With the soft-deleted ones.
    pub(crate) fn versions(&self, subject: &str) -> &[Version] {
        self.subjects.get(subject).map_or(&[], |versions| versions)
    }

    /// Also if it is soft-deleted.
    pub(crate) fn version(&self, subject: &str, number: i32) -> Option<&Version> {
        self.versions(subject).iter().find(|version| version.number == number)
    }

    /// The newest version that is not deleted.
    pub(crate) fn latest(&self, subject: &str) -> Option<&Version> {
        self.versions(subject).iter().rfind(|version| !version.is_deleted)
    }

    pub(crate) fn all_versions(&self) -> impl Iterator<Item = (&str, &Version)> {
        self.subjects.iter().flat_map(|(subject, versions)| versions.iter().map(|version| (&**subject, version)))
    }

    /// The versions whose schemas refer to this one, or to any of the subject.
    pub(crate) fn users(&self, subject: &str, number: Option<i32>) -> impl Iterator<Item = (&str, &Version)> {
        let is_named = move |it: &Reference| it.subject == subject && number.is_none_or(|number| number == it.version);
        self.all_versions().filter(move |(_, it)| self.stored_of(it).schema().references.iter().any(is_named))
    }

    pub(crate) fn settings(&self, subject: &str) -> Settings {
        self.settings.get(subject).copied().unwrap_or_default()
    }

    /// The subject's own setting, or the global one, or the default.
    pub(crate) fn in_force<T: Default>(&self, subject: &str, setting: fn(Settings) -> Option<T>) -> T {
        setting(self.settings(subject)).or(setting(self.settings(GLOBAL))).unwrap_or_default()
    }

    pub(crate) fn has_room_for(&self, change: &Change) -> bool {
        self.fits(change, self.bytes())
    }

    fn fits(&self, change: &Change, used_bytes: usize) -> bool {
        match change {
            Change::Register { stored, .. } => used_bytes + ENTRY_BYTES + stored.schema_bytes() <= BYTES_MAX,
            Change::Configure { subject, .. } => {
                self.settings.contains_key(subject) || used_bytes + ENTRY_BYTES <= BYTES_MAX
            }
            Change::Delete { .. } => true,
        }
    }

    /// Returns false, and changes nothing, if the change would break an invariant. No instance writes such a one.
    pub(crate) fn apply(&mut self, change: Change) -> bool {
        if !self.fits(&change, self.bytes) || !self.is_valid(&change) {
            return false;
        }
        match change {
            Change::Register { subject, version, id, stored, origin } => {
                self.register(subject, Version { number: version, id, is_deleted: false }, stored);
                if id > self.highest_id.id {
                    let is_own = origin.zip(self.origin()).is_some_and(|(chosen_in, own)| chosen_in == own.to_string());
                    self.highest_id = HighestId { id, is_foreign: !is_own };
                }
            }
            Change::Delete { subject, version, permanent } => self.delete(subject, version, permanent),
            Change::Configure { subject, settings } => self.configure(subject, settings),
        }
        self.changes += 1;
        true
    }

    fn is_valid(&self, change: &Change) -> bool {
        match change {
            Change::Register { subject, version, id, stored, .. } => {
                *id.min(version) >= 1
                    && self.version(subject, *version).is_none()
                    && self.schema(*id).is_none_or(|known| known.is_spelled_as(stored, Equality::Exact))
            }
            Change::Delete { subject, .. } => self.subjects.contains_key(subject),
            Change::Configure { .. } => true,
        }
    }

    fn register(&mut self, subject: Arc<str>, version: Version, stored: Arc<Stored>) {
        let versions = self.subjects.entry(subject).or_default();
        versions.insert(versions.partition_point(|it| it.number < version.number), version);
        self.bytes += ENTRY_BYTES;
        if !self.schemas.contains_key(&version.id) {
            self.bytes += stored.schema_bytes();
            self.metadata_bytes += stored.metadata_bytes();
            self.guids.insert((stored.guid(), version.id));
        }
        self.schemas.entry(version.id).or_insert(Shared { stored, uses: 0 }).uses += 1;
    }

    fn delete(&mut self, subject: Arc<str>, number: Option<i32>, permanent: bool) {
        let mut kept = Vec::new();
        for version in self.subjects.remove(&subject).unwrap_or_default() {
            if number.is_some_and(|number| number != version.number) {
                kept.push(version);
            } else if permanent {
                self.release(version.id);
            } else {
                kept.push(Version { is_deleted: true, ..version });
            }
        }
        if number.is_none() {
            self.configure(Arc::clone(&subject), Settings::default());
        }
        if !kept.is_empty() {
            self.subjects.insert(subject, kept);
        }
    }

    fn release(&mut self, id: i32) {
        let Shared { stored, uses } = self.schemas.get_mut(&id).expect("each version has a schema");
        *uses -= 1;
        self.bytes -= ENTRY_BYTES;
        if *uses == 0 {
            self.bytes -= stored.schema_bytes();
            self.metadata_bytes -= stored.metadata_bytes();
            self.guids.remove(&(stored.guid(), id));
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

/// As a record has it.
impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic, self.cluster)
    }
}

/// For logs. The subject comes last, because the audit log cuts a long text.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Register { subject, version, id, .. } => {
                write!(f, "register id {id} as version {version} of Subject:{subject}")
            }
            Self::Delete { subject, version, permanent } => {
                let verb = if *permanent { "permanently delete" } else { "soft-delete" };
                let what = version.map_or("all versions".to_owned(), |number| format!("version {number}"));
                write!(f, "{verb} {what} of Subject:{subject}")
            }
            Self::Configure { subject, settings } => {
                let scope = if &**subject == GLOBAL { "the registry" } else { "Subject:" };
                write!(f, "set {} for {scope}{subject}", serde_json::json!(settings))
            }
        }
    }
}

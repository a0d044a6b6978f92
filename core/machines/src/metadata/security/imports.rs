//! Which ACLs, quotas and users came from another cluster, and the changes that make them follow it.
//!
//! Invariant: an import changes only copies that nobody has changed here. The [`Origin`] of an entry outlives its
//! removal, as a tombstone. No import brings back what was removed here, and only its source what was removed there.
//! Once a tombstone was dropped, imports add only entries that have an origin.

use std::{collections::BTreeMap, fmt, sync::Arc};

use kauri_base::ids::ImageVersion;
use kauri_protocol::messages::import_security::{KEPT, REFUSED, REMOVED, REMOVED_HERE};

use super::{Acl, Change, Credential, Entity, Name, QuotaKey, Refusal, SecurityState};

record! {
    /// What is imported as a whole.
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum EntryKey {
        User(Arc<str>) = 1,
        Acl(Acl) = 2,
        Quota { entity: Entity, key: QuotaKey } = 3,
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Origin {
        /// The first cluster that had the entry in an import. Empty if only backups had it.
        source: Arc<str>,
        /// The entry was created, changed or removed here.
        pub(super) is_local: bool,
    }
}

/// The entries of a source, each with the changes that create it. It has none if its value is not known.
pub type SourceEntries = BTreeMap<EntryKey, Vec<Change>>;

#[derive(Debug, Default)]
pub struct ImportPlan {
    pub changes: Vec<Change>,
    /// Each has a kind of ImportSecurity.
    pub notes: Vec<(i8, String)>,
}

impl SecurityState {
    /// Plans an import. `is_complete` tells whether `entries` would have a key if the source had it.
    pub fn plan_import(
        &self,
        source: &str,
        entries: &SourceEntries,
        is_complete: impl Fn(&EntryKey) -> bool,
    ) -> ImportPlan {
        let (mut plan, source) = (ImportPlan::default(), Arc::<str>::from(source));
        for (key, wanted) in entries {
            if self.may_be_forgotten(key) {
                let why = "this cluster had no room to remember all removals of access";
                plan.notes.push((REFUSED, format!("{key} is not copied, because {why}; add it by hand if needed")));
                continue;
            }
            let (present, known, is_local) = (self.value(key), self.origins.get(key), self.is_local(key));
            if is_local && present.is_empty() {
                plan.notes.push((REMOVED_HERE, format!("{key} was removed here, and is not copied again")));
            }
            let owner = known.map(|it| &it.source).filter(|it| !it.is_empty()).unwrap_or(&source);
            let may_set = *owner == source && (present.is_empty() || !source.is_empty());
            if !is_local && !may_set && present.is_empty() {
                let kind = if source.is_empty() { REMOVED_HERE } else { REFUSED };
                let text = format!("{key} follows cluster {owner}, which does not supply it; add it by hand if needed");
                plan.notes.push((kind, text));
            }
            let sets = !is_local && may_set && !wanted.is_empty() && *wanted != present;
            if sets {
                // A credential that is replaced without a removal keeps its sessions.
                let stays = |removal: &Change| wanted.iter().any(|it| it.removal() == *removal);
                plan.changes.extend(present.iter().map(Change::removal).filter(|it| !stays(it)));
                plan.changes.extend(wanted.iter().cloned());
            }
            let origin = Origin { source: Arc::clone(owner), is_local };
            if sets || known != Some(&origin) {
                plan.changes.push(Change::Origin { key: key.clone(), origin: Some(origin) });
            }
        }
        let owned = self.origins.iter().filter(|(_, origin)| origin.source == source && !source.is_empty());
        for (key, origin) in owned.filter(|(key, _)| is_complete(key) && !entries.contains_key(key)) {
            let present = self.value(key);
            if !origin.is_local && !present.is_empty() {
                plan.changes.extend(present.iter().map(Change::removal));
                plan.changes.push(Change::Origin { key: key.clone(), origin: Some(origin.clone()) });
            }
            if !present.is_empty() {
                let (kind, result) = match origin.is_local {
                    true => (KEPT, "but was set here by hand; remove it here too"),
                    false => (REMOVED, "so the mirror removes it here"),
                };
                plan.notes.push((kind, format!("{key} was removed at the source, {result}")));
            }
        }
        let refusal = |changes: &[Change]| self.after_import(changes.to_vec(), ImageVersion(0)).err();
        if let Some(full) = refusal(&plan.changes) {
            // Removals always fit, and new passwords nearly always.
            plan.changes.retain(|it| self.origins.contains_key(&it.key()) && !self.value(&it.key()).is_empty());
            if refusal(&plan.changes).is_some() {
                plan.changes.retain(|it| !entries.contains_key(&it.key()));
            }
            plan.notes.insert(0, (REFUSED, format!("the destination refused new ACLs, quotas and users: {full}")));
        }
        plan
    }

    /// The state after an import. It displaces no tombstone.
    pub(in crate::metadata) fn after_import(
        &self,
        mut changes: Vec<Change>,
        version: ImageVersion,
    ) -> Result<Self, Refusal> {
        changes.retain(|change| self.admits_import(change));
        self.changed(changes, version).within_limits()
    }

    /// Drops tombstones while the state is over its limits, so that they never refuse a change that is made here.
    pub(super) fn make_room(mut self) -> Self {
        let origins = Arc::clone(&self.origins);
        for key in origins.keys() {
            if self.fits() {
                break;
            }
            if self.value(key).is_empty() {
                self.apply(Change::Origin { key: key.clone(), origin: None }, ImageVersion(0));
                self.has_forgotten = true;
            }
        }
        self
    }

    /// Whether a planned change still leaves alone what was done here.
    fn admits_import(&self, change: &Change) -> bool {
        let key = change.key();
        matches!(change, Change::Origin { origin: Some(Origin { is_local: true, .. }), .. })
            || !(self.is_local(&key) || self.may_be_forgotten(&key))
    }

    /// Whether the entry is missing, and a dropped tombstone may have been its own.
    fn may_be_forgotten(&self, key: &EntryKey) -> bool {
        self.has_forgotten && !self.origins.contains_key(key) && self.value(key).is_empty()
    }

    /// Whether the entry was created, changed or removed here.
    pub fn is_local(&self, key: &EntryKey) -> bool {
        self.origins.get(key).map_or_else(|| !self.value(key).is_empty(), |origin| origin.is_local)
    }

    /// The changes that create the entry as it is now.
    fn value(&self, key: &EntryKey) -> Vec<Change> {
        match key {
            EntryKey::User(user) => {
                let own = self.users.get(user).into_iter().flat_map(|own| own.iter());
                let changes = own.map(|(hash, it)| {
                    let credential = Some(Credential { since: ImageVersion(0), ..it.clone() });
                    Change::Credential { user: Arc::clone(user), hash: *hash, credential }
                });
                changes.collect()
            }
            EntryKey::Acl(acl) => Vec::from_iter(self.acls.contains(acl).then(|| Change::AddAcl(acl.clone()))),
            EntryKey::Quota { entity, key } => {
                let quota = self.quotas.get(entity, *key);
                Vec::from_iter(quota.is_some().then(|| Change::Quota { entity: entity.clone(), key: *key, quota }))
            }
        }
    }
}

impl Change {
    pub fn key(&self) -> EntryKey {
        match self {
            Self::AddAcl(acl) | Self::RemoveAcl(acl) => EntryKey::Acl(acl.clone()),
            Self::Credential { user, .. } => EntryKey::User(Arc::clone(user)),
            Self::Quota { entity, key, .. } => EntryKey::Quota { entity: entity.clone(), key: *key },
            Self::Origin { key, .. } => key.clone(),
        }
    }

    /// The change that removes what this one sets.
    pub(super) fn removal(&self) -> Self {
        match self.clone() {
            Self::AddAcl(acl) | Self::RemoveAcl(acl) => Self::RemoveAcl(acl),
            Self::Credential { user, hash, .. } => Self::Credential { user, hash, credential: None },
            Self::Quota { entity, key, .. } => Self::Quota { entity, key, quota: None },
            Self::Origin { key, .. } => Self::Origin { key, origin: None },
        }
    }
}

impl fmt::Display for EntryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(user) => write!(f, "user {user}"),
            Self::Acl(acl) => write!(f, "ACL {acl}"),
            Self::Quota { entity: Entity { user, client, address }, key } => {
                write!(f, "quota {} of", key.name())?;
                let parts = [("user", user), ("client", client), ("address", address)].into_iter();
                parts.filter(|(_, name)| **name != Name::Any).try_for_each(|(kind, name)| write!(f, " {kind} {name}"))
            }
        }
    }
}

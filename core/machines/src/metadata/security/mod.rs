//! The replicated part of security: access rules, users and quotas.
//!
//! Invariant: their number and size in the image stay within the limits, and applying a [`Change`] is idempotent. Knows
//! no connections: the session layer logs clients in, and the broker enforces the rules.

mod acls;
mod author;
mod imports;
mod quotas;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc};

use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    ids::ImageVersion,
    limits::{SECURITY_BYTES_MAX, SECURITY_ENTRIES_MAX},
};
use kauri_protocol::sasl::{
    Secret,
    scram::{Hash, Keys},
};

pub use self::{
    acls::{Acl, Acls, Decision, Host, Subject},
    author::Author,
    imports::{EntryKey, ImportPlan, Origin, SourceEntries},
    quotas::{Entity, Name, Quota, QuotaKey, Quotas},
};
use super::refusal::Refusal;

/// The ACLs, SCRAM users and quotas. A clone shares the parts that do not change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecurityState {
    acls: Arc<Acls>,
    users: Arc<BTreeMap<Arc<str>, User>>,
    quotas: Arc<Quotas>,
    origins: Arc<BTreeMap<EntryKey, Origin>>,
    /// A tombstone was dropped, so any entry without an origin may be one that was removed.
    has_forgotten: bool,
    bytes: usize,
}

/// The credentials of a user; at least one.
pub type User = Arc<BTreeMap<Hash, Credential>>;

/// The stored form of a password for one SCRAM mechanism.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    pub salt: Vec<u8>,
    pub iterations: u32,
    pub keys: Keys,
    /// When the credential was created. Unchanged by a password change, so a new value means a re-created user.
    pub since: ImageVersion,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    AddAcl(Acl),
    RemoveAcl(Acl),
    /// Sets or, with `None`, removes a credential. Apply sets [`Credential::since`].
    Credential {
        user: Arc<str>,
        hash: Hash,
        credential: Option<Credential>,
    },
    /// Sets or, with `None`, removes a quota.
    Quota {
        entity: Entity,
        key: QuotaKey,
        quota: Option<Quota>,
    },
    /// Records or, with `None`, forgets that an entry was imported. Any other change of the entry marks it as local.
    Origin {
        key: EntryKey,
        origin: Option<Origin>,
    },
}

impl SecurityState {
    /// The number of ACLs, users, entities with quotas, and origins of imported entries.
    pub fn entries(&self) -> usize {
        self.acls.len() + self.users.len() + self.quotas.len() + self.origins.len()
    }

    /// Their estimated memory.
    pub fn memory_bytes(&self) -> usize {
        self.bytes + self.entries() * 1024
    }

    pub fn acls(&self) -> &Acls {
        &self.acls
    }

    pub fn users(&self) -> &BTreeMap<Arc<str>, User> {
        &self.users
    }

    pub fn credential(&self, user: &str, hash: Hash) -> Option<&Credential> {
        self.users.get(user)?.get(&hash)
    }

    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// Whether users or quotas may differ from those of an earlier state.
    pub fn has_other_users_or_quotas(&self, earlier: &Self) -> bool {
        !(Arc::ptr_eq(&self.users, &earlier.users) && Arc::ptr_eq(&self.quotas, &earlier.quotas))
    }

    /// Whether ACLs may differ from those of an earlier state.
    pub fn has_other_acls(&self, earlier: &Self) -> bool {
        !Arc::ptr_eq(&self.acls, &earlier.acls)
    }

    /// The state after all the changes.
    pub(super) fn after(&self, changes: Vec<Change>, version: ImageVersion) -> Result<Self, Refusal> {
        self.changed(changes, version).make_room().within_limits()
    }

    fn changed(&self, changes: Vec<Change>, version: ImageVersion) -> Self {
        let mut state = self.clone();
        changes.into_iter().for_each(|change| state.apply(change, version));
        state
    }

    fn fits(&self) -> bool {
        let entries = self.acls.len().max(self.users.len()).max(self.quotas.len()).max(self.origins.len() / 3);
        entries <= SECURITY_ENTRIES_MAX && self.bytes <= SECURITY_BYTES_MAX
    }

    fn within_limits(self) -> Result<Self, Refusal> {
        if self.fits() { Ok(self) } else { Err(Refusal::SecurityFull) }
    }

    fn apply(&mut self, change: Change, version: ImageVersion) {
        let added = change.bytes();
        if !self.origins.is_empty()
            && let Some(origin) = Arc::make_mut(&mut self.origins).get_mut(&change.key())
        {
            origin.is_local = true;
        }
        let replaced = match change {
            Change::AddAcl(acl) => (!Arc::make_mut(&mut self.acls).insert(&acl)).then_some(Change::AddAcl(acl)),
            Change::RemoveAcl(acl) => Arc::make_mut(&mut self.acls).remove(&acl).then_some(Change::AddAcl(acl)),
            Change::Credential { user, hash, credential } => {
                let users = Arc::make_mut(&mut self.users);
                let own = Arc::make_mut(users.entry(Arc::clone(&user)).or_default());
                let before = own.remove(&hash);
                let since = before.as_ref().map_or(version, |before| before.since);
                own.extend(credential.map(|credential| (hash, Credential { since, ..credential })));
                if own.is_empty() {
                    users.remove(&user);
                }
                Some(Change::Credential { user, hash, credential: before })
            }
            Change::Quota { entity, key, quota } => {
                let quota = Arc::make_mut(&mut self.quotas).set(&entity, key, quota);
                Some(Change::Quota { entity, key, quota })
            }
            Change::Origin { key, origin } => {
                let origins = Arc::make_mut(&mut self.origins);
                let before = origins.remove(&key);
                origins.extend(origin.map(|origin| (key.clone(), origin)));
                Some(Change::Origin { key, origin: before })
            }
        };
        self.bytes = self.bytes + added - replaced.map_or(0, |replaced| replaced.bytes());
    }

    /// Encodes the state as the list of changes that rebuild it, and one flag.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let credentials = self.users.iter().flat_map(|(user, own)| {
            own.iter().map(|(hash, it)| Change::Credential {
                user: Arc::clone(user),
                hash: *hash,
                credential: Some(it.clone()),
            })
        });
        let quotas = self.quotas.iter().flat_map(|(entity, own)| {
            own.iter().map(|(key, it)| Change::Quota { entity: entity.clone(), key: *key, quota: Some(*it) })
        });
        let origins =
            self.origins.iter().map(|(key, it)| Change::Origin { key: key.clone(), origin: Some(it.clone()) });
        let changes: Vec<Change> =
            self.acls.iter().map(Change::AddAcl).chain(credentials).chain(quotas).chain(origins).collect();
        changes.encode(out);
        self.has_forgotten.encode(out);
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let mut state = Self::default();
        for _ in 0..from.count(Change::BYTES_MIN)? {
            let change = Change::decode(from)?;
            let since =
                if let Change::Credential { credential: Some(it), .. } = &change { it.since } else { ImageVersion(0) };
            state.apply(change, since);
        }
        state.has_forgotten = from.read()?;
        Ok(state)
    }
}

impl Change {
    /// The bytes that the change adds to an image.
    fn bytes(&self) -> usize {
        match self {
            Self::RemoveAcl(_)
            | Self::Credential { credential: None, .. }
            | Self::Quota { quota: None, .. }
            | Self::Origin { origin: None, .. } => 0,
            Self::AddAcl(_) | Self::Credential { .. } | Self::Quota { .. } | Self::Origin { .. } => {
                self.to_bytes().len()
            }
        }
    }
}

/// The length of a credential's keys depends on its hash, which `record!` cannot express.
impl Codec for Change {
    const BYTES_MIN: usize = 5;

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::AddAcl(acl) | Self::RemoveAcl(acl) => {
                out.put_u8(if matches!(self, Self::AddAcl(_)) { 1 } else { 2 });
                acl.encode(out);
            }
            Self::Credential { user, hash, credential } => {
                out.put(&[3, *hash as u8]);
                out.put_text(user);
                out.put_option(credential.as_ref(), |credential, out| {
                    out.put_counted(&credential.salt);
                    out.put_u32(credential.iterations);
                    out.put(credential.keys.stored.expose());
                    out.put(credential.keys.server.expose());
                    out.put_u64(credential.since.0);
                });
            }
            Self::Quota { entity, key, quota } => {
                out.put_u8(4);
                key.encode(out);
                entity.encode(out);
                quota.encode(out);
            }
            Self::Origin { key, origin } => {
                out.put_u8(5);
                key.encode(out);
                origin.encode(out);
            }
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok(match from.u8()? {
            1 => Self::AddAcl(Acl::decode(from)?),
            2 => Self::RemoveAcl(Acl::decode(from)?),
            3 => {
                let hash = code(from, Hash::from_code)?;
                let user = from.text()?.into();
                let credential = from.option(|from| {
                    let (salt, iterations) = (from.counted()?.to_vec(), from.u32()?);
                    let (stored, server) =
                        (Secret::new(from.take(hash.bytes())?), Secret::new(from.take(hash.bytes())?));
                    Ok(Credential { salt, iterations, keys: Keys { stored, server }, since: ImageVersion(from.u64()?) })
                })?;
                Self::Credential { user, hash, credential }
            }
            4 => Self::Quota { key: from.read()?, entity: from.read()?, quota: from.read()? },
            5 => Self::Origin { key: from.read()?, origin: from.read()? },
            _ => return Err(CodecError::Value("the kind of a security change")),
        })
    }
}

/// Reads one byte that stands for a value of an enumeration.
fn code<T>(from: &mut Decoder<'_>, parse: fn(i8) -> Option<T>) -> Result<T, CodecError> {
    parse(from.u8()?.cast_signed()).ok_or(CodecError::Value("an enumeration of a security change"))
}

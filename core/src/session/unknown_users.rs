//! The salt and the iterations that SCRAM shows for a user who does not exist.
//!
//! Invariant: the fake values look like a stored credential's, and depend only on the cluster key, the user name and
//! the credential formats in use. So every node returns the same values, as it does for a real user.

use std::collections::BTreeSet;

use kauri_protocol::sasl::{
    Mechanism, Secret,
    scram::{self, Hash},
};

use crate::metadata::security::{Credential, SecurityState};

/// The shape of a credential as an unauthenticated client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CredentialShape {
    iterations: u32,
    salt: SaltShape,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SaltShape {
    /// A number in base 36, as Kafka's Java client and `kauri user add` write it.
    Printable,
    /// This many random bytes, as librdkafka and franz-go choose them.
    Bytes(usize),
}

/// Generates realistic SCRAM challenges for users that do not exist.
#[derive(Default)]
pub(super) struct UnknownUsers {
    /// The state from which `shapes` was computed, so that a login need not scan all users.
    state: SecurityState,
    shapes: BTreeSet<(Hash, CredentialShape)>,
}

impl CredentialShape {
    const USUAL: Self = Self { iterations: *scram::ITERATIONS.start(), salt: SaltShape::Printable };

    fn of(credential: &Credential) -> Self {
        let is_printable = credential.salt.iter().all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase());
        let salt = if is_printable { SaltShape::Printable } else { SaltShape::Bytes(credential.salt.len()) };
        Self { iterations: credential.iterations, salt }
    }

    /// Ranks this credential form for a user name. The highest wins (rendezvous hashing), so a new form moves few
    /// names.
    fn rank(self, of_name: &Secret) -> [u8; 8] {
        let bytes = if let SaltShape::Bytes(count) = self.salt { count as u64 } else { u64::MAX };
        let rank = of_name.derive("rank", &[u64::from(self.iterations), bytes].map(u64::to_be_bytes).concat());
        *rank.expose().first_chunk().expect("an HMAC is longer than the rank taken from it")
    }
}

impl UnknownUsers {
    /// The salt and the iterations for this name.
    pub(super) fn challenge(&mut self, state: &SecurityState, key: &Secret, user: &str, hash: Hash) -> (Vec<u8>, u32) {
        if state.has_other_users_or_quotas(&self.state) {
            let credentials = state.users().values().flat_map(|user| user.iter());
            self.shapes = credentials.map(|(hash, credential)| (*hash, CredentialShape::of(credential))).collect();
            self.state = state.clone();
        }
        let of_name = key.derive("unknown user", user.as_bytes());
        let shapes = self.shapes.iter().filter(|(of, _)| *of == hash).map(|(_, shape)| *shape);
        let shape = shapes.max_by_key(|shape| shape.rank(&of_name)).unwrap_or(CredentialShape::USUAL);
        let salt = match shape.salt {
            SaltShape::Printable => derived_salt(key, user, hash),
            SaltShape::Bytes(count) => {
                let block = |number: u32| of_name.derive(Mechanism::Scram(hash).name(), &number.to_be_bytes());
                (0..).flat_map(|number| block(number).expose().to_vec()).take(count).collect()
            }
        };
        (salt, shape.iterations)
    }
}

/// A printable salt derived from the cluster key and the name.
pub(super) fn derived_salt(key: &Secret, user: &str, hash: Hash) -> Vec<u8> {
    scram::printable(key.derive(Mechanism::Scram(hash).name(), user.as_bytes()).expose()).into_bytes()
}

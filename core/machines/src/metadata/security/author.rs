//! The user for whom the broker acts after the user's request has ended.
//!
//! Invariant: an [`Author`] stores no permission. Every decision uses the present users and ACLs.

use core::net::IpAddr;
use std::sync::Arc;

use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    ids::ImageVersion,
    security::SecurityConfig,
};
use kauri_protocol::acl::Operation;

use super::{SecurityState, Subject};

/// The login that made a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Author {
    pub user: Arc<str>,
    pub address: IpAddr,
    /// The metadata at the time of the request, if the user logged in with a stored password.
    pub stored_at: Option<ImageVersion>,
}

impl Author {
    /// Whether the user was removed, even if another one has its name by now.
    pub fn is_removed(&self, state: &SecurityState) -> bool {
        let mut credentials = state.users().get(&self.user).into_iter().flat_map(|user| user.values());
        self.stored_at.is_some_and(|version| credentials.all(|credential| credential.since > version))
    }

    /// Whether the user may do this to a topic, from the address of its request.
    pub fn may(&self, config: &SecurityConfig, state: &SecurityState, operation: Operation, topic: &str) -> bool {
        state.acls().allows(config, Subject { user: &self.user, address: self.address }, operation, topic)
    }
}

impl Codec for Author {
    const BYTES_MIN: usize = 5;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_text(&self.user);
        out.put_text(&self.address.to_string());
        self.stored_at.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let user = from.text()?.into();
        let address = from.text()?.parse().map_err(|_| CodecError::Value("an address"))?;
        Ok(Self { user, address, stored_at: from.read()? })
    }
}

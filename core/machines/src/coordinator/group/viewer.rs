//! Whose ACLs decide which topics a member is told about.

use core::net::IpAddr;

use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    config::NodeConfig,
    security::Mode,
};
use kauri_protocol::acl::Operation;

use crate::metadata::{MetadataImage, security::Subject};

/// A logged-in user at an address: what ACLs decide by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Viewer {
    pub user: Box<str>,
    pub address: IpAddr,
}

impl Viewer {
    pub fn may_describe(&self, config: &NodeConfig, image: &MetadataImage, topic: &str) -> bool {
        let (acls, subject) = (image.security().acls(), Subject { user: &self.user, address: self.address });
        let enforced = config.security.as_ref().filter(|config| config.mode == Mode::On);
        enforced.is_none_or(|config| acls.allows(config, subject, Operation::Describe, topic))
    }

    /// Viewers with equal keys may describe the same topics. A large group has few keys, although it has many hosts.
    pub(super) fn key(&self, image: &MetadataImage) -> (Box<str>, Option<IpAddr>) {
        (self.user.clone(), Some(self.address).filter(|_| image.security().acls().depend_on_host(&self.user)))
    }
}

impl Codec for Viewer {
    const BYTES_MIN: usize = 2 + 16;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_text(&self.user);
        out.put(&match self.address {
            IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
            IpAddr::V6(address) => address.octets(),
        });
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok(Self { user: from.read()?, address: IpAddr::from(from.uuid()?.0).to_canonical() })
    }
}

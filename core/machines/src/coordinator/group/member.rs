//! A member of a group.

use bytes::Bytes;
use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    ids::LogIndex,
};

use super::{names::InstanceId, reply::Waiter};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub profile: Profile,
    pub place: Place,
    /// From the leader of the group; empty until it said something.
    pub assignment: Bytes,
    /// The last command that this member sent: who calls it silent must have seen that.
    pub active: LogIndex,
    /// How long coordinators had not heard it when one last logged that.
    pub silent_ms: u32,
}

/// What a member says about itself when it joins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    /// Of a static member.
    pub instance: Option<InstanceId>,
    pub client: Box<str>,
    pub host: Box<str>,
    /// How long it may be silent, in milliseconds.
    pub session_timeout: u32,
    /// How long it may take to join the next generation, in milliseconds.
    pub rebalance_timeout: u32,
    /// In the order in which it likes them.
    pub protocols: Vec<Protocol>,
}

/// A way to share work, such as `range`, and what the member has to say for it, which only members understand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protocol {
    pub name: Box<str>,
    pub metadata: Bytes,
}

/// How far a member is on the way from one generation to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// It has not joined the generation that is forming, or that was formed without it: a static member may be away.
    Away,
    /// It has joined the generation that is forming.
    Joined(Waiter),
    /// It was told of its generation, and shall ask what it is assigned.
    Told,
    /// It has asked, and the leader has yet to say.
    Asked(Waiter),
    /// It knows what it is assigned.
    Assigned,
}

impl Profile {
    pub fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|known| &*known.name == protocol).map(|known| &known.metadata)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_option(self.instance.as_ref(), InstanceId::encode);
        out.put_text(&self.client);
        out.put_text(&self.host);
        out.put_u32(self.session_timeout);
        out.put_u32(self.rebalance_timeout);
        out.put_count(self.protocols.len());
        for protocol in &self.protocols {
            out.put_text(&protocol.name);
            out.put_counted(&protocol.metadata);
        }
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            instance: from.option(InstanceId::decode)?,
            client: from.text()?.into(),
            host: from.text()?.into(),
            session_timeout: from.u32()?,
            rebalance_timeout: from.u32()?,
            protocols: from.list(6, |from| {
                Ok(Protocol { name: from.text()?.into(), metadata: Bytes::copy_from_slice(from.counted()?) })
            })?,
        })
    }
}

impl Place {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Away => out.put_u8(0),
            Self::Joined(waiter) => {
                out.put_u8(1);
                waiter.encode(out);
            }
            Self::Told => out.put_u8(2),
            Self::Asked(waiter) => {
                out.put_u8(3);
                waiter.encode(out);
            }
            Self::Assigned => out.put_u8(4),
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok(match from.u8()? {
            0 => Self::Away,
            1 => Self::Joined(Waiter::decode(from)?),
            2 => Self::Told,
            3 => Self::Asked(Waiter::decode(from)?),
            4 => Self::Assigned,
            _ => return Err(CodecError::Value("the place of a member")),
        })
    }
}

impl Member {
    /// The least that one takes in an image.
    pub(super) const BYTES_MIN: usize = 34;

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        self.profile.encode(out);
        self.place.encode(out);
        out.put_counted(&self.assignment);
        out.put_u64(self.active.0);
        out.put_u32(self.silent_ms);
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            profile: Profile::decode(from)?,
            place: Place::decode(from)?,
            assignment: Bytes::copy_from_slice(from.counted()?),
            active: LogIndex(from.u64()?),
            silent_ms: from.u32()?,
        })
    }
}

//! Preferred leaders that take over because somebody asks for it.
//!
//! Invariant: leadership goes to a replica that has nearly everything, and by its present leader only, as when it goes there
//! by itself (see [`super`]).

use bytes::Bytes;

use super::{Host, Leadership, able_successor};
use crate::{
    codec::{Codec, CodecError},
    ids::{GroupId, ReplicaId},
    network::{Decoded, PeerMessage},
    time::Now,
};

/// Version of the messages.
const VERSION: u8 = 1;

impl Leadership {
    /// Has the leader of a group hand it over to the preferred one, if that is able now.
    pub(crate) fn elect_preferred(&mut self, host: &mut Host<'_>, now: Now, group: GroupId) {
        match host.cluster.leader_of(host.replicas, group).map(|leader| leader.node) {
            Some(leader) if leader == host.config.node => self.hand_to_preferred(host, group),
            Some(leader) => host.network.send(now, leader, PeerMessage::ElectPreferred, encode(group)),
            None => {}
        }
    }

    pub(crate) fn on_elect_preferred(&mut self, host: &mut Host<'_>, bytes: &[u8]) -> Decoded {
        let group = decode(bytes)?;
        self.hand_to_preferred(host, group);
        Ok(())
    }

    fn hand_to_preferred(&mut self, host: &mut Host<'_>, id: GroupId) {
        let unfit = host.cluster.unfit_leaders(host.replicas);
        let Some(replica) = host.replicas.get(&id) else { return };
        // One that is not heard of would keep everybody waiting for an election timeout.
        let is_heard =
            |member: &ReplicaId| replica.group.progress_of(*member).is_some_and(|progress| progress.recently_active);
        let able = able_successor(host.network, &unfit, host.config.node, replica).filter(is_heard);
        if let Some(preferred) = able {
            // A refusal means that this replica stopped leading meanwhile.
            host.replicas.transfer_leader(id, preferred);
        }
    }
}

fn encode(group: GroupId) -> Bytes {
    group.to_versioned(VERSION).into()
}

fn decode(bytes: &[u8]) -> Result<GroupId, CodecError> {
    Codec::from_versioned(bytes, "a preferred-leader request", VERSION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_said_is_heard() {
        let bytes = encode(GroupId(258));
        assert_eq!(bytes, Bytes::from_static(&[1, 0, 0, 0, 0, 0, 0, 1, 2]));
        assert_eq!(decode(&bytes), Ok(GroupId(258)));
        assert!((0..bytes.len()).all(|end| decode(&bytes[..end]).is_err()));
    }
}

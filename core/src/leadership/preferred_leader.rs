//! Transfers leadership to the preferred replica on request (ElectLeaders).
//!
//! Invariant: as in an automatic transfer, only the current leader starts it, and only to an in-sync replica.

use bytes::Bytes;

use super::{Host, Leadership, ready_successor};
use crate::{
    codec::{Codec, CodecError},
    ids::{GroupId, ReplicaId},
    network::{Decoded, PeerMessage},
    time::Now,
};

const VERSION: u8 = 1;

impl Leadership {
    /// Asks the group's leader to transfer leadership to the preferred replica, if that replica is ready.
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
        let ineligible = host.cluster.ineligible_leaders(host.replicas);
        let Some(replica) = host.replicas.get(&id) else { return };
        // A transfer to an unresponsive replica would block the group for an election timeout.
        let is_responsive =
            |member: &ReplicaId| replica.group.progress_of(*member).is_some_and(|progress| progress.recently_active);
        let ready = ready_successor(host, &ineligible, id, replica).filter(is_responsive);
        if let Some(preferred) = ready {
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
    fn messages_round_trip() {
        let bytes = encode(GroupId(258));
        assert_eq!(bytes, Bytes::from_static(&[1, 0, 0, 0, 0, 0, 0, 1, 2]));
        assert_eq!(decode(&bytes), Ok(GroupId(258)));
        assert!((0..bytes.len()).all(|end| decode(&bytes[..end]).is_err()));
    }
}

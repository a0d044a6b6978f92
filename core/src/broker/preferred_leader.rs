//! Preferred leaders that take over because somebody asks for it.
//!
//! Invariant: leadership goes to a replica that has nearly everything, and by its present leader only, as when it goes there
//! by itself (see [`super::leadership`]).

use bytes::Bytes;
use slog::warn;

use super::{Broker, leadership::able_successor};
use crate::{
    codec::{CodecError, Decoder, Encode},
    ids::{GroupId, NodeId, ReplicaId},
    replication::peer::ControlKind,
    time::Now,
};

pub(super) const ELECT_PREFERRED: ControlKind = ControlKind(6);
/// Version of the messages.
const VERSION: u8 = 1;

impl Broker {
    /// Has the leader of a group hand it over to the preferred one, if that is able now.
    pub(crate) fn elect_preferred(&mut self, now: Now, group: GroupId) {
        match self.leader_of(group).map(|leader| leader.node) {
            Some(leader) if leader == self.config.node => self.hand_to_preferred(group),
            Some(leader) => self.outbox.send(now, &mut self.peers, leader, ELECT_PREFERRED, encode(group)),
            None => {}
        }
    }

    pub(super) fn heard_election(&mut self, from: NodeId, bytes: &[u8]) {
        match decode(bytes) {
            Ok(group) => self.hand_to_preferred(group),
            Err(error) => {
                warn!(self.logger, "malformed preferred-leader request"; "from" => from.0, "reason" => %error);
            }
        }
    }

    fn hand_to_preferred(&mut self, id: GroupId) {
        let unfit = self.unfit_leaders();
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        // One that is not heard of would keep everybody waiting for an election timeout.
        let is_heard =
            |member: &ReplicaId| replica.group.progress_of(*member).is_some_and(|progress| progress.recently_active);
        let able = able_successor(&self.peers, &unfit, self.config.node, replica).filter(is_heard);
        if let Some(preferred) = able {
            // A refusal means that this replica stopped leading meanwhile.
            let _ = replica.group.transfer_leader(preferred);
            self.schedule.mark(id);
        }
    }
}

fn encode(group: GroupId) -> Bytes {
    let mut out = vec![VERSION];
    out.put_u64(group.0);
    out.into()
}

fn decode(bytes: &[u8]) -> Result<GroupId, CodecError> {
    let mut from = Decoder::new(bytes);
    from.version("a preferred-leader request", VERSION)?;
    let group = GroupId(from.u64()?);
    from.finish()?;
    Ok(group)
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

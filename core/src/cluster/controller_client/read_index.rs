//! Linearizable reads of the metadata, from any node.
//!
//! A node's image may lack a recently created topic. Before it reports a topic as unknown, the node sends a read index
//! request to the controller, which confirms its leadership (Raft, section 6.4) and returns its image version. Once the
//! local image reaches that version, it includes everything committed before the client's request. One read is in
//! flight at a time; requests that arrive meanwhile share the next one.
//!
//! Invariant: a request is confirmed only by a read that started after it arrived. Handlers set their own deadlines.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use super::calls::first_number;
use crate::{
    codec::{Codec, CodecError},
    ids::{BootNumber, DirectoryId, ImageVersion, LogIndex, NodeId, ReplicaId, RequestId, Term},
    time::Monotonic,
};

pub(crate) const VERSION: u8 = 1;
/// A read without a response is retried after this long.
const RESPONSE_MAX: Duration = Duration::from_secs(1);
/// The backoff after a node could not confirm its leadership.
const RETRY: Duration = Duration::from_millis(20);

/// The metadata group, as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Quorum {
    pub(crate) leader: NodeId,
    pub(crate) term: Term,
    pub(crate) committed: LogIndex,
    /// The match index of each member.
    pub(crate) members: Vec<(ReplicaId, LogIndex)>,
}

#[derive(Debug)]
pub(crate) struct PendingRead {
    leader: NodeId,
    /// `None` if the read failed and awaits a retry.
    number: Option<u64>,
    sent: Monotonic,
    until: Monotonic,
    requests: BTreeSet<RequestId>,
}

#[derive(Debug, Default)]
pub(super) struct MetadataReadIndex {
    /// Client requests that wait for the next read.
    waiting: BTreeSet<RequestId>,
    in_flight: Option<PendingRead>,
    last_number: u64,
    /// Confirmed requests, by the image version that they wait for.
    awaiting_image: BTreeMap<ImageVersion, BTreeSet<RequestId>>,
    /// The metadata group's status as of the last successful read.
    quorum: Option<Quorum>,
    /// When the last confirmed read was sent, and its result.
    confirmed: Option<(Monotonic, ImageVersion)>,
    /// [`MetadataReadIndex::is_current`] needs a read.
    is_wanted: bool,
}

impl MetadataReadIndex {
    pub(super) fn new(directory: DirectoryId, boot: BootNumber) -> Self {
        Self { last_number: first_number(directory, boot), ..Self::default() }
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        self.in_flight.as_ref().map(|in_flight| in_flight.until)
    }

    pub(super) fn wait(&mut self, request: RequestId) {
        self.waiting.insert(request);
    }

    pub(super) fn is_current(&mut self, image: ImageVersion, as_of: Monotonic) -> bool {
        let confirmed = self.confirmed.filter(|(sent, _)| *sent > as_of);
        self.is_wanted |= confirmed.is_none();
        confirmed.is_some_and(|(_, version)| version <= image)
    }

    pub(super) fn current_as_of(&self, image: ImageVersion) -> Option<Monotonic> {
        self.confirmed.filter(|(_, version)| *version <= image).map(|(sent, _)| sent)
    }

    pub(super) fn is_open(&self) -> bool {
        self.in_flight.is_some() || !self.waiting.is_empty() || self.is_wanted
    }

    pub(super) fn quorum(&self) -> Option<&Quorum> {
        self.quorum.as_ref()
    }

    /// The controller and the number of the read to send to it, if one is due.
    pub(super) fn poll(&mut self, now: Monotonic, controller: Option<NodeId>) -> Option<(NodeId, u64)> {
        if let Some(in_flight) = self.in_flight.take_if(|in_flight| now >= in_flight.until) {
            self.waiting.extend(in_flight.requests);
        }
        let leader = controller.filter(|_| self.in_flight.is_none() && self.is_open())?;
        self.is_wanted = false;
        self.last_number += 1;
        let requests = std::mem::take(&mut self.waiting);
        self.in_flight = Some(PendingRead {
            leader,
            number: Some(self.last_number),
            sent: now,
            until: now + RESPONSE_MAX,
            requests,
        });
        Some((leader, self.last_number))
    }

    pub(super) fn complete(
        &mut self,
        now: Monotonic,
        leader: NodeId,
        number: u64,
        confirmed: Option<(ImageVersion, Quorum)>,
    ) {
        let is_match = |in_flight: &&mut PendingRead| (in_flight.leader, in_flight.number) == (leader, Some(number));
        let Some(in_flight) = self.in_flight.as_mut().filter(is_match) else { return };
        if let Some((version, quorum)) = confirmed {
            self.awaiting_image.entry(version).or_default().append(&mut in_flight.requests);
            self.confirmed = Some((in_flight.sent, version));
            self.in_flight = None;
            self.quorum = Some(quorum);
        } else {
            in_flight.number = None;
            in_flight.until = now + RETRY;
        }
    }

    pub(super) fn forget(&mut self, request: RequestId) {
        self.waiting.remove(&request);
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.requests.remove(&request);
        }
        self.awaiting_image.retain(|_, requests| {
            requests.remove(&request);
            !requests.is_empty()
        });
    }

    pub(super) fn len(&self) -> usize {
        let in_flight = self.in_flight.as_ref().map_or(0, |in_flight| in_flight.requests.len());
        let awaiting_image: usize = self.awaiting_image.values().map(BTreeSet::len).sum();
        self.waiting.len() + in_flight + awaiting_image
    }

    /// Retries at once if the pending read was sent to the disconnected `node`.
    pub(super) fn peer_lost(&mut self, node: NodeId) {
        if let Some(in_flight) = self.in_flight.as_mut().filter(|in_flight| in_flight.leader == node) {
            in_flight.number = None;
            in_flight.until = Monotonic::default();
        }
    }

    /// Removes and returns the confirmed requests whose version this image has reached.
    pub(super) fn caught_up(&mut self, image: ImageVersion) -> impl Iterator<Item = RequestId> + use<> {
        let newer = self.awaiting_image.split_off(&ImageVersion(image.0 + 1));
        std::mem::replace(&mut self.awaiting_image, newer).into_values().flatten()
    }
}

record! {
    /// An image version and a [`Quorum`] in a response. The leader is the sender.
    struct Confirmation {
        version: ImageVersion,
        term: Term,
        committed: LogIndex,
        members: Vec<(ReplicaId, LogIndex)>,
    }
}

pub(crate) fn encode_request(number: u64) -> Bytes {
    number.to_versioned(VERSION).into()
}

pub(crate) fn decode_request(bytes: &[u8]) -> Result<u64, CodecError> {
    Codec::from_versioned(bytes, "a metadata read index request", VERSION)
}

pub(crate) fn encode_response(number: u64, confirmed: Option<&(ImageVersion, Quorum)>) -> Bytes {
    let confirmed = confirmed.cloned().map(|(version, Quorum { term, committed, members, .. })| Confirmation {
        version,
        term,
        committed,
        members,
    });
    (number, confirmed).to_versioned(VERSION).into()
}

/// Decodes a response from `leader`: the read's number and, on success, the image version and quorum.
pub(in crate::cluster) fn decode_response(
    leader: NodeId,
    bytes: &[u8],
) -> Result<(u64, Option<(ImageVersion, Quorum)>), CodecError> {
    let (number, confirmed): (u64, Option<Confirmation>) =
        Codec::from_versioned(bytes, "a metadata read index response", VERSION)?;
    let confirmed = confirmed.map(|Confirmation { version, term, committed, members }| {
        (version, Quorum { leader, term, committed, members })
    });
    Ok((number, confirmed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip() {
        assert_eq!(decode_request(&encode_request(7)), Ok(7));
        let leader = NodeId(3);
        let members = vec![(ReplicaId(1), LogIndex(5)), (ReplicaId(2), LogIndex(4))];
        let quorum = Quorum { leader, term: Term(2), committed: LogIndex(5), members };
        for confirmed in [None, Some((ImageVersion(9), quorum))] {
            let bytes = encode_response(7, confirmed.as_ref());
            assert!((0..bytes.len()).all(|end| decode_response(leader, &bytes[..end]).is_err()));
            assert_eq!(decode_response(leader, &bytes), Ok((7, confirmed)));
        }
        assert!(decode_request(&[1, 2]).is_err());
    }
}

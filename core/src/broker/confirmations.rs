//! Whether this node's metadata are as new as any.
//!
//! A topic that a node does not know of may have been created while the node could not hear of it. Before it tells a client
//! that there is no such topic, it asks the leader of the metadata group, which has a majority confirm that it still leads
//! (ReadIndex: Raft, section 6.4) and answers with the version of its image. Once this node's image is as new, everything is
//! in it that was decided before the client asked. Requests that come while a question is under way wait for the next one,
//! so however many there are, a node asks one question at a time.
//!
//! Invariant: a request is told of a confirmation only if the question was asked after the request came. It does not own how
//! long a request waits: that is its deadline.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use slog::warn;

use super::{Broker, controller::first_number};
use crate::{
    api::Event,
    codec::{CodecError, Decoder, Encode},
    ids::{BootNumber, DirectoryId, GroupId, ImageVersion, LogIndex, NodeId, ReplicaId, RequestId, Term},
    replication::{group::ReadToken, peer::ControlKind},
    time::{Monotonic, Now},
};

/// Control messages of this module.
pub(super) const QUESTION: ControlKind = ControlKind(18);
pub(super) const ANSWER: ControlKind = ControlKind(19);

const VERSION: u8 = 1;
/// A question without an answer for this long is asked again.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// A node that could not confirm anything is not asked again before.
const RETRY: Duration = Duration::from_millis(20);

/// Who asks, and the number of the question there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Question {
    node: NodeId,
    number: u64,
}

/// The metadata group, as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Quorum {
    pub(crate) leader: NodeId,
    pub(crate) term: Term,
    pub(crate) committed: LogIndex,
    /// Where the log of each member is known to end.
    pub(crate) members: Vec<(ReplicaId, LogIndex)>,
}

#[derive(Debug)]
struct Asked {
    leader: NodeId,
    /// `None`: in vain, and to be asked again.
    number: Option<u64>,
    until: Monotonic,
    requests: BTreeSet<RequestId>,
}

#[derive(Debug, Default)]
pub(super) struct Confirmations {
    /// Requests of clients for the next question.
    waiting: BTreeSet<RequestId>,
    asked: Option<Asked>,
    last_number: u64,
    /// Requests that were confirmed while this node's image was older.
    behind: BTreeMap<ImageVersion, BTreeSet<RequestId>>,
    /// Questions of all nodes, while a majority confirms that this one leads.
    reading: BTreeMap<ReadToken, Question>,
    /// Their answers, to be sent.
    answers: Vec<(Question, Option<ImageVersion>)>,
    /// As of the last confirmation.
    quorum: Option<Quorum>,
}

impl Confirmations {
    pub(super) fn new(directory: DirectoryId, boot: BootNumber) -> Self {
        Self { last_number: first_number(directory, boot), ..Self::default() }
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        self.asked.as_ref().map(|asked| asked.until)
    }

    /// Nobody waits for it any more.
    pub(super) fn forget(&mut self, request: RequestId) {
        self.waiting.remove(&request);
        if let Some(asked) = &mut self.asked {
            asked.requests.remove(&request);
        }
        self.behind.retain(|_, requests| {
            requests.remove(&request);
            !requests.is_empty()
        });
    }

    /// Requests that wait, and questions of others.
    pub(super) fn len(&self) -> usize {
        let asked = self.asked.as_ref().map_or(0, |asked| asked.requests.len());
        let behind: usize = self.behind.values().map(BTreeSet::len).sum();
        self.waiting.len() + asked + behind + self.reading.len() + self.answers.len()
    }

    /// The node cannot be heard any more.
    pub(super) fn peer_lost(&mut self, node: NodeId) {
        if let Some(asked) = self.asked.as_mut().filter(|asked| asked.leader == node) {
            asked.number = None;
            asked.until = Monotonic::default();
        }
    }

    /// This node's replica of the metadata group stands still: whoever asked asks again.
    pub(super) fn cannot_confirm(&mut self) {
        self.answers.extend(std::mem::take(&mut self.reading).into_values().map(|question| (question, None)));
    }

    /// Requests whose confirmation this image is as new as.
    fn caught_up(&mut self, image: ImageVersion) -> impl Iterator<Item = RequestId> + use<> {
        let newer = self.behind.split_off(&ImageVersion(image.0 + 1));
        std::mem::replace(&mut self.behind, newer).into_values().flatten()
    }
}

impl Broker {
    /// An [`Event::MetadataConfirmed`] follows when this node's image holds everything that was decided before now.
    pub(crate) fn confirm_metadata(&mut self, request: RequestId) {
        self.confirmations.waiting.insert(request);
    }

    pub(super) fn advance_confirmations(&mut self, now: Now) {
        if let Some(asked) = self.confirmations.asked.take_if(|asked| now.monotonic >= asked.until) {
            self.confirmations.waiting.extend(asked.requests);
        }
        if self.confirmations.asked.is_none()
            && !self.confirmations.waiting.is_empty()
            && let Some(leader) = self.metadata_leader()
        {
            self.ask_for_metadata(now, leader);
        }
        for (question, version) in std::mem::take(&mut self.confirmations.answers) {
            let confirmed = version.zip(self.led_quorum());
            if question.node == self.config.node {
                self.metadata_confirmed(now, question.node, question.number, confirmed);
            } else {
                let answer = encode_answer(question.number, confirmed.as_ref());
                self.outbox.send(now, &mut self.peers, question.node, ANSWER, answer);
            }
        }
        for request in self.confirmations.caught_up(self.image.version()) {
            self.events.push_back((request, Event::MetadataConfirmed));
        }
    }

    fn ask_for_metadata(&mut self, now: Now, leader: NodeId) {
        self.confirmations.last_number += 1;
        let number = self.confirmations.last_number;
        let requests = std::mem::take(&mut self.confirmations.waiting);
        let until = now.monotonic + ANSWER_MAX;
        self.confirmations.asked = Some(Asked { leader, number: Some(number), until, requests });
        if leader == self.config.node {
            self.read_metadata(Question { node: leader, number });
        } else if self.peers.send_control(now, leader, QUESTION, encode_question(number)).is_err() {
            self.metadata_confirmed(now, leader, number, None);
        }
    }

    /// Has a majority confirm that this node leads the metadata group.
    fn read_metadata(&mut self, question: Question) {
        self.reads.last_token += 1;
        let token = ReadToken(self.reads.last_token);
        let replica = self.replicas.get_mut(&GroupId::METADATA).filter(|replica| replica.is_serving());
        if replica.is_some_and(|replica| replica.group.read_index(token).is_ok()) {
            self.confirmations.reading.insert(token, question);
            self.mark(GroupId::METADATA);
        } else {
            self.confirmations.answers.push((question, None));
        }
    }

    /// What became of a read of the metadata group.
    pub(super) fn metadata_read(&mut self, token: ReadToken, is_confirmed: bool) {
        let Some(question) = self.confirmations.reading.remove(&token) else { return };
        let version = self.metadata_image().filter(|_| is_confirmed).map(|image| image.version());
        self.confirmations.answers.push((question, version));
    }

    /// As of the last confirmation that this node heard of.
    pub(crate) fn quorum(&self) -> Option<&Quorum> {
        self.confirmations.quorum.as_ref()
    }

    /// `None` if this node does not lead the group any more.
    fn led_quorum(&self) -> Option<Quorum> {
        let group = &self.replicas.get(&GroupId::METADATA)?.group;
        let members: Vec<_> = group.progress().into_iter().map(|member| (member.replica, member.matched)).collect();
        let is_led = !members.is_empty();
        is_led.then(|| Quorum {
            leader: self.config.node,
            term: group.term(),
            committed: group.commit_index(),
            members,
        })
    }

    fn metadata_confirmed(&mut self, now: Now, leader: NodeId, number: u64, confirmed: Option<(ImageVersion, Quorum)>) {
        let is_answered = |asked: &&mut Asked| (asked.leader, asked.number) == (leader, Some(number));
        let Some(asked) = self.confirmations.asked.as_mut().filter(is_answered) else { return };
        if let Some((version, quorum)) = confirmed {
            let requests = std::mem::take(&mut asked.requests);
            self.confirmations.asked = None;
            self.confirmations.quorum = Some(quorum);
            self.confirmations.behind.entry(version).or_default().extend(requests);
        } else {
            asked.number = None;
            asked.until = now.monotonic + RETRY;
        }
    }

    pub(super) fn heard_metadata_question(&mut self, from: NodeId, bytes: &Bytes) {
        match decode_question(bytes) {
            Ok(number) => self.read_metadata(Question { node: from, number }),
            Err(error) => warn!(self.logger, "a question cannot be read"; "from" => from.0, "reason" => %error),
        }
    }

    pub(super) fn heard_metadata_answer(&mut self, now: Now, from: NodeId, bytes: &Bytes) {
        match decode_answer(from, bytes) {
            Ok((number, confirmed)) => self.metadata_confirmed(now, from, number, confirmed),
            Err(error) => warn!(self.logger, "an answer cannot be read"; "from" => from.0, "reason" => %error),
        }
    }
}

fn encode_question(number: u64) -> Bytes {
    let mut out = vec![VERSION];
    out.put_u64(number);
    out.into()
}

fn decode_question(bytes: &[u8]) -> Result<u64, CodecError> {
    let mut from = Decoder::new(bytes);
    from.version("a question about the metadata", VERSION)?;
    let number = from.u64()?;
    from.finish()?;
    Ok(number)
}

fn encode_answer(number: u64, confirmed: Option<&(ImageVersion, Quorum)>) -> Bytes {
    let mut out = vec![VERSION];
    out.put_u64(number);
    out.put_bool(confirmed.is_some());
    if let Some((version, quorum)) = confirmed {
        out.put_u64(version.0);
        out.put_u64(quorum.term.0);
        out.put_u64(quorum.committed.0);
        out.put_count(quorum.members.len());
        for (replica, matched) in &quorum.members {
            out.put_u64(replica.0);
            out.put_u64(matched.0);
        }
    }
    out.into()
}

/// The number of the question, and what is confirmed, by the leader that answers.
fn decode_answer(leader: NodeId, bytes: &[u8]) -> Result<(u64, Option<(ImageVersion, Quorum)>), CodecError> {
    let mut from = Decoder::new(bytes);
    from.version("an answer about the metadata", VERSION)?;
    let number = from.u64()?;
    let confirmed = if from.bool()? {
        let version = ImageVersion(from.u64()?);
        let (term, committed) = (Term(from.u64()?), LogIndex(from.u64()?));
        let members = from.list(16, |from| Ok((ReplicaId(from.u64()?), LogIndex(from.u64()?))))?;
        Some((version, Quorum { leader, term, committed, members }))
    } else {
        None
    };
    from.finish()?;
    Ok((number, confirmed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_said_is_heard() {
        assert_eq!(decode_question(&encode_question(7)), Ok(7));
        let leader = NodeId(3);
        let members = vec![(ReplicaId(1), LogIndex(5)), (ReplicaId(2), LogIndex(4))];
        let quorum = Quorum { leader, term: Term(2), committed: LogIndex(5), members };
        for confirmed in [None, Some((ImageVersion(9), quorum))] {
            let bytes = encode_answer(7, confirmed.as_ref());
            assert!((0..bytes.len()).all(|end| decode_answer(leader, &bytes[..end]).is_err()));
            assert_eq!(decode_answer(leader, &bytes), Ok((7, confirmed)));
        }
        assert!(decode_question(&[1, 2]).is_err());
    }
}

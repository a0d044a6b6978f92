//! Share sessions: which partitions a member fetches from this node, and where it may hold locks.
//!
//! Invariant: a member holds locks only while it has a session, and a session ends with the connection of its latest
//! fetch. Sessions and their partitions are bounded by the users' shares.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_protocol::ErrorCode;
use siphasher::sip::SipHasher24;

use super::{Caller, Host, ShareGroups};
use crate::{
    codec::Codec,
    config::NodeConfig,
    coordinator::group::names::{GroupName, MemberId},
    fair_limits::FairLimits,
    ids::{ConnectionId, GroupId, PartitionIndex, RequestId, TopicId, UserId, Waiter},
    partition::share::Holder,
    time::Now,
};

/// A member of a share group.
pub(crate) type Member = (GroupName, MemberId);

/// Stands for a [`Member`] between nodes, because its names may be long.
pub(super) type MemberHash = u64;

/// A partition as clients name it.
pub(crate) type Place = (TopicId, PartitionIndex);

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    by_member: BTreeMap<Member, Session>,
    by_hash: BTreeMap<MemberHash, Member>,
    by_connection: BTreeMap<ConnectionId, BTreeSet<Member>>,
    /// Closed connections that may still have sessions.
    disconnected: Vec<ConnectionId>,
    counts: FairLimits,
    places: FairLimits,
    last_holder: u64,
}

#[derive(Debug)]
pub(crate) struct Session {
    owner: Option<UserId>,
    holder: Holder,
    pub(super) hash: MemberHash,
    /// The epoch of the next request.
    epoch: i32,
    /// The latest fetch. An earlier one that still waits must acquire nothing.
    fetch: RequestId,
    places: BTreeSet<Place>,
    /// The partitions in which it has acquired records. It may have forgotten them since.
    pub(crate) locked: BTreeSet<GroupId>,
    /// The first partition that gave its last fetch records. The next fetch begins behind it, so that each partition
    /// comes first in turn: only there can it deliver an oversized batch, or records that keep failing.
    pub(crate) served: Option<Place>,
    /// The timeout of the last claim on it that was not granted in time.
    pub(super) failed_claim: Duration,
    /// Whether its last response had an error for a partition.
    pub(crate) has_failed: bool,
}

impl Session {
    pub(crate) fn holder(&self) -> Holder {
        self.holder
    }

    pub(super) fn fetch(&self) -> RequestId {
        self.fetch
    }

    /// The partitions in the order in which a fetch visits them.
    pub(crate) fn places(&self) -> Vec<Place> {
        let mut places: Vec<Place> = self.places.iter().copied().collect();
        let served = places.partition_point(|place| Some(*place) <= self.served);
        places.rotate_left(served);
        places
    }
}

impl Sessions {
    pub(crate) fn len(&self) -> usize {
        self.by_member.len()
    }

    /// Opens a session without partitions. If the member had one, its locks stay.
    pub(crate) fn open(
        &mut self,
        config: &NodeConfig,
        member: &Member,
        owner: Option<UserId>,
        fetch: RequestId,
    ) -> Result<(), ErrorCode> {
        if let Some(session) = self.by_member.get_mut(member) {
            self.places.resize(session.owner, session.places.len(), 0);
            (session.epoch, session.places) = (1, BTreeSet::new());
            return Ok(());
        }
        if !self.counts.has_room(owner, 1, config.share_sessions_max as usize) {
            return Err(ErrorCode::ShareSessionLimitReached);
        }
        self.counts.resize(owner, 0, 1);
        self.last_holder += 1;
        let (holder, hash) = (Holder(self.last_holder), SipHasher24::new().hash(&member.to_bytes()));
        let (places, locked, served, failed_claim, has_failed) = Default::default();
        let session =
            Session { owner, holder, hash, epoch: 1, fetch, places, locked, served, failed_claim, has_failed };
        self.by_hash.insert(hash, member.clone());
        self.by_member.insert(member.clone(), session);
        self.by_connection.entry(fetch.connection).or_default().insert(member.clone());
        Ok(())
    }

    /// Checks the epoch of a request in an open session, and expects the next one. A wrong epoch changes nothing.
    pub(crate) fn advance(&mut self, member: &Member, epoch: i32) -> Result<(), ErrorCode> {
        let session = self.by_member.get_mut(member).ok_or(ErrorCode::ShareSessionNotFound)?;
        if session.epoch != epoch {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        session.epoch = epoch.checked_add(1).unwrap_or(1);
        Ok(())
    }

    /// Makes a fetch the latest of an open session, and changes the session's partitions.
    pub(crate) fn begin_fetch(
        &mut self,
        config: &NodeConfig,
        (member, fetch): (&Member, RequestId),
        added: &[Place],
        forgotten: impl Iterator<Item = Place>,
    ) -> Result<(), ErrorCode> {
        let session = self.by_member.get_mut(member).expect("a share session is opened before its fetch begins");
        let before = session.places.len();
        let growth = added.iter().filter(|place| !session.places.contains(place)).count();
        if growth > 0 && !self.places.has_room(session.owner, growth, config.resources.fetch_session_partitions) {
            return Err(ErrorCode::ShareSessionLimitReached);
        }
        session.places.extend(added);
        for place in forgotten {
            session.places.remove(&place);
        }
        self.places.resize(session.owner, before, session.places.len());
        let previous = std::mem::replace(&mut session.fetch, fetch).connection;
        if previous != fetch.connection {
            self.unlink(previous, member);
            self.by_connection.entry(fetch.connection).or_default().insert(member.clone());
        }
        Ok(())
    }

    pub(crate) fn get(&self, member: &Member) -> Option<&Session> {
        self.by_member.get(member)
    }

    pub(super) fn by_hash(&mut self, hash: MemberHash) -> Option<(&Member, &mut Session)> {
        let member = self.by_hash.get(&hash)?;
        Some((member, self.by_member.get_mut(member)?))
    }

    /// The session, unless it was closed or has a later fetch.
    pub(crate) fn of_fetch(&mut self, member: &Member, fetch: RequestId) -> Option<&mut Session> {
        self.by_member.get_mut(member).filter(|session| session.fetch == fetch)
    }

    pub(crate) fn connection_closed(&mut self, connection: ConnectionId) {
        if self.by_connection.contains_key(&connection) {
            self.disconnected.push(connection);
        }
    }

    pub(super) fn has_disconnected(&self) -> bool {
        !self.disconnected.is_empty()
    }

    /// A session that the caller has to close, because its connection is gone.
    pub(super) fn next_disconnected(&mut self) -> Option<Member> {
        loop {
            if let Some(members) = self.by_connection.get(self.disconnected.last()?) {
                return members.first().cloned();
            }
            self.disconnected.pop();
        }
    }

    fn remove(&mut self, member: &Member) -> Option<Session> {
        let session = self.by_member.remove(member)?;
        self.by_hash.remove(&session.hash);
        self.counts.resize(session.owner, 1, 0);
        self.places.resize(session.owner, session.places.len(), 0);
        self.unlink(session.fetch.connection, member);
        Some(session)
    }

    fn unlink(&mut self, connection: ConnectionId, member: &Member) {
        let members = self.by_connection.get_mut(&connection).expect("every session has a connection");
        members.remove(member);
        if members.is_empty() {
            self.by_connection.remove(&connection);
        }
    }
}

impl ShareGroups {
    pub(crate) fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    pub(crate) fn sessions_mut(&mut self) -> &mut Sessions {
        &mut self.sessions
    }

    pub(crate) fn member_holds_records(&mut self, member: &Member) -> bool {
        self.sessions.get(member).map(|session| session.hash).is_some_and(|hash| self.holds_records(hash))
    }

    pub(super) fn holds_records(&mut self, member: MemberHash) -> bool {
        let Some(((group, _), session)) = self.sessions.by_hash(member) else { return false };
        // Forgetting the partitions without locks keeps repeated calls cheap.
        while let Some(partition) = session.locked.first() {
            let delivery = self.deliveries.get(partition).and_then(|groups| groups.get(group));
            if delivery.is_some_and(|delivery| delivery.locks.has_locks_of(session.holder)) {
                return true;
            }
            session.locked.pop_first();
        }
        false
    }

    /// Ends a session and releases its records. Returns how many `Event::Settled` the waiter gets.
    pub(crate) fn close_session(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        member: &Member,
        waiter: Option<Waiter>,
    ) -> usize {
        let Some(Session { holder, hash, locked, fetch, .. }) = self.sessions.remove(member) else { return 0 };
        self.claims.set_timer(hash, now.monotonic);
        // End the fetch that still waits in this session.
        host.waits.wake_request(fetch);
        let caller = waiter.map_or(Caller::Nobody, Caller::Client);
        let mut proposed = 0;
        for key in locked.into_iter().map(|partition| (partition, member.0.clone())) {
            let released = self.change_as(host, now, &key, caller, |delivery, _, settings, changes| {
                delivery.locks.release(holder, settings, changes);
                !changes.is_empty()
            });
            proposed += usize::from(released == Some(true));
        }
        proposed
    }
}

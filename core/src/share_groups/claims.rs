//! Claims: a node reserves a member for the last attempts of suspects, so that a crash of the member has one cause.
//!
//! Clients fetch from all nodes at once, so the node first sends its claim to the others. They stop giving the member
//! records, and grant the claim when it holds none of theirs. Of two open claims, that of the lower node id continues.
//!
//! Invariant: a member that holds a suspect holds no other record of any node that this one can reach. Claims are not
//! replicated, and expire unless they are repeated.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Host, Key, Member, ShareGroups, sessions::MemberHash};
use crate::{
    codec::Codec,
    ids::NodeId,
    network::{Decoded, Network, PeerMessage},
    partition::share::Selection,
    time::{Monotonic, Now},
};

const REPEAT_INTERVAL: Duration = Duration::from_millis(500);
/// How long the claim of another node lasts without a repetition.
const LEASE: Duration = Duration::from_secs(5);
/// How long a member's first claim waits for it to finish its records. A claim that times out is followed by a pause of
/// the same length, and the next one waits twice as long, up to the lock duration.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// How long a granted claim delivers suspects, and the pause after it, in which the member gets other records.
const GRANTED_TIME: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(100);

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Message {
        /// With the number of the claim.
        Claim(u64) = 1,
        Grant(u64) = 2,
        /// With the pause before the member's next claim, in milliseconds.
        Release(u32) = 3,
    }
}

#[derive(Debug, Default)]
pub(super) struct Claims {
    members: BTreeMap<MemberHash, MemberClaims>,
    timers: BTreeSet<(Monotonic, MemberHash)>,
    /// Without a node, a message goes to all.
    unsent: Vec<(Option<NodeId>, MemberHash, Message)>,
    last_number: u64,
}

#[derive(Debug, Default)]
struct MemberClaims {
    own: Option<OwnClaim>,
    foreign: BTreeMap<NodeId, ForeignClaim>,
    /// This node starts no claim before then.
    paused_until: Option<Monotonic>,
    timer: Monotonic,
}

#[derive(Debug)]
struct OwnClaim {
    number: u64,
    /// Whose suspects it was made for.
    key: Key,
    grants: BTreeSet<NodeId>,
    is_granted: bool,
    timeout: Duration,
    /// The end of the timeout, or of [`GRANTED_TIME`].
    until: Monotonic,
    repeat_at: Monotonic,
}

#[derive(Debug)]
struct ForeignClaim {
    /// The number of the claim, until it is granted.
    ungranted: Option<u64>,
    until: Monotonic,
}

impl Claims {
    /// Numbers start at `incarnation`, so that a grant to an earlier process matches no claim.
    pub(super) fn new(incarnation: u64) -> Self {
        Self { last_number: incarnation, ..Self::default() }
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Has the claims on a member advanced at this time. Does nothing if there are none.
    pub(super) fn set_timer(&mut self, member: MemberHash, at: Monotonic) {
        if let Some(claims) = self.members.get_mut(&member) {
            self.timers.remove(&(std::mem::replace(&mut claims.timer, at), member));
            self.timers.insert((at, member));
        }
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub(super) fn flush(&mut self, network: &mut Network, now: Now) {
        for (to, member, message) in self.unsent.drain(..) {
            for node in Vec::from_iter(network.others().filter(|node| to.is_none_or(|to| to == *node))) {
                // Repetitions and the lease make up for a lost message.
                let _ = network.try_send(now, node, PeerMessage::ShareClaims, (member, message).to_bytes().into());
            }
        }
    }
}

impl ShareGroups {
    /// Starts a claim for the suspects of `key`, unless the member has one or is in a pause. Returns whether it did.
    pub(crate) fn claim(&mut self, host: &mut Host<'_>, now: Now, member: &Member, key: &Key) -> bool {
        let session = self.sessions.get(member).filter(|session| !self.claims.members.contains_key(&session.hash));
        let Some(session) = session else { return false };
        let lock_duration = host.cluster.image().group_config(key.1.as_str()).lock_duration();
        let timeout = (2 * session.failed_claim).min(lock_duration).max(TIMEOUT_MIN);
        self.claims.last_number = self.claims.last_number.wrapping_add(1);
        self.claims.members.entry(session.hash).or_default().own = Some(OwnClaim {
            number: self.claims.last_number,
            key: key.clone(),
            grants: BTreeSet::new(),
            is_granted: false,
            timeout,
            until: now.monotonic + timeout,
            repeat_at: now.monotonic,
        });
        self.claims.set_timer(session.hash, now.monotonic);
        true
    }

    /// The records that a member may acquire now. Its waiting fetch is woken when that changes.
    pub(crate) fn selection(&mut self, host: &mut Host<'_>, now: Now, member: &Member) -> Selection {
        let hash = self.sessions.get(member).map(|session| session.hash);
        hash.map_or(Selection::None, |hash| self.advance_member(host, now.monotonic, hash))
    }

    pub(crate) fn on_claim_message(&mut self, now: Now, from: NodeId, bytes: &[u8]) -> Decoded {
        let (member, message) = Codec::from_bytes(bytes)?;
        let claims = self.claims.members.entry(member).or_default();
        match message {
            Message::Claim(number) => {
                claims.foreign.insert(from, ForeignClaim { ungranted: Some(number), until: now.monotonic + LEASE });
            }
            Message::Grant(number) => {
                if let Some(own) = claims.own.as_mut().filter(|own| own.number == number) {
                    own.grants.insert(from);
                }
            }
            Message::Release(pause_ms) => {
                claims.foreign.remove(&from);
                claims.paused_until = Some(now.monotonic + Duration::from_millis(pause_ms.into()));
            }
        }
        self.claims.set_timer(member, now.monotonic);
        Ok(())
    }

    pub(super) fn advance_claims(&mut self, host: &mut Host<'_>, now: Monotonic) {
        while let Some(&(_, member)) = self.claims.timers.first().filter(|(at, _)| *at <= now) {
            self.advance_member(host, now, member);
            if let Some((_, session)) = self.sessions.by_hash(member) {
                host.waits.wake_request(session.fetch());
            }
        }
    }

    fn advance_member(&mut self, host: &Host<'_>, now: Monotonic, member: MemberHash) -> Selection {
        let Some(mut claims) = self.claims.members.remove(&member) else { return Selection::Ordinary };
        self.claims.timers.remove(&(claims.timer, member));
        let is_idle = !self.holds_records(member);
        claims.foreign.retain(|_, claim| now < claim.until);
        let yields = claims.foreign.keys().any(|node| *node < host.config.node);
        if let Some(own) = &mut claims.own {
            let is_needed = self.sessions.by_hash(member).is_some() && self.has_suspects(&own.key);
            let is_missing = |node| host.network.is_up(node) && !own.grants.contains(&node);
            if !own.is_granted && is_idle && !yields && !host.network.others().any(is_missing) {
                (own.is_granted, own.until) = (true, now + GRANTED_TIME);
            }
            let is_over = own.until <= now;
            let ends =
                if own.is_granted { is_idle && (is_over || !is_needed) } else { is_over || !is_needed || yields };
            if ends {
                let has_failed = is_over && !own.is_granted;
                if has_failed && let Some((_, session)) = self.sessions.by_hash(member) {
                    session.failed_claim = own.timeout;
                }
                let pause = if has_failed { own.timeout } else { PAUSE };
                self.claims.unsent.push((None, member, Message::Release(pause.as_millis() as u32)));
                (claims.own, claims.paused_until) = (None, Some(now + pause));
            } else if own.repeat_at <= now {
                own.repeat_at = now + REPEAT_INTERVAL;
                self.claims.unsent.push((None, member, Message::Claim(own.number)));
            }
        }
        for (node, claim) in claims.foreign.iter_mut().filter(|_| is_idle && claims.own.is_none()) {
            let grant = claim.ungranted.take().map(|number| (Some(*node), member, Message::Grant(number)));
            self.claims.unsent.extend(grant);
        }
        let selection = match &claims.own {
            Some(own) if own.is_granted && is_idle => Selection::Suspect,
            None if claims.foreign.is_empty() => Selection::Ordinary,
            Some(_) | None => Selection::None,
        };
        let own = claims.own.iter().flat_map(|own| [own.until, own.repeat_at]);
        let times = own.chain(claims.foreign.values().map(|claim| claim.until)).chain(claims.paused_until);
        if let Some(next) = times.filter(|at| now < *at).min() {
            self.claims.members.insert(member, claims);
            self.claims.set_timer(member, next);
        }
        selection
    }
}

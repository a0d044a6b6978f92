//! Schedules the campaigns of a replica that has lost its leader.
//!
//! Time is divided into slots of [`CAMPAIGN_INTERVAL`]. The replicas that are up take the slots in a fixed
//! order until a leader is known, so usually one campaigns at a time. The first starts at once. Nodes may have
//! different views, so jitter prevents repeated collisions.
//!
//! A campaign takes longer under load. Restarting it too early loses its votes and delays the others, so each attempt
//! gets twice the time of the previous one.
//!
//! Invariant: a schedule decides only the timing. Raft decides whether a campaign wins, and stays safe if two overlap.
//! The owner drops the schedule once a leader is known.

use std::time::Duration;

use kauri_base::{ids::ReplicaId, rng::Rng, time::Monotonic};

/// Replicas that have lost their leader campaign in rank order, at this interval.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(200);
/// How often a group without a live majority rechecks whether to campaign, in case no event triggers the check.
const CAMPAIGN_NO_QUORUM_PAUSE: Duration = Duration::from_secs(2);
/// The jitter of each campaign slot, except for the first-ranked replica's first slot.
const JITTER: Duration = CAMPAIGN_INTERVAL.saturating_mul(2).checked_div(5).expect("the divisor is not zero");

/// How many times the timeout of an attempt may double.
const DOUBLINGS_MAX: u32 = 2;

/// One replica's current view of its group's voters.
#[derive(Clone, Copy, Debug)]
pub struct VoterStatus<'a> {
    /// Voters in rank order (any fixed order that all replicas agree on) and whether their nodes are up from our
    /// view. In a joint configuration the voters of both halves, each once. Our own node is always up.
    pub voters: &'a [(ReplicaId, bool)],
    pub own: ReplicaId,
    /// Whether a majority of each half of the configuration is up from our view (see [`majority_up`]). Without it a
    /// campaign cannot win and is not started.
    pub electable: bool,
}

/// Whether more than half of the voters satisfy `up`. An empty half of a configuration is always satisfied.
pub fn majority_up(voters: impl IntoIterator<Item = ReplicaId>, mut up: impl FnMut(ReplicaId) -> bool) -> bool {
    let (mut all, mut live) = (0, 0);
    for voter in voters {
        all += 1;
        live += usize::from(up(voter));
    }
    all == 0 || live * 2 > all
}

/// One replica's schedule while its group has no leader that we know of.
#[derive(Debug)]
pub struct Campaign {
    /// This replica's rank among the voters that are up. `None` if it is not a voter.
    own_rank: Option<Rank>,
    /// The last known value of [`VoterStatus::electable`].
    electable: bool,
    next: Option<Monotonic>,
    /// Campaigns started since the leader was lost.
    attempts: u32,
    /// An attempt is running until `next`.
    running: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rank {
    rank: u32,
    of: u32,
}

impl Campaign {
    /// Starts a schedule when the leader is lost.
    pub fn new(now: Monotonic, voter_status: &VoterStatus<'_>, jitter: &mut Rng) -> Self {
        let own_rank = Rank::of(voter_status);
        let next = own_rank.map(|own_rank| own_rank.first_slot(now, jitter));
        Self { own_rank, electable: voter_status.electable, next, attempts: 0, running: false }
    }

    /// Adapts the schedule to the current view of the voters.
    pub fn reschedule(&mut self, now: Monotonic, voter_status: &VoterStatus<'_>, jitter: &mut Rng) {
        let own_rank = Rank::of(voter_status);
        let was_electable = std::mem::replace(&mut self.electable, voter_status.electable);
        if own_rank != self.own_rank || voter_status.electable && !was_electable {
            self.own_rank = own_rank;
            // A voter that goes down or comes back never delays the next attempt.
            let first = own_rank.map(|own_rank| own_rank.first_slot(now, jitter));
            self.next = first.map(|first| self.next.map_or(first, |next| next.min(first)));
        }
    }

    /// Whether to campaign now.
    pub fn poll(&mut self, now: Monotonic, voter_status: &VoterStatus<'_>, jitter: &mut Rng) -> bool {
        self.reschedule(now, voter_status, jitter);
        let (Some(own_rank), Some(next)) = (self.own_rank, self.next) else { return false };
        if next > now {
            return false;
        }
        self.running = voter_status.electable;
        if self.running {
            self.next = Some(own_rank.next_slot(now, self.attempts.min(DOUBLINGS_MAX), jitter));
            self.attempts += 1;
        } else {
            self.next = Some(now + CAMPAIGN_NO_QUORUM_PAUSE);
        }
        self.running
    }

    /// Whether an attempt was begun that may still succeed.
    pub fn is_running(&self, now: Monotonic) -> bool {
        self.running && self.next.is_some_and(|next| next > now)
    }

    /// Whether nothing was tried yet.
    pub fn is_fresh(&self) -> bool {
        self.attempts == 0
    }

    /// When [`Campaign::poll`] has to be called if the view does not change before.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        self.next
    }
}

impl Rank {
    fn of(voter_status: &VoterStatus<'_>) -> Option<Self> {
        let mut own_rank = None;
        let mut up = 0;
        for &(replica, is_up) in voter_status.voters {
            let own = replica == voter_status.own;
            if own {
                own_rank = Some(up);
            }
            up += u32::from(is_up || own);
        }
        own_rank.map(|rank| Self { rank, of: up })
    }

    fn first_slot(self, now: Monotonic, jitter: &mut Rng) -> Monotonic {
        if self.rank == 0 { now } else { now + CAMPAIGN_INTERVAL * self.rank + random(jitter) }
    }

    fn next_slot(self, now: Monotonic, doublings: u32, jitter: &mut Rng) -> Monotonic {
        now + (CAMPAIGN_INTERVAL * self.of + random(jitter)) * (1 << doublings)
    }
}

fn random(jitter: &mut Rng) -> Duration {
    Duration::from_nanos(jitter.below(JITTER.as_nanos() as u64))
}

#[cfg(test)]
mod tests {
    use kauri_base::ids::NodeId;

    use super::*;

    fn at(milliseconds: u64) -> Monotonic {
        Monotonic(milliseconds * 1_000_000)
    }

    fn stream(node: i32) -> Rng {
        Rng::new(7, NodeId(node), "campaign", 1)
    }

    const R1: ReplicaId = ReplicaId(1);
    const R2: ReplicaId = ReplicaId(2);
    const R3: ReplicaId = ReplicaId(3);

    /// Times in milliseconds at which `own` campaigns within `until`.
    fn times(own: ReplicaId, voters: &[(ReplicaId, bool)], until: u64) -> Vec<u64> {
        let voter_status = VoterStatus { voters, own, electable: true };
        let mut jitter = stream(own.0 as i32);
        let mut campaign = Campaign::new(at(0), &voter_status, &mut jitter);
        (0..until).filter(|&ms| campaign.poll(at(ms), &voter_status, &mut jitter)).collect()
    }

    #[test]
    fn replicas_campaign_one_after_the_other_in_rank_order() {
        // The leader R1 is down.
        let voters = [(R1, false), (R2, true), (R3, true)];
        let (second, third) = (times(R2, &voters, 8000), times(R3, &voters, 8000));
        assert_eq!(second[0], 0, "the first live replica campaigns at once");
        assert!((200..=280).contains(&third[0]), "{third:?}");
        assert_ne!(second, third);
        for times in [second, third] {
            assert!(times.len() >= 5, "campaigns repeat until a leader is known: {times:?}");
            let pauses = times.windows(2).map(|pair| pair[1] - pair[0]);
            // The time for an attempt doubles.
            for (pause, least) in pauses.zip([400, 800].into_iter().chain(std::iter::repeat(1600))) {
                assert!((least..=least * 6 / 5).contains(&pause), "{times:?}");
            }
        }
    }

    #[test]
    fn a_replica_does_not_wait_for_the_slot_of_one_that_is_down() {
        let own = R3;
        let mut jitter = stream(3);
        let view = |second| [(R1, false), (R2, second), (R3, true)];
        let (both, alone) = (view(true), view(false));
        let mut campaign = Campaign::new(at(0), &VoterStatus { voters: &both, own, electable: true }, &mut jitter);
        assert!(!campaign.poll(at(50), &VoterStatus { voters: &both, own, electable: true }, &mut jitter));
        assert!(campaign.poll(at(60), &VoterStatus { voters: &alone, own, electable: true }, &mut jitter));
    }

    #[test]
    fn campaigns_start_only_with_a_reachable_majority() {
        let voters = [(R1, false), (R2, true), (R3, false)];
        let mut jitter = stream(2);
        let view = |electable| VoterStatus { voters: &voters, own: R2, electable };
        let mut campaign = Campaign::new(at(0), &view(false), &mut jitter);
        assert!((0..1000).all(|ms| !campaign.poll(at(ms), &view(false), &mut jitter)));
        let wait =
            (1000..2000).find(|&ms| campaign.poll(at(ms), &view(true), &mut jitter)).expect("the replica campaigns");
        assert!(wait < 1300);
        assert!(majority_up([R1, R2, R3], |replica| replica != R1));
        assert!(!majority_up([R1, R2, R3], |replica| replica == R2));
        assert!(!majority_up([R1, R2], |replica| replica == R2), "half of the voters are not a majority");
        assert!(majority_up([], |_| false));
    }

    #[test]
    fn a_non_voter_never_campaigns() {
        assert!(times(ReplicaId(9), &[(R1, false), (R2, true)], 2000).is_empty());
    }

    #[test]
    fn jitter_separates_colliding_campaigns() {
        // R2 and R3 each see only themselves as up, so their slots coincide.
        let a = times(R2, &[(R1, false), (R2, true), (R3, false)], 5000);
        let b = times(R3, &[(R1, false), (R2, false), (R3, true)], 5000);
        let uncontested = a.iter().filter(|&&a| b.iter().all(|&b| a.abs_diff(b) > 20)).count();
        assert!(uncontested > a.len() / 3, "{a:?} {b:?}");
    }
}

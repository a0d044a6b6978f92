//! Expires idle idempotent producers. The same round checks for hanging transactions.
//!
//! Leaders check their partitions rarely, and a bounded number at a time. Invariant: producers expire by a command, so
//! that all replicas agree, and never by one node's clock alone. [`Producers`](crate::partition::Producers) defines how
//! an expired producer is treated.

use std::{
    ops::Bound::{Excluded, Unbounded},
    time::Duration,
};

use super::{Coordinators, Host};
use crate::{
    ids::GroupId,
    limits::PRODUCERS_MAX,
    partition::PartitionCommand,
    replicas::{Machine, ProposalOrigin},
    time::{Monotonic, Now, Wall},
};

/// Partitions checked for idle producers in one turn. Thousands of partitions may have to expire the same producer.
const PRODUCER_EXPIRY_PARTITIONS: usize = 200;
const PRODUCER_EXPIRY_PAUSE: Duration = Duration::from_millis(10);
/// The longest delay before the first round, so that a node that restarts often still runs one.
const FIRST_CHECK: Duration = Duration::from_secs(30);
/// How often to check transactions that were opened under an earlier leader. After a restore from backups, such a
/// transaction may never get its marker, and would block consumers.
const INHERITED_CHECK: Duration = Duration::from_secs(10);

/// The schedule and progress of the expiry rounds.
#[derive(Debug)]
pub(super) struct ProducerExpiry {
    at: Monotonic,
    /// The last group that was checked in this round.
    cursor: Option<GroupId>,
    /// The next check of transactions inherited from earlier leaders. Used if expiry rounds are less frequent.
    inherited_at: Monotonic,
}

impl ProducerExpiry {
    pub(super) fn new(now: Monotonic, interval: Duration) -> Self {
        Self { at: now + interval.min(FIRST_CHECK), cursor: None, inherited_at: now + INHERITED_CHECK }
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        Some(self.at)
    }
}

impl Coordinators {
    /// Proposes the expiry of idle producers in the partitions that this node leads.
    pub(crate) fn expire_producers(&mut self, host: &mut Host<'_>, now: Now) {
        if now.monotonic >= self.producer_expiry.inherited_at
            && host.config.producer_id_expiration_check > INHERITED_CHECK
        {
            self.producer_expiry.inherited_at = now.monotonic + INHERITED_CHECK;
            self.resolve_inherited_transactions(host.replicas, now);
        }
        if now.monotonic < self.producer_expiry.at {
            return;
        }
        let agreed = host.network.agreed_wall(now);
        let expiration = i64::try_from(host.config.producer_id_expiration.as_millis()).unwrap_or(i64::MAX);
        // Without a time that nodes agree on, no producer expires.
        let is_over =
            agreed.is_none_or(|wall| self.expire_next_partitions(host, now, Wall(wall.0.saturating_sub(expiration))));
        let pause = if is_over { host.config.producer_id_expiration_check } else { PRODUCER_EXPIRY_PAUSE };
        self.producer_expiry.at = now.monotonic + pause;
        if is_over {
            self.producer_expiry.cursor = None;
        }
    }

    /// Checks the next partitions of this round. Returns whether the round is complete.
    fn expire_next_partitions(&mut self, host: &mut Host<'_>, now: Now, before: Wall) -> bool {
        let from = self.producer_expiry.cursor.map_or(Unbounded, Excluded);
        let mut rest = host.replicas.range((from, Unbounded));
        let (mut due, mut led) = (Vec::new(), Vec::new());
        let mut producers = 0;
        for (id, replica) in rest.by_ref().take(PRODUCER_EXPIRY_PARTITIONS) {
            self.producer_expiry.cursor = Some(*id);
            led.extend(replica.is_serving().then_some(*id));
            let Machine::Partition(partition) = &replica.machine else { continue };
            if replica.is_serving() {
                producers += partition.state.producers().len();
                if partition.state.has_idle_producers(before, host.network.wall(now)) {
                    due.push(*id);
                }
            }
            if producers >= PRODUCERS_MAX {
                break;
            }
        }
        let is_over = rest.next().is_none();
        for id in due {
            host.replicas.propose_to_partition(
                host.network,
                id,
                PartitionCommand::ExpireProducers { before },
                ProposalOrigin::Nobody,
            );
        }
        led.into_iter().for_each(|id| self.resolve_open_transactions(host, now, id));
        is_over
    }
}

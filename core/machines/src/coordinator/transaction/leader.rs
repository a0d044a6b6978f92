//! The leader's side of the transaction coordinator: timeouts, the expiry of ids, and which ids need markers.
//!
//! Invariant: a timeout may come late and never early, whatever the wall clocks say. A leader measures with its
//! monotonic clock and logs the age of each open transaction from time to time. The next leader goes on from that age.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_base::{
    ids::{MachineKind, Term},
    limits::TRANSACTIONAL_ID_EXPIRATION,
    time::{Monotonic, Wall, earliest},
};

use super::{Action, Refusal, Reply, TransactionCommand, TransactionalId, TransactionsState, state::Intent};
use crate::coordinator::{Coordinator, Leader, LeaderContext};

/// Bounds on the interval between a transaction's [`Action::Age`] commands. Most transactions end before the first.
const AGE_PAUSE_MIN: Duration = Duration::from_secs(1);
const AGE_PAUSE_MAX: Duration = Duration::from_secs(10);

impl Coordinator for TransactionsState {
    const KIND: MachineKind = MachineKind(3);
    const TOPIC: &'static str = super::TRANSACTIONS_TOPIC;

    type Command = TransactionCommand;
    type Reply = Reply;
    type Refusal = Refusal;
    type Leader = TransactionsLeader;

    fn recover(&mut self) {
        self.retire_producers();
    }
}

#[derive(Debug)]
pub struct TransactionsLeader {
    /// The timeout of each open transaction, with its key in `due`.
    timeouts: BTreeMap<TransactionalId, (Monotonic, Timeout)>,
    due: BTreeSet<(Monotonic, TransactionalId)>,
    ending: Vec<TransactionalId>,
    forget_at: Monotonic,
}

#[derive(Clone, Copy, Debug)]
struct Timeout {
    number: u64,
    /// When this leader began to measure, and how old the transaction was then.
    since: Monotonic,
    age: Duration,
    expires: Monotonic,
}

impl TransactionsLeader {
    /// Takes the transactional ids whose markers must be sent. Each leader returns an id once per commit or abort.
    pub fn take_ending(&mut self) -> Vec<TransactionalId> {
        std::mem::take(&mut self.ending)
    }

    fn run_timeout(&mut self, now: Monotonic, id: TransactionalId, timeout: Timeout) {
        // Replicate the age often at first, in case this leadership is short, then less often to save log entries.
        let pause = (now.since(timeout.since) / 4).clamp(AGE_PAUSE_MIN, AGE_PAUSE_MAX);
        let at = timeout.expires.min(now + pause);
        self.due.insert((at, id.clone()));
        self.timeouts.insert(id, (at, timeout));
    }

    fn stop_timeout(&mut self, id: &TransactionalId) -> Option<Timeout> {
        let (at, timeout) = self.timeouts.remove(id)?;
        self.due.remove(&(at, id.clone()));
        Some(timeout)
    }
}

impl Leader<TransactionsState> for TransactionsLeader {
    fn new(context: &LeaderContext<'_>, _: Term) -> Self {
        let forget_at = context.first_expiry_check();
        Self { timeouts: BTreeMap::new(), due: BTreeSet::new(), ending: Vec::new(), forget_at }
    }

    fn handle(&mut self, now: Monotonic, intent: Intent) {
        match intent {
            Intent::RunTimeout { id, number, timeout, age } => {
                self.stop_timeout(&id);
                self.run_timeout(
                    now,
                    id,
                    Timeout { number, since: now, age, expires: now + timeout.saturating_sub(age) },
                );
            }
            Intent::SendMarkers(id) => {
                self.stop_timeout(&id);
                self.ending.push(id);
            }
        }
    }

    fn poll(&mut self, context: &LeaderContext<'_>, state: &TransactionsState) -> Vec<TransactionCommand> {
        let now = context.now.monotonic;
        let mut commands = Vec::new();
        while let Some((_, id)) = self.due.first().filter(|(at, _)| *at <= now).cloned() {
            let timeout @ Timeout { number, since, age, expires } =
                self.stop_timeout(&id).expect("a transaction with a deadline has a timeout");
            if expires <= now {
                commands.push(TransactionCommand { id, action: Action::Expire { number } });
                continue;
            }
            // Keep the remaining space of a full disk for aborts and markers.
            if !context.has_full_disk {
                let age_ms = u32::try_from((age + now.since(since)).as_millis())
                    .expect("a transaction's age is below its 32-bit timeout");
                commands.push(TransactionCommand { id: id.clone(), action: Action::Age { number, age_ms } });
            }
            self.run_timeout(now, id, timeout);
        }
        if self.forget_at <= now {
            self.forget_at = now + context.config.offsets_retention_check;
            if let Some(wall) = context.agreed_wall {
                commands
                    .extend(state.unused(Wall(wall.0.saturating_sub(TRANSACTIONAL_ID_EXPIRATION.as_millis() as i64))));
            }
        }
        commands
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        earliest(self.due.first().map(|(at, _)| *at), Some(self.forget_at))
    }
}

//! The leader's side of the transaction coordinator: timeouts, the expiry of ids, and which ids need markers.
//!
//! A new leader gives each open transaction its full timeout again, so a timeout may come late and never early.

use std::collections::{BTreeMap, BTreeSet};

use kauri_base::{
    ids::MachineKind,
    limits::TRANSACTIONAL_ID_EXPIRATION,
    time::{Monotonic, Wall, earliest},
};

use super::{Action, Refusal, Reply, TransactionCommand, TransactionalId, TransactionsState, state::Intent};
use crate::coordinator::{Coordinator, Leader, LeaderContext};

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
    /// When each open transaction times out, and its number.
    timeouts: BTreeMap<TransactionalId, (Monotonic, u64)>,
    due: BTreeSet<(Monotonic, TransactionalId)>,
    ending: Vec<TransactionalId>,
    forget_at: Monotonic,
}

impl TransactionsLeader {
    /// The ids whose markers have to be sent, each once per decision and leadership.
    pub fn take_ending(&mut self) -> Vec<TransactionalId> {
        std::mem::take(&mut self.ending)
    }

    fn stop_timeout(&mut self, id: &TransactionalId) -> Option<u64> {
        let (at, number) = self.timeouts.remove(id)?;
        self.due.remove(&(at, id.clone()));
        Some(number)
    }
}

impl Leader<TransactionsState> for TransactionsLeader {
    fn new(LeaderContext { now, config, .. }: &LeaderContext<'_>) -> Self {
        let forget_at = now.monotonic + config.offsets_retention_check;
        Self { timeouts: BTreeMap::new(), due: BTreeSet::new(), ending: Vec::new(), forget_at }
    }

    fn handle(&mut self, now: Monotonic, intent: Intent) {
        match intent {
            Intent::RunTimeout { id, .. }
                if planted!(TimeoutEndsNextTransaction) && self.timeouts.contains_key(&id) => {}
            Intent::SendMarkers(id) if planted!(TimeoutEndsNextTransaction) => self.ending.push(id),
            Intent::RunTimeout { id, number, timeout } => {
                self.stop_timeout(&id);
                self.due.insert((now + timeout, id.clone()));
                self.timeouts.insert(id, (now + timeout, number));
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
            let number = self.stop_timeout(&id).expect("what is due has a timeout");
            commands.push(TransactionCommand { id, action: Action::Expire { number } });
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

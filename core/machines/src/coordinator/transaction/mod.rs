//! The transaction coordinator (KIP-98, KIP-360, KIP-890): decides how the transactions of each transactional id end.
//!
//! Invariant: a decision exists once its command is applied, and never changes. The next transaction of an id begins
//! only after every participant has applied the marker of the last one. A participant writes only for a transaction
//! that it has joined here, so no participant misses a marker.
//!
//! Does not send markers: the broker does, for the ids that [`TransactionsLeader::take_ending`] names.

mod command;
mod leader;
mod state;
#[cfg(test)]
mod tests;
mod transactional_id;

pub use command::{Action, Refusal, Reply, TransactionCommand};
pub use leader::TransactionsLeader;
pub use state::TransactionsState;
pub use transactional_id::{LAST_EPOCH, Phase, Transaction};

/// The internal topic of transactions.
pub const TRANSACTIONS_TOPIC: &str = "__transaction_state";

/// Kafka's `transactional.id`.
pub type TransactionalId = std::sync::Arc<str>;

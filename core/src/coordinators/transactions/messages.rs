//! The calls between transaction coordinators and participants. The layout is in docs/reference/peer-protocol.md.

use crate::{
    coordinator::transaction::{TransactionCommand, TransactionalId},
    ids::{GroupId, Term, Waiter},
    participant::{Marker, OpenTransaction},
    time::Monotonic,
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) enum Request {
        /// A command for a coordinator. The sender knows that the producer's transactions up to `after` have ended.
        Command { command: TransactionCommand, after: u64 } = 1,
        /// A marker for a participant, which responds when it has applied it.
        Marker(Marker) = 2,
    }
}

/// Why a call was made, which determines how its result is handled.
#[derive(Clone, Debug)]
pub(super) enum Purpose {
    Join(super::joining::Key),
    Marker { coordinator: GroupId, term: Term, id: TransactionalId, number: u64, participant: GroupId },
    Resolve { participant: GroupId, transaction: OpenTransaction<()>, caller: Option<Waiter>, until: Monotonic },
}

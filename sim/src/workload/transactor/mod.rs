//! Clients that write to topics of their own in transactions, and read them as read_committed consumers.

mod ledger;
pub(super) mod plain;
pub(super) mod sdk;
mod sdk_ledger;

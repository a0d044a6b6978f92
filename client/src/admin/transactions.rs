//! Transactions: which there are, what they have written to, and aborting one (KIP-664).

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeTransactionsRequest, InitProducerIdRequest, ListTransactionsResponse, Request,
        describe_transactions::TransactionState,
    },
    wire::Str,
};

use super::{AdminAnswer, AdminError, Progress, done_or_again};

/// A transactional id, as the broker that coordinates it lists it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionListing {
    pub id: Str,
    pub producer_id: i64,
    /// `Empty`, `Ongoing`, `PrepareCommit`, `PrepareAbort`, `CompleteCommit` or `CompleteAbort`.
    pub state: Str,
}

/// The current or last transaction of a transactional id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionDescription {
    pub id: Str,
    /// See [`TransactionListing::state`].
    pub state: Str,
    pub producer_id: i64,
    pub producer_epoch: i16,
    pub timeout: Duration,
    /// Milliseconds since 1970.
    pub started: Option<i64>,
    /// Topic and partition, until the transaction is complete.
    pub partitions: BTreeSet<(Str, i32)>,
}

pub(super) fn describe(id: Str) -> Request {
    DescribeTransactionsRequest { transactional_ids: vec![id] }.into()
}

/// Starts as a producer that never writes, so any timeout will do.
pub(super) fn fence(id: Str) -> Request {
    InitProducerIdRequest { transactional_id: Some(id), transaction_timeout_ms: 1, ..Default::default() }.into()
}

pub(super) fn description(told: TransactionState) -> TransactionDescription {
    let partitions = told.topics.into_iter().flat_map(|topic| {
        let name = topic.topic.detached();
        topic.partitions.into_iter().map(move |partition| (name.clone(), partition))
    });
    TransactionDescription {
        id: told.transactional_id.detached(),
        state: told.transaction_state.detached(),
        producer_id: told.producer_id,
        producer_epoch: told.producer_epoch,
        timeout: Duration::from_millis(told.transaction_timeout_ms.try_into().unwrap_or(0)),
        started: Some(told.transaction_start_time_ms).filter(|started| *started >= 0),
        partitions: partitions.collect(),
    }
}

pub(super) fn take_list(response: ListTransactionsResponse) -> Progress {
    if response.error_code != ErrorCode::None {
        return done_or_again(AdminError::Refused { error: response.error_code, message: None });
    }
    let listings = response.transaction_states.into_iter().map(|told| TransactionListing {
        id: told.transactional_id.detached(),
        producer_id: told.producer_id,
        state: told.transaction_state.detached(),
    });
    Progress::Done(Ok(AdminAnswer::Transactions(listings.collect())))
}

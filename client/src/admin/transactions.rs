//! Lists, describes and aborts transactions (KIP-664).

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::{
    api::ApiKey,
    messages::{DescribeTransactionsRequest, InitProducerIdRequest, ListTransactionsRequest},
    wire::Str,
};

use super::{
    Admin,
    call::{check, only},
    dispatcher::Route,
};
use crate::{Result, connection::api_versions_request, producer::END_TXN_VERSION_MIN};

/// A transactional id, as listed by its coordinator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct TransactionListing {
    /// Kafka's `transactional.id`.
    pub id: Str,
    /// Assigned by the coordinator. The producer's record batches carry it.
    pub producer_id: i64,
    /// `Empty`, `Ongoing`, `PrepareCommit`, `PrepareAbort`, `CompleteCommit` or `CompleteAbort`.
    pub state: Str,
}

/// The current or last transaction of a transactional id.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactionDescription {
    /// Kafka's `transactional.id`.
    pub id: Str,
    /// See [`TransactionListing::state`].
    pub state: Str,
    /// See [`TransactionListing::producer_id`].
    pub producer_id: i64,
    /// Producers with a lower epoch are fenced.
    pub producer_epoch: i16,
    /// The coordinator aborts a transaction that is still open this long after its start.
    pub timeout: Duration,
    /// The start time in milliseconds since 1970.
    pub started: Option<i64>,
    /// The partitions in the transaction, until it is complete.
    pub partitions: BTreeSet<(Str, i32)>,
}

impl Admin {
    /// Whether a broker has what [`Transactions`](crate::Transactions) need: it is Kauri, or Apache Kafka 4.0 or newer.
    ///
    /// # Errors
    /// Only the [common errors](Admin#errors). It needs no permission.
    pub async fn supports_transactions(&self) -> Result<bool> {
        self.call(Route::Any, api_versions_request(), |response| {
            check(response.error_code, None)?;
            let end_txn = response.api_keys.iter().find(|it| it.api_key == i16::from(ApiKey::EndTxn));
            Ok(end_txn.is_some_and(|it| it.max_version >= END_TXN_VERSION_MIN))
        })
        .await
    }

    /// The transactional ids that one broker coordinates. If `states` is not empty, only ids in these states.
    ///
    /// # Errors
    /// `Unavailable` if the node is down. Ids that this client may not describe are left out.
    pub async fn list_transactions_on(&self, node: i32, states: &[&str]) -> Result<Vec<TransactionListing>> {
        let state_filters = states.iter().copied().map(Str::from).collect();
        self.call(Route::Node(node), ListTransactionsRequest { state_filters, ..Default::default() }, |response| {
            check(response.error_code, None)?;
            let listings = response.transaction_states.into_iter().map(|state| TransactionListing {
                id: state.transactional_id.detached(),
                producer_id: state.producer_id,
                state: state.transaction_state.detached(),
            });
            Ok(listings.collect())
        })
        .await
    }

    /// The current or last transaction of a transactional id.
    ///
    /// # Errors
    /// TRANSACTIONAL_ID_NOT_FOUND if the id is unused or has expired. `AccessDenied` without `Describe` on the id.
    pub async fn describe_transaction(&self, id: &str) -> Result<TransactionDescription> {
        let request = DescribeTransactionsRequest { transactional_ids: vec![id.into()] };
        self.call(Route::transaction(id), request, |response| {
            let state = only(response.transaction_states)?;
            check(state.error_code, None)?;
            let partitions = state.topics.into_iter().flat_map(|topic| {
                let name = topic.topic.detached();
                topic.partitions.into_iter().map(move |partition| (name.clone(), partition))
            });
            Ok(TransactionDescription {
                id: state.transactional_id.detached(),
                state: state.transaction_state.detached(),
                producer_id: state.producer_id,
                producer_epoch: state.producer_epoch,
                timeout: Duration::from_millis(state.transaction_timeout_ms.try_into().unwrap_or(0)),
                started: Some(state.transaction_start_time_ms).filter(|started| *started >= 0),
                partitions: partitions.collect(),
            })
        })
        .await
    }

    /// Fences the producer with this transactional id, and aborts its transaction unless the commit was decided.
    ///
    /// # Errors
    /// `AccessDenied` without `Write` on the id. An unused id is no error.
    pub async fn fence_producer(&self, id: &str) -> Result<()> {
        // Nothing is written in the new producer epoch, so the transaction timeout does not matter.
        let request = InitProducerIdRequest {
            transactional_id: Some(id.into()),
            transaction_timeout_ms: 1,
            ..Default::default()
        };
        self.call(Route::transaction(id), request, |response| check(response.error_code, None)).await
    }
}

//! Runs the core's requests to remote storage, on threads of their own.
//!
//! Invariant: each request ends with one result within its timeout, also if the store hangs or its client panics.

use std::{sync::Arc, time::Duration};

use kauri_core::io::{Input, StoreAction, StoreError, StoreOperation};
use tokio::runtime::Handle;

use super::event::{Events, send_input};
use crate::store::Store;

const TIMEOUT: Duration = Duration::from_secs(20);
/// Extends the timeout by the size of a transfer. It is low because many transfers share the link.
const BYTES_PER_SECOND_MIN: u64 = 100_000;

pub(crate) struct StoreTasks {
    store: Arc<Store>,
    runtime: Handle,
}

impl StoreTasks {
    pub(crate) fn new(store: Store, runtime: Handle) -> Self {
        Self { store: Arc::new(store), runtime }
    }

    pub(crate) fn start(&self, StoreOperation { id, action }: StoreOperation, events: Events) {
        let bytes = match &action {
            StoreAction::Put { slices, .. } => slices.iter().map(|slice| slice.len() as u64).sum(),
            StoreAction::Get { range, .. } => range.end - range.start,
            StoreAction::List { .. } | StoreAction::Delete { .. } => 0,
        };
        let (store, timeout) = (Arc::clone(&self.store), TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN));
        let request = self.runtime.spawn(async move { tokio::time::timeout(timeout, store.perform(action)).await });
        self.runtime.spawn(async move {
            let result = match request.await {
                Ok(Ok(result)) => result,
                Ok(Err(_)) => Err(StoreError::Unavailable(format!("no response within {} s", timeout.as_secs()))),
                Err(_) => Err(StoreError::Unavailable("the client of the store has failed".to_owned())),
            };
            send_input(&events, Input::Store { operation: id, result });
        });
    }
}

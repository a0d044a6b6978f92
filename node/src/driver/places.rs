//! Places for connections of clients.
//!
//! There are a few more than the core can allow, so that it hears of those that are too many and decides which have to end. Only
//! while these are still ending do others wait in the listener's queue.

use std::{sync::Arc, time::Duration};

use kauri_core::resources::{Machine, Resources};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

const SURPLUS: usize = 256;

#[derive(Clone)]
pub(crate) struct Places {
    free: Arc<Semaphore>,
    count: u32,
}

/// Taken while a connection lives.
pub(crate) type Place = OwnedSemaphorePermit;

impl Places {
    pub(crate) fn new(machine: Machine) -> Self {
        let count = u32::try_from(Resources::connections_max(machine) + SURPLUS).unwrap_or(u32::MAX);
        Self { free: Arc::new(Semaphore::new(count as usize)), count }
    }

    /// Waits until there is a place.
    pub(crate) async fn take(&self) -> Place {
        Arc::clone(&self.free).acquire_owned().await.expect("the places are never closed")
    }

    pub(crate) fn try_take(&self) -> Option<Place> {
        Arc::clone(&self.free).try_acquire_owned().ok()
    }

    /// Waits until no connection is left, for as long as `patience` lasts.
    pub(crate) async fn all_left(&self, patience: Duration) {
        // Either way the caller goes on.
        drop(timeout(patience, self.free.acquire_many(self.count)).await);
    }
}

//! Slots that bound the number of client connections.
//!
//! There are a few more slots than the core allows connections, so the core sees the excess and chooses which to close.
//! Further clients wait in the listen backlog meanwhile.

use std::{sync::Arc, time::Duration};

use kauri_core::resources::{Machine, Resources};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

const SPARE_SLOTS: usize = 256;

#[derive(Clone)]
pub(crate) struct ConnectionSlots {
    free: Arc<Semaphore>,
    count: u32,
}

/// Taken while a connection lives.
pub(crate) type ConnectionSlot = OwnedSemaphorePermit;

impl ConnectionSlots {
    pub(crate) fn new(machine: Machine) -> Self {
        let count = u32::try_from(Resources::connections_max(machine) + SPARE_SLOTS).unwrap_or(u32::MAX);
        Self { free: Arc::new(Semaphore::new(count as usize)), count }
    }

    pub(crate) async fn take(&self) -> ConnectionSlot {
        Arc::clone(&self.free).acquire_owned().await.expect("the semaphore is never closed")
    }

    pub(crate) fn try_take(&self) -> Option<ConnectionSlot> {
        Arc::clone(&self.free).try_acquire_owned().ok()
    }

    /// Waits a bounded time until all connections are closed.
    pub(crate) async fn wait_until_free(&self, wait_max: Duration) {
        drop(timeout(wait_max, self.free.acquire_many(self.count)).await);
    }
}

//! A bucket whose credentials can be replaced while it is in use.
//!
//! Invariant: after a request has failed, later ones use what the file of credentials held at that moment. A file that
//! cannot be used changes nothing, and the failure says so.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use kauri_core::io::{StoreAction, StoreError, StoreResult};

use super::{
    LocationError,
    bucket::Bucket,
    variables::{self, Variables},
};

pub(super) struct RenewedBucket {
    scheme: String,
    rest: String,
    credentials: Option<PathBuf>,
    current: Mutex<Arc<Opened>>,
}

struct Opened {
    bucket: Bucket,
    variables: Variables,
}

impl RenewedBucket {
    pub(super) fn open(scheme: &str, rest: &str, credentials: Option<&Path>) -> Result<Self, LocationError> {
        let variables = credentials.map(variables::read).transpose()?.unwrap_or_default();
        let bucket = Bucket::open(scheme, rest, &variables)?;
        Ok(Self {
            scheme: scheme.to_owned(),
            rest: rest.to_owned(),
            credentials: credentials.map(Path::to_owned),
            current: Mutex::new(Arc::new(Opened { bucket, variables })),
        })
    }

    pub(super) async fn perform(self: &Arc<Self>, action: StoreAction) -> StoreResult {
        let opened = Arc::clone(&self.current());
        let mut result = opened.bucket.perform(action).await;
        // Stores differ in how they refuse an expired key, so every failure counts.
        if let Err(StoreError::Denied(reason) | StoreError::Unavailable(reason)) = &mut result
            && let Some(path) = self.credentials.clone()
        {
            let this = Arc::clone(self);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || this.renew(&path)).await {
                *reason = format!("{reason}; {error}");
            }
        }
        result
    }

    fn renew(&self, path: &Path) -> Result<(), LocationError> {
        let variables = variables::read(path)?;
        if variables != self.current().variables {
            let bucket = Bucket::open(&self.scheme, &self.rest, &variables)?;
            *self.current() = Arc::new(Opened { bucket, variables });
        }
        Ok(())
    }

    fn current(&self) -> MutexGuard<'_, Arc<Opened>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

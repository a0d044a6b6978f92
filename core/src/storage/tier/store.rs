//! Requests to the object store, and the pauses after failures.
//!
//! Invariant: each request ends with one result, which its [`StoreUser`] gets.

use std::time::Duration;

use crate::{
    ids::OperationId,
    io::{Effects, Issuer, OperationIds, StoreAction, StoreError, StoreOperation, StoreOutput, StoreResult, StoreUser},
    time::Monotonic,
};

const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Store {
    queued: Vec<StoreOperation>,
    pub(super) counts: StoreCounts,
}

/// Totals since the start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StoreCounts {
    /// Puts, gets, lists and deletes.
    pub(crate) requests: [u64; 4],
    pub(crate) errors: u64,
    pub(crate) uploaded_bytes: u64,
    pub(crate) fetched_bytes: u64,
}

impl Store {
    pub(super) fn start(&mut self, ids: &mut OperationIds, user: StoreUser, action: StoreAction) -> OperationId {
        let kind = match &action {
            StoreAction::Put { slices, .. } => {
                self.counts.uploaded_bytes += slices.iter().map(|slice| slice.len() as u64).sum::<u64>();
                0
            }
            StoreAction::Get { .. } => 1,
            StoreAction::List { .. } => 2,
            StoreAction::Delete { .. } => 3,
        };
        self.counts.requests[kind] += 1;
        let id = ids.next_id(Issuer::Store(user));
        self.queued.push(StoreOperation { id, action });
        id
    }

    pub(super) fn count(&mut self, result: &StoreResult) {
        match result {
            Ok(StoreOutput::Bytes(bytes)) => self.counts.fetched_bytes += bytes.len() as u64,
            Ok(StoreOutput::Done | StoreOutput::Page(_)) => {}
            Err(StoreError::NotFound | StoreError::Denied(_) | StoreError::Unavailable(_)) => self.counts.errors += 1,
        }
    }

    pub(super) fn take_operations(&mut self, effects: &mut Effects) {
        effects.store.append(&mut self.queued);
    }
}

/// The failures of one task since its last success. The pause doubles with each.
#[derive(Clone, Debug, Default)]
pub(super) struct Backoff(Option<Failure>);

#[derive(Clone, Debug)]
pub(super) struct Failure {
    /// The time of the first failure.
    pub(super) since: Monotonic,
    pub(super) last: Monotonic,
    /// The cause of the last one.
    pub(super) reason: String,
    pause: Duration,
    until: Monotonic,
}

impl Failure {
    /// The time for which requests are known to have failed. One failure that waits for its retry has none.
    pub(super) fn observed(&self) -> Duration {
        self.last.since(self.since)
    }
}

impl Backoff {
    /// Returns whether this is the first failure. Requests that fail together lengthen the pause once.
    pub(super) fn fail(&mut self, now: Monotonic, reason: impl ToString) -> bool {
        let (since, pause) = match &self.0 {
            Some(last) if now < last.until => (last.since, last.pause),
            Some(last) => (last.since, (2 * last.pause).min(PAUSE_MAX)),
            None => (now, PAUSE_MIN),
        };
        self.0.replace(Failure { since, last: now, reason: reason.to_string(), pause, until: now + pause }).is_none()
    }

    pub(super) fn succeed(&mut self) {
        self.0 = None;
    }

    pub(super) fn is_paused(&self, now: Monotonic) -> bool {
        self.0.as_ref().is_some_and(|last| now < last.until)
    }

    pub(super) fn failure(&self) -> Option<&Failure> {
        self.0.as_ref()
    }
}

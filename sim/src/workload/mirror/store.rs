//! A simulated object store that is slow, down, or completes a failed request later.
//!
//! Invariant: a write takes effect within [`LATE_MAX`] or never, also if its process has crashed. A successful one has
//! taken effect before its response.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{FutureExt, future::LocalBoxFuture};
use kauri_client::{Admin, sans_io::RawAdmin};
use kauri_mirror::backup::{Store, StoreError};

use super::Program;
use crate::{
    time::{Instant, Span},
    workload::sdk::duration,
};

pub(super) const LATE_MAX: Span = Span::seconds(5);

type Response<'a, T> = LocalBoxFuture<'a, Result<T, StoreError>>;

#[derive(Clone, Default)]
pub(super) struct Bucket {
    objects: BTreeMap<String, Bytes>,
    /// Writes with the time of their effect. `None` deletes.
    pending: Vec<(Instant, String, Option<Bytes>)>,
    down_until: Instant,
}

/// One process's access to the bucket.
pub(super) struct Connection<'a> {
    pub(super) program: &'a Program,
    /// Its sleep has a waker, which concurrent requests need.
    pub(super) admin: &'a Admin,
    /// With a copy of the bucket, requests read that at once and never fail.
    pub(super) snapshot: Option<Bucket>,
}

impl Bucket {
    /// Carries out the writes that are due. Returns whether one could have made a backup incomplete.
    fn apply_due_writes(&mut self, now: Instant) -> bool {
        self.pending.sort_by_key(|(at, ..)| *at);
        let mut is_risky = false;
        for (_, name, bytes) in self.pending.extract_if(.., |(at, ..)| *at <= now) {
            is_risky |= name.starts_with(if bytes.is_some() { "catalogs/" } else { "data/" });
            match bytes {
                Some(bytes) => {
                    let before = self.objects.insert(name, bytes.clone());
                    assert!(
                        before.is_none_or(|before| before == bytes),
                        "an object in the store is never overwritten with other content"
                    );
                }
                None => drop(self.objects.remove(&name)),
            }
        }
        is_risky
    }
}

impl Connection<'_> {
    async fn request<T>(
        &self,
        write: Option<(&str, Option<Bytes>)>,
        read: impl FnOnce(&BTreeMap<String, Bytes>) -> T,
    ) -> Result<T, StoreError> {
        if let Some(bucket) = &self.snapshot {
            return Ok(read(&bucket.objects));
        }
        let (program, now) = (self.program, self.program.state().now);
        if program.one_in(500) {
            program.state().bucket.down_until = now + program.within_chaos(program.random_span(Span::seconds(4)));
        }
        let is_down = now < program.state().bucket.down_until;
        let fails = is_down || program.one_in(30);
        // Applications purge and compact their topics while a backup uploads others.
        let has_applications = program.common.has_applications;
        let is_upload = matches!(write, Some((name, Some(_))) if name.starts_with("data/"));
        let is_slow = has_applications && is_upload && !program.is_healing();
        let mean = Span::milliseconds(if is_slow || program.one_in(20) { 1_000 } else { 20 });
        let latency = program.random_span(mean).min(if is_slow { Span::seconds(2) } else { LATE_MAX });
        if let Some((name, bytes)) = write.filter(|_| !fails || !is_down && program.below(3) > 0) {
            let delay = if fails { Span(program.below(LATE_MAX.0)) } else { latency };
            program.state().bucket.pending.push((now + delay, name.to_owned(), bytes));
        }
        self.admin.sleep(duration(latency)).await;
        let now = program.state().now;
        if program.state().bucket.apply_due_writes(now) && !has_applications {
            let snapshot = Some(program.state().bucket.clone());
            program.check_backups(&Self { snapshot, ..*self }).await;
        }
        let result = read(&program.state().bucket.objects);
        // The response travels, too, so a list may be outdated when it arrives.
        self.admin.sleep(duration(latency)).await;
        if fails { Err(StoreError { message: "injected".to_owned(), is_retriable: true }) } else { Ok(result) }
    }
}

impl Store for Connection<'_> {
    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> Response<'a, ()> {
        self.request(Some((name, Some(bytes))), |_| ()).boxed_local()
    }

    fn get<'a>(&'a self, name: &'a str) -> Response<'a, Option<Bytes>> {
        self.request(None, move |objects| objects.get(name).cloned()).boxed_local()
    }

    fn list<'a>(&'a self, directory: &'a str) -> Response<'a, Vec<String>> {
        let file = move |name: &String| Some(name.strip_prefix(directory)?.strip_prefix('/')?.to_owned());
        self.request(None, move |objects| objects.keys().rev().filter_map(file).collect()).boxed_local()
    }

    fn delete<'a>(&'a self, name: &'a str) -> Response<'a, ()> {
        self.request(Some((name, None)), |_| ()).boxed_local()
    }
}

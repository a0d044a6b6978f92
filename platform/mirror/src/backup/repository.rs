//! A store of backups, with retries and typed reads. The operations on it are in the other modules.
//!
//! Invariant: every request is safe to repeat. A write that has failed may still take effect later.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::LocalBoxFuture};
use kauri_client::{
    Admin,
    sans_io::{Now, RawAdmin},
};
use kauri_protocol::records::BatchView;

use super::{
    Catalog, Defect, Error, Result, Run,
    catalog::Part,
    format,
    names::{CATALOGS, CatalogName, RUNS, State},
};

const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);
/// How many requests for small things are under way at once.
pub(super) const REQUESTS_AT_ONCE: usize = 16;

/// A bucket or a directory. A name is `DIRECTORY/FILE`.
///
/// Every request ends by itself. Once a write or a delete has succeeded, every later read and list shows it.
pub trait Store {
    /// Stores all bytes durably, or none. A name gets the same bytes each time.
    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> LocalBoxFuture<'a, Result<(), StoreError>>;

    /// `None` if there is no such name.
    fn get<'a>(&'a self, name: &'a str) -> LocalBoxFuture<'a, Result<Option<Bytes>, StoreError>>;

    /// The names in a directory, without it, in any order. One that changes meanwhile may be listed or not.
    fn list<'a>(&'a self, directory: &'a str) -> LocalBoxFuture<'a, Result<Vec<String>, StoreError>>;

    /// Also succeeds if there is no such name.
    fn delete<'a>(&'a self, name: &'a str) -> LocalBoxFuture<'a, Result<(), StoreError>>;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreError {
    /// It must contain no secret.
    pub message: String,
    pub is_retriable: bool,
}

/// The time. [`Admin`] has that of the SDK's host; work that needs no cluster has no client.
pub trait Clock {
    fn now(&self) -> Now;
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()>;
}

impl Clock for Admin {
    fn now(&self) -> Now {
        RawAdmin::now(self)
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        RawAdmin::sleep(self, duration).boxed_local()
    }
}

/// The backups of one cluster. It has no state, and its futures may be dropped at any time.
#[derive(Clone, Copy)]
pub struct Repository<'a> {
    store: &'a dyn Store,
    pub(super) clock: &'a dyn Clock,
    pub(super) timeout: Duration,
}

impl<'a> Repository<'a> {
    /// A failing request is repeated for `timeout`. A backup also waits that long for an open transaction.
    pub fn new(store: &'a dyn Store, clock: &'a dyn Clock, timeout: Duration) -> Self {
        Self { store, clock, timeout }
    }

    /// The complete backups, oldest first.
    pub async fn backups(&self) -> Result<Vec<Run>> {
        let names = self.catalog_names().await?.into_iter();
        Ok(names.filter(|name| name.state == State::Complete).map(|name| name.run).collect())
    }

    /// What a backup holds. Fails with [`Error::Unreadable`] if it has expired or is damaged.
    pub async fn backup(&self, backup: Run) -> Result<Catalog> {
        self.catalog(backup.catalog()).await
    }

    /// The runs that are under way or were killed, oldest first. Nothing is deleted while there is one.
    pub async fn announced(&self) -> Result<BTreeSet<Run>> {
        Ok(self.list(RUNS).await?.iter().filter_map(|name| Run::parse(name)).collect())
    }

    /// Removes the announcement of a run that was killed. If it is alive, it fails with [`Error::Unlocked`].
    pub async fn unlock(&self, run: Run) -> Result<()> {
        self.delete(&run.announcement()).await
    }

    pub(super) async fn catalog_names(&self) -> Result<BTreeSet<CatalogName>> {
        Ok(self.list(CATALOGS).await?.iter().filter_map(|name| CatalogName::parse(name)).collect())
    }

    pub(super) async fn catalog(&self, name: CatalogName) -> Result<Catalog> {
        self.read(name.to_string(), format::decode_catalog).await
    }

    pub(super) async fn page(&self, page: &Part) -> Result<Vec<Part>> {
        self.read(page.name.to_string(), |bytes| format::decode_page(bytes, page)).await
    }

    pub(super) async fn object(&self, object: &Part) -> Result<Vec<BatchView>> {
        self.read(object.name.to_string(), |bytes| format::decode_object(bytes, object)).await
    }

    async fn read<T>(&self, name: String, decode: impl FnOnce(&Bytes) -> Result<T, Defect>) -> Result<T> {
        let bytes = self.get(&name).await?;
        bytes.as_ref().ok_or(Defect::Missing).and_then(decode).map_err(|defect| Error::Unreadable { name, defect })
    }

    pub(super) async fn get(&self, name: &str) -> Result<Option<Bytes>> {
        self.retry("reading", name, || self.store.get(name)).await
    }

    pub(super) async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.retry("writing", name, || self.store.put(name, bytes.clone())).await
    }

    pub(super) async fn list(&self, directory: &str) -> Result<Vec<String>> {
        self.retry("listing", directory, || self.store.list(directory)).await
    }

    pub(super) async fn delete(&self, name: &str) -> Result<()> {
        self.retry("deleting", name, || self.store.delete(name)).await
    }

    async fn retry<'b, T>(
        &self,
        what: &'static str,
        name: &str,
        request: impl Fn() -> LocalBoxFuture<'b, Result<T, StoreError>>,
    ) -> Result<T> {
        let (deadline, mut pause) = (self.clock.now().monotonic + self.timeout, RETRY_PAUSE_MIN);
        loop {
            match request().await {
                Err(error) if error.is_retriable && self.clock.now().monotonic < deadline => {}
                result => return result.map_err(|error| Error::Store { what, name: name.to_owned(), error }),
            }
            self.clock.sleep(pause).await;
            pause = (pause * 2).min(RETRY_PAUSE_MAX);
        }
    }
}

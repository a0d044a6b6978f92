//! The parsed schemas of a client, and what it is loading.
//!
//! Invariant: beyond its newest entries, the cache stays within its bytes. A failure is kept until it is reported.

use std::{collections::BTreeMap, sync::Arc};

use crate::{Error, Registered, Result, Schema};

/// For each such part of its bytes, the cache keeps one entry of any size. One step of an application may need several.
const KEPT_ENTRY_BYTES: usize = 8 << 20;
const LOADS_MAX: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Id(i32),
    /// A reader's own schema, which need not be registered.
    Own(Arc<Schema>),
    /// What is the newest version of a subject when it is first asked for.
    Latest(String),
    Registered(String, Arc<Schema>),
    LookedUp(String, Arc<Schema>),
}

#[derive(Default)]
pub(crate) struct Cache {
    /// With its bytes, and when it was last used.
    entries: BTreeMap<Key, (Arc<Registered>, usize, u64)>,
    /// Whether a task loads it now, and the last failure.
    loads: BTreeMap<Key, (bool, Option<Error>)>,
    bytes: usize,
    uses: u64,
}

impl Cache {
    pub(crate) fn get(&mut self, key: &Key) -> Option<Arc<Registered>> {
        let (schema, _, used) = self.entries.get_mut(key)?;
        self.uses += 1;
        *used = self.uses;
        Some(Arc::clone(schema))
    }

    pub(crate) fn insert(&mut self, key: &Key, schema: &Arc<Registered>, bytes: usize, bytes_max: usize) {
        self.uses += 1;
        self.bytes += bytes;
        self.bytes -= self.entries.insert(key.clone(), (Arc::clone(schema), bytes, self.uses)).map_or(0, |old| old.1);
        while self.bytes > bytes_max && self.entries.len() > bytes_max / KEPT_ENTRY_BYTES {
            let oldest = self.entries.iter().min_by_key(|(_, entry)| entry.2).map(|(key, _)| key.clone());
            self.bytes -= oldest.and_then(|key| self.entries.remove(&key)).map_or(0, |old| old.1);
        }
    }

    /// Succeeds if the caller is to load the key. Otherwise it returns what the caller must report.
    pub(crate) fn begin_load(&mut self, key: &Key) -> Result<()> {
        if self.loads.len() > LOADS_MAX {
            self.loads.retain(|_, (is_running, _)| *is_running);
        }
        match self.loads.entry(key.clone()).or_default() {
            (true, _) => Err(self.why_waiting(key)),
            (is_running, failure) => {
                failure.take().map_or(Ok(()), Err)?;
                *is_running = true;
                Ok(())
            }
        }
    }

    /// Notes a failure after which the load goes on.
    pub(crate) fn retry_load(&mut self, key: &Key, failure: Error) {
        self.loads.insert(key.clone(), (true, Some(failure)));
    }

    pub(crate) fn end_load(&mut self, key: &Key, failure: Option<Error>) {
        self.loads.remove(key);
        self.loads.extend(failure.map(|failure| (key.clone(), (false, Some(failure)))));
    }

    pub(crate) fn why_waiting(&self, key: &Key) -> Error {
        let failure = self.loads.get(key).and_then(|(_, failure)| failure.clone());
        failure.unwrap_or_else(|| Error::Unavailable("a schema is being fetched from the registry".to_owned()))
    }
}

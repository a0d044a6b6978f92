//! The client of a registry.
//!
//! Invariant: no failure of the registry, and no schema that cannot be used, is reported as [`Error::Record`].

use std::{
    collections::BTreeSet,
    fmt,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Waker},
    time::Duration,
};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value as Json, json};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep},
};

use crate::{
    Budget, Error, Http, Parsed, REFERENCES_MAX, Registered, Result, SCHEMA_BYTES_MAX, Schema, Value,
    cache::{Cache, Key},
    error::brief,
    schema::split_record,
};

const CACHE_BYTES: usize = 64 << 20;
/// About the memory of a parsed schema, for each byte of its text.
const PARSED_BYTES_PER_BYTE: usize = 40;
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// After this time a load in the background ends. Whoever still needs the schema begins another.
const BACKGROUND_LOAD_MAX: Duration = Duration::from_secs(30);

/// How requests reach a registry: by [`Http`], or within the process.
pub trait Transport: Send + Sync + 'static {
    /// Sends one request. `path` includes the query, and `body` is JSON or empty.
    fn call<'a>(&'a self, method: &'a str, path: &'a str, body: &'a str) -> Call<'a>;
}

/// A request in flight. It fails with [`Error::Unavailable`] if there is no response.
pub type Call<'a> = Pin<Box<dyn Future<Output = Result<Response>> + Send + 'a>>;

/// What a registry has responded.
#[derive(Debug)]
pub struct Response {
    /// HTTP's status.
    pub status: u16,
    /// Usually JSON.
    pub body: Vec<u8>,
}

/// One version of a subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Usually `<topic>-key` or `<topic>-value`.
    pub subject: String,
    /// Counted from 1 within the subject.
    pub version: i32,
    /// The schema's id, which is the same in all subjects.
    pub id: i32,
    /// Its text and references.
    #[serde(flatten)]
    pub schema: Schema,
}

/// A record that was read with the schema of its writer.
#[derive(Debug)]
pub struct Decoded {
    /// It serializes as JSON.
    pub value: Value,
    /// The writer's schema.
    pub schema: Arc<Registered>,
    /// For Protobuf, the full name of the message.
    pub message: Option<String>,
}

/// A client of a schema registry. Its clones share one bounded cache.
///
/// All calls wait while the registry is [unavailable](Error::Unavailable), and log that with `tracing`. Readers also
/// wait for an [unknown id](Error::UnknownId). They fail with [`Error::Refused`] if the registry refuses.
#[derive(Clone)]
pub struct Registry {
    transport: Arc<dyn Transport>,
    cache: Arc<Mutex<Cache>>,
    cache_bytes: usize,
    retry_for: Duration,
    waits_for_ids: bool,
}

impl Registry {
    /// A client of the registry at this address. It connects when it first needs to.
    ///
    /// # Errors
    /// As [`Http::new`].
    pub fn new(url: &str) -> Result<Self> {
        Http::new(url).map(Self::with)
    }

    /// A client with an [`Http`] that has a login or a certificate authority, or with another transport.
    pub fn with(transport: impl Transport) -> Self {
        let (transport, cache) = (Arc::new(transport), Arc::default());
        Self { transport, cache, cache_bytes: CACHE_BYTES, retry_for: Duration::MAX, waits_for_ids: true }
    }

    /// Gives up after this time. Default: never.
    #[must_use]
    pub fn retry_for(self, retry_for: Duration) -> Self {
        Self { retry_for, ..self }
    }

    /// Takes a record with an unknown id for malformed. Then a registry that lacks a schema can make good records
    /// skipped ones.
    #[must_use]
    pub fn reject_unknown_ids(self) -> Self {
        Self { waits_for_ids: false, ..self }
    }

    /// Limits the memory of parsed schemas. Default: 64 MiB, which is also the least for Streams.
    #[must_use]
    pub fn cache_bytes(self, cache_bytes: usize) -> Self {
        Self { cache_bytes, ..self }
    }

    /// Reads a key or a value of any format. It fails with [`Error::Record`] if the bytes are malformed.
    pub async fn decode(&self, bytes: &[u8], budget: &mut Budget) -> Result<Decoded> {
        let schema = self.by_id(split_record(bytes)?.0).await?;
        schema.decode(bytes, budget).map(|(value, message)| Decoded { value, schema, message })
    }

    /// The schema with this id.
    pub async fn by_id(&self, id: i32) -> Result<Arc<Registered>> {
        self.get(&Key::Id(id)).await
    }

    /// Adds a version to a subject unless it has that schema, and returns the schema's id. An incompatible schema is
    /// refused with the [status](Error::status) 409.
    pub async fn register(&self, subject: &str, schema: &Schema) -> Result<i32> {
        #[derive(Deserialize)]
        struct Id {
            id: i32,
        }
        let path = format!("/subjects/{}/versions", path_segment(subject));
        self.request("POST", &path, Some(&json!(schema))).await.map(|Id { id }| id)
    }

    /// The version of a subject that has this schema.
    pub async fn look_up(&self, subject: &str, schema: &Schema) -> Result<Version> {
        self.request("POST", &format!("/subjects/{}", path_segment(subject)), Some(&json!(schema))).await
    }

    /// A version of a subject, even if it is soft-deleted, or else its newest one.
    pub async fn version(&self, subject: &str, version: Option<i32>) -> Result<Version> {
        let version = version.map_or("latest".to_owned(), |version| format!("{version}?deleted=true"));
        self.request("GET", &format!("/subjects/{}/versions/{version}", path_segment(subject)), None).await
    }

    /// Any request of the API. Pass the names in `path` through [`path_segment`].
    pub async fn request<T: DeserializeOwned>(&self, method: &str, path: &str, body: Option<&Json>) -> Result<T> {
        let (body, mut pauses) = (body.map(Json::to_string).unwrap_or_default(), Pauses::new(self.retry_for));
        loop {
            match self.transport.call(method, path, &body).await.and_then(|response| response.parse()) {
                Err(error @ Error::Unavailable(_)) => pauses.after(error).await?,
                result => return result,
            }
        }
    }

    pub(crate) async fn get(&self, key: &Key) -> Result<Arc<Registered>> {
        if let Some(found) = self.lock().get(key) {
            return Ok(found);
        }
        let mut pauses = Pauses::new(self.retry_for);
        loop {
            // Boxed, because every record would pay for the size of this future.
            match Box::pin(self.load(key)).await {
                Err(error @ Error::UnknownId(_)) => pauses.after(error).await?,
                result => return result,
            }
        }
    }

    /// As [`Registry::get`], but it fails with a retriable error where that would wait, and loads in the background.
    pub(crate) fn get_now(&self, key: &Key) -> Result<Arc<Registered>> {
        if let Some(found) = self.lock().get(key) {
            return Ok(found);
        }
        self.lock().begin_load(key)?;
        // The result reaches the caller only through the cache.
        let client = self.clone().retry_for(Duration::ZERO).cache_bytes(self.cache_bytes.max(CACHE_BYTES));
        let (wanted, runtime) = (key.clone(), Handle::try_current());
        let mut pauses = Pauses::new(if runtime.is_ok() { BACKGROUND_LOAD_MAX } else { Duration::ZERO });
        let mut load = Box::pin(async move {
            let failure = loop {
                let Err(error) = client.load(&wanted).await else { break None };
                client.lock().retry_load(&wanted, error.clone());
                if !error.is_retriable() || pauses.after(error.clone()).await.is_err() {
                    break Some(error);
                }
            };
            client.lock().end_load(&wanted, failure);
        });
        // A registry in memory responds at once, so tests need no runtime.
        if load.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            return self.get_now(key);
        }
        match runtime {
            Ok(runtime) => drop(runtime.spawn(load)),
            Err(_) => self.lock().end_load(key, None),
        }
        Err(self.lock().why_waiting(key))
    }

    async fn load(&self, key: &Key) -> Result<Arc<Registered>> {
        let (id, schema) = match key {
            Key::Own(schema) => (0, Arc::clone(schema)),
            Key::Registered(subject, schema) => (self.register(subject, schema).await?, Arc::clone(schema)),
            Key::LookedUp(subject, schema) => (self.look_up(subject, schema).await?.id, Arc::clone(schema)),
            Key::Latest(subject) => self.version(subject, None).await.map(|it| (it.id, Arc::new(it.schema)))?,
            Key::Id(id) => match self.request("GET", &format!("/schemas/ids/{id}"), None).await {
                Err(Error::Refused { code: 40403, .. }) if self.waits_for_ids => return Err(Error::UnknownId(*id)),
                Err(Error::Refused { code: 40403, .. }) => {
                    return Err(Error::Record(Error::UnknownId(*id).to_string()));
                }
                found => (*id, Arc::new(found?)),
            },
        };
        let invalid = |why| {
            Error::Invalid(format!(
                "the schema{} cannot be used: {why}",
                if id > 0 { format!(" {id}") } else { String::new() }
            ))
        };

        // Depth first: a reference comes back with its text when those that it uses are done.
        let mut open = Vec::from_iter(schema.references.iter().rev().map(|it| (it.clone(), None)));
        let (mut seen, mut used, mut bytes) = (BTreeSet::new(), Vec::<(_, String)>::new(), schema.text.len());
        while let Some((reference, text)) = open.pop() {
            if let Some(text) = text {
                used.push((reference, text));
            } else if seen.insert(reference.clone()) {
                let found = self.version(&reference.subject, Some(reference.version)).await?.schema;
                bytes += found.text.len();
                if seen.len().max(found.references.len()) > REFERENCES_MAX || bytes > 4 * SCHEMA_BYTES_MAX {
                    return Err(invalid("its references are too many or too large".to_owned()));
                }
                open.push((reference, Some(found.text)));
                open.extend(found.references.into_iter().rev().map(|it| (it, None)));
            }
        }
        let used = Vec::from_iter(used.iter().map(|(reference, text)| (reference, &**text)));
        let parsed = Parsed::new(&schema, &used).map_err(invalid)?;
        let more = match &parsed {
            #[cfg(feature = "avro")]
            Parsed::Avro(types) => types.defaults_bytes,
            #[cfg(feature = "protobuf")]
            Parsed::Protobuf(file) => PARSED_BYTES_PER_BYTE * file.parent_pool().encode_to_vec().len(),
            _ => 0,
        };
        let loaded = Arc::new(Registered { id, schema, parsed });
        self.lock().insert(key, &loaded, PARSED_BYTES_PER_BYTE * (100 + bytes) + more, self.cache_bytes);
        Ok(loaded)
    }

    fn lock(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").finish_non_exhaustive()
    }
}

impl Response {
    fn parse<T: DeserializeOwned>(&self) -> Result<T> {
        #[derive(Deserialize)]
        struct Refusal {
            error_code: u32,
            message: String,
        }
        let (status, text) = (self.status, || brief(String::from_utf8_lossy(&self.body)));
        // A proxy in front of a registry that is down may respond with anything.
        let strange = || Error::Unavailable(format!("the registry's address responds with {status}: {}", text()));
        match (status, serde_json::from_slice::<Refusal>(&self.body)) {
            (200..300, _) => serde_json::from_slice(&self.body).map_err(|_| strange()),
            (408 | 429 | 500.., Ok(it)) => Err(Error::Unavailable(format!("the registry fails: {}", it.message))),
            (_, Ok(it)) => Err(Error::Refused { code: it.error_code, message: it.message }),
            (401 | 403, Err(_)) => Err(Error::Refused { code: status.into(), message: format!("{status} {}", text()) }),
            (_, Err(_)) => Err(strange()),
        }
    }
}

/// Escapes a subject for a path.
pub fn path_segment(name: &str) -> String {
    utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()
}

struct Pauses {
    patience: Duration,
    first_failure: Option<Instant>,
}

impl Pauses {
    fn new(patience: Duration) -> Self {
        Self { patience, first_failure: None }
    }

    /// Waits before the next attempt, or returns the error if the time is over.
    async fn after(&mut self, error: Error) -> Result<()> {
        let waited = self.first_failure.get_or_insert_with(Instant::now).elapsed();
        if waited >= self.patience {
            return Err(error);
        }
        tracing::warn!(%error, "waiting for the schema registry");
        sleep(waited.clamp(PAUSE_MIN, PAUSE_MAX)).await;
        Ok(())
    }
}

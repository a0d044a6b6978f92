//! One instance: its copy of the state, which follows the topic, and its writes.
//!
//! Invariant: a record is applied only if `seen` is the count of changes before it. A writer responds only after it has
//! read its record back and found it applied; otherwise it decides again. Any call may be dropped at any time.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use kauri_client::{Client, Error, ErrorCode, ErrorKind, FORMAT_HEADER, NewRecord, NewTopic, Start, Subscription};
use kauri_schema::{Call, Transport};
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, task::spawn_blocking, time::timeout};

use crate::{
    TOPIC,
    api::{Outcome, Request},
    refusal::{Code, Refusal, Result, to_response},
    state::{Change, State},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);
/// JSON's escapes can make a schema six times as long.
pub(crate) const RECORD_BYTES_MAX: usize = 4 << 20;
const RETENTION: [(&str, &str); 3] = [("cleanup.policy", "delete"), ("retention.ms", "-1"), ("retention.bytes", "-1")];

/// The format of a record without [`FORMAT_HEADER`]. Each record of a later format names it there.
const FORMAT: &str = "1";

/// The value of a record.
#[derive(Serialize, Deserialize)]
struct Entry {
    seen: u64,
    change: Change,
}

pub(crate) struct Instance {
    client: Client,
    /// A request decides on a snapshot, which is copied only if a change arrives meanwhile.
    state: Mutex<Arc<State>>,
    reader: tokio::sync::Mutex<Reader>,
    /// Held from a decision to its record, so that the writers of one instance do not outrun each other.
    writer: tokio::sync::Mutex<()>,
    /// Counts the calls of `catch_up`.
    calls: AtomicU64,
    malformed: AtomicU64,
    /// Bounds the decisions that run on other threads. Without it they run in place.
    pool: Option<Arc<Semaphore>>,
}

#[derive(Default)]
struct Reader {
    /// `None` while there is no topic, and after an error.
    records: Option<Subscription>,
    /// The offset of the next record.
    position: i64,
    /// The calls up to this one began before the end of the topic was last asked for.
    served: u64,
}

impl Instance {
    pub(crate) fn new(client: Client, threads: Option<usize>) -> Self {
        let (state, reader, writer, calls, malformed) = Default::default();
        Self {
            client,
            state,
            reader,
            writer,
            calls,
            malformed,
            pool: threads.map(|count| Semaphore::new(count).into()),
        }
    }

    /// The state as far as it was read.
    pub(crate) fn state(&self) -> Arc<State> {
        Arc::clone(&self.lock())
    }

    /// How many records of the topic were no changes.
    pub(crate) fn malformed(&self) -> u64 {
        self.malformed.load(SeqCst)
    }

    /// A change is written with the client of its `user`, if there are logins.
    pub(crate) async fn handle(&self, request: Request, user: Option<&Client>) -> Result<String> {
        let request = Arc::new(request);
        if request.is_timeless()
            && let Ok((body, _)) = self.decide(&request, self.state()).await
        {
            return Ok(body);
        }
        let attempts = async {
            let (mut state, mut turn) = (self.catch_up().await?, None);
            loop {
                let basis = (state.origin().to_owned(), state.changes());
                let (body, change) = self.decide(&request, state).await?;
                let Some(change) = change else { return Ok(body) };
                if turn.is_none() {
                    turn = Some(self.writer.lock().await);
                }
                if basis.0.is_empty() {
                    self.create_topic().await?;
                } else if self.append(&basis.0, Entry { seen: basis.1, change }, user).await? {
                    return Ok(body);
                }
                state = self.catch_up().await?;
            }
        };
        let late = |_| {
            Code::StoreTimeout
                .because("the cluster does not respond in time; a change may yet take effect, and can be repeated")
        };
        timeout(REQUEST_TIMEOUT, attempts).await.map_err(late)?
    }

    /// A state with every change that was acknowledged before this call.
    pub(crate) async fn catch_up(&self) -> Result<Arc<State>> {
        let call = self.calls.fetch_add(1, SeqCst) + 1;
        let mut reader = self.reader.lock().await;
        if reader.served < call {
            let (calls, admin) = (self.calls.load(SeqCst), self.client.admin());
            let (origin, offsets) = match admin.describe_topic(TOPIC).await {
                Err(Error::NoTopic(_)) => (String::new(), 0..0),
                topic => {
                    let origin = format!("{}/{}", topic?.id, admin.describe_cluster().await?.cluster_id);
                    (origin, admin.offsets(TOPIC).await?.remove(&0).unwrap_or_default())
                }
            };
            if offsets.start > 0 {
                return Err(Code::Store.because(format!(
                    "the first records of {TOPIC} were deleted; if a backup has it, delete the topic and restore \
                     it, which loses the schemas that are newer than the backup"
                )));
            } else if origin != self.lock().origin() || offsets.end < reader.position {
                self.start_over(&mut reader, origin);
            }
            self.read_to(&mut reader, offsets.end).await?;
            reader.served = calls;
        }
        Ok(self.state())
    }

    async fn decide(&self, request: &Arc<Request>, state: Arc<State>) -> Result<Outcome> {
        let Some(pool) = self.pool.as_ref().filter(|_| request.is_costly()) else { return request.decide(&state) };
        let (permit, request) = (Arc::clone(pool).acquire_owned().await, Arc::clone(request));
        let decided = spawn_blocking(move || (request.decide(&state), permit).0).await;
        decided.map_err(|error| Code::Store.because(error))?
    }

    async fn create_topic(&self) -> Result<()> {
        let topic = NewTopic::new(TOPIC).partitions(1).config("max.message.bytes", &RECORD_BYTES_MAX.to_string());
        Ok(self
            .client
            .admin()
            .ensure_topic(RETENTION.iter().fold(topic, |topic, (key, value)| topic.config(key, value)))
            .await?)
    }

    /// Returns whether the change was applied.
    async fn append(&self, origin: &str, entry: Entry, user: Option<&Client>) -> Result<bool> {
        let config = self.client.admin().topic_config(TOPIC).await?;
        for (key, value) in RETENTION {
            if config.get(key).and_then(|it| it.value.as_deref()) != Some(value) {
                let advice = format!("schemas would be lost; run `kauri topic configure {TOPIC} --set {key}={value}`");
                return Err(Code::NotPermitted.because(advice));
            }
        }
        // Nobody else may read the record back.
        let mut reader = self.reader.lock().await;
        if self.lock().origin() != origin || self.lock().changes() != entry.seen {
            return Ok(false);
        }
        let json = serde_json::to_vec(&entry).expect("a change serializes as JSON");
        let sent =
            user.unwrap_or(&self.client).send(TOPIC, NewRecord::new(&json).partition(0)).await.map_err(not_written)?;
        let offset =
            sent.offset.ok_or(Code::Store.because("the broker has not told the offset of a change; repeat it"))?;
        Ok(self.read_to(&mut reader, offset + 1).await? == Some(offset))
    }

    /// Applies the records before `end`, and returns the offset of the last one that took effect.
    async fn read_to(&self, reader: &mut Reader, end: i64) -> Result<Option<i64>> {
        let mut applied = None;
        while reader.position < end {
            let records = match &mut reader.records {
                Some(records) => records,
                None => {
                    let subscribe = self.client.subscribe(TOPIC).partitions([0]).start(Start::Offset(reader.position));
                    let subscribe = subscribe.consumer_config(|it| {
                        (it.prefetch_bytes, it.fetch_bytes) = (2 * RECORD_BYTES_MAX, RECORD_BYTES_MAX);
                    });
                    reader.records.insert(subscribe.await?)
                }
            };
            let next = records.next_until(&[(TOPIC, 0, end)]).await;
            let topic_id = records.topic_id(&TOPIC.into()).map(|id| id.to_string()).unwrap_or_default();
            match next {
                // The subscription goes on in a topic that was created again.
                Ok(_) if !self.lock().origin().starts_with(&topic_id) => {
                    reader.records = None;
                    return Err(Code::Store.because(format!("{TOPIC} has just been replaced; try again")));
                }
                Ok(None) => reader.position = end,
                // Skipping it would also skip every later change, and give their ids out again.
                Ok(Some(record)) if record.header(FORMAT_HEADER).is_some_and(|format| format != FORMAT) => {
                    reader.records = None;
                    return Err(Code::Store.because(format!(
                        "offset {} of {TOPIC} has a newer format than this build knows; upgrade this registry",
                        record.offset
                    )));
                }
                Ok(Some(record)) => {
                    reader.position = record.offset + 1;
                    applied = self.apply(record.bytes()).then_some(record.offset).or(applied);
                }
                Err(error) => {
                    reader.records = None;
                    if !error.is_retriable() && error.kind() != ErrorKind::AccessDenied {
                        self.start_over(reader, String::new());
                    }
                    return Err(error.into());
                }
            }
        }
        Ok(applied)
    }

    fn apply(&self, record: &[u8]) -> bool {
        let mut state = self.lock();
        let is_applied = match serde_json::from_slice(record) {
            // Its writer has lost a race.
            Ok(Entry { seen, .. }) if seen != state.changes() => return false,
            Ok(Entry { change, .. }) => Arc::make_mut(&mut state).apply(change),
            Err(_) => false,
        };
        self.malformed.fetch_add(u64::from(!is_applied), SeqCst);
        is_applied
    }

    fn start_over(&self, reader: &mut Reader, origin: String) {
        let mut state = self.lock();
        (*state, *reader) = (state.successor(origin).into(), Reader::default());
    }

    fn lock(&self) -> MutexGuard<'_, Arc<State>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Transport for Instance {
    fn call<'a>(&'a self, method: &'a str, path: &'a str, body: &'a str) -> Call<'a> {
        let handled = async { self.handle(Request::parse(method, path, body.as_bytes())?, None).await };
        Box::pin(async { Ok(to_response(handled.await)) })
    }
}

fn not_written(error: Error) -> Refusal {
    match error.kind() {
        ErrorKind::AccessDenied => Code::Forbidden.because(format!(
            "changing schemas needs the right to write to {TOPIC}: `kauri acl allow USER --produce {TOPIC}` ({error})"
        )),
        _ if error.code() == Some(ErrorCode::PolicyViolation) => Code::NotPermitted.because(format!(
            "{TOPIC} is a mirror topic, so the registry only reads; promote it, or let its restore finish"
        )),
        ErrorKind::InvalidRecord => Code::InvalidSchema.because(error),
        _ => error.into(),
    }
}

//! One instance: its copy of the state, which follows the topic, and its writes.
//!
//! Invariant: a record is applied only if `seen` is the count of changes before it. A writer responds only after it has
//! read its record back and found it applied; otherwise it decides again. Any call may be dropped at any time.

use std::{
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use kauri_client::{Client, Error, ErrorCode, ErrorKind, FORMAT_HEADER, NewRecord, NewTopic, Start, Str, Subscription};
use kauri_protocol::Uuid;
use kauri_schema::{Call, Transport};
use serde::{Deserialize, Serialize};
use slog::{Logger, error, info};
use tokio::{sync::Semaphore, task::spawn_blocking, time::timeout};

use crate::{
    TOPIC,
    api::{Outcome, Request},
    refusal::{Code, Refusal, Result, to_response},
    rights::{Permit, Right, Writer},
    state::{Change, Origin, State},
};

/// A request fails if no other has succeeded for this long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);
/// Behind requests that advance, it waits up to this many times as long.
const TIMEOUTS_MAX: usize = 5;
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
    /// Counts the requests that needed the cluster, and have succeeded.
    successes: AtomicU64,
    malformed: AtomicU64,
    /// Why the topic cannot be followed, until an operator acts. An outage is no such reason.
    defect: Mutex<Option<String>>,
    logger: Logger,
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
    pub(crate) fn new(client: Client, threads: Option<usize>, logger: Logger) -> Self {
        Self {
            client,
            state: Mutex::default(),
            reader: tokio::sync::Mutex::default(),
            writer: tokio::sync::Mutex::default(),
            calls: AtomicU64::default(),
            successes: AtomicU64::default(),
            malformed: AtomicU64::default(),
            defect: Mutex::default(),
            logger,
            pool: threads.map(|count| Semaphore::new(count).into()),
        }
    }

    pub(crate) fn defect(&self) -> Option<String> {
        lock(&self.defect).clone()
    }

    /// The state as far as it was read.
    pub(crate) fn state(&self) -> Arc<State> {
        Arc::clone(&self.lock())
    }

    /// How many records of the topic were no changes.
    pub(crate) fn malformed(&self) -> u64 {
        self.malformed.load(SeqCst)
    }

    /// The ACLs of the `caller` decide a change, if there are logins.
    pub(crate) async fn handle(&self, request: Request, caller: Option<&Client>) -> Result<String> {
        let request = Arc::new(request);
        if request.is_timeless()
            && let Ok(outcome) = self.decide(&request, self.state()).await
        {
            return Ok(outcome.body);
        }
        let mut attempts = pin!(self.decide_and_write(&request, caller));
        for _ in 0..TIMEOUTS_MAX {
            let before = self.successes.load(SeqCst);
            if let Ok(result) = timeout(REQUEST_TIMEOUT, &mut attempts).await {
                self.successes.fetch_add(result.is_ok().into(), SeqCst);
                return result;
            }
            if self.successes.load(SeqCst) == before {
                break;
            }
        }
        Err(Code::StoreTimeout
            .because("the cluster does not respond in time; a change may yet take effect, and can be repeated"))
    }

    async fn decide_and_write(&self, request: &Arc<Request>, caller: Option<&Client>) -> Result<String> {
        let mut state = self.catch_up().await?;
        let mut turn = None;
        loop {
            let origin = state.origin();
            let seen = state.changes();
            let Outcome { body, change } = self.decide(request, state).await?;
            let Some(change) = change else { return Ok(body) };
            if turn.is_none() {
                turn = Some(self.writer.lock().await);
            }
            state = match origin {
                // The writers before this one have read their own changes back.
                _ if !self.is_current(origin.as_ref(), seen) => self.state(),
                None => {
                    // An empty topic would make a restore fail, so a caller without rights must not cause it.
                    Right::for_change(&change, request.chooses_id()).check(caller, &change).await?;
                    self.create_topic().await?;
                    self.catch_up().await?
                }
                Some(origin) => {
                    self.check_retention().await?;
                    let permit = Right::for_change(&change, request.chooses_id()).check(caller, &change).await?;
                    if self.append(&origin, Entry { seen, change }, permit).await? {
                        return Ok(body);
                    }
                    self.catch_up().await?
                }
            };
        }
    }

    /// A state with every change that was acknowledged before this call.
    pub(crate) async fn catch_up(&self) -> Result<Arc<State>> {
        let call = self.calls.fetch_add(1, SeqCst) + 1;
        let mut reader = self.reader.lock().await;
        // One round trip serves all calls that have waited for the one before.
        if reader.served < call {
            let calls = self.calls.load(SeqCst);
            self.read_to_end(&mut reader).await?;
            reader.served = calls;
        }
        Ok(self.state())
    }

    async fn read_to_end(&self, reader: &mut Reader) -> Result<()> {
        let admin = self.client.admin();
        let topic_id = match admin.describe_topic(TOPIC).await {
            Err(Error::NoTopic(_)) => None,
            topic => Some(topic?.id),
        };
        let cluster_id = admin.describe_cluster().await?.cluster_id;
        let offsets =
            if topic_id.is_some() { admin.offsets(TOPIC).await?.remove(&0).unwrap_or_default() } else { 0..0 };
        if offsets.start > 0 {
            return Err(self.report_defect(format!(
                "the first records of {TOPIC} were deleted; if a backup has it, delete the topic and restore it, which \
                 loses the schemas that are newer than the backup"
            )));
        }
        let is_same_topic = self.lock().topic_id() == topic_id && self.lock().cluster_id() == &*cluster_id;
        // A topic gets shorter when the cluster's disks are restored.
        if !is_same_topic || offsets.end < reader.position {
            self.start_over(reader, cluster_id, topic_id);
        }
        self.read_to(reader, offsets.end).await?;
        if lock(&self.defect).take().is_some() {
            info!(self.logger, "the registry follows its topic again");
        }
        Ok(())
    }

    fn report_defect(&self, reason: String) -> Refusal {
        if lock(&self.defect).replace(reason.clone()).is_none() {
            error!(self.logger, "the registry cannot follow its topic"; "reason" => &reason);
        }
        Code::Store.because(reason)
    }

    async fn decide(&self, request: &Arc<Request>, state: Arc<State>) -> Result<Outcome> {
        let Some(pool) = self.pool.as_ref().filter(|_| request.is_costly()) else { return request.decide(&state) };
        let permit = Arc::clone(pool).acquire_owned().await;
        let request = Arc::clone(request);
        let decided = spawn_blocking(move || {
            // The thread goes on if the request is dropped.
            let _permit = permit;
            request.decide(&state)
        });
        decided.await.map_err(|error| Code::Store.because(error))?
    }

    async fn create_topic(&self) -> Result<()> {
        let mut topic = NewTopic::new(TOPIC).partitions(1).config("max.message.bytes", &RECORD_BYTES_MAX.to_string());
        for (key, value) in RETENTION {
            topic = topic.config(key, value);
        }
        Ok(self.client.admin().ensure_topic(topic).await?)
    }

    async fn check_retention(&self) -> Result<()> {
        let config = self.client.admin().topic_config(TOPIC).await?;
        for (key, value) in RETENTION {
            if config.get(key).and_then(|it| it.value.as_deref()) != Some(value) {
                let advice = format!("schemas would be lost; run `kauri topic configure {TOPIC} --set {key}={value}`");
                return Err(Code::NotPermitted.because(advice));
            }
        }
        Ok(())
    }

    /// Whether the state is still the one that a decision has seen.
    fn is_current(&self, origin: Option<&Origin>, changes: u64) -> bool {
        let state = self.lock();
        state.origin().as_ref() == origin && state.changes() == changes
    }

    /// Returns whether the change was applied.
    async fn append(&self, origin: &Origin, entry: Entry, Permit { writer, user }: Permit<'_>) -> Result<bool> {
        // Nobody else may read the record back.
        let mut reader = self.reader.lock().await;
        if !self.is_current(Some(origin), entry.seen) {
            return Ok(false);
        }
        let client = match writer {
            Writer::Caller(client) => client,
            Writer::Registry => &self.client,
        };
        let json = serde_json::to_vec(&entry).expect("a change serializes as JSON");
        let sent = client.send(TOPIC, NewRecord::new(&json).partition(0)).await;
        let offset = sent.map_err(|error| not_written(error, writer))?.offset;
        let offset = offset.ok_or(Code::Store.because("the broker has not told the offset of a change; repeat it"))?;
        let is_applied = self.read_to(&mut reader, offset + 1).await? == Some(offset);
        if is_applied {
            info!(self.logger, "a change is made"; "change" => %entry.change, "user" => user, "offset" => offset);
        }
        Ok(is_applied)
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
                        it.prefetch_bytes = 2 * RECORD_BYTES_MAX;
                        it.fetch_bytes = RECORD_BYTES_MAX;
                    });
                    reader.records.insert(subscribe.await?)
                }
            };
            let next = records.next_until(&[(TOPIC, 0, end)]).await;
            let topic_id = records.topic_id(&TOPIC.into());
            match next {
                // The subscription goes on in a topic that was created again.
                Ok(_) if topic_id.is_some() && topic_id != self.lock().topic_id() => {
                    reader.records = None;
                    return Err(Code::Store.because(format!("{TOPIC} has just been replaced; try again")));
                }
                Ok(None) => reader.position = end,
                // Skipping it would also skip every later change, and give their ids out again.
                Ok(Some(record)) if record.header(FORMAT_HEADER).is_some_and(|format| format != FORMAT) => {
                    reader.records = None;
                    return Err(self.report_defect(format!(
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
                        self.start_over(reader, Str::default(), None);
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

    fn start_over(&self, reader: &mut Reader, cluster_id: Str, topic_id: Option<Uuid>) {
        let mut state = self.lock();
        *state = state.successor(cluster_id, topic_id).into();
        *reader = Reader::default();
    }

    fn lock(&self) -> MutexGuard<'_, Arc<State>> {
        lock(&self.state)
    }
}

impl Transport for Instance {
    fn call<'a>(&'a self, method: &'a str, path: &'a str, body: &'a str) -> Call<'a> {
        let handled = async { self.handle(Request::parse(method, path, body.as_bytes())?, None).await };
        Box::pin(async { Ok(to_response(handled.await)) })
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn not_written(error: Error, writer: Writer<'_>) -> Refusal {
    match error.kind() {
        ErrorKind::AccessDenied if matches!(writer, Writer::Caller(_)) => Right::EVERYTHING.refusal(),
        _ if error.code() == Some(ErrorCode::PolicyViolation) => Code::NotPermitted.because(format!(
            "{TOPIC} is a mirror topic, so the registry only reads; promote it, or let its restore finish"
        )),
        ErrorKind::InvalidRecord => Code::InvalidSchema.because(error),
        _ => error.into(),
    }
}

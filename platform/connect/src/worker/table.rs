//! A compacted topic of one partition, as a map in memory that follows the topic.
//!
//! Invariant: the map is the result of a prefix of the topic's committed records, which ends before the first record of
//! a newer format. A standalone worker keeps some tables in memory only.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kauri_client::{Client, FORMAT_HEADER, NewRecord, NewTopic, OffsetReset, Start};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{sleep, timeout},
};

use super::cluster_error;
use crate::{Error, Result};

/// Longer than a source's transaction can stay open, and so hold readers back.
const TIMEOUT: Duration = Duration::from_secs(45);
/// The newest segment is not compacted, and every worker reads it at its start.
const SEGMENT_BYTES: &str = "16777216";
/// The format of a record without [`FORMAT_HEADER`]. Each record of a later format names it there.
const FORMAT: &str = "1";

/// The last record of each key, with its offset.
#[derive(Debug, Default)]
pub(crate) struct Rows(BTreeMap<String, (i64, Bytes)>);

impl Rows {
    /// A value that is not a `T` counts as absent: only workers are meant to write these topics.
    pub(crate) fn get<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        serde_json::from_slice(self.bytes(key)?).ok()
    }

    pub(crate) fn bytes(&self, key: &str) -> Option<&Bytes> {
        self.0.get(key).map(|(_, value)| value)
    }

    /// It grows with each write of the key, and is the same on all workers.
    pub(crate) fn version(&self, key: &str) -> Option<i64> {
        self.0.get(key).map(|(offset, _)| *offset)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    fn apply(&mut self, key: String, value: Option<&[u8]>, offset: i64) {
        match value {
            Some(value) => self.0.insert(key, (offset, Bytes::copy_from_slice(value))),
            None => self.0.remove(&key),
        };
    }
}

/// Asks the follower to tell when it has reached an offset.
type Wait = (i64, oneshot::Sender<()>);

#[derive(Debug)]
pub(crate) struct Table {
    rows: watch::Sender<Rows>,
    topic: Option<Topic>,
}

#[derive(Debug)]
struct Topic {
    client: Client,
    name: String,
    /// The follower ends when this is dropped.
    waits: mpsc::UnboundedSender<Wait>,
    /// Why the follower has ended, if it has found a newer format.
    refusal: watch::Receiver<Option<Error>>,
}

impl Table {
    pub(crate) fn in_memory() -> Self {
        Self { rows: watch::Sender::default(), topic: None }
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        self.topic.is_none()
    }

    /// Creates the topic if it is missing, and starts to follow it.
    pub(crate) async fn open(client: &Client, name: String) -> Result<Self> {
        let new = NewTopic::new(&name).partitions(1).config("cleanup.policy", "compact");
        super::ensure_topic(client, &name, new.config("segment.bytes", SEGMENT_BYTES)).await?;
        let config = client.admin().topic_config(&name).await.map_err(cluster_error)?;
        if config.get("cleanup.policy").and_then(|entry| entry.value.as_deref()) != Some("compact") {
            return Err(Error::fatal(format!("retention would delete from {name}; set its cleanup.policy to compact")));
        }
        let rows = watch::Sender::default();
        let (waits, requests) = mpsc::unbounded_channel();
        let (refuse, refusal) = watch::channel(None);
        tokio::spawn(follow(client.clone(), name.clone(), rows.clone(), requests, refuse));
        Ok(Self { rows, topic: Some(Topic { client: client.clone(), name, waits, refusal }) })
    }

    /// Do not hold the result over an `await`.
    pub(crate) fn rows(&self) -> watch::Ref<'_, Rows> {
        self.rows.borrow()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Rows> {
        self.rows.subscribe()
    }

    /// Waits until the topic has a record of a newer format. The rows never change afterwards.
    pub(crate) async fn refusal(&self) -> Error {
        if let Some(topic) = &self.topic
            && let Ok(Some(error)) = topic.refusal.clone().wait_for(Option::is_some).await.as_deref()
        {
            return error.clone();
        }
        std::future::pending().await
    }

    /// Waits until the rows include everything that was committed before this call.
    ///
    /// It reads to the high watermark. The last stable offset can lie before a committed record, behind the open
    /// transaction of another connector.
    pub(crate) async fn catch_up(&self) -> Result<()> {
        let Some(topic) = &self.topic else { return Ok(()) };
        let offsets = topic.client.admin().offsets(&topic.name).await.map_err(cluster_error)?;
        topic.reach(offsets.get(&0).map_or(0, |offsets| offsets.end)).await
    }

    /// Writes records in order, and waits until the rows include them. `None` deletes a key.
    pub(crate) async fn write(&self, records: Vec<(String, Option<Vec<u8>>)>) -> Result<()> {
        let Some(topic) = &self.topic else {
            self.rows.send_modify(|rows| {
                for (key, value) in records {
                    let version = rows.version(&key).map_or(0, |version| version + 1);
                    rows.apply(key, value.as_deref(), version);
                }
            });
            return Ok(());
        };
        let records = records.into_iter().map(|(key, value)| NewRecord::new(value).key(key).partition(0));
        let sent = timeout(TIMEOUT, topic.client.send_all(&topic.name, records.collect::<Vec<_>>())).await;
        sent.map_err(|_| Error::retriable(format!("writing to {} timed out, and may yet succeed", topic.name)))?
            .map_err(cluster_error)?;
        self.catch_up().await
    }
}

/// A record for [`Table::write`].
pub(crate) fn row(key: String, value: &impl Serialize) -> (String, Option<Vec<u8>>) {
    (key, Some(serde_json::to_vec(value).expect("the worker's rows always serialize as JSON")))
}

impl Topic {
    async fn reach(&self, offset: i64) -> Result<()> {
        let (sender, reached) = oneshot::channel();
        self.waits.send((offset, sender)).ok();
        match timeout(TIMEOUT, reached).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(self.refusal.borrow().clone().unwrap_or_else(|| {
                Error::retriable(format!("{} could not be read to its end; check the cluster", self.name))
            })),
        }
    }
}

async fn follow(
    client: Client,
    topic: String,
    rows: watch::Sender<Rows>,
    mut requests: mpsc::UnboundedReceiver<Wait>,
    refuse: watch::Sender<Option<Error>>,
) {
    let mut waits = Vec::<Wait>::new();
    let mut start = Start::Earliest;
    loop {
        let following = async {
            let mut records =
                client.subscribe(&topic).partitions([0]).start(start).reset(OffsetReset::Earliest).await?;
            loop {
                waits.retain(|(_, sender)| !sender.is_closed());
                let end = waits.iter().map(|(offset, _)| *offset).min().unwrap_or(i64::MAX);
                let ends = [(topic.as_str(), 0, end)];
                tokio::select! {
                    request = requests.recv() => match request {
                        Some(wait) => waits.push(wait),
                        None => return Ok(()),
                    },
                    record = records.next_until(&ends) => match record? {
                        Some(record) if record.header(FORMAT_HEADER).is_some_and(|format| format != FORMAT) => {
                            refuse.send_replace(Some(Error::fatal(format!(
                                "offset {} of {topic} has a newer format than this build knows; upgrade this worker",
                                record.offset
                            ))));
                            return Ok(());
                        }
                        Some(record) => {
                            let key = String::from_utf8_lossy(record.key.as_deref().unwrap_or_default()).into_owned();
                            rows.send_modify(|rows| rows.apply(key, record.value.as_deref(), record.offset));
                            start = Start::Offset(record.offset + 1);
                        }
                        None => waits.extract_if(.., |(offset, _)| *offset <= end).for_each(|(_, it)| _ = it.send(())),
                    },
                }
            }
        };
        match following.await {
            Ok(()) | Err(kauri_client::Error::Closed) => return,
            Err(error) => tracing::warn!(topic, %error, "cannot read a topic of the workers"),
        }
        sleep(Duration::from_secs(1)).await;
    }
}

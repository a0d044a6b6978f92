//! The task of a source.
//!
//! Invariant: records and the position after them commit in one transaction, and a task reads the position only after
//! it has fenced its predecessor. So each record arrives once, however many copies of the task run.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kauri_client::{NewRecord, NewTopic, Transaction};
use tokio::time::{Instant, timeout_at};

use super::{Task, cluster_error, ensure_topic};
use crate::{Error, Record, Result, Source, config::Checked, data::Budget};

pub(crate) async fn run<S: Source>(task: &Task, config: &mut Checked) -> Result<()> {
    let (worker, name) = (&task.worker, task.id.connector.as_str());
    let start = async {
        let transactions = worker.fence(name).await?;
        let stored = worker.position(name).await?;
        // Offsets are deleted after a stop, under a fence. A task that has missed the stop must not write new ones.
        if !worker.is_current(task).await? {
            std::future::pending::<()>().await;
        }
        let position = stored.as_deref().map(serde_json::from_slice).transpose().map_err(|error| {
            Error::fatal(format!("the stored position is not one of this class ({error}); delete the offsets"))
        })?;
        Ok::<_, Error>((transactions, stored, S::open(&config.settings, position).await?))
    };
    let (mut transactions, mut stored, mut source) = tokio::select! {
        started = start => started?,
        () = task.stopping() => return Ok(()),
    };
    task.opened();

    let linger = Duration::from_millis(config.settings.integer("linger.ms"));
    let mut output = Output { task, config, topics: BTreeSet::new() };
    loop {
        let (mut records, mut position) = tokio::select! {
            biased;
            () = task.stopping() => return Ok(()),
            read = source.read() => read?,
        };
        if records.is_empty() && stored.as_deref() == Some(&to_json(&position)?) {
            tokio::task::yield_now().await;
            continue;
        }
        let mut transaction = transactions.begin().await.map_err(cluster_error)?;
        let (deadline, mut count, mut failure) = (Instant::now() + linger, 0, None);
        while !records.is_empty() {
            count += output.send(&mut transaction, std::mem::take(&mut records)).await?;
            // A timeout alone would never end the transaction of a source that is always ready.
            if Instant::now() < deadline {
                match timeout_at(deadline, source.read()).await {
                    Ok(Ok(read)) => (records, position) = read,
                    Ok(Err(error)) => failure = Some(error),
                    Err(_) => {}
                }
            }
        }
        let json = to_json(&position)?;
        let record = NewRecord::new(&json).key(name).partition(0);
        transaction.send(&worker.topic("offsets"), record).await.map_err(cluster_error)?;
        transaction.commit().await.map_err(cluster_error)?;
        task.committed(count);
        failure.map_or(Ok(()), Err)?;
        source.confirm(&position).await?;
        stored = Some(json.into());
    }
}

fn to_json(position: &impl serde::Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(position).map_err(|error| Error::fatal(format!("the position is not JSON: {error}")))
}

/// The way of a source's records into their topics.
struct Output<'a> {
    task: &'a Task,
    config: &'a mut Checked,
    /// The topics that are known to exist.
    topics: BTreeSet<Arc<str>>,
}

impl Output<'_> {
    /// Waits while the send buffer is full, and returns how many records the transforms have left.
    async fn send(&mut self, transaction: &mut Transaction<'_>, records: Vec<Record>) -> Result<usize> {
        let Checked { settings, keys, values, transforms, .. } = &mut *self.config;
        let mut count = 0;
        for record in records {
            let Some(record) = transforms.apply(record, None, &mut Budget::default()).map_err(Error::fatal)? else {
                continue;
            };
            let Record { topic, key, value, timestamp, headers, .. } = record;
            if !self.topics.contains(&topic) {
                let mut new = NewTopic::new(&topic);
                if settings.optional("topic.creation.default.partitions").is_some() {
                    new = new.partitions(settings.integer("topic.creation.default.partitions"));
                }
                ensure_topic(self.task.worker.client(), &topic, new).await?;
                self.task.uses_topic(&topic);
                self.topics.insert(Arc::clone(&topic));
            }
            let key = keys.encode(key).map_err(|why| Error::setting("key.converter", why))?;
            let value = values.encode(value).map_err(|why| Error::setting("value.converter", why))?;
            let mut new = NewRecord::new(value).key(key);
            if let Some(timestamp) = timestamp {
                new = new.timestamp(timestamp);
            }
            for (name, value) in &headers {
                new = new.header(name, value.as_ref());
            }
            transaction.send(&topic, new).await.map_err(cluster_error)?;
            count += 1;
        }
        Ok(count)
    }
}

//! The task of a source.
//!
//! Invariant: records and the position after them commit in one transaction, and a task reads the position only after
//! it has fenced its predecessor. So each record arrives once, however many copies of the task run.

use std::time::Duration;

use bytes::Bytes;
use kauri_client::{NewRecord, Transaction, Transactions};
use tokio::time::{Instant, timeout_at};

use super::{
    Task, cluster_error,
    output::{Output, Refusal},
    suspicions,
    task::printable,
};
use crate::{Error, HeldTable, Record, Result, Settings, Source, config::Checked};

const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between attempts to send the refused record of a held table.
const RELEASE_INTERVAL: Duration = Duration::from_secs(5);

/// A source that was opened at the committed position.
struct Running<'a, S> {
    task: &'a Task,
    settings: Settings,
    source: S,
    transactions: Transactions,
    /// The committed position, as JSON.
    stored: Option<Bytes>,
    held: Vec<HeldTable>,
    output: Output<'a>,
}

pub(crate) async fn run<S: Source>(task: &Task, config: &mut Checked) -> Result<()> {
    loop {
        let running = tokio::select! {
            biased;
            () = task.stopping() => return Ok(()),
            started = Running::<S>::start(task, config) => started?,
        };
        running.run().await?;
    }
}

impl<'a, S: Source> Running<'a, S> {
    async fn start(task: &'a Task, config: &'a mut Checked) -> Result<Self> {
        let worker = &task.worker;
        let name = task.id.connector.as_str();
        let transactions = worker.fence(name).await?;
        let stored = worker.position(name).await?;
        // Offsets are deleted after a stop, under a fence. A task that has missed the stop must not write new ones.
        if !worker.is_current(task).await? {
            std::future::pending::<()>().await;
        }
        let position = from_json::<S>(stored.as_ref())?;
        let origins = position.as_ref().map(S::table_topics);
        let held = position.as_ref().map(S::held).unwrap_or_default();
        let settings = config.settings.clone();
        let source = S::open(&settings, position).await?;
        task.opened();
        let output = Output::new(task, config, origins).await?;
        Ok(Self { task, settings, source, transactions, stored, held, output })
    }

    /// Returns when the task stops, or when the source must be opened again because a table is held or released.
    async fn run(mut self) -> Result<()> {
        let mut report_at = Instant::now();
        let mut release_at = Instant::now();
        loop {
            if report_at <= Instant::now() {
                self.report().await;
                report_at = Instant::now() + HEALTH_INTERVAL;
            }
            if !self.held.is_empty() && release_at <= Instant::now() && self.source.health().lag.is_some() {
                if self.release().await? {
                    return Ok(());
                }
                release_at = Instant::now() + RELEASE_INTERVAL;
            }
            let (records, position) = tokio::select! {
                biased;
                () = self.task.stopping() => return Ok(()),
                read = timeout_at(report_at, self.source.read()) => match read {
                    Ok(read) => read?,
                    Err(_) => continue,
                },
            };
            if records.is_empty() && self.stored.as_deref() == Some(&to_json(&position)?) {
                tokio::task::yield_now().await;
                continue;
            }
            match self.transact(records, position).await {
                Ok(None) => {}
                Ok(Some(refusal)) => return self.hold(refusal).await,
                // The next attempt begins at the committed position, and holds the table of that topic.
                Err(error) if !error.is_retriable() && self.output.has_lost_right().await => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    async fn report(&mut self) {
        let mut health = self.source.health();
        health.failures.extend(self.held.iter().map(|table| table.failure.clone()));
        self.output.add_health(&mut health).await;
        if !health.suspicions.is_empty() {
            for (topic, verdicts) in suspicions::verdicts(self.task) {
                for (id, verdict) in verdicts {
                    self.source.judge(&topic, id, verdict);
                    self.output.judge(&topic, id, verdict);
                }
            }
        }
        self.task.set_health(&self.settings, health);
    }

    /// Commits these records, and those that follow within `linger.ms`. If one is refused, it aborts them all.
    async fn transact(&mut self, mut records: Vec<Record>, mut position: S::Position) -> Result<Option<Refusal>> {
        let Self { task, source, output, .. } = self;
        let mut transaction = self.transactions.begin().await.map_err(cluster_error)?;
        let deadline = Instant::now() + Duration::from_millis(self.settings.integer("linger.ms"));
        let mut count = 0;
        let mut failure = None;
        output.follow::<S>(&mut transaction, &position).await?;
        while !records.is_empty() {
            match output.send(&mut transaction, std::mem::take(&mut records)).await? {
                Ok(sent) => count += sent,
                Err(refusal) => return transaction.abort().await.map(|()| Some(refusal)).map_err(cluster_error),
            }
            // A timeout alone would never end the transaction of a source that is always ready.
            if Instant::now() < deadline {
                match timeout_at(deadline, source.read()).await {
                    Ok(Ok(read)) => {
                        (records, position) = read;
                        output.follow::<S>(&mut transaction, &position).await?;
                    }
                    Ok(Err(error)) => failure = Some(error),
                    Err(_) => {}
                }
            }
        }
        let json = to_json(&position)?;
        commit(task, transaction, &json).await?;
        task.committed(count);
        failure.map_or(Ok(()), Err)?;
        source.confirm(&position).await?;
        self.held = S::held(&position);
        self.stored = Some(json.into());
        Ok(None)
    }

    /// Lets the table of a refused record wait at the committed position.
    async fn hold(&mut self, Refusal { topic, reason, record }: Refusal) -> Result<()> {
        let mut position = from_json::<S>(self.stored.as_ref())?;
        let reason = printable(&self.settings, &reason);
        if !position.as_mut().is_some_and(|position| S::hold(position, &topic, &reason)) {
            return Err(Error::fatal(reason));
        }
        let Some(record) = record else {
            // The next attempt keeps the record.
            self.task.holds.watch(&topic);
            return Ok(());
        };
        self.task.holds.keep(record);
        self.task.count(|counters| counters.errors += 1);
        self.store(&to_json(&position)?).await
    }

    /// Releases the held tables that may be able to go on. Returns whether there are any.
    async fn release(&mut self) -> Result<bool> {
        let Some(mut position) = from_json::<S>(self.stored.as_ref())? else { return Ok(false) };
        let mut is_changed = false;
        for HeldTable { topic, .. } in &self.held {
            if let Some(record) = self.task.holds.record(topic)
                && !self.output.would_take(record).await
            {
                continue;
            }
            self.task.holds.watch(topic);
            S::release(&mut position, topic);
            is_changed = true;
        }
        if is_changed {
            self.store(&to_json(&position)?).await?;
        }
        Ok(is_changed)
    }

    async fn store(&mut self, position: &[u8]) -> Result<()> {
        let transaction = self.transactions.begin().await.map_err(cluster_error)?;
        commit(self.task, transaction, position).await
    }
}

async fn commit(task: &Task, mut transaction: Transaction<'_>, position: &[u8]) -> Result<()> {
    let record = NewRecord::new(position).key(&task.id.connector).partition(0);
    transaction.send(&task.worker.topic("offsets"), record).await.map_err(cluster_error)?;
    transaction.commit().await.map_err(cluster_error)
}

fn from_json<S: Source>(stored: Option<&Bytes>) -> Result<Option<S::Position>> {
    let foreign =
        |error| Error::fatal(format!("the stored position is not one of this class ({error}); delete the offsets"));
    stored.map(|json| serde_json::from_slice(json)).transpose().map_err(foreign)
}

fn to_json(position: &impl serde::Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(position).map_err(|error| Error::fatal(format!("the position is not JSON: {error}")))
}

//! Sends the outputs of a worker's tasks in its open transaction, and runs their calls.
//!
//! Invariant: the records of one topic keep their order, and [`Outbox::drain`] precedes each commit. So no watermark or
//! offset commits ahead of an unfinished call.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, TryFutureExt, future::BoxFuture, stream::FuturesOrdered};
use kauri_client::{NewRecord, Transaction, error::TransactionError};

use crate::{
    Error, Result,
    record::Raw,
    task::{Output, POSITION_HEADER, Task},
    topology::Graph,
};

pub(super) struct Outbox {
    graph: Arc<Graph>,
    calls: FuturesOrdered<BoxFuture<'static, Result<Output>>>,
    /// The records of the open transaction, and whether a call has made one.
    sent: usize,
    has_called: bool,
    /// That of the transaction.
    timeout: Duration,
}

impl Outbox {
    pub(super) fn new(graph: &Arc<Graph>, timeout: Duration) -> Self {
        Self { graph: Arc::clone(graph), calls: FuturesOrdered::new(), sent: 0, has_called: false, timeout }
    }

    /// Whether so few steps have done so much that only a longer transaction can hold them.
    pub(super) fn is_large_for(&self, steps: usize) -> bool {
        self.sent >= 1000 * steps.max(1) || self.has_called && steps <= 1
    }

    pub(super) async fn send_outputs(&mut self, task: &mut Task, transaction: &mut Transaction<'_>) -> Result<()> {
        for mut output in task.outputs() {
            let Some(call) = output.call.take() else {
                self.send_output(output, transaction).await?;
                continue;
            };
            let filled = move |value| Output { record: Raw { value, ..output.record }, ..output };
            self.calls.push_back(call.map_ok(filled).boxed());
            self.has_called = true;
            if self.calls.len() >= self.graph.calls_max {
                self.send_first_result(transaction).await?;
            }
        }
        Ok(())
    }

    /// Runs the calls until the first has ended. `None` if there is none. Cancel safe.
    pub(super) async fn next_result(&mut self) -> Option<Result<Output>> {
        self.calls.next().await
    }

    pub(super) async fn drain(&mut self, transaction: &mut Transaction<'_>) -> Result<()> {
        while !self.calls.is_empty() {
            self.send_first_result(transaction).await?;
        }
        Ok(())
    }

    /// A call that outlasts the transaction is dropped, so that the worker notices one that hangs.
    async fn send_first_result(&mut self, transaction: &mut Transaction<'_>) -> Result<()> {
        let first = tokio::time::timeout(self.timeout, self.calls.next()).await;
        let first = first.map_err(|_| kauri_client::Error::Transaction(TransactionError::TimedOut))?;
        self.send_output(first.expect("there are calls")?, transaction).await
    }

    pub(super) async fn send_output(&mut self, output: Output, transaction: &mut Transaction<'_>) -> Result<()> {
        let Output { sink, record: Raw { key, value, timestamp, headers }, route, .. } = output;
        let record = NewRecord::new(value).key(key);
        let record = if timestamp < 0 { record } else { record.timestamp(timestamp) };
        let mut record = headers.iter().fold(record, |record, (name, value)| record.header(name, value.as_ref()));
        if let Some((partition, position)) = route {
            record = record.partition(partition).header(POSITION_HEADER, position);
        }
        self.sent += 1;
        send(transaction, &self.graph.sinks[sink.0], record).await
    }

    /// Sends the task's writes to its changelogs.
    pub(super) async fn send_state(
        &mut self,
        task: &mut Task,
        partition: i32,
        transaction: &mut Transaction<'_>,
    ) -> Result<()> {
        let stores = Vec::from_iter(task.stores());
        for (changelog, overlay) in stores {
            self.sent += overlay.writes().len();
            for (key, value) in overlay.writes() {
                send(transaction, changelog, NewRecord::new(value).key(key).partition(partition)).await?;
            }
        }
        Ok(())
    }
}

async fn send(transaction: &mut Transaction<'_>, topic: &str, record: NewRecord<'_>) -> Result<()> {
    transaction.send(topic, record).await.map_err(|error| match error {
        kauri_client::Error::Send(_) => {
            Error::Function(format!("its output or state cannot be written to topic {topic}: {error}"))
        }
        error => error.into(),
    })
}

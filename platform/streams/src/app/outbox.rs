//! Sends the outputs of a worker's tasks in its open transaction, and runs their calls.
//!
//! A transaction's timeout begins with its first record. So a topology with calls holds all outputs back until the calls
//! have ended, and none is repeated for being slow. Invariant: records keep their order, and [`Outbox::drain`] precedes
//! each commit. So no watermark or offset commits ahead of an unfinished call.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, TryFutureExt, future::BoxFuture, stream::FuturesUnordered};
use kauri_client::{Bytes, NewRecord, Transaction};
use tokio::time::{Instant, timeout_at};

use crate::{
    Error, Result,
    record::Raw,
    report,
    task::{Call, Output, Task},
    topology::Graph,
};

/// A transaction commits early when the outputs that it holds back take this much memory.
const HELD_BYTES_MAX: usize = 16 << 20;
/// The user is told when no call has ended for this long.
const CALL_WARNING: Duration = Duration::from_secs(60);
/// After this long, the oldest call has failed.
const CALL_MAX: Duration = Duration::from_secs(900);
/// A transaction ends with its slowest call while the others idle. So on a backlog it takes several rounds of calls.
const CALL_ROUNDS: usize = 2;
/// From this many records for each step on, a longer timeout helps where fewer steps do not.
const LARGE_STEP_RECORDS: usize = 1000;

/// That of one transaction.
pub(super) struct Outbox {
    graph: Arc<Graph>,
    held: Vec<Output>,
    held_bytes: usize,
    calls: FuturesUnordered<BoxFuture<'static, Result<Ended>>>,
    /// For each running call, the error to report if it never returns. The key is the index of its output.
    unfinished: BTreeMap<usize, Error>,
    calls_begun: usize,
    /// As many calls have run at once as may.
    was_saturated: bool,
    /// When a call has last begun or ended.
    called_at: Instant,
    has_warned: bool,
    /// The number of records in the transaction.
    sent: usize,
}

struct Ended {
    /// An index into [`Outbox::held`].
    output: usize,
    value: Option<Bytes>,
}

impl Outbox {
    pub(super) fn new(graph: &Arc<Graph>) -> Self {
        Self {
            graph: Arc::clone(graph),
            held: Vec::new(),
            held_bytes: 0,
            calls: FuturesUnordered::new(),
            unfinished: BTreeMap::new(),
            calls_begun: 0,
            was_saturated: false,
            called_at: Instant::now(),
            has_warned: false,
            sent: 0,
        }
    }

    /// Whether so few steps have done so much that only a longer transaction can hold them.
    pub(super) fn is_large_for(&self, steps: usize) -> bool {
        self.sent >= LARGE_STEP_RECORDS * steps.max(1)
    }

    pub(super) fn is_full(&self) -> bool {
        self.held_bytes >= HELD_BYTES_MAX
    }

    pub(super) fn has_calls(&self) -> bool {
        !self.calls.is_empty()
    }

    /// Whether a further call would have to wait for another to end.
    pub(super) fn is_saturated(&self) -> bool {
        self.has_calls() && self.calls.len() >= self.graph.calls_max
    }

    /// Whether a transaction that is due should take further calls, because it waits for some anyway.
    pub(super) fn wants_calls(&self) -> bool {
        self.was_saturated && self.has_calls() && self.calls_begun < CALL_ROUNDS * self.graph.calls_max
    }

    /// Takes the outputs of the task's last step.
    pub(super) async fn add_outputs(&mut self, task: &mut Task, transaction: &mut Transaction<'_>) -> Result<()> {
        if self.graph.calls_max == 0 {
            for output in task.outputs() {
                self.send_output(output, transaction).await?;
            }
            return Ok(());
        }
        for mut output in Vec::from_iter(task.outputs()) {
            if let Some(call) = output.call.take() {
                self.begin_call(call, task);
            }
            self.held_bytes += output.record.bytes();
            self.held.push(output);
        }
        Ok(())
    }

    /// Runs the calls until one has ended. There must be one. Cancel safe.
    pub(super) async fn run_calls(&mut self) -> Result<()> {
        loop {
            let limit = if self.has_warned { CALL_MAX } else { CALL_WARNING };
            match timeout_at(self.called_at + limit, self.calls.next()).await {
                Ok(ended) => {
                    self.end_call(ended.expect("the caller has seen a call")?);
                    return Ok(());
                }
                Err(_) if self.has_warned => {
                    return Err(self.unfinished.values().next().expect("each call has its error").clone());
                }
                Err(_) => {
                    let details =
                        format!("none has ended for {CALL_WARNING:?}, and the instance fails after {CALL_MAX:?}");
                    report::warn(
                        &self.graph.app,
                        "a worker commits nothing while it waits for calls of map_async",
                        &details,
                    );
                    self.has_warned = true;
                }
            }
        }
    }

    /// Waits for all calls, and sends what was held back.
    pub(super) async fn drain(&mut self, transaction: &mut Transaction<'_>) -> Result<()> {
        while self.has_calls() {
            self.run_calls().await?;
        }
        for output in std::mem::take(&mut self.held) {
            self.send_output(output, transaction).await?;
        }
        Ok(())
    }

    /// The call gives the value of the next output that is held.
    fn begin_call(&mut self, call: Call, task: &Task) {
        let output = self.held.len();
        self.calls.push(call.map_ok(move |value| Ended { output, value }).boxed());
        self.unfinished.insert(output, task.failure(format!("its call has not ended in {CALL_MAX:?}")));
        self.calls_begun += 1;
        self.called_at = Instant::now();
        self.was_saturated |= self.is_saturated();
    }

    fn end_call(&mut self, Ended { output, value }: Ended) {
        self.held_bytes += value.as_ref().map_or(0, Bytes::len);
        self.held[output].record.value = value;
        self.unfinished.remove(&output);
        self.called_at = Instant::now();
    }

    async fn send_output(&mut self, output: Output, transaction: &mut Transaction<'_>) -> Result<()> {
        let Output { sink, record: Raw { key, value, timestamp, headers }, route, .. } = output;
        let mut record = NewRecord::new(value).key(key);
        if timestamp >= 0 {
            record = record.timestamp(timestamp);
        }
        if let Some(partition) = route.partition() {
            record = record.partition(partition);
        }
        for (name, value) in &headers {
            record = record.header(name, value.as_ref());
        }
        if let Some((name, value)) = route.header() {
            record = record.header(name, value);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Topic, Topology};

    #[tokio::test(start_paused = true)]
    async fn a_call_that_hangs_fails_after_fifteen_minutes() {
        let topic = Topic::<String, String>::new;
        let graph = Topology::build("app", |t| t.stream(topic("in")).to(topic("out"))).unwrap();
        let mut outbox = Outbox::new(&Arc::new(graph));
        outbox.calls.push(std::future::pending().boxed());
        outbox.unfinished.insert(0, Error::Upgrade("the call's own error".to_owned()));
        let began = Instant::now();
        let error = outbox.run_calls().await.unwrap_err();
        assert!(error.to_string().contains("the call's own error"), "{error}");
        assert_eq!(began.elapsed().as_secs(), 15 * 60);
    }
}

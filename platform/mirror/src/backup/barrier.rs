//! Takes consistent cuts of a Kauri cluster, and keeps their holds. docs/design/backups.md has the protocol.
//!
//! Invariant: a node is resumed only if its response to the pause arrived before any node was resumed. So at one
//! instant all nodes that report were paused. Timeouts only decide which nodes take part.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    pin::pin,
    time::Duration,
};

use futures_util::future::{Either, join_all, select};
use kauri_client::{Admin, ErrorKind, sans_io::RawAdmin};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        CutRequest, CutResponse,
        cut::{CutReport, OPEN, PAUSE, PAUSE_MS_MAX, RELEASE, RENEW, REPORT, RESUME, UNKNOWN_CUT},
    },
    wire::Uuid,
};

use super::{Error, Result, cut::Cut};
use crate::{Pattern, error::reason, link::RETRY_PAUSE};

/// How long a node may take to respond to the pause. The other half is for resuming those that did.
const PAUSE_WAIT: Duration = Duration::from_millis(PAUSE_MS_MAX.unsigned_abs() as u64 / 2);
/// A node that takes longer for a step, or for the next part of its report, is left out.
const STEP_WAIT: Duration = Duration::from_secs(2);
const REPORT_WAIT: Duration = Duration::from_secs(8);
const REPORT_POLL: Duration = Duration::from_millis(10);
const RENEW_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Barrier<'a> {
    admin: &'a Admin,
    /// The id of the latest cut.
    cut: Cell<i64>,
    /// The nodes that may have holds of that cut.
    nodes: RefCell<Vec<i32>>,
    /// The logs whose holds are not needed any more.
    copied: RefCell<Vec<i64>>,
}

enum Failure {
    /// Why this login gets no cut from this cluster.
    Impossible(&'static str),
    Busy,
    Late,
    Other(String),
}

impl<'a> Barrier<'a> {
    /// The ids of the cuts derive from `seed`, which must be random.
    pub(super) fn new(admin: &'a Admin, seed: u64) -> Self {
        let (nodes, copied) = Default::default();
        Self { admin, cut: Cell::new(seed.cast_signed()), nodes, copied }
    }

    /// A cut of the topics that match, or why this cluster gives none. It replaces the previous cut.
    ///
    /// # Errors
    /// [`Error::NotBackedUp`] if no attempt succeeds within `timeout`.
    pub(super) async fn take(&self, pattern: &Pattern, timeout: Duration) -> Result<Result<Cut, &'static str>> {
        let topics = self.admin.describe_all_topics_on(None).await.map_err(crate::Error::source("listing topics"))?;
        let others = topics.into_iter().filter(|(name, _)| !pattern.matches(name));
        let skipped: Vec<Uuid> = others.filter_map(|(_, topic)| Some(topic.ok()?.id)).collect();
        let mut problem = "the nodes are busy with other backups; try again later".to_owned();
        let (deadline, mut backoff) = (self.admin.now().monotonic + timeout, RETRY_PAUSE);
        loop {
            self.release().await;
            // Knuth's generator for MMIX.
            self.cut
                .set(self.cut.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
            self.find_nodes().await?;
            match self.attempt(pattern, &skipped).await {
                Ok(cut) => return Ok(Ok(cut)),
                Err(Failure::Impossible(why)) => return Ok(Err(why)),
                Err(Failure::Other(last)) => problem = last,
                Err(Failure::Busy | Failure::Late) => {}
            }
            self.release().await;
            if self.admin.now().monotonic >= deadline {
                return Err(Error::NotBackedUp(vec![problem]));
            }
            // At random, so that two backups do not keep reserving half of the nodes each.
            self.admin.sleep(backoff + backoff * u32::from(self.cut.get().to_be_bytes()[0]) / 256).await;
            backoff = (backoff * 2).min(STEP_WAIT);
        }
    }

    async fn attempt(&self, pattern: &Pattern, skipped: &[Uuid]) -> Result<Cut, Failure> {
        // This step also connects and logs in, which would make the pause long.
        let opened = self.broadcast(CutRequest { skipped: skipped.to_vec(), ..self.step(OPEN) }).await;
        let mut problems = Vec::new();
        let opened = succeeded(opened, &mut problems)?;
        let pause = CutRequest { pause_ms: PAUSE_MS_MAX, ..self.step(PAUSE) };
        let pauses = opened.iter().map(|(node, _)| self.send(*node, pause.clone(), PAUSE_WAIT));
        let paused = succeeded(join_all(pauses).await, &mut problems)?;
        let resume = |response: &CutResponse| CutRequest { token: response.token, ..self.step(RESUME) };
        let resumes = paused.iter().map(|(node, response)| self.send(*node, resume(response), STEP_WAIT));
        let resumed = succeeded(join_all(resumes).await, &mut problems)?;
        let reports = join_all(resumed.iter().map(|(node, _)| async { (*node, self.report_of(*node).await) })).await;
        let reports: Vec<_> = succeeded(reports, &mut problems)?.into_iter().flat_map(|(_, pages)| pages).collect();
        Cut::of(self.cut.get(), &reports, pattern).map_err(|missing| {
            problems.insert(0, missing);
            Failure::Other(problems.join("; "))
        })
    }

    /// All parts of a node's report. Some of them would be of no use, because a log's rows may be in any part.
    async fn report_of(&self, node: i32) -> Result<Vec<CutReport>, Failure> {
        let (mut pages, mut deadline) = (Vec::new(), self.admin.now().monotonic + REPORT_WAIT);
        while self.admin.now().monotonic < deadline {
            let CutResponse { report, is_complete, .. } = self.send(node, self.step(REPORT), REPORT_WAIT).await.1?;
            if report != CutReport::default() {
                deadline = self.admin.now().monotonic + REPORT_WAIT;
                pages.push(report);
            }
            if is_complete {
                return Ok(pages);
            }
            self.admin.sleep(REPORT_POLL).await;
        }
        Err(Failure::Late)
    }

    /// Keeps the holds of the latest cut for as long as it is polled.
    pub(super) async fn renew(&self) -> Infallible {
        loop {
            self.admin.sleep(RENEW_INTERVAL).await;
            // A new node may have become a leader. If this fails, the known nodes are still worth renewing.
            drop(self.within(STEP_WAIT, self.find_nodes()).await);
            self.broadcast(CutRequest { copied: self.copied.take(), ..self.step(RENEW) }).await;
        }
    }

    pub(super) fn mark_copied(&self, log: i64) {
        self.copied.borrow_mut().push(log);
    }

    /// Ends the latest cut. On a node that misses this, the holds expire.
    pub(super) async fn release(&self) {
        self.broadcast(self.step(RELEASE)).await;
        self.nodes.take();
        self.copied.take();
    }

    async fn find_nodes(&self) -> Result<()> {
        let cluster = self.admin.describe_cluster().await.map_err(crate::Error::source("describing the cluster"))?;
        self.nodes.replace(cluster.nodes.into_keys().collect());
        Ok(())
    }

    fn step(&self, step: i8) -> CutRequest {
        CutRequest { cut: self.cut.get(), step, ..Default::default() }
    }

    async fn broadcast(&self, request: CutRequest) -> Vec<(i32, Result<CutResponse, Failure>)> {
        let nodes = self.nodes.borrow().clone();
        join_all(nodes.into_iter().map(|node| self.send(node, request.clone(), STEP_WAIT))).await
    }

    async fn send(&self, node: i32, request: CutRequest, limit: Duration) -> (i32, Result<CutResponse, Failure>) {
        let result = match self.within(limit, self.admin.request_once(node, request)).await {
            None => Err(Failure::Late),
            Some(Err(error)) if error.kind() == ErrorKind::Unsupported => {
                Err(Failure::Impossible("Apache Kafka cannot give one"))
            }
            Some(Err(error)) => Err(Failure::Other(reason(&error))),
            Some(Ok(response)) => match response.error_code {
                ErrorCode::None => Ok(response),
                ErrorCode::ClusterAuthorizationFailed => {
                    Err(Failure::Impossible("its login lacks Alter on the cluster"))
                }
                ErrorCode::ThrottlingQuotaExceeded => Err(Failure::Busy),
                UNKNOWN_CUT => Err(Failure::Late),
                error => Err(Failure::Other(format!("node {node}: {error}"))),
            },
        };
        (node, result)
    }

    async fn within<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        match select(pin!(work), pin!(self.admin.sleep(limit))).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }
}

/// The nodes that took a step. The others matter only if they lead a log, so they become `problems` for that case.
fn succeeded<T>(results: Vec<(i32, Result<T, Failure>)>, problems: &mut Vec<String>) -> Result<Vec<(i32, T)>, Failure> {
    let mut nodes = Vec::new();
    for (node, result) in results {
        match result {
            Ok(response) => nodes.push((node, response)),
            Err(Failure::Late) => problems.push(format!("node {node} did not respond in time")),
            Err(Failure::Other(problem)) => problems.push(problem),
            Err(failure @ (Failure::Impossible(_) | Failure::Busy)) => return Err(failure),
        }
    }
    Ok(nodes)
}

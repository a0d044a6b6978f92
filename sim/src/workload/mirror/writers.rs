//! The applications of the source: four producers, and an operator who trims, grows and configures the topics and
//! commits the offsets of a group.
//!
//! The producers send raw requests, so that the ledger knows every batch and its offset. At a cut-over they move to the
//! mirror with their producer ids, and start their sequences again as the producers of another cluster would.

use std::collections::BTreeMap;

use kauri_client::{NewTopic, sans_io::RawAdmin};
use kauri_protocol::{
    ErrorCode, Str,
    messages::{
        DescribeMirrorsRequest, EndTxnRequest, FindCoordinatorRequest, InitProducerIdRequest, ProduceRequest,
        alter_mirror::PROMOTED,
    },
    records::Producer,
};

use super::{
    Attempt, DAY, MIRROR, Program, RETRY,
    ledger::{Log, Outcome, WriteId},
    link::{Link, succeeded},
};
use crate::{time::Span, workload::raw::requests};

/// How long a batch that may be stored is sent again. A producer expires much later.
const RETRIES_END: Span = Span::seconds(10);
/// The configuration that the operator changes.
pub(super) const CHANGED_CONFIG: &str = "segment.ms";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Writer {
    Plain,
    Idempotent,
    Transactional(u8),
}

/// A producer from InitProducerId to its first failure.
struct Session {
    writer: Writer,
    /// The transactional id and its coordinator.
    transactional: Option<(Str, i32)>,
    producer: Producer,
    sequences: BTreeMap<Log, i32>,
}

impl Program {
    /// Writes until the chaos is over and, if there is a cut-over, until the mirror has taken a write.
    pub(super) async fn write(&self, link: &mut Link, writer: Writer) -> Attempt {
        // This also aborts the transaction that an earlier session has left open.
        let mut session = self.start_session(link, writer).await?;
        let mut has_moved = self.common.line.cut_over.is_none();
        while !(self.is_healing() && has_moved) {
            self.sleep_during_chaos(self.random_span(self.common.line.pause)).await;
            let is_moving = self.state().is_moving;
            // The source goes on after a forced promotion, and a plain producer sometimes moves too early.
            let stays = self.common.line.forced && self.one_in(2);
            let moves = is_moving && !stays || !self.common.line.backups && writer == Writer::Plain && self.one_in(30);
            if self.is_healing() && !moves {
                self.runtime.sleep(RETRY).await;
                continue;
            }
            let prefix = if moves { MIRROR } else { "" };
            if session.transactional.is_some() {
                self.transact(link, &mut session, prefix).await?;
            } else {
                let write_id = self.ledger().begin(Outcome::Unknown);
                self.produce(link, &mut session, prefix, write_id).await?;
                self.ledger().decide(write_id, Outcome::Committed);
            }
            has_moved |= moves;
        }
        Ok(())
    }

    async fn start_session(&self, link: &Link, writer: Writer) -> Attempt<Session> {
        let request = InitProducerIdRequest { transaction_timeout_ms: 60_000, ..Default::default() };
        let mut session = Session { writer, transactional: None, producer: Producer::default(), sequences: [].into() };
        let response = match writer {
            Writer::Plain => return Ok(session),
            Writer::Idempotent => {
                link.admin.request(None, InitProducerIdRequest { transactional_id: None, ..request }, Ok).await?
            }
            Writer::Transactional(number) => {
                let id = Str::from(format!("{}-{number}", self.common.name));
                let find =
                    FindCoordinatorRequest { key: Str::default(), key_type: 1, coordinator_keys: vec![id.clone()] };
                let found = link.admin.request(None, find, Ok).await?.coordinators.pop().ok_or("no coordinator")?;
                succeeded(found.error_code)?;
                session.transactional = Some((id.clone(), found.node_id));
                let request = InitProducerIdRequest { transactional_id: Some(id), ..request };
                link.admin.request_once(found.node_id, request).await?
            }
        };
        succeeded(response.error_code)?;
        (session.producer.id, session.producer.epoch) = (response.producer_id, response.producer_epoch);
        Ok(session)
    }

    async fn transact(&self, link: &mut Link, session: &mut Session, prefix: &str) -> Attempt {
        let write_id = self.ledger().begin(Outcome::Uncommitted);
        for _ in 0..=self.below(3) {
            self.produce(link, session, prefix, write_id).await?;
            let mean = if self.one_in(30) { Span::seconds(5) } else { Span::milliseconds(100) };
            self.sleep_during_chaos(self.random_span(mean)).await;
        }
        let committed = self.below(3) > 0;
        let decide = |outcome| self.ledger().decide(write_id, if committed { outcome } else { Outcome::Uncommitted });
        decide(Outcome::Unknown);
        let (transactional_id, node) = session.transactional.clone().expect("the session is transactional");
        let Producer { id: producer_id, epoch: producer_epoch, .. } = session.producer;
        let request = EndTxnRequest { transactional_id, producer_id, producer_epoch, committed };
        let response = link.admin.request_once(node, request).await?;
        succeeded(response.error_code)?;
        decide(Outcome::Committed);
        (session.producer.id, session.producer.epoch) = (response.producer_id, response.producer_epoch);
        session.sequences.clear();
        Ok(())
    }

    /// Sends one batch until it is acknowledged. A plain producer makes one attempt.
    async fn produce(&self, link: &mut Link, session: &mut Session, prefix: &str, write_id: WriteId) -> Attempt {
        // A forced promotion may leave the mirror without the added partition.
        let (topic, partition) = self.any_log();
        let log: Log = (format!("{prefix}{topic}").into(), if prefix.is_empty() { partition } else { 0 });
        let sequence = session.sequences.entry(log.clone()).or_default();
        let base_sequence = if session.writer == Writer::Plain { -1 } else { *sequence };
        let producer = Producer { base_sequence, ..session.producer };
        let (batch, numbers) = self.ledger().batch(&mut self.common.rng.borrow_mut(), &log, write_id, producer);
        *sequence += numbers.len() as i32;
        let transactional_id = session.transactional.as_ref().map(|(id, _)| id.clone());
        let request = ProduceRequest { transactional_id, ..requests::produce(log.0.clone(), log.1, Some(batch)) };
        let mut retries_end = None;
        let base_offset = loop {
            if let Ok((node, _)) = link.leader(&log).await {
                let now = self.state().now;
                if retries_end.is_some_and(|end| end < now) {
                    return Err("a batch timed out".into());
                }
                let topics =
                    link.admin.request_once(node, request.clone()).await.into_iter().flat_map(|it| it.responses);
                let data = topics.flat_map(|it| it.partition_responses).next();
                match data.map_or((ErrorCode::RequestTimedOut, -1), |it| (it.error_code, it.base_offset)) {
                    (ErrorCode::None, base_offset) => break base_offset,
                    (error, _) if session.writer == Writer::Plain => succeeded(error)?,
                    (ErrorCode::PolicyViolation | ErrorCode::NotEnoughReplicas, _) if !prefix.is_empty() => {}
                    (error, _) if error.is_retriable() => retries_end = retries_end.or(Some(now + RETRIES_END)),
                    // Its transaction may have timed out.
                    (error, _) if session.transactional.is_some() => succeeded(error)?,
                    (error, _) => return self.fail(format!("{log:?} refuses an idempotent producer: {error}")),
                }
            } else if session.writer == Writer::Plain {
                return Err(format!("{log:?} has no leader").into());
            }
            link.forget_leaders();
            self.runtime.sleep(RETRY).await;
        };
        let acknowledged = self.ledger().acknowledge(numbers, base_offset);
        acknowledged.or_else(|problem| self.fail(problem))?;
        if !prefix.is_empty() && self.state().written_mirrors.insert(log.clone()) {
            self.check_promoted(link, &log).await;
        }
        Ok(())
    }

    /// A partition that has taken a produced record is promoted, and takes no import.
    async fn check_promoted(&self, link: &mut Link, log: &Log) {
        let request = DescribeMirrorsRequest { topics: Some(vec![log.0.clone()]) };
        let mirrors = link.admin.request(None, request, Ok).await.into_iter().flat_map(|it| it.topics);
        if mirrors.into_iter().any(|mirror| mirror.state != PROMOTED) {
            self.refuse(format!("{log:?} took a produced record before its promotion"));
        }
        if link.import(log, 0).await.is_ok_and(|response| response.error_code.is_ok()) {
            self.refuse(format!("{log:?} took an import after its promotion"));
        }
    }

    /// Creates the topics, and changes them until the chaos ends or the applications have moved.
    pub(super) async fn operate(&self, link: &Link) -> Attempt {
        let (admin, common) = (&link.admin, &*self.common);
        let [events, table] = &common.topics;
        if self.state().logs.is_empty() {
            let topic = |name: &Str| {
                let topic = NewTopic::new(name).partitions(1).replication_factor(common.replicas);
                topic.config("retention.ms", "-1").config(CHANGED_CONFIG, "3000")
            };
            admin.ensure_topic(topic(events)).await?;
            let tombstone_ms = (common.line.tombstones.unwrap_or(DAY).0 / 1_000_000).to_string();
            let compacted = topic(table).config("cleanup.policy", "compact,delete");
            let compacted = compacted.config("min.cleanable.dirty.ratio", "0.1");
            admin.ensure_topic(compacted.config("delete.retention.ms", &tombstone_ms)).await?;
            admin.set_group_offsets(&common.moving_group, [(events.as_str(), 0, 0)]).await?;
            self.state().logs = vec![(events.clone(), 0), (table.clone(), 0)];
        }
        while !self.is_healing() && (common.line.forced || !self.state().is_moving) {
            let log = self.any_log();
            match self.below(30) {
                0 => {
                    admin
                        .set_topic_config(&log.0, CHANGED_CONFIG, Some(&(2_000 + self.below(4_000)).to_string()))
                        .await?;
                }
                1 if self.state().logs.len() == 2 => {
                    if admin.describe_topic(events).await?.partitions.len() < 2 {
                        admin.grow_topic(events, 2).await?;
                    }
                    self.state().logs.push((events.clone(), 1));
                }
                2 | 3 if log.0 == *events || self.one_in(3) => {
                    let held = admin.offsets(&log.0).await?.remove(&log.1).ok_or("a node lacks the partition")?;
                    let most = (held.end - held.start).max(0).unsigned_abs();
                    let before = held.end - if self.one_in(3) { 0 } else { self.below(most + 1) as i64 };
                    self.ledger().trim(&log, before);
                    admin.delete_records(&log.0, log.1, before).await?;
                }
                _ => {
                    let end = self.ledger().committed_end(&log);
                    admin.set_group_offsets(&common.group, [(log.0.as_str(), log.1, end)]).await?;
                    self.state().committed.insert(log, end);
                }
            }
            self.sleep_during_chaos(self.random_span(common.line.pause)).await;
        }
        Ok(())
    }

    fn any_log(&self) -> Log {
        let logs = self.state().logs.clone();
        self.common.rng.borrow_mut().pick(&logs).clone()
    }
}

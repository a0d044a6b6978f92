//! Follows up each read that has failed on a leader, until the part can be read or its records are deleted or given up.
//!
//! A *probe* reads the part again. If that finds it missing or damaged, it reads the cluster's claim as a witness: an
//! empty mount point, or a proxy without a route, fails that too. Losses go into the partition's replicated state.
//!
//! Invariant: a part is called lost only after [`CONFIRMATIONS`] reads in a row have found the same flaw, and the claim
//! was read after each. Every other failure is reported as one of the store, with its reason.

use std::collections::BTreeMap;

use kauri_protocol::crc;
use slog::{error, info, warn};

use super::{
    Context,
    cache::{Key, Part},
    store::{Backoff, Failure},
};
use crate::{
    ids::{FeatureLevel, GroupId, OperationId},
    io::{StoreAction, StoreError, StoreOutput, StoreResult, StoreUser},
    metadata::tier::Tier,
    partition::{Loss, Losses, PartitionCommand, PartitionState},
    storage::Host,
};

const CONFIRMATIONS: u32 = 3;
/// For each partition: its recorded losses, and as many suspects.
const FINDINGS_MAX: usize = 2 * Losses::MAX;

#[derive(Debug, Default)]
pub(super) struct Findings {
    findings: BTreeMap<Key, Finding>,
    /// One at a time, because the cache's budget does not count its bytes.
    probe: Option<Probe>,
}

#[derive(Debug)]
struct Finding {
    part: Part,
    verdict: Verdict,
    backoff: Backoff,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// Nothing is known about the object itself.
    Open,
    Suspected {
        flaw: Flaw,
        confirmations: u32,
    },
    /// Not reported until its command is committed: a deposed leader also misses what its successor has deleted.
    Proposed,
    Lost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    Missing,
    /// Damage on the way from the store gives another checksum each time.
    Damaged {
        crc: u32,
    },
}

#[derive(Debug)]
struct Probe {
    request: OperationId,
    key: Key,
    step: Step,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Part,
    Witness(Flaw),
}

impl Finding {
    fn new(part: Part) -> Self {
        Self { part, verdict: Verdict::Open, backoff: Backoff::default() }
    }

    fn is_confirmed(&self) -> bool {
        matches!(self.verdict, Verdict::Proposed | Verdict::Lost)
    }

    fn report_loss(&mut self, host: &Host<'_>, group: GroupId) {
        if self.verdict != Verdict::Lost {
            self.verdict = Verdict::Lost;
            let Part { row, name, .. } = &self.part;
            error!(host.logger, "records in remote storage cannot be read: their object is gone or corrupt";
                "partition" => partition_name(host, group),
                "offsets" => format!("{}..{}", row.start, row.end), "name" => &**name);
        }
    }
}

impl Findings {
    pub(super) fn lost(&self) -> impl Iterator<Item = (GroupId, &Part)> {
        self.findings.iter().filter(|(_, it)| it.verdict == Verdict::Lost).map(|(key, it)| (key.group, &it.part))
    }

    /// The reads that the store does not serve.
    pub(super) fn failures(&self) -> impl Iterator<Item = (GroupId, &Failure)> {
        let open = self.findings.iter().filter(|(_, finding)| !finding.is_confirmed());
        open.filter_map(|(key, finding)| Some((key.group, finding.backoff.failure()?)))
    }

    /// Notes that a reader or the scrub could not read a part.
    pub(super) fn suspect(&mut self, context: &mut Context<'_, '_>, group: GroupId, part: &Part) {
        let key = part.key(group);
        if self.findings.contains_key(&key) || !is_needed(context.host, key, part) {
            return;
        }
        self.findings.insert(key, Finding::new(part.clone()));
        let known = self.findings.range(Key::first(group)..).map(|(key, _)| *key).take_while(|key| key.group == group);
        // As among the recorded losses, the oldest offsets win.
        if let Some(newest) = known.clone().max_by_key(|key| key.end).filter(|_| known.count() > FINDINGS_MAX) {
            self.findings.remove(&newest);
        }
        self.probe_next(context);
    }

    /// Notes that a part was read and is intact.
    pub(super) fn clear(&mut self, context: &mut Context<'_, '_>, key: Key) {
        let Some(Finding { part, .. }) = self.findings.remove(&key) else { return };
        if keeper(context.host, key).is_some_and(|state| state.losses().contains(&part.row)) {
            info!(context.host.logger, "a lost object is back in remote storage"; "name" => &*part.name);
            context.propose(key.group, PartitionCommand::RemoveLoss(part.row));
        }
    }

    /// Takes over the losses that this or an earlier leader has recorded. Their alerts must end when an object is put
    /// back, also if no consumer reads it.
    pub(super) fn tick(&mut self, context: &mut Context<'_, '_>, led: impl Iterator<Item = GroupId>) {
        for group in led {
            let Some(state) = context.host.replicas.partition_state(group) else { continue };
            for loss in state.losses().iter().filter(|loss| state.needs(&loss.row)) {
                let part = Part::lost(loss);
                let key = part.key(group);
                self.findings.entry(key).or_insert_with(|| Finding::new(part)).report_loss(context.host, group);
            }
        }
        self.findings.retain(|key, finding| is_needed(context.host, *key, &finding.part));
        self.probe_next(context);
    }

    pub(super) fn on_result(&mut self, context: &mut Context<'_, '_>, id: OperationId, result: StoreResult) {
        let Probe { request, key, step } = self.probe.take().expect("a probe is known until it ends");
        assert_eq!(request, id, "one probe is in flight at a time");
        let Some(finding) = self.findings.get(&key).filter(|it| is_needed(context.host, key, &it.part)) else { return };
        match (step, result) {
            (Step::Part, Ok(StoreOutput::Bytes(bytes))) if finding.part.content(&bytes).is_some() => {
                self.clear(context, key);
                // Probes that fail wait for the tick. Reports of an outage that is over should not.
                self.probe_next(context);
            }
            (Step::Part, _) if finding.is_confirmed() => self.record_loss(context, key),
            (Step::Part, Ok(StoreOutput::Bytes(bytes))) => {
                self.read_witness(context, key, Flaw::Damaged { crc: crc::of(&bytes) });
            }
            (Step::Part, Err(StoreError::NotFound)) => self.read_witness(context, key, Flaw::Missing),
            (Step::Witness(flaw), Ok(StoreOutput::Bytes(bytes))) if bytes.is_empty() => {
                self.confirm(context, key, flaw);
            }
            (Step::Witness(_), Ok(_) | Err(StoreError::NotFound)) => {
                self.fail(context, key, "the store returns neither the object nor the cluster's claim");
            }
            (_, Err(error)) => self.fail(context, key, &error.to_string()),
            (Step::Part, Ok(StoreOutput::Done | StoreOutput::Page(_))) => unreachable!("a GET returns bytes"),
        }
    }

    /// Probes a new finding, or else the one that has waited longest.
    fn probe_next(&mut self, context: &mut Context<'_, '_>) {
        if self.probe.is_some() {
            return;
        }
        let due = self.findings.iter().filter(|(_, finding)| !finding.backoff.is_paused(context.now));
        if let Some((&key, _)) = due.min_by_key(|(_, finding)| finding.backoff.failure().map(|it| it.last)) {
            self.read_part(context, key);
        }
    }

    fn read_part(&mut self, context: &mut Context<'_, '_>, key: Key) {
        let request = context.start(StoreUser::Findings, self.findings[&key].part.request());
        self.probe = Some(Probe { request, key, step: Step::Part });
    }

    fn read_witness(&mut self, context: &mut Context<'_, '_>, key: Key, flaw: Flaw) {
        let Some(tier) = context.host.image.tier() else { return };
        let name = format!("{}/{}/{}", tier.id, Tier::CLAIMS, tier.claim.name());
        let request = context.start(StoreUser::Findings, StoreAction::Get { name, range: 0..u64::MAX });
        self.probe = Some(Probe { request, key, step: Step::Witness(flaw) });
    }

    fn confirm(&mut self, context: &mut Context<'_, '_>, key: Key, flaw: Flaw) {
        let finding = self.probed(key);
        let confirmations = match finding.verdict {
            Verdict::Open | Verdict::Proposed | Verdict::Lost => 1,
            Verdict::Suspected { flaw: earlier, confirmations } if earlier == flaw => confirmations + 1,
            Verdict::Suspected { .. } => return self.fail(context, key, "the store returns other bytes each time"),
        };
        if confirmations < CONFIRMATIONS {
            finding.verdict = Verdict::Suspected { flaw, confirmations };
            return self.read_part(context, key);
        }
        if context.host.image.level() >= FeatureLevel::SECOND {
            finding.verdict = Verdict::Proposed;
        } else {
            finding.report_loss(context.host, key.group);
        }
        self.record_loss(context, key);
    }

    /// Called after each probe of a lost part, which also repeats a proposal that was dropped.
    fn record_loss(&mut self, context: &mut Context<'_, '_>, key: Key) {
        let finding = self.probed(key);
        finding.backoff.fail(context.now, "the object is lost");
        let Part { row, name, range } = &finding.part;
        let is_new = keeper(context.host, key).is_some_and(|state| state.losses().accepts(row));
        if is_new && context.host.image.level() >= FeatureLevel::SECOND {
            let loss = Loss { row: *row, name: name.to_string(), first_byte: range.start, end_byte: range.end };
            context.propose(key.group, PartitionCommand::AddLoss(loss));
        }
    }

    fn fail(&mut self, context: &Context<'_, '_>, key: Key, reason: &str) {
        let is_first = self.failures().all(|(group, _)| group != key.group);
        let finding = self.probed(key);
        finding.verdict = Verdict::Open;
        finding.backoff.fail(context.now, reason);
        if is_first {
            warn!(context.host.logger, "a read from remote storage failed, and is repeated";
                "partition" => partition_name(context.host, key.group), "name" => &*finding.part.name, "reason" => reason);
        }
    }

    fn probed(&mut self, key: Key) -> &mut Finding {
        self.findings.get_mut(&key).expect("the result of a probe is used only while its finding exists")
    }
}

/// The partition's state, if it is led here and keeps records of the part. A follower may lag behind a deletion.
fn keeper<'a>(host: &'a Host<'_>, key: Key) -> Option<&'a PartitionState> {
    let state = &host.replicas.get(&key.group).filter(|replica| replica.is_serving())?.partition()?.state;
    (key.end > state.kept_start() && host.image.topic_of_group(key.group).is_some()).then_some(state)
}

fn is_needed(host: &Host<'_>, key: Key, part: &Part) -> bool {
    keeper(host, key).is_some_and(|state| state.needs(&part.row))
}

fn partition_name(host: &Host<'_>, group: GroupId) -> Option<String> {
    host.image.topic_of_group(group).map(|(topic, index)| format!("{}-{index}", topic.name))
}

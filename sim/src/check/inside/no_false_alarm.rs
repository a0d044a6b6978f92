//! Each alarm in the log of a node has an injected fault that explains it.
//!
//! A cluster repairs much of what a defect breaks, so that clients notice nothing. Its log still tells.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use kauri_core::coverage::Rare;
use slog::{Drain, Level, Logger, Never, OwnedKVList, Record};

use crate::{failure::Failure, plan::Plan, world::node::node_id};

/// What must have happened before a node raises an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    OwnDiskHarmed,
    AnyDiskHarmed,
    FullDisk,
    PoisonedBuild,
    StoreFault,
    /// The workload `queue` makes its dead letter topic refuse letters for a while.
    RefusingTopic,
    /// In a calm plan, every other warning needs some fault.
    AnyFault,
    /// No fault explains it.
    Defect,
}

/// A warning or an error with one of these words is an alarm. The first match counts.
const ALARMS: [(Cause, &[&str]); 8] = [
    (Cause::StoreFault, &["remote storage", "an upload failed"]),
    (Cause::OwnDiskHarmed, &["damaged", "is lost", "is inconsistent", "are missing", "for a snapshot failed"]),
    (Cause::AnyDiskHarmed, &["differ", "diverged", "does not match", "batches are refused", "no majority of other"]),
    (Cause::FullDisk, &["disk is full", "disk is nearly full", "there is no room"]),
    (Cause::PoisonedBuild, &["quarantined"]),
    (Cause::Defect, &["malformed", "unknown kind", "cannot be created", "is too large to", "larger than requested"]),
    (Cause::RefusingTopic, &["dead letters cannot be stored"]),
    (Cause::AnyFault, &[""]),
];
/// Start-up cannot tell a damaged checkpoint from one that a crash has left unfinished.
const EXEMPT: &str = "skipping a damaged checkpoint";

/// The first alarm of each node for each cause.
type Alarms = Arc<Mutex<BTreeMap<(usize, Cause), String>>>;

#[derive(Debug, Default)]
pub struct NoFalseAlarm {
    alarms: Alarms,
    injected: BTreeSet<Cause>,
}

impl NoFalseAlarm {
    /// Notes the causes that a plan has from its start.
    pub fn begin(&mut self, plan: &Plan) {
        let is_calm = plan.configuration.calm && plan.rare.is_empty() && plan.workload.hostiles.is_empty();
        let is_calm = is_calm && plan.workload.tiering.iter().all(|line| !line.adopts);
        self.injected.extend((!is_calm).then_some(Cause::AnyFault));
        self.injected.extend((!is_calm || plan.workload.has("queue") == Some(true)).then_some(Cause::RefusingTopic));
        self.injected.extend(plan.rare.contains(Rare::CheckpointAbandoned).then_some(Cause::FullDisk));
    }

    /// A logger for a process of `node` that passes everything on to `logger`.
    pub fn listen(&self, node: usize, logger: Logger) -> Logger {
        Logger::root(Listener { node, logger, alarms: Arc::clone(&self.alarms) }, slog::o!())
    }

    /// Notes a fault other than harm to a disk.
    pub fn injected(&mut self, cause: Cause) {
        self.injected.insert(cause);
    }

    /// `harmed` has the nodes whose disks are harmed.
    pub fn check(&self, harmed: &[usize]) -> Result<(), Failure> {
        let is_explained = |node, cause| match cause {
            Cause::OwnDiskHarmed => harmed.contains(&node),
            Cause::AnyDiskHarmed => !harmed.is_empty(),
            other => self.injected.contains(&other),
        };
        let alarms = self.alarms.lock().expect("no holder of this lock panics");
        alarms.iter().find(|((node, cause), _)| !is_explained(*node, *cause)).map_or(Ok(()), |((node, _), alarm)| {
            Err(Failure::new("no_false_alarm", format!("no fault explains that node {} logs: {alarm}", node_id(*node))))
        })
    }
}

struct Listener {
    node: usize,
    logger: Logger,
    alarms: Alarms,
}

impl Drain for Listener {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        if record.level().is_at_least(Level::Warning) {
            let message = record.msg().to_string();
            let alarm = ALARMS.iter().find(|(_, words)| words.iter().any(|word| message.contains(word)));
            if let Some((cause, _)) = alarm.filter(|_| message != EXEMPT) {
                let mut alarms = self.alarms.lock().expect("no holder of this lock panics");
                alarms.entry((self.node, *cause)).or_insert(message);
            }
        }
        Drain::log(&self.logger, record, values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(message: &str) -> NoFalseAlarm {
        let check = NoFalseAlarm::default();
        slog::warn!(check.listen(1, Logger::root(slog::Discard, slog::o!())), "{message}");
        check
    }

    #[test]
    fn only_the_right_fault_explains_an_alarm() {
        assert!(after("a segment is damaged").check(&[0]).is_err());
        assert_eq!(after("a segment is damaged").check(&[1]), Ok(()));
        assert_eq!(after("a replica has diverged").check(&[0]), Ok(()));
        assert!(after("malformed message").check(&[0, 1]).is_err());
        let mut full = after("the disk is full");
        assert!(full.check(&[1]).is_err());
        full.injected(Cause::FullDisk);
        assert_eq!(full.check(&[]), Ok(()));
    }
}

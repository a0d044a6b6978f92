//! What should run, and where: the records of the configs topic, and the placement of tasks.
//!
//! Invariant: both are pure functions, so workers that have read the same records and see the same members agree.
//! Correctness does not need that: a task that runs twice is fenced.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    hash::Hasher,
};

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::table::{Rows, row};
use crate::{Config, connector::Direction};

/// What an operator wants of a connector.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Target {
    /// Its tasks move records, and are restarted after failures.
    #[default]
    Running,
    /// Its tasks stay assigned, and do nothing.
    Paused,
    /// It has no tasks, and its offsets can be deleted.
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TaskId {
    pub(crate) connector: String,
    pub(crate) index: u16,
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.connector, self.index)
    }
}

/// The versions of the records that a task was started for. A task restarts when one of them changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Generation {
    config: Option<i64>,
    target: Option<i64>,
    restart: Option<i64>,
}

impl Generation {
    pub(crate) fn of(rows: &Rows, task: &TaskId) -> Self {
        Self {
            config: rows.version(&config_key(&task.connector)),
            target: rows.version(&target_key(&task.connector)),
            restart: rows.version(&restart_key(task)),
        }
    }
}

/// The value of `config/<name>`. It has the direction, so that a worker without the class places tasks as others do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Definition {
    #[serde(rename = "type")]
    pub(crate) direction: Direction,
    pub(crate) config: Config,
}

#[derive(Clone, Debug)]
pub(crate) struct Connector {
    pub(crate) name: String,
    pub(crate) direction: Direction,
    pub(crate) config: Config,
    pub(crate) target: Target,
}

impl Connector {
    pub(crate) fn read(rows: &Rows, name: &str) -> Option<Self> {
        let Definition { direction, config } = rows.get(&config_key(name))?;
        Some(Self { name: name.to_owned(), direction, config, target: rows.get(&target_key(name)).unwrap_or_default() })
    }

    pub(crate) fn read_all(rows: &Rows) -> Vec<Self> {
        rows.keys().filter_map(|key| Self::read(rows, key.strip_prefix("config/")?)).collect()
    }

    pub(crate) fn tasks(&self) -> impl Iterator<Item = TaskId> {
        let count = match (self.target, self.direction) {
            (Target::Stopped, _) => 0,
            (_, Direction::Source) => 1,
            (_, Direction::Sink) => self.config.get("tasks.max").and_then(|count| count.parse().ok()).unwrap_or(1),
        };
        (0..count).map(|index| TaskId { connector: self.name.clone(), index })
    }
}

pub(super) fn config_key(connector: &str) -> String {
    format!("config/{connector}")
}

pub(super) fn target_key(connector: &str) -> String {
    format!("target/{connector}")
}

fn restart_key(task: &TaskId) -> String {
    format!("restart/{task}")
}

/// The record that restarts a task. Its offset is the counter, so concurrent requests need no agreement.
pub(super) fn restart_row(task: &TaskId) -> (String, Option<Vec<u8>>) {
    row(restart_key(task), &true)
}

/// The worker of each task, by rendezvous hashing with a bound on each worker's count. A task whose `worker` is
/// absent has none.
pub(super) fn assign(connectors: &[Connector], workers: &BTreeSet<String>) -> BTreeMap<TaskId, String> {
    let mut owners = BTreeMap::new();
    let mut free = Vec::new();
    for connector in connectors {
        match connector.config.get("worker").filter(|name| !name.is_empty()) {
            Some(name) if workers.contains(name) => owners.extend(connector.tasks().map(|task| (task, name.clone()))),
            Some(_) => {}
            None => free.extend(connector.tasks()),
        }
    }
    let bound = free.len().div_ceil(workers.len().max(1));
    let mut counts: BTreeMap<&String, usize> = workers.iter().map(|worker| (worker, 0)).collect();
    for task in free {
        let weight = |worker: &str| {
            let mut hasher = SipHasher13::new();
            hasher.write(format!("{task}/{worker}").as_bytes());
            hasher.finish()
        };
        let open = counts.iter_mut().filter(|(_, count)| **count < bound);
        let Some((worker, count)) = open.max_by_key(|(worker, _)| weight(worker)) else { break };
        *count += 1;
        owners.insert(task, (*worker).clone());
    }
    owners
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sink(name: &str, settings: &[(&str, &str)]) -> Connector {
        let config = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Connector { name: name.to_owned(), direction: Direction::Sink, config, target: Target::Running }
    }

    fn workers(count: usize) -> BTreeSet<String> {
        (0..count).map(|number| format!("worker-{number}")).collect()
    }

    #[test]
    fn tasks_are_spread_evenly_and_most_stay_when_a_worker_joins() {
        let connectors = [sink("a", &[("tasks.max", "100")])];
        let before = assign(&connectors, &workers(9));
        let after = assign(&connectors, &workers(10));
        for worker in workers(10) {
            assert_eq!(after.values().filter(|it| **it == worker).count(), 10);
        }
        assert!(before.iter().filter(|(task, worker)| after[task] != **worker).count() < 34);
    }

    #[test]
    fn a_pinned_connector_runs_on_its_worker_or_nowhere() {
        let connectors = [sink("a", &[("tasks.max", "3"), ("worker", "worker-2")])];
        assert_eq!(assign(&connectors, &workers(3)).into_values().collect::<Vec<_>>(), ["worker-2"; 3]);
        assert!(assign(&connectors, &workers(2)).is_empty());
    }
}

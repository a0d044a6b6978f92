//! Which topic has the history of each captured table, as the row `histories/<connector>/<origin>` of the offsets
//! topic. The origin is the table's topic before transforms.
//!
//! Invariant: a row changes in the transaction of the records that it describes. Only a truncation begins a history
//! anew, so a warning lasts until then.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kauri_client::{ErrorKind, NewRecord, Transaction};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::{Task, cluster_error, plan::config_key};
use crate::{Result, transform::Transforms};

/// How often the ids of the topics are compared, and how long that may take.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const REUSED: &str = "had records before this connector began, and lacks the changes in between (a takeover needs \
                      snapshot.mode=no_data, and the earlier slot.name or start.gtids)";
const MOVED: &str = "has keys with other fields or types than before, whose rows have other partitions";

#[derive(Serialize, Deserialize)]
struct History {
    topic: String,
    /// `None` while the history has no record of a row.
    topic_id: Option<String>,
    /// It completes "the topic x".
    warning: Option<String>,
}

pub(super) struct Histories<'a> {
    task: &'a Task,
    /// By origin, with the topic that the table's records get now.
    tables: BTreeMap<String, (Arc<str>, History)>,
    origins: Vec<String>,
    /// The source has stored no position yet.
    is_new: bool,
    /// The ids that the topics had lately, and when to ask again.
    topic_ids: (BTreeMap<String, String>, Instant),
}

impl<'a> Histories<'a> {
    /// `origins` are those of the stored position.
    pub(super) fn new(task: &'a Task, transforms: &Transforms, origins: Option<Vec<String>>) -> Self {
        let tables = origins
            .iter()
            .flatten()
            .filter_map(|origin| Some((origin.clone(), (transforms.destination(origin)?, stored(task, origin)?))));
        let topic_ids = (BTreeMap::new(), Instant::now());
        Self { task, tables: tables.collect(), origins: Vec::new(), is_new: origins.is_none(), topic_ids }
    }

    /// Takes the tables of a position, before its records are sent.
    pub(super) async fn follow(
        &mut self,
        transaction: &mut Transaction<'_>,
        transforms: &Transforms,
        (origins, takes_over): (Vec<String>, bool),
    ) -> Result<()> {
        let is_new = std::mem::take(&mut self.is_new);
        if origins == self.origins {
            return Ok(());
        }
        let mut known = std::mem::take(&mut self.tables);
        for (origin, topic) in origins.iter().filter_map(|origin| Some((origin, transforms.destination(origin)?))) {
            let earlier = known.remove(origin).map(|(_, history)| history).or_else(|| stored(self.task, origin));
            let history = match earlier.filter(|_| !is_new) {
                Some(history) => history,
                None => {
                    let topic_id = if is_new && self.has_records(&topic).await? {
                        Some(topic_id(self.task, &topic).await?)
                    } else {
                        None
                    };
                    // The records may be those of the other tables that another connector sends there.
                    let is_foreign = || {
                        let writers = self.writers(&topic);
                        !writers.is_empty() && writers.iter().all(|(_, other)| other != origin)
                    };
                    let warning = (topic_id.is_some() && !takes_over && !is_foreign()).then(|| REUSED.to_owned());
                    let history = History { topic: topic.to_string(), topic_id, warning };
                    store(self.task, transaction, origin, &history).await?;
                    history
                }
            };
            self.tables.insert(origin.clone(), (topic, history));
        }
        self.origins = origins;
        Ok(())
    }

    /// Takes a record that was sent. `has_moved` tells whether its key fits no earlier form.
    pub(super) async fn sent(
        &mut self,
        transaction: &mut Transaction<'_>,
        origin: &str,
        is_truncation: bool,
        has_moved: impl FnOnce() -> bool,
    ) -> Result<()> {
        let Some((topic, history)) = self.tables.get_mut(origin) else { return Ok(()) };
        match (has_moved(), &history.topic_id) {
            _ if is_truncation => *history = History { topic: topic.to_string(), topic_id: None, warning: None },
            (_, None) => {
                (history.topic, history.topic_id) = (topic.to_string(), Some(topic_id(self.task, topic).await?));
                self.topic_ids.0.remove(&**topic);
            }
            (true, _) => history.warning = Some(MOVED.to_owned()),
            (false, _) => return Ok(()),
        }
        store(self.task, transaction, origin, history).await
    }

    /// Whether the topic has the rows of several tables, also of those of other connectors in the group.
    pub(super) fn is_shared(&self, topic: &str) -> bool {
        let own = Vec::from_iter(self.tables.iter().filter(|(_, (to, _))| **to == *topic).map(|(origin, _)| origin));
        let (worker, name) = (&self.task.worker, &self.task.id.connector);
        // A deleted connector with the same origin is a predecessor.
        let is_other = |(connector, origin): &(String, String)| {
            connector != name
                && (worker.0.configs.rows().bytes(&config_key(connector)).is_some()
                    || !own.contains(&origin) && worker.0.offsets.rows().bytes(connector).is_some())
        };
        own.len() > 1 || self.writers(topic).iter().any(is_other)
    }

    pub(super) async fn warnings(&mut self) -> Vec<String> {
        let begun = || self.tables.iter().filter(|(_, (_, history))| history.topic_id.is_some());
        if self.topic_ids.1 <= Instant::now() && begun().next().is_some() {
            let (admin, topics) =
                (self.task.worker.client().admin(), Vec::from_iter(begun().map(|(_, (it, _))| &**it)));
            if let Ok(Ok(found)) = timeout(CHECK_INTERVAL, admin.describe_topics(topics)).await {
                self.topic_ids
                    .0
                    .extend(found.into_values().flatten().map(|it| (it.name.to_string(), it.id.to_string())));
            }
            self.topic_ids.1 = Instant::now() + CHECK_INTERVAL;
        }
        let warnings = begun().filter_map(|(origin, (topic, history))| {
            let why = if **topic != history.topic {
                format!("lacks the earlier rows, which went to {}", history.topic)
            } else if self.topic_ids.0.get(&**topic).is_some_and(|id| Some(id) != history.topic_id.as_ref()) {
                "was created again, and lacks the earlier rows".to_owned()
            } else {
                history.warning.clone()?
            };
            Some(format!(
                "the topic {topic} {why}, so copies of {origin} may differ. To mend them, set snapshot.request to a new \
                 value, with snapshot.request.truncate=true"
            ))
        });
        warnings.collect()
    }

    /// The connectors and the origins of the committed histories in a topic.
    fn writers(&self, topic: &str) -> Vec<(String, String)> {
        let rows = self.task.worker.0.offsets.rows();
        let writer = |key: &str| {
            let (connector, origin) = key.strip_prefix("histories/")?.split_once('/')?;
            (rows.get::<History>(key)?.topic == topic).then(|| (connector.to_owned(), origin.to_owned()))
        };
        rows.keys().filter_map(writer).collect()
    }

    async fn has_records(&self, topic: &str) -> Result<bool> {
        match self.task.worker.client().admin().offsets(topic).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            offsets => Ok(offsets.map_err(cluster_error)?.values().any(|offsets| offsets.end > 0)),
        }
    }
}

fn key(task: &Task, origin: &str) -> String {
    format!("histories/{}/{origin}", task.id.connector)
}

fn stored(task: &Task, origin: &str) -> Option<History> {
    task.worker.0.offsets.rows().get(&key(task, origin))
}

async fn store(task: &Task, transaction: &mut Transaction<'_>, origin: &str, history: &History) -> Result<()> {
    let (key, json) = super::table::row(key(task, origin), history);
    let record = NewRecord::new(json).key(key).partition(0);
    transaction.send(&task.worker.topic("offsets"), record).await.map(drop).map_err(cluster_error)
}

async fn topic_id(task: &Task, topic: &str) -> Result<String> {
    Ok(task.worker.client().admin().describe_topic(topic).await.map_err(cluster_error)?.id.to_string())
}

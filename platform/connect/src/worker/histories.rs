//! Which topic has the history of each captured table, as the row `histories/<connector>/<origin>` of the offsets
//! topic. The origin is the table's topic before transforms. If the record decides on the topic, each topic has a
//! row, whose name ends with `<origin>/<topic>`.
//!
//! Invariant: a row changes in the transaction of the records that it describes. Only a truncation begins a history
//! anew, so a warning lasts until then, or until an operator clears it.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    hash::{Hash, Hasher},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kauri_client::{ErrorKind, NewRecord, Start, Transaction, admin::Operation};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::{Task, Worker, cluster_error, plan::config_key, topic_filter};
use crate::{Health, Result, Settings, Suspicion, Verdict, config::Checked, transform::Transforms};

/// How often the ids of the topics are compared, and how long that may take.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A route can match every topic of the cluster. Further ones get their warning with their first record.
const INHERITED_MAX: usize = 2;
/// Stored like a warning, but shown as a suspicion: it is what every takeover looks like.
const REUSED: &str =
    "had records before this connector began to write it, and nothing shows whether changes in between are missing";
const MOVED: &str =
    "has keys with other fields or types than before, or another format, whose rows may have other partitions";

#[derive(Serialize, Deserialize)]
struct History {
    topic: String,
    /// `None` while the history has no record of a row.
    topic_id: Option<String>,
    /// It completes "the topic x".
    warning: Option<String>,
    /// The topic had records of unknown tables when the history began.
    #[serde(default)]
    is_inherited: bool,
    /// The last value of `warnings.clear`.
    cleared: Option<String>,
}

pub(super) struct Histories<'a> {
    task: &'a Task,
    /// By the name of the row, with the topic that the table's records get now.
    tables: BTreeMap<String, (Arc<str>, History)>,
    origins: BTreeSet<String>,
    /// By a topic that the worker may not describe: the rows that begin with its first record.
    deferred: BTreeMap<String, BTreeSet<String>>,
    /// The rows are up to date with the configuration.
    has_followed: bool,
    cleared: Option<String>,
    /// Names the connectors that [`Self::is_shared`] knows. A sink tells them from all others.
    pub(super) sender: Bytes,
    /// The ids that the topics had lately.
    topic_ids: BTreeMap<String, String>,
    check_at: Instant,
    /// What comparisons have found for the rows with [`REUSED`].
    verdicts: BTreeMap<String, Verdict>,
}

impl<'a> Histories<'a> {
    /// `origins` are those of the stored position.
    pub(super) fn new(task: &'a Task, config: &Checked, origins: Vec<String>) -> Self {
        let origins = BTreeSet::from_iter(origins);
        let own = committed(&task.worker)
            .into_iter()
            .filter(|(connector, row, _)| *connector == task.id.connector && origins.contains(origin_of(row)));
        let tables = own.filter_map(|(_, row, history)| {
            let topic = match row.split_once('/') {
                Some((_, topic)) => config.transforms.splits_topics().then(|| topic.into()),
                None => config.transforms.destination(&row),
            };
            Some((row, (topic?, history)))
        });

        let cleared = config.settings.optional("warnings.clear").map(str::to_owned);
        let sender =
            task.worker.topic(if task.worker.0.configs.is_in_memory() { &task.id.connector } else { "*" }).into();
        Self {
            task,
            sender,
            tables: tables.collect(),
            origins,
            deferred: BTreeMap::new(),
            has_followed: false,
            cleared,
            topic_ids: BTreeMap::new(),
            check_at: Instant::now(),
            verdicts: BTreeMap::new(),
        }
    }

    /// Takes the tables of a position, before its records are sent.
    pub(super) async fn follow(
        &mut self,
        transaction: &mut Transaction<'_>,
        transforms: &Transforms,
        origins: Vec<String>,
    ) -> Result<()> {
        let origins = BTreeSet::from_iter(origins);
        let ended =
            Vec::from_iter(self.verdicts.iter().filter(|(_, it)| **it == Verdict::Equal).map(|(row, _)| row.clone()));
        for row in ended {
            self.verdicts.remove(&row);
            if let Some((_, history)) = self.tables.get_mut(&row) {
                history.warning.take_if(|why| why == REUSED);
                store(self.task, transaction, &row, history).await?;
            }
        }
        if std::mem::replace(&mut self.has_followed, true) && origins == self.origins {
            return Ok(());
        }
        self.tables.retain(|row, _| origins.contains(origin_of(row)));
        for (row, (topic, history)) in &mut self.tables {
            if self.cleared.is_some() && history.cleared != self.cleared {
                if !is_hidden(self.task, topic).await? {
                    history.topic = topic.to_string();
                    history.topic_id = topic_id(self.task, topic).await?;
                }
                history.warning = None;
                history.cleared = self.cleared.clone();
                store(self.task, transaction, row, history).await?;
            }
        }
        for origin in &origins {
            if let Some(topic) = transforms.destination(origin) {
                self.begin_or_defer(transaction, origin, &topic).await?;
            } else if !self.origins.contains(origin) {
                // The topics of a predecessor may get no record for a long time.
                for (_, _, History { topic, .. }) in
                    committed(&self.task.worker).iter().filter(|(_, row, _)| origin_of(row) == origin)
                {
                    self.begin_or_defer(transaction, &format!("{origin}/{topic}"), topic).await?;
                }
            }
        }
        if transforms.splits_topics() {
            let new = Vec::from_iter(origins.difference(&self.origins).cloned());
            self.inherit(transaction, transforms, &new).await?;
        }
        self.origins = origins;
        Ok(())
    }

    /// Begins the histories of some topics that a producer outside of the group has written, and that records of these
    /// new tables may be routed to.
    async fn inherit(
        &mut self,
        transaction: &mut Transaction<'_>,
        transforms: &Transforms,
        new: &[String],
    ) -> Result<()> {
        let Some(first) = new.first() else { return Ok(()) };
        let mut known =
            BTreeSet::from_iter(committed(&self.task.worker).into_iter().map(|(.., history)| history.topic));
        known.extend(["configs", "offsets", "status"].map(|table| self.task.worker.topic(table)));
        let routes = transforms.route_patterns();
        let mut count = 0;
        for topic in self.task.worker.client().admin().list_topics().await.map_err(cluster_error)? {
            let is_routed = !topic.starts_with('_') && routes.iter().any(|route| route.is_match(&topic));
            if let Some(origin) = new.iter().find(|it| ***it == *topic).or(is_routed.then_some(first))
                && count < INHERITED_MAX
                && !known.contains(&*topic)
                && self.has_records(&topic).await?
            {
                self.begin(transaction, &format!("{origin}/{topic}"), &topic).await?;
                count += 1;
            }
        }
        Ok(())
    }

    /// Takes a record that is about to be sent, and returns the name of its row.
    pub(super) async fn prepare<'b>(
        &mut self,
        transaction: &mut Transaction<'_>,
        origin: &'b str,
        topic: &str,
    ) -> Result<Cow<'b, str>> {
        for row in self.deferred.remove(topic).into_iter().flatten() {
            self.begin(transaction, &row, topic).await?;
        }
        if self.tables.contains_key(origin) || !self.origins.contains(origin) {
            return Ok(origin.into());
        }
        let row = format!("{origin}/{topic}");
        self.begin(transaction, &row, topic).await?;
        Ok(row.into())
    }

    /// A topic that the ACLs hide must not fail the transaction, which also has the records of other tables.
    async fn begin_or_defer(&mut self, transaction: &mut Transaction<'_>, row: &str, topic: &str) -> Result<()> {
        if !self.tables.contains_key(row) && is_hidden(self.task, topic).await? {
            self.deferred.entry(topic.to_owned()).or_default().insert(row.to_owned());
            return Ok(());
        }
        self.begin(transaction, row, topic).await
    }

    /// Begins a history unless there is one. Nothing tells where an earlier producer of the topic has stopped.
    async fn begin(&mut self, transaction: &mut Transaction<'_>, row: &str, topic: &str) -> Result<()> {
        if self.tables.contains_key(row) {
            return Ok(());
        }
        // The records may be those of the other tables that the group sends there.
        let committed = committed(&self.task.worker);
        let all =
            committed.iter().map(|(_, row, it)| (row, it)).chain(self.tables.iter().map(|(row, (_, it))| (row, it)));
        let others = Vec::from_iter(all.filter(|(_, it)| it.topic == topic));
        let is_explained = !others.is_empty()
            && others.iter().all(|(other, it)| origin_of(other) != origin_of(row) && !it.is_inherited);
        let is_inherited = !is_explained && self.has_records(topic).await?;
        let mut history = History {
            topic: topic.to_owned(),
            topic_id: if is_inherited { topic_id(self.task, topic).await? } else { None },
            warning: is_inherited.then(|| REUSED.to_owned()),
            is_inherited,
            cleared: self.cleared.clone(),
        };
        // The table had one topic and now has several, or the reverse.
        let is_rerouted = |(connector, other, it): &&(String, String, History)| {
            let is_own = *connector == self.task.id.connector && self.origins.contains(origin_of(row));
            is_own
                && origin_of(other) == origin_of(row)
                && other.contains('/') != row.contains('/')
                && it.topic_id.is_some()
        };
        if let Some((.., earlier)) = committed.iter().find(is_rerouted).filter(|_| !is_inherited) {
            history.topic = earlier.topic.clone();
            history.topic_id = earlier.topic_id.clone();
        }
        store(self.task, transaction, row, &history).await?;
        self.tables.insert(row.to_owned(), (topic.into(), history));
        Ok(())
    }

    /// Takes a record that was sent. `has_moved` tells whether its key fits no earlier form.
    pub(super) async fn sent(
        &mut self,
        transaction: &mut Transaction<'_>,
        row: &str,
        is_truncation: bool,
        has_moved: impl FnOnce() -> bool,
    ) -> Result<()> {
        let Some((topic, history)) = self.tables.get_mut(row) else { return Ok(()) };
        match (has_moved(), &history.topic_id) {
            _ if is_truncation => {
                history.topic = topic.to_string();
                history.topic_id = None;
                history.warning = None;
            }
            (_, None) => {
                history.topic = topic.to_string();
                history.topic_id = topic_id(self.task, topic).await?;
                self.topic_ids.remove(&**topic);
            }
            (true, _) => history.warning = Some(MOVED.to_owned()),
            (false, _) => return Ok(()),
        }
        store(self.task, transaction, row, history).await
    }

    /// Whether the topic has the rows of several tables, also of those of other connectors in the group.
    pub(super) fn is_shared(&self, topic: &str) -> bool {
        let own =
            Vec::from_iter(self.tables.iter().filter(|(_, (to, _))| **to == *topic).map(|(row, _)| origin_of(row)));
        let worker = &self.task.worker;
        let name = &self.task.id.connector;
        // A deleted connector with the same origin is a predecessor.
        let is_other = |(connector, row, history): &(String, String, History)| {
            history.topic == topic
                && connector != name
                && (worker.0.configs.rows().bytes(&config_key(connector)).is_some()
                    || !own.contains(&origin_of(row)) && worker.0.offsets.rows().bytes(connector).is_some())
        };
        own.len() > 1 || committed(&self.task.worker).iter().any(is_other)
    }

    /// See [`Source::judge`](crate::Source::judge). The next transaction stores the end of a suspicion.
    pub(super) fn judge(&mut self, origin: &str, id: u64, verdict: Verdict) {
        let is_reused = self.tables.get(origin).is_some_and(|(_, it)| it.warning.as_deref() == Some(REUSED));
        if is_reused && id == self.suspicion_id() {
            self.verdicts.insert(origin.to_owned(), verdict);
        }
    }

    /// It changes when the connector is created again, so comparisons of the old connector do not count.
    fn suspicion_id(&self) -> u64 {
        let mut hasher = siphasher::sip::SipHasher13::new();
        serde_json::json!(self.task.generation).to_string().hash(&mut hasher);
        hasher.finish()
    }

    pub(super) async fn add_health(&mut self, health: &mut Health) {
        let begun = || self.tables.iter().filter(|(_, (_, history))| history.topic_id.is_some());
        if self.check_at <= Instant::now() && begun().next().is_some() {
            let admin = self.task.worker.client().admin();
            let topics = Vec::from_iter(begun().map(|(_, (it, _))| &**it));
            if let Ok(Ok(found)) = timeout(CHECK_INTERVAL, admin.describe_topics(topics)).await {
                self.topic_ids.extend(found.into_values().flatten().map(|it| (it.name.to_string(), it.id.to_string())));
            }
            self.check_at = Instant::now() + CHECK_INTERVAL;
        }
        for (row, (topic, history)) in begun() {
            let why = if **topic != history.topic {
                format!("lacks the earlier rows, which went to {}", history.topic)
            } else if self.topic_ids.get(&**topic).is_some_and(|id| Some(id) != history.topic_id.as_ref()) {
                "was created again or restored, and may lack earlier rows".to_owned()
            } else if history.warning.as_deref() == Some(REUSED) {
                let verdict = self.verdicts.get(row).copied();
                if verdict != Some(Verdict::Equal) {
                    health.suspicions.push(Suspicion {
                        topic: origin_of(row).to_owned(),
                        id: self.suspicion_id(),
                        description: format!("the topic {topic} {REUSED}"),
                        is_confirmed: verdict.is_some(),
                    });
                }
                continue;
            } else if let Some(why) = &history.warning {
                why.clone()
            } else {
                continue;
            };
            let advice = match row.contains('/') {
                true => {
                    "Send the missing records again, as snapshot.request does for the rows that the table still has"
                }
                false => "To mend them, set snapshot.request to a new value, with snapshot.request.truncate=true",
            };
            health.warnings.push(format!(
"the topic {topic} {why}, so copies of {} may differ. {advice}. If they are right, set warnings.clear to a \
                 new value", origin_of(row)
            ));
        }
    }

    /// The aborted records of a killed task do not count. Those that cannot be read do.
    async fn has_records(&self, topic: &str) -> Result<bool> {
        let client = self.task.worker.client();
        let offsets = match client.admin().offsets(topic).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            offsets => offsets.map_err(cluster_error)?,
        };
        let ends =
            Vec::from_iter(offsets.iter().filter(|(_, it)| it.end > 0).map(|(index, it)| (topic, *index, it.end)));
        let partitions = Vec::from_iter(ends.iter().map(|(_, index, _)| *index));
        let first = async {
            client.subscribe(topic).partitions(partitions).start(Start::Earliest).await?.next_until(&ends).await
        };
        let has_expired = offsets.values().any(|it| it.start > 0);
        Ok(has_expired || !ends.is_empty() && !matches!(timeout(CHECK_INTERVAL, first).await, Ok(Ok(None))))
    }
}

fn origin_of(row: &str) -> &str {
    row.split_once('/').map_or(row, |(origin, _)| origin)
}

/// The histories of the group, with their connectors and the names of their rows.
fn committed(worker: &Worker) -> Vec<(String, String, History)> {
    let rows = worker.0.offsets.rows();
    let history = |key: &str| {
        let (connector, row) = key.strip_prefix("histories/")?.split_once('/')?;
        Some((connector.to_owned(), row.to_owned(), rows.get(key)?))
    };
    rows.keys().filter_map(history).collect()
}

/// The group's sources that capture tables into the topics of a sink, by topic.
pub(super) fn writers(worker: &Worker, sink: &Settings) -> BTreeMap<String, BTreeSet<String>> {
    let mut writers = BTreeMap::<_, BTreeSet<_>>::new();
    // A sink with a malformed pattern is refused.
    let Ok(is_read) = topic_filter(sink) else { return writers };
    for (connector, _, history) in committed(worker) {
        if is_read(&history.topic) && worker.0.configs.rows().bytes(&config_key(&connector)).is_some() {
            writers.entry(history.topic).or_default().insert(connector);
        }
    }
    writers
}

async fn store(task: &Task, transaction: &mut Transaction<'_>, row: &str, history: &History) -> Result<()> {
    let (key, json) = super::table::row(format!("histories/{}/{row}", task.id.connector), history);
    let record = NewRecord::new(json).key(key).partition(0);
    transaction.send(&task.worker.topic("offsets"), record).await.map(drop).map_err(cluster_error)
}

async fn is_hidden(task: &Task, topic: &str) -> Result<bool> {
    let denied = task.worker.client().admin().denied_topics(Operation::Describe, &[topic]).await;
    Ok(!denied.map_err(cluster_error)?.is_empty())
}

async fn topic_id(task: &Task, topic: &str) -> Result<Option<String>> {
    match task.worker.client().admin().describe_topic(topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        described => Ok(Some(described.map_err(cluster_error)?.id.to_string())),
    }
}

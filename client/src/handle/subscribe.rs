//! The settings of a subscription, and its start.
//!
//! Invariant: a subscription starts only on topics and partitions that exist, and with settings that fit together.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kauri_protocol::wire::Str;

use super::{
    BoxFuture,
    client::Inner,
    reader::{ReaderTask, Source},
};
use crate::{
    Error, OffsetReset, Result, Start, Subscription,
    admin::take_topic,
    consumer::{Consumer, ConsumerConfig},
    group::{CommitMode, CustomAssignor, GroupConfig, GroupConsumer, GroupProtocol},
};

/// A consumer that restarts after a crash waits this long to get its partitions back. Kafka's default is 45 s.
const SESSION_TIMEOUT: Duration = Duration::from_secs(15);

/// The settings of a [`Subscription`]; made by [`Client::subscribe`](crate::Client::subscribe). Await it to start.
///
/// It does not wait for the group to assign partitions. Without a group and with [`Start::Latest`] it waits until the
/// ends of the partitions are known, so the subscription gets every record that is sent afterwards.
///
/// # Errors
/// A missing topic is created if the broker allows that. Otherwise [`Error::NoTopic`] is returned after about a second.
///
/// # Cancel safety
/// Dropping the future leaves nothing behind, except a topic that it has created.
#[derive(Clone, Debug)]
#[must_use = "nothing is read until this is awaited"]
pub struct Subscribe {
    client: Arc<Inner>,
    consumer: ConsumerConfig,
    /// The group's settings. Its topics and start position also apply to a subscription without a group.
    group: GroupConfig,
    has_group: bool,
    /// The name of a chosen setting that requires a group.
    needs_group: Option<&'static str>,
    partitions: Option<BTreeSet<i32>>,
    is_transactional: bool,
    may_create_topics: bool,
}

impl Subscribe {
    pub(super) fn new(client: Arc<Inner>) -> Self {
        Self {
            consumer: client.settings.consumer.clone(),
            client,
            group: GroupConfig { session_timeout: SESSION_TIMEOUT, ..GroupConfig::new("", []) },
            has_group: false,
            needs_group: None,
            partitions: None,
            is_transactional: false,
            may_create_topics: true,
        }
    }

    pub(super) fn matching(self, regex: &str) -> Self {
        let matching = self.protocol(GroupProtocol::Consumer);
        matching.of_group("subscribe_matching", |config| config.regex = Some(regex.into()))
    }

    /// Reads this topic as well.
    pub fn topic(mut self, topic: &str) -> Self {
        self.group.topics.insert(topic.into());
        self
    }

    /// Joins a consumer group. Its members share the partitions, and it stores their committed offsets.
    pub fn group(mut self, group: &str) -> Self {
        (self.group.group, self.has_group) = (group.into(), true);
        self
    }

    /// Chooses how the group assigns partitions. The default is [`GroupProtocol::Classic`]. The members of a running
    /// group may change their protocol one by one.
    pub fn protocol(self, protocol: GroupProtocol) -> Self {
        self.of_group("protocol", |config| config.protocol = protocol)
    }

    /// With [`GroupProtocol::Consumer`], votes for an assignor of the broker: `uniform`, the default, or `range`.
    pub fn server_assignor(self, name: &str) -> Self {
        self.of_group("server_assignor", |config| config.server_assignor = Some(name.into()))
    }

    /// Reads only these partitions of each topic, without a group. The default is all, also those that are added later.
    pub fn partitions(self, partitions: impl IntoIterator<Item = i32>) -> Self {
        Self { partitions: Some(partitions.into_iter().collect()), ..self }
    }

    /// Where to start; in a group, only in partitions without a committed offset. The default is [`Start::Earliest`].
    pub fn start(mut self, start: Start) -> Self {
        self.group.start = start;
        self
    }

    /// What to do if the next offset is not in the log, for example after retention. The default is an error.
    pub fn reset(self, reset: OffsetReset) -> Self {
        self.consumer_config(|config| config.reset = reset)
    }

    /// Also reads records of open and aborted transactions. The default is to read only committed ones.
    pub fn read_uncommitted(self) -> Self {
        self.consumer_config(|config| config.read_committed = false)
    }

    /// How often processed records are committed; 5 seconds by default. A crash redelivers uncommitted records.
    pub fn commit_interval(self, interval: Duration) -> Self {
        self.of_group("commit_interval", |config| config.commits = CommitMode::Automatic { interval })
    }

    /// Commits only by [`Subscription::commit`] and [`Subscription::commit_offsets`].
    pub fn manual_commits(self) -> Self {
        self.of_group("manual_commits", |config| config.commits = CommitMode::Manual)
    }

    /// Fails for a missing topic, even if the client and the broker would create it.
    pub fn existing_topics_only(self) -> Self {
        Self { may_create_topics: false, ..self }
    }

    /// Commits only in transactions; see [`Transactions::begin_with`](crate::Transactions::begin_with).
    pub fn transactional(self) -> Self {
        Self { is_transactional: true, ..self }.of_group("transactional", |config| config.commits = CommitMode::Manual)
    }

    /// Makes this a static member (KIP-345), which keeps its partitions if it restarts within the session timeout.
    ///
    /// With [`GroupProtocol::Consumer`], the successor of a process that did not close waits until that one's session
    /// ends. If the other process still runs after two minutes, the successor fails as fenced.
    pub fn instance_id(self, id: &str) -> Self {
        self.of_group("instance_id", |config| config.instance_id = Some(id.into()))
    }

    /// The group removes a member after this long without a heartbeat. Default: 15 s; brokers require at least 6 s.
    /// With [`GroupProtocol::Consumer`], the group's configuration `consumer.session.timeout.ms` applies instead.
    pub fn session_timeout(self, timeout: Duration) -> Self {
        self.of_group("session_timeout", |config| {
            config.session_timeout = timeout;
            config.heartbeat_interval = config.heartbeat_interval.min(timeout / 3);
        })
    }

    /// The partitions are reassigned if the application requests no records for this long. Default: five minutes.
    pub fn processing_time_max(self, time: Duration) -> Self {
        self.of_group("processing_time_max", |config| config.processing_time_max = time)
    }

    /// Assigns the group's partitions by a strategy of the application, which all members must use.
    pub fn assignor(self, assignor: impl CustomAssignor) -> Self {
        self.of_group("assignor", |config| config.custom_assignor = Some(Arc::new(assignor)))
    }

    /// Changes any setting of the membership, such as the assignors.
    pub fn group_config(self, change: impl FnOnce(&mut GroupConfig)) -> Self {
        self.of_group("group_config", change)
    }

    /// Changes any setting of fetching, such as how much is fetched ahead.
    pub fn consumer_config(mut self, change: impl FnOnce(&mut ConsumerConfig)) -> Self {
        change(&mut self.consumer);
        self
    }

    fn of_group(mut self, setting: &'static str, change: impl FnOnce(&mut GroupConfig)) -> Self {
        change(&mut self.group);
        Self { needs_group: Some(setting), ..self }
    }

    fn check(&self) -> Result<()> {
        let group = &self.group;
        let wrong = if let (Some(setting), false) = (self.needs_group, self.has_group) {
            &format!("`{setting}` needs a consumer group; name one with `group`")
        } else if self.has_group && group.group.is_empty() {
            "the name of the consumer group is empty"
        } else if self.has_group && self.partitions.is_some() {
            "a consumer group assigns partitions itself; use `group` or `partitions`, not both"
        } else if self.partitions.as_ref().is_some_and(BTreeSet::is_empty) {
            "`partitions` is empty; name at least one"
        } else if self.is_transactional && (!self.consumer.read_committed || group.commits != CommitMode::Manual) {
            "`transactional` cannot be combined with `read_uncommitted` or `commit_interval`"
        } else if group.commits == (CommitMode::Automatic { interval: Duration::ZERO }) {
            "`commit_interval` is zero; call Subscription::commit to commit each record"
        } else if let Some(conflict) = group.protocol_conflict() {
            conflict
        } else if group.assignors.is_empty() {
            "`assignors` is empty; name at least one"
        } else if self.consumer.wait_max >= self.client.settings.cluster.request_timeout {
            "`wait_max` must be shorter than `request_timeout`"
        } else {
            return Ok(());
        };
        Err(Error::Config(wrong.to_owned()))
    }

    /// The partitions to read without a group.
    async fn find_partitions(&self) -> Result<Vec<(Str, i32)>> {
        let creates = self.may_create_topics && self.client.settings.producer.create_topics;
        let mut topics = self.client.admin().wait_for_topics(&self.group.topics, creates).await?;
        let mut topic_partitions = Vec::new();
        for name in &self.group.topics {
            let known: BTreeSet<i32> = take_topic(name, &mut topics)?.partitions.into_keys().collect();
            let wanted = self.partitions.as_ref().unwrap_or(&known);
            if let Some(&partition) = wanted.difference(&known).next() {
                return Err(Error::NoPartition { topic: name.clone(), partition, partitions: known.len() });
            }
            topic_partitions.extend(wanted.iter().map(|partition| (name.clone(), *partition)));
        }
        Ok(topic_partitions)
    }

    async fn run(self) -> Result<Subscription> {
        self.check()?;
        let topic_partitions = self.find_partitions().await?;
        let Self { client, consumer, group, has_group, partitions, is_transactional, .. } = self;
        let (cluster, start) = (client.settings.cluster.clone(), group.start);
        let source = if has_group {
            Source::Group(Box::new(GroupConsumer::new(cluster, consumer, group)))
        } else {
            let mut consumer = Box::new(Consumer::new(cluster, consumer));
            topic_partitions.iter().for_each(|(topic, partition)| consumer.assign(topic, *partition, start));
            let whole_topics = if partitions.is_none() { group.topics } else { BTreeSet::new() };
            Source::Standalone { consumer, whole_topics, metadata_generation: 0 }
        };
        let task =
            client.drivers.start(ReaderTask::new(source, is_transactional, Arc::clone(&client.drivers.counters)));
        if !has_group && start == Start::Latest {
            let deadline = task.now().monotonic + client.settings.timeout;
            task.wait_for(|state| {
                if !state.is_open() {
                    return Some(Err(Error::Closed));
                }
                if let Some(error) = state.machine.next_error() {
                    return Some(Err(error.into()));
                }
                let consumer = state.machine.consumer();
                let Some((topic, partition)) =
                    topic_partitions.iter().find(|(topic, at)| consumer.position(topic, *at).is_none())
                else {
                    return Some(Ok(()));
                };
                let last = consumer.failing(topic, *partition).map(|failing| failing.last).unwrap_or_default();
                let last = format!("the end of partition {partition} of topic {topic} is not known: {last}");
                state.has_passed(task.now(), deadline).then_some(Err(Error::Start { last }))
            })
            .await?;
        }
        Ok(Subscription::new(task, client.settings.timeout))
    }
}

impl IntoFuture for Subscribe {
    type Output = Result<Subscription>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

//! The administration that applications need: one topic or consumer group at a time.
//!
//! Invariant: each method is made of [`Operations`], and only turns their results for each topic into one.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use kauri_protocol::{error::ErrorCode, wire::Str};

use crate::{
    Error, NewTopic, Result,
    admin::{
        AdminError, ClusterDescription, ConfigEntry, ConfigResource, GroupDescription, GroupListing, GroupOffsets,
        Operations, TopicDescription, TopicResults,
    },
    offsets::OffsetAt,
};

/// Administers topics and consumer groups; made by [`Client::admin`](crate::Client::admin).
///
/// ```no_run
/// # async fn example(kauri: kauri_client::Client) -> kauri_client::Result<()> {
/// use kauri_client::NewTopic;
///
/// kauri.admin().ensure_topic(NewTopic::new("prices").partitions(6).config("cleanup.policy", "compact")).await?;
/// # Ok(()) }
/// ```
///
/// Each request is retried until the client's [timeout](crate::Builder::timeout). A description comes from one broker, which
/// may lag behind a change for a moment.
///
/// # Cancel safety
/// An operation begins when its future is first polled. If the future is dropped later, the operation may still take effect.
#[derive(Clone, Debug)]
pub struct Admin(pub(super) Operations);

impl Admin {
    /// The same with another timeout.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self(Operations { timeout, ..self.0 })
    }

    /// Creates a topic from a name or a [`NewTopic`]. Fails with
    /// [`ErrorKind::AlreadyExists`](crate::ErrorKind::AlreadyExists) if there is one.
    pub async fn create_topic(&self, topic: impl Into<NewTopic>) -> Result<()> {
        let topic = topic.into();
        let name = topic.name.clone();
        only(&name, self.0.create_topics([topic], false).await?).map(drop)
    }

    /// Creates a topic unless it exists. One that exists keeps its settings.
    pub async fn ensure_topic(&self, topic: impl Into<NewTopic>) -> Result<()> {
        match self.create_topic(topic).await {
            Err(error) if error.code() == Some(ErrorCode::TopicAlreadyExists) => Ok(()),
            result => result,
        }
    }

    /// Deletes a topic with all its records.
    pub async fn delete_topic(&self, topic: &str) -> Result<()> {
        only(topic, self.0.delete_topics([topic]).await?)
    }

    /// The names of all topics that this client may see, sorted; internal ones are left out.
    pub async fn list_topics(&self) -> Result<Vec<Str>> {
        let topics = self.0.list_topics().await?.into_iter();
        Ok(topics.filter(|(_, topic)| !topic.as_ref().is_ok_and(|it| it.is_internal)).map(|(name, _)| name).collect())
    }

    /// A topic's partitions, with their leaders and replicas.
    pub async fn describe_topic(&self, topic: &str) -> Result<TopicDescription> {
        only(topic, self.0.describe_topics([topic]).await?)
    }

    /// Adds partitions until the topic has `count`. Keys then map to other partitions than before.
    pub async fn grow_topic(&self, topic: &str, count: i32) -> Result<()> {
        self.0.add_partitions(topic, count).await.map_err(|error| topic_error(topic, error))
    }

    /// A topic's configuration, defaults included.
    pub async fn topic_config(&self, topic: &str) -> Result<BTreeMap<Str, ConfigEntry>> {
        self.0.describe_configs(ConfigResource::Topic(topic.into())).await.map_err(|error| topic_error(topic, error))
    }

    /// Sets one key of a topic's configuration. `None` restores the default.
    pub async fn set_topic_config(&self, topic: &str, key: &str, value: Option<&str>) -> Result<()> {
        let altered = self.0.alter_configs(ConfigResource::Topic(topic.into()), [(key, value)]).await;
        altered.map_err(|error| topic_error(topic, error))
    }

    /// For each partition of a topic: from its first offset to its high watermark.
    pub async fn offsets(&self, topic: &str) -> Result<BTreeMap<i32, Range<i64>>> {
        let partitions: Vec<i32> = self.describe_topic(topic).await?.partitions.into_keys().collect();
        let mut ranges = BTreeMap::new();
        for at in [OffsetAt::Earliest, OffsetAt::Latest] {
            let wanted: Vec<_> = partitions.iter().map(|partition| (topic, *partition, at)).collect();
            for ((_, partition), found) in self.0.list_offsets(wanted).await? {
                let offset = found?.map_or(0, |found| found.offset);
                ranges.entry(partition).or_insert(offset..offset).end = offset;
            }
        }
        Ok(ranges)
    }

    /// Deletes a partition's records before an offset. Returns the first offset that is left.
    pub async fn delete_records(&self, topic: &str, partition: i32, before: i64) -> Result<i64> {
        if before < 0 {
            return Err(Error::Config(format!("{before} is no offset; Admin::offsets knows where the partition ends")));
        }
        Ok(self.0.delete_records(topic, partition, before).await?)
    }

    /// The cluster's id, its brokers and its controller.
    pub async fn describe_cluster(&self) -> Result<ClusterDescription> {
        Ok(self.0.describe_cluster().await?)
    }

    /// All consumer groups, sorted. Every broker must respond.
    pub async fn list_groups(&self) -> Result<Vec<GroupListing>> {
        let mut groups = Vec::new();
        for node in self.describe_cluster().await?.nodes.into_keys() {
            groups.extend(self.0.list_groups(node).await?);
        }
        groups.sort();
        groups.dedup();
        Ok(groups)
    }

    /// A consumer group's state and members.
    pub async fn describe_group(&self, group: &str) -> Result<GroupDescription> {
        Ok(self.0.describe_group(group).await?)
    }

    /// Deletes a consumer group that has no members, with its offsets.
    pub async fn delete_group(&self, group: &str) -> Result<()> {
        Ok(self.0.delete_group(group).await?)
    }

    /// What a consumer group has committed, by topic and partition.
    pub async fn group_offsets(&self, group: &str) -> Result<GroupOffsets> {
        Ok(self.0.group_offsets(group).await?)
    }

    /// Sets offsets of a consumer group that has no members: topic, partition, and the offset of the next record.
    pub async fn set_group_offsets<'a>(
        &self,
        group: &str,
        offsets: impl IntoIterator<Item = (&'a str, i32, i64)>,
    ) -> Result<()> {
        let offsets =
            offsets.into_iter().map(|(topic, partition, offset)| ((topic.into(), partition), offset)).collect();
        Ok(self.0.set_group_offsets(group, offsets).await?)
    }

    /// Everything else: access rules, users, quotas, transactions, moves, nodes, and many topics in one request.
    pub fn operations(&self) -> Operations {
        self.0.clone()
    }
}

fn only<T>(topic: &str, mut results: TopicResults<T>) -> Result<T> {
    results.remove(topic).ok_or_else(|| Error::NoTopic(topic.into()))?.map_err(|error| topic_error(topic, error))
}

pub(super) fn topic_error(topic: &str, error: AdminError) -> Error {
    match error {
        AdminError::Refused { error: ErrorCode::UnknownTopicOrPartition, .. } => Error::NoTopic(topic.into()),
        AdminError::Refused { error, message: None } => {
            AdminError::Refused { error, message: Some(format!("topic {topic}: {}", error.message()).into()) }.into()
        }
        error => error.into(),
    }
}

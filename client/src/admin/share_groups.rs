//! Reads, sets and deletes the start offsets of share groups (KIP-932).

use std::collections::BTreeMap;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        AlterShareGroupOffsetsRequest, DeleteShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequest,
        alter_share_group_offsets::{AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic},
        delete_share_group_offsets::DeleteShareGroupOffsetsRequestTopic,
        describe_share_group_offsets::DescribeShareGroupOffsetsRequestGroup,
    },
    wire::Str,
};

use super::{
    Admin,
    call::{Failure, check, only},
    dispatcher::Route,
};
use crate::Result;

/// The progress of a share group in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShareOffset {
    /// Every record below this offset is finished. `None` if the group has not begun to read the partition.
    pub start: Option<i64>,
    /// The number of unfinished records, if the broker knows it.
    pub lag: Option<i64>,
}

impl Admin {
    /// A share group's progress, by topic and partition.
    ///
    /// # Errors
    /// `AccessDenied` without `Describe` on the group. An error of one partition fails the whole call.
    pub async fn share_group_offsets(&self, group: &str) -> Result<BTreeMap<(Str, i32), ShareOffset>> {
        let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: group.into(), topics: None }];
        self.call(Route::group(group), DescribeShareGroupOffsetsRequest { groups }, |response| {
            let group = only(response.groups)?;
            check(group.error_code, group.error_message.as_ref())?;
            let known = |number: i64| (number >= 0).then_some(number);
            let mut offsets = BTreeMap::new();
            for topic in group.topics {
                let name = topic.topic_name.detached();
                for partition in topic.partitions {
                    check_topic(&name, partition.error_code, partition.error_message)?;
                    let offset = ShareOffset { start: known(partition.start_offset), lag: known(partition.lag) };
                    offsets.insert((name.clone(), partition.partition_index), offset);
                }
            }
            Ok(offsets)
        })
        .await
    }

    /// Sets start offsets of a share group that has no members: topic, partition, and the offset of the next record.
    /// All records from there on are delivered as if they were new. A missing group is created.
    ///
    /// # Errors
    /// NON_EMPTY_GROUP if the group has members. `NotFound` if a partition does not exist; the others may have been
    /// set. `AccessDenied` without `Read` on the group and the topics.
    pub async fn set_share_group_offsets<'a>(
        &self,
        group: &str,
        offsets: impl IntoIterator<Item = (&'a str, i32, i64)>,
    ) -> Result<()> {
        let mut topics: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (topic, partition_index, start_offset) in offsets {
            let partition = AlterShareGroupOffsetsRequestPartition { partition_index, start_offset };
            topics.entry(topic).or_default().push(partition);
        }
        let topic =
            |(name, partitions): (&str, _)| AlterShareGroupOffsetsRequestTopic { topic_name: name.into(), partitions };
        let topics = topics.into_iter().map(topic).collect();
        self.call(Route::group(group), AlterShareGroupOffsetsRequest { group_id: group.into(), topics }, |response| {
            check(response.error_code, response.error_message.as_ref())?;
            for topic in response.responses {
                for partition in topic.partitions {
                    check_topic(&topic.topic_name, partition.error_code, partition.error_message)?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Deletes the progress of a share group that has no members in these topics. If the group reads them again, it
    /// starts where its `share.auto.offset.reset` says.
    ///
    /// # Errors
    /// NON_EMPTY_GROUP if the group has members. `NotFound` if it or a topic does not exist. `AccessDenied` without
    /// `Delete` on the group and `Read` on the topics.
    pub async fn delete_share_group_offsets<'a>(
        &self,
        group: &str,
        topics: impl IntoIterator<Item = &'a str>,
    ) -> Result<()> {
        let topics =
            topics.into_iter().map(|name| DeleteShareGroupOffsetsRequestTopic { topic_name: name.into() }).collect();
        self.call(Route::group(group), DeleteShareGroupOffsetsRequest { group_id: group.into(), topics }, |response| {
            check(response.error_code, response.error_message.as_ref())?;
            response
                .responses
                .into_iter()
                .try_for_each(|it| check_topic(&it.topic_name, it.error_code, it.error_message))
        })
        .await
    }
}

/// As [`check`], and names the topic in the error.
fn check_topic(topic: &Str, error: ErrorCode, message: Option<Str>) -> Result<(), Failure> {
    if error.is_ok() {
        return Ok(());
    }
    let message = format!("topic {topic}: {}", message.as_deref().unwrap_or(error.message()));
    check(error, Some(&message.into()))
}

//! Reads and sets the start offsets of share groups.
//!
//! Invariant: every record from a start offset on is delivered at the destination, also if the source had finished it.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use kauri_client::{Admin, admin::GroupType};
use kauri_protocol::{error::ErrorCode, wire::Str};

use crate::{
    Destination, Error, Pattern, Result, Source, TopicPartition,
    groups::{self, GROUPS_AT_ONCE},
};

/// The start offsets of each share group that has any.
pub type ShareOffsets = BTreeMap<Str, BTreeMap<TopicPartition, i64>>;

impl Source {
    /// The start offsets of all matching share groups in these topics.
    pub async fn share_offsets(&self, pattern: &Pattern, topics: &BTreeSet<Str>) -> Result<ShareOffsets> {
        let failed = Error::source("reading the offsets of share groups");
        let (listed, failure) = groups::list(self.admin(), true).await;
        failure.map_or(Ok(()), Err).map_err(&failed)?;
        let listed = listed.into_iter().filter(|it| it.group_type == GroupType::Share && pattern.matches(&it.group));
        let fetches = listed.map(|it| async move {
            let starts = fetch(self.admin(), &it.group, |topic| topics.contains(topic)).await;
            starts.map(|starts| (it.group, starts))
        });
        let mut offsets: ShareOffsets =
            stream::iter(fetches).buffered(GROUPS_AT_ONCE).try_collect().await.map_err(failed)?;
        offsets.retain(|_, starts| !starts.is_empty());
        Ok(offsets)
    }
}

impl Destination {
    /// Sets start offsets, at most to the ends of their partitions, and creates missing share groups. Returns the
    /// groups that were not changed, because they have members or another type.
    pub async fn set_share_offsets(&self, offsets: &ShareOffsets) -> Result<Vec<Str>> {
        let changes = offsets.iter().filter(|(_, starts)| !starts.is_empty()).map(|(group, starts)| async move {
            let starts = starts.iter().map(|((topic, partition), start)| (topic.as_str(), *partition, *start));
            match self.admin().set_share_group_offsets(group, starts).await {
                Ok(()) => None,
                Err(error) if matches!(error.code(), Some(ErrorCode::NonEmptyGroup | ErrorCode::GroupIdNotFound)) => {
                    Some(Ok(group.clone()))
                }
                Err(error) => Some(Err(Error::Destination { what: "writing the offsets of share groups", error })),
            }
        });
        let results: Vec<_> = stream::iter(changes).buffered(GROUPS_AT_ONCE).collect().await;
        results.into_iter().flatten().collect()
    }
}

/// The start offsets of one group. It has none if it is missing or has another type.
pub(crate) async fn fetch(
    admin: &Admin,
    group: &str,
    is_topic: impl Fn(&str) -> bool,
) -> kauri_client::Result<BTreeMap<TopicPartition, i64>> {
    let offsets = match admin.share_group_offsets(group).await {
        Err(error) if error.code() == Some(ErrorCode::GroupIdNotFound) => BTreeMap::new(),
        offsets => offsets?,
    };
    Ok(offsets.into_iter().filter(|(key, _)| is_topic(&key.0)).filter_map(|(key, it)| Some((key, it.start?))).collect())
}

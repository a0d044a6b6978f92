//! Looks up the offsets of partitions and deletes their oldest records. The partition's leader serves both.

use std::{collections::BTreeMap, ops::Range};

use kauri_protocol::{
    messages::{
        DeleteRecordsRequest,
        delete_records::{DeleteRecordsPartition, DeleteRecordsTopic},
    },
    wire::Str,
};

use super::{
    Admin, AdminError,
    call::{check, only},
    dispatcher::Route,
};
use crate::{
    Error, Result, Start,
    offsets::{OffsetAt, OffsetError, SearchResult},
};

impl Admin {
    /// For each partition of a topic: from its first offset to its high watermark.
    ///
    /// # Errors
    /// As [`Admin::describe_topic`], and [`Error::Offset`] if the lookup fails in any partition.
    pub async fn offsets(&self, topic: &str) -> Result<BTreeMap<i32, Range<i64>>> {
        let partitions: Vec<i32> = self.describe_topic(topic).await?.partitions.into_keys().collect();
        let mut ranges = BTreeMap::new();
        for at in [OffsetAt::Earliest, OffsetAt::Latest] {
            let wanted: Vec<_> = partitions.iter().map(|partition| (topic, *partition, at)).collect();
            for ((_, partition), found) in self.list_offsets(wanted).await? {
                let offset = found?.map_or(0, |found| found.offset);
                ranges.entry(partition).or_insert(offset..offset).end = offset;
            }
        }
        Ok(ranges)
    }

    /// Looks up one offset in each partition, with one request per leader. A timeout is reported per partition.
    ///
    /// # Errors
    /// `Closed` if the client is closed. All other errors are reported per partition.
    pub async fn list_offsets<'a>(
        &self,
        partitions: impl IntoIterator<Item = (&'a str, i32, OffsetAt)>,
    ) -> Result<BTreeMap<(Str, i32), SearchResult>> {
        let mut searches = Vec::new();
        self.dispatch(|dispatcher| {
            let now = self.dispatcher.now();
            for (topic, partition, at) in partitions {
                let topic = Str::from(topic);
                searches.push((dispatcher.search(now, &topic, partition, at, self.timeout), (topic, partition)));
            }
        })?;
        let mut results = BTreeMap::new();
        for (search, partition) in searches {
            results.insert(partition, search.await.map_err(|_| AdminError::Closed)?);
        }
        Ok(results)
    }

    /// The offset that `to` stands for in each partition, to show before [`Admin::reset_offsets`]. It changes nothing.
    /// An offset is clamped to the partition's log, and a time after the last record gives the high watermark.
    ///
    /// # Errors
    /// As [`Admin::list_offsets`].
    pub async fn plan_offset_reset(
        &self,
        partitions: &[(Str, i32)],
        to: Start,
    ) -> Result<BTreeMap<(Str, i32), Result<i64, OffsetError>>> {
        // The ends come first, so that a record that is written between the two lookups is not skipped.
        let lookups: Vec<_> =
            partitions.iter().map(|(topic, index)| (topic.as_str(), *index, OffsetAt::Latest)).collect();
        let ends = self.list_offsets(lookups).await?;
        let at = match to {
            Start::Latest => None,
            Start::Earliest | Start::Offset(_) => Some(OffsetAt::Earliest),
            Start::Timestamp(time) => Some(OffsetAt::Timestamp(time)),
        };
        let lookups: Vec<_> = ends
            .iter()
            .filter(|(_, end)| end.is_ok())
            .filter_map(|((topic, index), _)| Some((topic.as_str(), *index, at?)))
            .collect();
        let mut found = self.list_offsets(lookups).await?;
        let offsets = ends.into_iter().map(|(partition, end)| {
            let offset = end.and_then(|end| {
                let end = end.map_or(0, |end| end.offset);
                let found = found.remove(&partition).transpose()?.flatten().map(|found| found.offset);
                Ok(match to {
                    Start::Offset(offset) => offset.min(end).max(found.unwrap_or(0)),
                    Start::Earliest => found.unwrap_or(0),
                    Start::Latest | Start::Timestamp(_) => found.unwrap_or(end),
                })
            });
            (partition, offset)
        });
        Ok(offsets.collect())
    }

    /// Deletes a partition's records before an offset. Returns the first offset that is left.
    ///
    /// # Errors
    /// `Config` if `before` is negative, and `OutOfRange` if it is above the high watermark. `AccessDenied` without
    /// `Delete` on the topic.
    pub async fn delete_records(&self, topic: &str, partition: i32, before: i64) -> Result<i64> {
        // Brokers read -1 as the current high watermark, so a retry could delete more records. Refuse it.
        if before < 0 {
            return Err(Error::Config(format!("{before} is no offset; Admin::offsets knows where the partition ends")));
        }
        let partitions = vec![DeleteRecordsPartition { partition_index: partition, offset: before }];
        let topics = vec![DeleteRecordsTopic { name: topic.into(), partitions }];
        let request = DeleteRecordsRequest { topics, ..Default::default() };
        self.call(Route::Leader(topic.into(), partition), request, |response| {
            let result = only(only(response.topics)?.partitions)?;
            check(result.error_code, None).map(|()| result.low_watermark)
        })
        .await
    }
}

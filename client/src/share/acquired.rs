//! Picks the acquired records out of the batches of a ShareFetch response.
//!
//! Invariant: every acquired offset either yields a record or is skipped. An offset is skipped as a gap, which finishes
//! it for good, only if intact batches show that it holds no record. Otherwise it is released.

use std::ops::RangeInclusive;

use kauri_protocol::{
    messages::{
        share_acknowledge::{ACKNOWLEDGE_GAP, ACKNOWLEDGE_RELEASE},
        share_fetch::{AcquiredRecords, ShareFetchPartitionData},
    },
    records::{BatchError, BatchView, Batches},
    wire::Str,
};

use crate::consumer::{ConsumeError, ConsumedRecord, ConsumerConfig};

#[derive(Debug, Default)]
pub(super) struct Acquired {
    /// Each with its delivery count, by ascending offset.
    pub(super) records: Vec<(ConsumedRecord, u16)>,
    /// The offsets without a record, and the acknowledge type for them.
    pub(super) skipped: Vec<(RangeInclusive<i64>, i8)>,
    pub(super) damage: Option<ConsumeError>,
}

impl Acquired {
    pub(super) fn decode(topic: &Str, data: ShareFetchPartitionData, config: &ConsumerConfig) -> Self {
        // In descending order, so that the next range is the last one.
        let mut ranges = data.acquired_records;
        ranges.retain(|it| (0..=it.last_offset).contains(&it.first_offset) && it.last_offset < i64::MAX);
        ranges.sort_by_key(|it| it.first_offset);
        ranges.dedup_by(|next, previous| next.first_offset <= previous.last_offset);
        ranges.reverse();
        let mut acquired = Self::default();
        for batch in Batches::new(data.records.unwrap_or_default().to_bytes()) {
            let Some(&AcquiredRecords { first_offset: offset, .. }) = ranges.last() else { break };
            let (result, end) = match batch {
                Ok(batch) if batch.header().last_offset() < offset => continue,
                Ok(batch) => {
                    let place = (topic, data.partition_index);
                    (acquired.take_batch(place, &batch, &mut ranges, config), batch.header().next_offset())
                }
                Err(error) => (Err(error), i64::MAX),
            };
            acquired.skip(&mut ranges, end, if result.is_ok() { ACKNOWLEDGE_GAP } else { ACKNOWLEDGE_RELEASE });
            if let Err(error) = result {
                acquired.damage = Some(ConsumeError::Damaged { offset, error });
            }
        }
        acquired.skip(&mut ranges, i64::MAX, ACKNOWLEDGE_RELEASE);
        acquired
    }

    fn take_batch(
        &mut self,
        (topic, partition): (&Str, i32),
        batch: &BatchView,
        ranges: &mut Vec<AcquiredRecords>,
        config: &ConsumerConfig,
    ) -> Result<(), BatchError> {
        if config.check_crc {
            batch.validate_crc()?;
        }
        if batch.header().attributes.is_control() {
            return Ok(());
        }
        for record in batch.records(config.batch_bytes_max)? {
            let record = record?;
            self.skip(ranges, record.offset, ACKNOWLEDGE_GAP);
            let Some(range) = ranges.last_mut() else { break };
            if range.first_offset > record.offset {
                continue;
            }
            let delivery_count = range.delivery_count.try_into().unwrap_or(0);
            range.first_offset += 1;
            ranges.pop_if(|range| range.first_offset > range.last_offset);
            let record = ConsumedRecord {
                topic: topic.clone(),
                partition,
                offset: record.offset,
                leader_epoch: batch.header().partition_leader_epoch,
                timestamp: record.timestamp,
                key: record.key,
                value: record.value,
                headers: record.headers,
            };
            self.records.push((record, delivery_count));
        }
        Ok(())
    }

    /// Skips the offsets of `ranges` below `end`.
    fn skip(&mut self, ranges: &mut Vec<AcquiredRecords>, end: i64, kind: i8) {
        while let Some(range) = ranges.last_mut().filter(|range| range.first_offset < end) {
            self.skipped.push((range.first_offset..=range.last_offset.min(end - 1), kind));
            range.first_offset = end;
            ranges.pop_if(|range| range.first_offset > range.last_offset);
        }
    }
}

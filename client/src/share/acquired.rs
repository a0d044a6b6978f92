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
    wire::{Str, Uuid},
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
    pub(super) fn decode(topic: &Str, topic_id: Uuid, data: ShareFetchPartitionData, config: &ConsumerConfig) -> Self {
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
                    let topic_partition = (topic, topic_id, data.partition_index);
                    (acquired.take_batch(topic_partition, &batch, &mut ranges, config), batch.header().next_offset())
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
        (topic, topic_id, partition): (&Str, Uuid, i32),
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
                topic_id,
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kauri_protocol::records::{BatchBuilder, Compression, NO_PRODUCER};

    use super::*;

    /// A batch of three records.
    fn batch(base_offset: i64) -> Vec<u8> {
        let mut builder = BatchBuilder::new(Compression::None);
        for _ in 0..3 {
            builder.append(0, None, Some(b"value"), &[]).unwrap();
        }
        let view = BatchView::new(builder.build(NO_PRODUCER).unwrap()).unwrap();
        view.patched(base_offset, 0, None).to_bytes().to_vec()
    }

    fn decode(batches: &[Vec<u8>], ranges: &[(i64, i64, i16)]) -> (Vec<(i64, u16)>, Acquired) {
        let range = |&(first_offset, last_offset, delivery_count)| AcquiredRecords {
            first_offset,
            last_offset,
            delivery_count,
        };
        let data = ShareFetchPartitionData {
            records: Some(Bytes::from(batches.concat()).into()),
            acquired_records: ranges.iter().map(range).collect(),
            ..Default::default()
        };
        let acquired = Acquired::decode(&"t".into(), Uuid::ZERO, data, &ConsumerConfig::default());
        (acquired.records.iter().map(|(record, count)| (record.offset, *count)).collect(), acquired)
    }

    #[test]
    fn only_acquired_records_are_returned_and_offsets_between_batches_are_gaps() {
        let (records, acquired) = decode(&[batch(0), batch(10)], &[(2, 10, 1), (0, 0, 3), (12, 12, 2)]);
        assert_eq!(records, [(0, 3), (2, 1), (10, 1), (12, 2)]);
        assert_eq!((acquired.skipped, acquired.damage), (vec![(3..=9, ACKNOWLEDGE_GAP)], None));
    }

    #[test]
    fn the_offsets_of_damaged_and_truncated_batches_are_released() {
        let (mut damaged, mut truncated) = (batch(0), batch(6));
        *damaged.last_mut().unwrap() ^= 1;
        truncated.pop();
        let (records, acquired) = decode(&[damaged, batch(3), truncated], &[(1, 8, 1)]);
        assert_eq!(records, [(3, 1), (4, 1), (5, 1)]);
        assert_eq!(acquired.skipped, [(1..=2, ACKNOWLEDGE_RELEASE), (6..=8, ACKNOWLEDGE_RELEASE)]);
        assert!(matches!(acquired.damage, Some(ConsumeError::Damaged { offset: 1, .. })));
    }

    #[test]
    fn malformed_ranges_are_ignored() {
        let (records, _) = decode(&[batch(0)], &[(-1, 2, 1), (2, 1, 1), (0, i64::MAX, 1), (1, 2, 1), (2, 2, 5)]);
        assert_eq!(records, [(1, 1), (2, 1)]);
    }
}

//! Imports the committed batches of one partition, and reports what it lacks.
//!
//! Invariant: without `--skip-lost`, nothing is imported behind a batch that a lost object may hold or decide. So the
//! restore is complete if it continues after that object is back.

use std::{cell::Cell, ops::Range};

use kauri_mirror::{Chunk, Destination, Position, Writer, backup::Event};
use kauri_protocol::records::BatchView;

use super::{
    catalog::{Source, StoredPartition},
    log::{Item, Log, Markers, Outcome, blocks_after},
};
use crate::failure::Failure;

const IMPORT_BYTES: usize = 4 << 20;

/// What the partitions of a restore share.
pub(super) struct Importer<'a> {
    pub(super) source: Source<'a>,
    pub(super) destination: &'a Destination,
    pub(super) skips_lost: bool,
    pub(super) on_event: &'a dyn Fn(Event<'_>),
    pub(super) partitions: usize,
    pub(super) done: Cell<usize>,
    pub(super) bytes: Cell<u64>,
}

/// The result for one partition. It says nothing about the offsets that an earlier run has restored.
#[derive(Default)]
pub(super) struct Restored {
    /// Every committed record at these offsets is back.
    pub(super) complete: Range<i64>,
    /// The next offset of the copy.
    pub(super) end: i64,
    pub(super) lost: Vec<Range<i64>>,
    /// Left out, because the outcome of their transactions is unknown.
    pub(super) undecided_records: i64,
    pub(super) stop: Option<Stop>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Stop {
    #[error(
        "no intact object holds the offsets {} to {}; put it back, or give --skip-lost to go on without them",
        .0.start, .0.end - 1
    )]
    Lost(Range<i64>),
    #[error(
        "two objects have different records at offset {0}; move one of those whose names begin with the next higher \
         offsets out of a copy of the store, and restore from that copy"
    )]
    Conflict(i64),
}

impl Importer<'_> {
    pub(super) async fn import(&self, partition: &StoredPartition, writer: &mut Writer) -> Result<Restored, Failure> {
        let label = format!("{}-{}", writer.topic(), writer.partition());
        let warn = |text: &str| (self.on_event)(Event::Warning(&format!("{label}: {text}")));
        let before = writer.position();
        let bounds = partition.bounds.unwrap_or_default();
        let mut log_start = bounds.log_start.0;
        let blocks = blocks_after(self.source, partition, before.end.max(log_start)).await?;
        if partition.bounds.is_none() && before.end == 0 {
            log_start = blocks.first().map_or(0, |block| block.row.start.0.max(0));
        }
        if before.end > log_start {
            warn(&format!(
                "an earlier run has restored the offsets before {}, and has named what they lack",
                before.end
            ));
        }
        let from = before.end.max(log_start);
        let mut log = Log::new(self.source, partition, &blocks, from, before.last_epoch);
        let mut markers = Markers::new(log.clone());
        let mut restored = Restored::default();
        let mut first_lacking = None;
        let mut batches = Vec::new();
        let mut bytes = 0;
        restored.stop = loop {
            let batch = match log.read().await? {
                Item::Batch(batch) => batch,
                Item::Gap(gap) => {
                    first_lacking.get_or_insert(gap.start);
                    if !self.skips_lost {
                        break Some(Stop::Lost(gap));
                    }
                    warn(&format!("the offsets {} to {} are lost, and left out", gap.start, gap.end - 1));
                    restored.lost.push(gap);
                    continue;
                }
                Item::Conflict(offset) => break Some(Stop::Conflict(offset)),
                Item::End => break None,
            };
            let header = *batch.header();
            if header.attributes.is_control() {
                markers.forget(&header);
            } else if header.attributes.is_transactional() && header.base_offset >= bounds.imported_end.0 {
                let outcome = markers.outcome(&header).await?;
                if !matches!(outcome, Outcome::Committed | Outcome::Aborted) {
                    first_lacking.get_or_insert(header.base_offset.max(from));
                }
                match outcome {
                    Outcome::Committed => {}
                    Outcome::Aborted => continue,
                    Outcome::Conflict(offset) => break Some(Stop::Conflict(offset)),
                    Outcome::Gap(gap) if !self.skips_lost => break Some(Stop::Lost(gap)),
                    Outcome::Gap(_) | Outcome::Unknown => {
                        if restored.undecided_records == 0 {
                            warn(&format!(
                                "transactions whose outcome is not in the store are left out, from offset {} on",
                                header.base_offset
                            ));
                        }
                        restored.undecided_records += i64::from(header.record_count);
                        continue;
                    }
                }
            }
            bytes += header.batch_bytes;
            batches.push(batch);
            if bytes >= IMPORT_BYTES {
                self.write(writer, std::mem::take(&mut batches), log_start).await?;
                bytes = 0;
            }
        };
        // A log start inside of a batch that is still to come would shut that batch out.
        if !batches.is_empty() || restored.stop.is_none() {
            self.write(writer, batches, log_start).await?;
        }
        if let Some(Range { start, end }) = log.superseded() {
            warn(&format!(
                "the store also has records from before a recovery at the offsets {start} to {}; they are left out, \
                 because the recovered partition went on without them",
                end - 1
            ));
        }
        restored.complete = from..first_lacking.unwrap_or(log.position());
        restored.end = writer.position().end;
        self.done.set(self.done.get() + 1);
        Ok(restored)
    }

    async fn write(&self, writer: &mut Writer, mut batches: Vec<BatchView>, log_start: i64) -> Result<(), Failure> {
        let end = batches.last().map_or(log_start, |batch| batch.header().next_offset());
        while writer.position().end < end {
            // Another restore of the same tier may be ahead.
            let from = writer.position().end;
            batches.retain(|batch| batch.header().next_offset() > from);
            let chunk = Chunk { from, batches: batches.clone(), after: Position { log_start, ..Position::default() } };
            self.destination.write(writer, &chunk).await?;
            if writer.position().end <= from {
                // Going on would turn the lost records into a gap.
                let topic = writer.topic().clone();
                let last = "it has lost imports".to_owned();
                return Err(kauri_mirror::Error::Unavailable { topic, partition: writer.partition(), last }.into());
            }
            self.bytes.set(self.bytes.get() + chunk.bytes() as u64);
            (self.on_event)(Event::Progress { bytes: self.bytes.get(), done: self.done.get(), all: self.partitions });
        }
        Ok(())
    }
}

//! Adds the aborted transactions to a fetch response for a read_committed consumer, after its records were read.
//!
//! Invariant: the list names every aborted transaction with a batch in the response, but none whose abort marker was
//! compacted or lost: without the marker, the consumer would also skip that producer's committed batches. If retention or
//! compaction reached the records after they were read, they are dropped and the consumer fetches again.

use std::ops::Range;

use kauri_protocol::{
    error::ErrorCode,
    messages::fetch::{AbortedTransaction, FetchPartitionData},
    wire::Records,
};

use super::views;
use crate::{
    broker::Broker,
    cluster::View,
    ids::{Offset, RequestId, Waiter},
    limits::ABORTED_LISTED_MAX,
    log::segment::{Batches, Read},
    partition::Aborted,
    storage::ReadStart,
    waits::ReadOutcome,
};

/// Collects aborted transactions for the partitions of one response, reading one index page at a time.
#[derive(Debug, Default)]
pub(super) struct AbortedTransactions {
    parts: Vec<Part>,
    /// The number of rows in the completed lists.
    listed: usize,
}

#[derive(Debug)]
struct Part {
    /// The partition's position in the response.
    part: u32,
    /// The partition's state when the records were read.
    view: View,
    /// The offsets of the records; empty until they have been read.
    offsets: Range<Offset>,
    /// The pages of the aborted transaction index that are left to read; `None` before the index lookup.
    pages: Option<Vec<Offset>>,
}

impl AbortedTransactions {
    /// Registers a read that starts at `from`. Calls must come in ascending order of `part`.
    pub(super) fn begin(&mut self, part: u32, view: View, from: Offset) {
        let from = from.max(view.compacted);
        self.parts.push(Part { part, view, offsets: from..from, pages: None });
    }

    pub(super) fn records_read(&mut self, part: u32, batches: &Batches) {
        if let (Ok(position), Some(end)) =
            (self.parts.binary_search_by_key(&part, |known| known.part), batches.next_offset)
        {
            let offsets = &mut self.parts[position].offsets;
            // The read may have skipped a gap, whose markers the consumer does not get.
            offsets.start = offsets.start.max(batches.first_record_offset().unwrap_or(end));
            offsets.end = end;
        }
    }

    /// Fills each partition's list of aborted transactions. Returns `false` if an index page must first be read from
    /// disk; pass the result of that read to [`Self::page_read`].
    pub(super) fn fill(
        &mut self,
        broker: &mut Broker,
        request: RequestId,
        responses: &mut [FetchPartitionData],
    ) -> bool {
        while let Some(Part { part, view, offsets, pages }) = self.parts.last_mut() {
            let response = &mut responses[*part as usize];
            if offsets.is_empty() {
                self.parts.pop();
                continue;
            }
            if self.listed >= ABORTED_LISTED_MAX {
                self.fail_partition(responses, ErrorCode::None);
                continue;
            }
            if pages.is_none() {
                let state = views::state_of_view(broker, *view);
                let Some((rows, found)) = state.and_then(|state| state.aborted_in(offsets)) else {
                    self.fail_partition(responses, ErrorCode::None);
                    continue;
                };
                list(response, rows);
                *pages = Some(found);
            }
            let Some(&from) = pages.iter().flatten().next_back() else {
                let list = response.aborted_transactions.get_or_insert_default();
                list.sort_by_key(|aborted| aborted.first_offset);
                self.listed += list.len();
                self.parts.pop();
                continue;
            };
            sometimes!(AbortedPageRead);
            let read = Read { from, upper: from.plus(1), max_bytes: 0, at_least_one: true };
            let waiter = Waiter { request, part: *part };
            match broker.with_storage(|storage, host| storage.read(host, view.group, read, waiter)) {
                ReadStart::Waiting { .. } => return false,
                ReadStart::Ready(batches) => self.page_read(responses, ReadOutcome::Records(batches)),
                ReadStart::Loading | ReadStart::Empty | ReadStart::OutOfRange => {
                    self.fail_partition(responses, ErrorCode::None);
                }
                ReadStart::Failed(error) => self.fail_partition(responses, error),
            }
        }
        true
    }

    pub(super) fn page_read(&mut self, responses: &mut [FetchPartitionData], outcome: ReadOutcome) {
        let Part { part, offsets, pages, .. } = self.parts.last_mut().expect("a completed page read is pending");
        let page = pages.as_mut().and_then(Vec::pop).expect("a completed page read is pending");
        match outcome {
            ReadOutcome::Records(batches) => match Aborted::read_page(batches.slices.concat().into(), page) {
                Some(rows) => {
                    list(&mut responses[*part as usize], rows.into_iter().filter(|row| row.overlaps(offsets)));
                }
                None => self.fail_partition(responses, ErrorCode::None),
            },
            ReadOutcome::Failed(error) => self.fail_partition(responses, error),
            ReadOutcome::Found(_) => unreachable!("a fetch starts no timestamp search"),
        }
    }

    /// Drops the last part's records from the response and sets its error.
    fn fail_partition(&mut self, responses: &mut [FetchPartitionData], error: ErrorCode) {
        let response = &mut responses[self.parts.pop().expect("the failed partition is still pending").part as usize];
        (response.error_code, response.records, response.aborted_transactions) =
            (error, Some(Records::new()), Some(Vec::new()));
    }
}

fn list(response: &mut FetchPartitionData, rows: impl IntoIterator<Item = Aborted>) {
    let listed =
        rows.into_iter().map(|row| AbortedTransaction { producer_id: row.producer.0, first_offset: row.first.0 });
    response.aborted_transactions.get_or_insert_default().extend(listed);
}

//! Payloads that have to be read back from disk: for members that lag, and for apply.
//!
//! Invariant: no two running reads start at the same index, and the number of reads is bounded. An append that would
//! exceed the limits is dropped, and raft-rs retries it at the member's next response.

use std::collections::BTreeMap;

use kauri_base::{
    ids::{LogIndex, Term},
    limits,
};
use raft::GetEntriesContext;

use super::{Fetch, Group, GroupOutput, Payload};

/// Limits on a group's disk reads in flight, and on the appends that wait for one read.
const RAFT_FETCHES_MAX: usize = 8;
const RAFT_FETCH_WAITERS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct LogReads {
    in_flight: BTreeMap<LogIndex, PendingRead>,
    to_start: Vec<Fetch>,
}

#[derive(Debug)]
struct PendingRead {
    /// The terms of the entries being read, to detect entries that are overwritten before the read completes.
    terms: Vec<Term>,
    /// Appends that raft-rs sends once the payloads are read.
    deliveries: Vec<GetEntriesContext>,
}

impl LogReads {
    pub(super) fn poll(&mut self, out: &mut GroupOutput) {
        out.fetches.append(&mut self.to_start);
    }
}

impl Group {
    /// Starts reads for entries that raft-rs wanted to send.
    pub(super) fn serve_log_reads(&mut self) {
        loop {
            let reads = self.node.mut_store().take_reads();
            if reads.is_empty() {
                return;
            }
            if !self.is_leader() {
                // Only leaders send entries, and this log may be about to be truncated.
                return;
            }
            for read in reads {
                let log = self.node.store();
                let is_present = read.first <= log.truncated_index() || log.payload(read.first).is_some();
                if is_present {
                    self.raft(|node| node.on_entries_fetched(read.context));
                } else {
                    self.fetch(read.first, Some(read.context));
                }
            }
        }
    }

    /// Starts reading payloads from `first` on, unless that read is running. The append `delivery` is sent afterwards.
    pub(super) fn fetch(&mut self, first: LogIndex, delivery: Option<GetEntriesContext>) {
        let reads = &mut self.log_reads;
        if let Some(in_flight) = reads.in_flight.get_mut(&first) {
            if in_flight.deliveries.len() < RAFT_FETCH_WAITERS_MAX {
                in_flight.deliveries.extend(delivery);
            }
            return;
        }
        if reads.in_flight.len() >= RAFT_FETCHES_MAX {
            return;
        }
        let log = self.node.store();
        let locations = log.locations(first, limit!(RaftMessage, limits::RAFT_MESSAGE_BYTES_MAX as usize) as u64);
        if locations.is_empty() {
            // The entry is faulty here. Another leader will send it.
            return;
        }
        let terms: Vec<_> = (first.0..).map(LogIndex).take(locations.len()).map(|index| log.log_term(index)).collect();
        let deliveries = delivery.into_iter().collect();
        reads.in_flight.insert(first, PendingRead { terms: terms.clone(), deliveries });
        reads.to_start.push(Fetch { first, terms, locations });
    }

    /// Completes a [`Fetch`] with one CRC-checked payload per location.
    pub fn fetched(&mut self, first: LogIndex, payloads: Vec<Payload>) {
        self.fetched_partly(first, payloads.into_iter().map(Some).collect());
    }

    /// Completes a [`Fetch`] with damaged payloads (`None`). The caller first reports those to [`Group::damaged`].
    pub fn fetched_partly(&mut self, first: LogIndex, payloads: Vec<Option<Payload>>) {
        let in_flight = self.log_reads.in_flight.remove(&first).expect("a log read completes only once");
        assert_eq!(payloads.len(), in_flight.terms.len(), "a log read returns one result per entry");
        let log = self.node.mut_store();
        for ((index, term), payload) in (first.0..).map(LogIndex).zip(in_flight.terms).zip(payloads) {
            if let Some(payload) = payload {
                log.supply(index, term, payload);
            }
        }
        // raft-rs retries: compacted entries now cause a snapshot, and relocated entries another read.
        for delivery in in_flight.deliveries {
            self.raft(|node| node.on_entries_fetched(delivery));
        }
        self.node.mut_store().release_fetched();
    }

    /// A [`Fetch`] failed. It is started again when the entries are needed again.
    pub fn fetch_failed(&mut self, first: LogIndex) {
        self.log_reads.in_flight.remove(&first).expect("a log read completes only once");
    }
}

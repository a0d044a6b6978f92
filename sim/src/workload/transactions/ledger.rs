//! Tracks the outcomes of a client's transactions, and checks read_committed fetches against them.
//!
//! Invariant: all responses and reads agree on whether a transaction committed or aborted. This detects reads of
//! aborted records, partial transactions, lost or duplicate records, and committed offsets that disagree with records.

use std::{collections::BTreeMap, ops::Range};

use kauri_protocol::{messages::fetch::FetchPartitionData, records::Record};

use crate::workload::raw::operations::decode_batches;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// No commit was sent.
    Open,
    /// A commit was sent and may take effect.
    InDoubt,
    Committed,
    Aborted,
}

/// A record that was acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Written {
    pub(super) producer_id: i64,
    pub(super) transaction: usize,
    pub(super) key: u8,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    states: Vec<State>,
    /// The acknowledged records, by partition and offset.
    records: BTreeMap<(i32, i64), Written>,
    /// By consumer group and transaction: the last offset that was acknowledged.
    offsets: BTreeMap<(usize, usize), i64>,
}

impl Ledger {
    pub(super) fn begin(&mut self) -> usize {
        self.states.push(State::Open);
        self.states.len() - 1
    }

    pub(super) fn wrote(&mut self, partition: i32, offset: i64, written: Written) -> Result<(), String> {
        let transaction = written.transaction;
        match self.records.insert((partition, offset), written) {
            Some(other) => Err(format!(
                "transaction {transaction} got offset {offset} of partition {partition}, which {other:?} has"
            )),
            None => Ok(()),
        }
    }

    pub(super) fn sent_offset(&mut self, transaction: usize, group: usize, offset: i64) {
        self.offsets.insert((group, transaction), offset);
    }

    pub(super) fn sent_commit(&mut self, transaction: usize) {
        if self.states[transaction] == State::Open {
            self.states[transaction] = State::InDoubt;
        }
    }

    /// Records a transaction's result, and fails on a contradiction. `by` describes the evidence.
    pub(super) fn record_outcome(
        &mut self,
        transaction: usize,
        is_committed: bool,
        by: impl FnOnce() -> String,
    ) -> Result<(), String> {
        let state = &mut self.states[transaction];
        *state = match (*state, is_committed) {
            (State::InDoubt | State::Committed, true) => State::Committed,
            (State::Open | State::InDoubt | State::Aborted, false) => State::Aborted,
            (state, _) => return Err(format!("transaction {transaction} is {state:?}, but {}", by())),
        };
        Ok(())
    }

    /// Checks a fetch from offset `from`. Returns the next fetch offset.
    pub(super) fn read(&mut self, from: i64, data: &FetchPartitionData, is_compacted: bool) -> Result<i64, String> {
        let partition = data.partition_index;
        let Fetched { records, markers, next } = committed_records(from, data)?;
        if data.last_stable_offset > data.high_watermark || next > from.max(data.last_stable_offset) {
            let (stable, end) = (data.last_stable_offset, data.high_watermark);
            return Err(format!("a fetch ends at {next}, with last stable offset {stable} and high watermark {end}"));
        }
        for (offset, producer_id) in markers {
            self.check_marker(partition, offset, producer_id)?;
        }
        for (offset, record) in &records {
            // Clients commit only after all records are acknowledged, so every visible record must be in the ledger.
            let is_match = |it: &&Written| {
                record.value.as_deref() == Some(&value(it.transaction)) && record.key.as_deref() == Some(&[it.key])
            };
            let written = self.records.get(&(partition, *offset)).filter(is_match);
            let written = written
                .ok_or_else(|| format!("partition {partition} shows {record:?}, which was not acknowledged there"))?;
            self.record_outcome(written.transaction, true, || {
                format!("partition {partition} shows its record at {offset}")
            })?;
        }
        let missing = self.of(partition, from..next).filter(|(offset, _)| !records.contains_key(offset));
        let missing =
            missing.filter(|(offset, it)| !(is_compacted && self.may_be_replaced(partition, *offset, it.key)));
        for (offset, written) in missing.collect::<Vec<_>>() {
            self.record_outcome(written.transaction, false, || {
                format!("partition {partition} hides its record at {offset}")
            })?;
        }
        Ok(next)
    }

    /// Checks an offset fetched with `require_stable`, which implies that all earlier transactions have ended.
    pub(super) fn fetched_offset(&mut self, group: usize, offset: i64) -> Result<(), String> {
        let sent: Vec<(usize, i64)> =
            self.offsets.range((group, 0)..(group + 1, 0)).map(|(key, it)| (key.1, *it)).collect();
        for (transaction, sent) in sent.into_iter().rev() {
            self.record_outcome(transaction, sent == offset, || {
                format!("it sent offset {sent}, and the group has {offset}")
            })?;
            if sent == offset {
                return Ok(());
            }
        }
        if offset == -1 {
            Ok(())
        } else {
            Err(format!("the group has offset {offset}, which no transaction sent last"))
        }
    }

    /// Checks that no transaction has records on both sides of its producer's marker.
    fn check_marker(&self, partition: i32, marker: i64, producer_id: i64) -> Result<(), String> {
        let is_same_producer = |(_, written): &(i64, Written)| written.producer_id == producer_id;
        match (
            self.of(partition, 0..marker).rfind(is_same_producer),
            self.of(partition, marker..i64::MAX).find(is_same_producer),
        ) {
            (Some((_, before)), Some((offset, behind))) if before.transaction == behind.transaction => Err(format!(
                "transaction {} has a record at {offset} of partition {partition}, behind its marker at {marker}",
                behind.transaction
            )),
            _ => Ok(()),
        }
    }

    fn of(&self, partition: i32, offsets: Range<i64>) -> impl DoubleEndedIterator<Item = (i64, Written)> {
        self.records.range((partition, offsets.start)..(partition, offsets.end)).map(|(key, it)| (key.1, *it))
    }

    fn may_be_replaced(&self, partition: i32, offset: i64, key: u8) -> bool {
        let may_commit = |it: Written| matches!(self.states[it.transaction], State::InDoubt | State::Committed);
        self.of(partition, offset + 1..i64::MAX).any(|(_, it)| it.key == key && may_commit(it))
    }
}

/// The value of a transaction's records.
pub(super) fn value(transaction: usize) -> [u8; 8] {
    (transaction as u64).to_be_bytes()
}

struct Fetched {
    /// The records that Kafka's consumer would return to the application.
    records: BTreeMap<i64, Record>,
    /// The offset and producer id of each transaction marker.
    markers: Vec<(i64, i64)>,
    next: i64,
}

fn committed_records(from: i64, data: &FetchPartitionData) -> Result<Fetched, String> {
    let mut listed = data.aborted_transactions.clone().ok_or("the list of aborted transactions is null")?;
    let (mut aborted, mut records, mut markers, mut next) = (Vec::new(), BTreeMap::new(), Vec::new(), from);
    for (header, all) in decode_batches(data.records.as_ref())? {
        next = next.max(header.next_offset());
        aborted.extend(listed.extract_if(.., |it| it.first_offset <= header.last_offset()).map(|it| it.producer_id));
        if header.attributes.is_control() {
            markers.push((header.base_offset, header.producer.id));
            let is_abort = all.first().is_some_and(|marker| marker.key.as_deref() == Some(&[0; 4]));
            aborted.retain(|producer| !is_abort || *producer != header.producer.id);
        } else if !aborted.contains(&header.producer.id) {
            records
                .extend(all.into_iter().filter(|record| record.offset >= from).map(|record| (record.offset, record)));
        }
    }
    Ok(Fetched { records, markers, next })
}

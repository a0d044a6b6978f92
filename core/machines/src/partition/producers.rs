//! A partition's state of idempotent producers (KIP-98), which deduplicates retried batches.
//!
//! For each producer it keeps the newest epoch, and the last five batches of each recent leader epoch. Invariant:
//! accepted sequence numbers have no gaps, and wrap from 2^31 - 1 to 0. Beyond [`PRODUCERS_MAX`], the producer with the
//! lowest last offset and no open transaction is evicted. It may then continue with any sequence number.
//!
//! A batch after a sequence gap gets a retriable error, because a node that was not the leader may have refused an
//! earlier batch in flight. If the batch were accepted, librdkafka would consider the earlier one stored. If it were
//! rejected as out of order, librdkafka would bump the epoch and duplicate unacknowledged batches. Clients retry in
//! order, so the gap counts as final after the same batch was refused [`SEQUENCE_GAP_REFUSALS`] times.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    ids::{Offset, ProducerEpoch, ProducerId, Term},
    limits::{PRODUCER_BATCHES, PRODUCERS_MAX},
    time::Wall,
};
use kauri_protocol::{error::ErrorCode, records::Producer};

/// How often a batch after a sequence gap is refused before the gap is final. Clients wait 100, 200 and 400 ms.
const SEQUENCE_GAP_REFUSALS: u8 = 3;
/// Batches kept per producer: enough for the current leader and three before it.
const REMEMBERED_BATCHES_MAX: usize = 4 * PRODUCER_BATCHES;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Producers {
    by_id: BTreeMap<ProducerId, State>,
    /// The producers, ordered by the offset of their last batch.
    by_age: BTreeSet<(Offset, ProducerId)>,
    /// The open sequence gaps, also of producers that are not in `by_id`.
    gaps: BTreeMap<ProducerId, Gap>,
}

record! {
    /// Batches that were refused because an earlier one is missing.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Gap {
        epoch: ProducerEpoch,
        /// The first sequence number after the gap.
        sequence: i32,
        /// How often the first batch after the gap was refused.
        refusals: u8,
        /// How many later batches have arrived since the client last sent the batch that starts at `sequence`.
        behind: u8,
        /// The term in which `behind` was counted.
        term: Term,
        last: Wall,
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct State {
    epoch: ProducerEpoch,
    last: Wall,
    batches: VecDeque<Batch>,
}

impl State {
    fn find(&self, first_sequence: i32, last_sequence: i32) -> Option<&Batch> {
        self.batches.iter().find(|batch| (batch.first_sequence, batch.last_sequence) == (first_sequence, last_sequence))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Batch {
    first_sequence: i32,
    last_sequence: i32,
    base_offset: Offset,
    /// The timestamp in the original response, if the topic uses `LogAppendTime`.
    log_append_time: Option<Wall>,
}

/// The result of checking a batch's epoch and sequence numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SequenceCheck {
    Accept,
    /// The batch is already in the log at this offset.
    Duplicate {
        base_offset: Offset,
        log_append_time: Option<Wall>,
    },
    Reject(ErrorCode),
}

const OUT_OF_ORDER: SequenceCheck = SequenceCheck::Reject(ErrorCode::OutOfOrderSequenceNumber);
const TOO_EARLY: SequenceCheck = SequenceCheck::Reject(ErrorCode::NotLeaderOrFollower);

/// A summary of a producer's state, as in DescribeProducers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownProducer {
    pub id: ProducerId,
    pub epoch: ProducerEpoch,
    pub last_sequence: i32,
    /// When its last batch was proposed.
    pub last: Wall,
}

impl Producers {
    /// In the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = KnownProducer> {
        self.by_id.iter().map(|(id, state)| KnownProducer {
            id: *id,
            epoch: state.epoch,
            last_sequence: state.batches.back().map_or(-1, |batch| batch.last_sequence),
            last: state.last,
        })
    }

    /// Checks the epoch and sequence numbers of an idempotent batch, and records a sequence gap.
    pub fn check_batch(&mut self, producer: Producer, last_sequence: i32, stamp: Wall, term: Term) -> SequenceCheck {
        let Some(known) = self.by_id.get(&ProducerId(producer.id)) else {
            return if producer.base_sequence == 0 {
                SequenceCheck::Accept
            } else {
                self.check_gap(producer, stamp, term, SequenceCheck::Accept)
            };
        };
        let epoch = ProducerEpoch(producer.epoch);
        if epoch < known.epoch {
            sometimes!(ProducerFenced);
            return SequenceCheck::Reject(ErrorCode::InvalidProducerEpoch);
        }
        if epoch > known.epoch {
            return if producer.base_sequence == 0 {
                SequenceCheck::Accept
            } else {
                self.check_gap(producer, stamp, term, OUT_OF_ORDER)
            };
        }
        if let Some(batch) = known.find(producer.base_sequence, last_sequence) {
            sometimes!(DuplicateRecognised);
            return SequenceCheck::Duplicate { base_offset: batch.base_offset, log_append_time: batch.log_append_time };
        }
        let last = known.batches.back().expect("a tracked producer has at least one batch");
        let expected = if last.last_sequence == i32::MAX { 0 } else { last.last_sequence + 1 };
        if producer.base_sequence == expected {
            if expected <= last.first_sequence {
                sometimes!(SequenceWrapped);
            }
            SequenceCheck::Accept
        } else if is_ahead(producer.base_sequence, expected) {
            self.check_gap(producer, stamp, term, OUT_OF_ORDER)
        } else {
            OUT_OF_ORDER
        }
    }

    /// The base offset and append time of a remembered batch with this epoch and these sequence numbers.
    pub fn find(&self, producer: Producer, last_sequence: i32) -> Option<(Offset, Option<Wall>)> {
        let known = self.by_id.get(&ProducerId(producer.id)).filter(|known| known.epoch.0 == producer.epoch)?;
        known.find(producer.base_sequence, last_sequence).map(|batch| (batch.base_offset, batch.log_append_time))
    }

    /// Checks a batch after a sequence gap. Returns `final_verdict` once enough retries show that the gap is final.
    fn check_gap(
        &mut self,
        producer: Producer,
        stamp: Wall,
        term: Term,
        final_verdict: SequenceCheck,
    ) -> SequenceCheck {
        let (epoch, sequence) = (ProducerEpoch(producer.epoch), producer.base_sequence);
        let new = Gap { epoch, sequence, refusals: 0, behind: 0, term, last: stamp };
        let gap = self.gaps.entry(ProducerId(producer.id)).or_insert(new);
        if gap.epoch != epoch || is_ahead(gap.sequence, sequence) {
            *gap = new;
        }
        gap.last = stamp;
        // Each new leader may refuse the first batch before it serves, and take the retries of the same later batches.
        if gap.term != term {
            (gap.term, gap.behind) = (term, 0);
        }
        if gap.sequence != sequence {
            // More later batches arrived than can be in flight, so the client has abandoned the first batch after the
            // gap. The later ones may also expire before enough retries, so make the client begin a new epoch.
            if usize::from(gap.behind) >= PRODUCER_BATCHES {
                return OUT_OF_ORDER;
            }
            gap.behind += 1;
            return TOO_EARLY;
        }
        gap.behind = 0;
        if gap.refusals == SEQUENCE_GAP_REFUSALS {
            return final_verdict;
        }
        gap.refusals += 1;
        sometimes!(SequenceGapRefused);
        if self.gaps.len() > PRODUCERS_MAX {
            // Evicting a gap is harmless: its producer only needs a few more retries.
            self.gaps.pop_first();
        }
        TOO_EARLY
    }

    /// Remembers a batch that was accepted. `leader_start` is the first offset of the current leader epoch.
    ///
    /// Batches of earlier leaders are kept. The Java client limits in-flight requests per connection: it continues with
    /// the new leader while five batches are unacknowledged at the old one, and retries those later.
    pub fn wrote(
        &mut self,
        producer: Producer,
        last_sequence: i32,
        base_offset: Offset,
        stamp: Wall,
        log_append_time: Option<Wall>,
        leader_start: Offset,
    ) {
        let id = ProducerId(producer.id);
        let epoch = ProducerEpoch(producer.epoch);
        self.gaps.remove(&id);
        let state = self.by_id.entry(id).or_insert_with(|| State { epoch, last: stamp, batches: VecDeque::new() });
        if let Some(batch) = state.batches.back() {
            self.by_age.remove(&(batch.base_offset, id));
        }
        state.last = stamp;
        self.by_age.insert((base_offset, id));
        if state.epoch != epoch {
            state.epoch = epoch;
            state.batches.clear();
        }
        let earlier = state.batches.partition_point(|batch| batch.base_offset < leader_start);
        if state.batches.len() - earlier >= PRODUCER_BATCHES {
            state.batches.remove(earlier);
        } else if state.batches.len() == REMEMBERED_BATCHES_MAX {
            state.batches.pop_front();
        }
        state.batches.push_back(Batch {
            first_sequence: producer.base_sequence,
            last_sequence,
            base_offset,
            log_append_time,
        });
    }

    /// Evicts the oldest producer if there are over [`PRODUCERS_MAX`]. `is_pinned` must exempt fewer than that many.
    pub fn evict_excess(&mut self, is_pinned: impl Fn(ProducerId) -> bool) {
        if self.by_id.len() > PRODUCERS_MAX {
            let oldest =
                *self.by_age.iter().find(|(_, id)| !is_pinned(*id)).expect("some producer has no open transaction");
            self.by_age.remove(&oldest);
            self.by_id.remove(&oldest.1);
        }
    }

    pub fn epoch_of(&self, producer: ProducerId) -> Option<ProducerEpoch> {
        self.by_id.get(&producer).map(|state| state.epoch)
    }

    /// Forgets producers whose last batch was stamped before `before`.
    pub fn expire(&mut self, before: Wall, is_pinned: impl Fn(ProducerId) -> bool) {
        self.gaps.retain(|_, gap| gap.last >= before);
        let by_age = &mut self.by_age;
        self.by_id.retain(|id, state| {
            let keep = state.last >= before || is_pinned(*id);
            if !keep && let Some(batch) = state.batches.back() {
                sometimes!(ProducerExpired);
                by_age.remove(&(batch.base_offset, *id));
            }
            keep
        });
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_count(self.by_id.len());
        for (id, state) in &self.by_id {
            out.put_i64(id.0);
            out.put_i16(state.epoch.0);
            out.put_i64(state.last.0);
            out.put_u8(u8::try_from(state.batches.len()).expect("a producer has under 256 cached batches"));
            for batch in &state.batches {
                out.put_i32(batch.first_sequence);
                out.put_i32(batch.last_sequence);
                out.put_i64(batch.base_offset.0);
                out.put_bool(batch.log_append_time.is_some());
                out.put_i64(batch.log_append_time.unwrap_or_default().0);
            }
        }
        self.gaps.encode(out);
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let mut producers = Self::default();
        for _ in 0..from.count(19)? {
            let id = ProducerId(from.i64()?);
            let epoch = ProducerEpoch(from.i16()?);
            let last = Wall(from.i64()?);
            let count = usize::from(from.u8()?);
            if count == 0 || count > REMEMBERED_BATCHES_MAX {
                return Err(CodecError::Value("the batches of a producer"));
            }
            let mut batches = VecDeque::with_capacity(count);
            for _ in 0..count {
                let first_sequence = from.i32()?;
                let last_sequence = from.i32()?;
                let base_offset = Offset(from.i64()?);
                let has_time = from.bool()?;
                let time = Wall(from.i64()?);
                let log_append_time = has_time.then_some(time);
                batches.push_back(Batch { first_sequence, last_sequence, base_offset, log_append_time });
            }
            let newest = batches.back().map_or(Offset(0), |batch: &Batch| batch.base_offset);
            producers.by_age.insert((newest, id));
            if producers.by_id.insert(id, State { epoch, last, batches }).is_some() {
                return Err(CodecError::Value("a producer that is there twice"));
            }
        }
        producers.gaps = from.read()?;
        Ok(producers)
    }
}

/// Whether a sequence number comes after `of`; both wrap from 2^31 - 1 to 0.
pub(super) fn is_ahead(sequence: i32, of: i32) -> bool {
    (1..1 << 30).contains(&(i64::from(sequence) - i64::from(of)).rem_euclid(1 << 31))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn producer(epoch: i16, base_sequence: i32) -> Producer {
        Producer { id: 7, epoch, base_sequence }
    }

    /// A partition that has seen batches of one record each with these sequences, in epoch 3, at offsets from 100 on.
    fn after(sequences: &[i32]) -> Producers {
        let mut producers = Producers::default();
        for (&sequence, offset) in sequences.iter().zip(100..) {
            producers.wrote(producer(3, sequence), sequence, Offset(offset), Wall(offset), None, Offset(0));
        }
        producers
    }

    fn duplicate_at(offset: i64) -> SequenceCheck {
        SequenceCheck::Duplicate { base_offset: Offset(offset), log_append_time: None }
    }

    impl Producers {
        /// Judges a batch of one record that is sent at 1000.
        fn check_one(&mut self, epoch: i16, sequence: i32) -> SequenceCheck {
            self.check_batch(producer(epoch, sequence), sequence, Wall(1000), Term(1))
        }

        /// Retries a batch while the error is retriable. Returns the number of retries and the final verdict.
        fn check_until_final(&mut self, epoch: i16, sequence: i32) -> (usize, SequenceCheck) {
            let verdicts = (0..).map(|attempt| (attempt, self.check_one(epoch, sequence)));
            verdicts.into_iter().find(|(_, verdict)| *verdict != TOO_EARLY).expect("retries end with a final result")
        }
    }

    #[test]
    fn an_unknown_producer_may_start_at_any_sequence_after_retries() {
        let mut producers = Producers::default();
        assert_eq!(producers.check_one(0, 0), SequenceCheck::Accept);
        assert_eq!(producers.check_until_final(0, 17), (3, SequenceCheck::Accept));
    }

    #[test]
    fn batches_after_a_gap_are_refused_until_it_is_filled() {
        let mut producers = Producers::default();
        // Another node refused sequences 0 to 3; the client still has 4 to 7 in flight.
        for sequence in [4, 5, 6, 7] {
            assert_eq!(producers.check_one(0, sequence), TOO_EARLY);
        }
        for sequence in [0, 4, 5] {
            assert_eq!(producers.check_one(0, sequence), SequenceCheck::Accept);
            producers.wrote(producer(0, sequence), sequence.max(3), Offset(sequence.into()), Wall(0), None, Offset(0));
        }
        // Now the producer is known, and 6 is missing.
        assert_eq!([7, 8, 7, 9].map(|sequence| producers.check_one(0, sequence)), [TOO_EARLY; 4]);
        assert_eq!(producers.check_one(0, 6), SequenceCheck::Accept);
    }

    #[test]
    fn a_persistent_sequence_gap_is_out_of_order() {
        let mut producers = after(&[0, 1]);
        assert_eq!(producers.check_until_final(3, 3), (3, OUT_OF_ORDER));
        assert_eq!(producers.check_one(3, 9), TOO_EARLY, "a batch after the gap is retriable");
        assert_eq!(producers.check_one(3, 3), OUT_OF_ORDER);
        assert_eq!(producers.check_one(3, 2), SequenceCheck::Accept);
    }

    #[test]
    fn a_sequence_gap_is_reported_when_successive_batches_expire() {
        for mut producers in [Producers::default(), after(&[0])] {
            let verdicts: Vec<SequenceCheck> = (17..24).map(|sequence| producers.check_one(3, sequence)).collect();
            assert_eq!(verdicts, [&[TOO_EARLY; 1 + PRODUCER_BATCHES][..], &[OUT_OF_ORDER]].concat());
            assert_eq!(producers.check_one(4, 0), SequenceCheck::Accept);
        }
    }

    #[test]
    fn leader_changes_that_stop_only_the_first_batch_do_not_make_the_gap_final() {
        let mut producers = Producers::default();
        assert_eq!(producers.check_one(3, 17), TOO_EARLY);
        for (term, later) in (2..6).flat_map(|term| (18..22).map(move |later| (Term(term), later))) {
            assert_eq!(producers.check_batch(producer(3, later), later, Wall(1000), term), TOO_EARLY);
        }
        assert_eq!(producers.check_until_final(3, 17), (2, SequenceCheck::Accept));
    }

    #[test]
    fn an_older_epoch_is_fenced() {
        assert_eq!(after(&[0]).check_one(2, 1), SequenceCheck::Reject(ErrorCode::InvalidProducerEpoch));
    }

    #[test]
    fn a_newer_epoch_begins_at_zero() {
        assert_eq!(after(&[0, 1]).check_one(4, 0), SequenceCheck::Accept);
        assert_eq!(after(&[0, 1]).check_until_final(4, 2), (3, OUT_OF_ORDER));
    }

    #[test]
    fn the_next_sequence_is_accepted() {
        assert_eq!(after(&[0, 1]).check_batch(producer(3, 2), 9, Wall(0), Term(1)), SequenceCheck::Accept);
    }

    #[test]
    fn the_last_five_batches_are_recognised_and_older_ones_are_out_of_order() {
        let mut producers = after(&[0, 1, 2, 3, 4, 5]);
        for sequence in 1..=5 {
            assert_eq!(producers.check_one(3, sequence), duplicate_at(100 + i64::from(sequence)));
        }
        assert_eq!(producers.check_one(3, 0), OUT_OF_ORDER);
        assert_eq!(
            producers.check_batch(producer(3, 4), 5, Wall(0), Term(1)),
            OUT_OF_ORDER,
            "another sequence range is not a duplicate"
        );
    }

    #[test]
    fn the_last_batches_of_three_earlier_leaders_are_recognised() {
        let mut producers = Producers::default();
        // Five leaders write ten batches each.
        for sequence in 0..50 {
            let offset = i64::from(sequence);
            producers.wrote(producer(0, sequence), sequence, Offset(offset), Wall(0), None, Offset(offset / 10 * 10));
        }
        let mut image = Vec::new();
        producers.encode(&mut image);
        let mut producers = Producers::decode(&mut Decoder::new(&image)).unwrap();
        for sequence in 0..50 {
            let verdict =
                if sequence >= 10 && sequence % 10 >= 5 { duplicate_at(sequence.into()) } else { OUT_OF_ORDER };
            assert_eq!(producers.check_one(0, sequence), verdict, "{sequence}");
        }
    }

    #[test]
    fn sequences_wrap_from_the_largest_to_zero() {
        assert_eq!(
            after(&[i32::MAX - 1, i32::MAX]).check_batch(producer(3, 0), 4, Wall(0), Term(1)),
            SequenceCheck::Accept
        );
        assert_eq!(after(&[i32::MAX - 1, i32::MAX]).check_one(3, 1), TOO_EARLY);
        let mut producers = Producers::default();
        // A batch that wraps inside: its last sequence is small.
        producers.wrote(producer(0, i32::MAX), 1, Offset(0), Wall(0), None, Offset(0));
        assert_eq!(producers.check_one(0, 2), SequenceCheck::Accept);
        assert_eq!(producers.check_batch(producer(0, i32::MAX), 1, Wall(0), Term(1)), duplicate_at(0));
    }

    #[test]
    fn silent_producers_expire() {
        let mut producers = after(&[0, 1]);
        producers.check_batch(producer(3, 9), 9, Wall(101), Term(1));
        producers.expire(Wall(101), |_| false);
        assert_eq!(producers.len(), 1, "the producer last wrote at 101");
        producers.expire(Wall(102), |_| true);
        assert_eq!(producers.len(), 1, "a producer with an open transaction stays");
        producers.expire(Wall(102), |_| false);
        assert_eq!(producers, Producers::default());
    }

    /// A naive, unbounded model of Kafka's rules. It tracks no gaps, and returns the verdict after all retries.
    #[derive(Default)]
    struct Model(Vec<(i16, i32, i32, i64)>);

    impl Model {
        fn check_batch(&self, epoch: i16, first: i32, last: i32) -> SequenceCheck {
            let Some(&(newest, _, end, _)) = self.0.last() else { return SequenceCheck::Accept };
            let recent: Vec<_> = self.0.iter().rev().take_while(|b| b.0 == newest).take(5).collect();
            if epoch < newest {
                SequenceCheck::Reject(ErrorCode::InvalidProducerEpoch)
            } else if epoch > newest {
                if first == 0 { SequenceCheck::Accept } else { OUT_OF_ORDER }
            } else if let Some(batch) = recent.iter().find(|b| (b.1, b.2) == (first, last)) {
                duplicate_at(batch.3)
            } else if i64::from(first) == (i64::from(end) + 1) % (1 << 31) {
                SequenceCheck::Accept
            } else {
                OUT_OF_ORDER
            }
        }
    }

    proptest! {
        #[test]
        fn the_table_agrees_with_a_naive_model(
            start in prop_oneof![Just(0), Just(i32::MAX - 7)],
            steps in proptest::collection::vec((0i16..3, -7i64..3, 0i64..3), 1..60),
        ) {
            let mut producers = Producers::default();
            let mut model = Model::default();
            let mut next = i64::from(start);
            for ((epoch, back, records), offset) in steps.into_iter().zip(0..) {
                let first = ((next + back).rem_euclid(1 << 31)) as i32;
                let first = if epoch > model.0.last().map_or(0, |b| b.0) && back == 0 { 0 } else { first };
                let last = ((i64::from(first) + records) % (1 << 31)) as i32;
                let attempts =
                    std::iter::repeat_with(|| producers.check_batch(producer(epoch, first), last, Wall(0), Term(1)));
                // A batch after an abandoned one needs a few more attempts.
                let verdict = attempts.take(4 + PRODUCER_BATCHES).find(|verdict| *verdict != TOO_EARLY);
                let verdict = verdict.expect("retries end with a final result");
                prop_assert_eq!(verdict, model.check_batch(epoch, first, last));
                if verdict == SequenceCheck::Accept {
                    producers.wrote(producer(epoch, first), last, Offset(offset), Wall(offset), None, Offset(0));
                    model.0.push((epoch, first, last, offset));
                    next = i64::from(last) + 1;
                }
                let mut bytes = Vec::new();
                producers.encode(&mut bytes);
                prop_assert_eq!(Producers::decode(&mut Decoder::new(&bytes)), Ok(producers.clone()));
            }
        }
    }
}

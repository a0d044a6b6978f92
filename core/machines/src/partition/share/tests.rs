//! The delivery state and the locks of a share group, against a model that keeps each offset apart.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use kauri_base::{
    codec::Codec,
    ids::{ImageVersion, Offset},
    testing::cases,
    time::Monotonic,
};
use kauri_protocol::ErrorCode;
use proptest::{collection::vec, prelude::*, sample::select};

use super::{state::Progress, *};
use crate::{
    coordinator::group::names::GroupName,
    metadata::{
        MetadataCommand, MetadataImage,
        commands::AlterGroupConfigs,
        config_change::{ConfigChange, ConfigOperation},
        state::tests::Replica,
    },
};

const GROUP: &str = "g";
const BATCH: i64 = 4;
const HOLDERS: [Holder; 2] = [Holder(0), Holder(1)];

#[derive(Clone, Debug)]
enum Step {
    Append,
    Fetch(Demand),
    /// Consecutive spans with these lengths, from the nth offset that the holder has locked.
    Acknowledge(Holder, usize, Vec<(i64, Acknowledgement)>),
    CloseSession(Holder),
    Second,
    Apply,
    StoreLetters(usize),
    DeleteRecords(i64),
    /// The commands that are not applied are lost.
    ChangeLeader,
    Reset {
        start: i64,
        keeps: bool,
        drops_first: bool,
    },
}

/// What the leader knows of an offset. It has no entry for a finished one.
#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Available,
    Delayed(Monotonic),
    Locked(Holder, Monotonic),
    Settling,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    state: State,
    deliveries: u16,
    is_suspect: bool,
    /// Why it is settling without an accept and without a dead letter.
    given_up: Option<Cause>,
    acknowledged_by: Option<Holder>,
    /// Its session has ended before its failure was applied.
    is_paused: bool,
}

struct Model {
    states: ShareStates,
    locks: Locks,
    image: MetadataImage,
    settings: Settings,
    backoff: Duration,
    now: Monotonic,
    log: Span,
    /// The changes that are proposed and not applied.
    proposed: VecDeque<(StateEpoch, Changes)>,
    epoch: StateEpoch,
    start: i64,
    progress: BTreeMap<i64, Progress>,
    letters: BTreeMap<i64, Letter>,
    records: BTreeMap<i64, Record>,
}

fn span(start: i64, end: i64) -> Span {
    Span::new(Offset(start), Offset(end))
}

/// Whether the offset holds nothing for consumers, as a transaction marker does.
fn is_gap(offset: i64) -> bool {
    offset % 11 == 7
}

fn by_offset<T: Copy>(ranges: impl IntoIterator<Item = (Span, T)>) -> BTreeMap<i64, T> {
    let mut values = BTreeMap::new();
    for (span, value) in ranges {
        (span.start.0..span.end.0).for_each(|offset| assert!(values.insert(offset, value).is_none(), "ranges overlap"));
    }
    values
}

impl Model {
    fn new(deliveries_max: u16, backoff_ms: u64, locks_max: u64, allows_renew: bool, has_dead_letters: bool) -> Self {
        let values = [("share.delivery.count.limit", deliveries_max.into()), ("kauri.share.backoff.ms", backoff_ms)];
        let set = |(name, value): (&str, u64)| ConfigChange {
            name: name.into(),
            operation: ConfigOperation::Set(value.to_string()),
        };
        let alter = AlterGroupConfigs {
            group: GROUP.into(),
            replaces: true,
            changes: values.map(set).into(),
            user: None,
            author: None,
        };
        let (mut metadata, lock_duration) = (Replica::formed(1), Duration::from_secs(2));
        metadata.apply(MetadataCommand::AlterGroupConfigs(alter)).unwrap();
        let (states, locks, proposed, epoch, start, progress, letters, records) = Default::default();
        let settings = Settings { lock_duration, deliveries_max, locks_max, allows_renew, has_dead_letters };
        let (image, backoff, now, log) =
            (metadata.image(), Duration::from_millis(backoff_ms), Monotonic(0), span(0, BATCH));
        let mut model = Self {
            states,
            locks,
            image,
            settings,
            backoff,
            now,
            log,
            proposed,
            epoch,
            start,
            progress,
            letters,
            records,
        };
        model.step(Step::Reset { start: 0, keeps: false, drops_first: false });
        model
    }

    fn state(&self) -> &ShareState {
        self.states.get(&GroupName::new(GROUP)).expect("the group has a state")
    }

    fn apply(&mut self, epoch: StateEpoch, action: ShareAction) -> StateReply {
        let command = ShareCommand { group: GroupName::new(GROUP), epoch, action };
        self.states.apply(command.clone(), self.log);
        self.states.reply_to(&command)
    }

    fn offsets(&self, matches: impl Fn(Record) -> bool) -> Vec<i64> {
        self.records.iter().filter(|(_, record)| matches(**record)).map(|(offset, _)| *offset).collect()
    }

    fn locked_by(&self, holder: Holder) -> Vec<i64> {
        self.offsets(|it| matches!(it.state, State::Locked(other, _) if other == holder))
    }

    fn in_flight(&self) -> u64 {
        self.offsets(|it| matches!(it.state, State::Locked(..) | State::Settling)).len() as u64
    }

    fn offer(&mut self, offset: i64, deliveries: u16, is_suspect: bool) {
        let is_paused = self.records.get(&offset).is_some_and(|record| record.is_paused);
        let pause = Duration::from_secs(if is_paused { u64::from(deliveries - 1).min(2) } else { 0 });
        let delay = pause.max(self.backoff * (1u32 << deliveries >> 1));
        let state = if delay.is_zero() { State::Available } else { State::Delayed(self.now + delay) };
        self.records.insert(
            offset,
            Record { state, deliveries, is_suspect, given_up: None, acknowledged_by: None, is_paused: false },
        );
    }

    /// Ends a delivery, and returns the change that must be proposed. `None` stands for a lock that was lost.
    fn settle(&mut self, offset: i64, acknowledgement: Option<Acknowledgement>) -> (i64, Change) {
        let (record, settings) = (self.records.get_mut(&offset).unwrap(), self.settings);
        let deliveries = record.deliveries;
        record.state = State::Settling;
        record.is_suspect = acknowledgement.is_none() && deliveries + 1 == settings.deliveries_max;
        let cause = match acknowledgement {
            Some(Acknowledgement::Accept) => return (offset, Change::Done),
            Some(Acknowledgement::Reject) => Cause::Rejected,
            _ if deliveries < settings.deliveries_max => return (offset, Change::Failed(deliveries)),
            _ => Cause::Exhausted,
        };
        record.given_up = (!settings.has_dead_letters).then_some(cause);
        (offset, if settings.has_dead_letters { Change::LetterDue(Letter { cause, deliveries }) } else { Change::Done })
    }

    fn lose_locks(&mut self, offsets: Vec<i64>, changes: Changes) {
        let expected: BTreeMap<_, _> = offsets.into_iter().map(|offset| self.settle(offset, None)).collect();
        self.propose(changes, &expected);
    }

    fn propose(&mut self, changes: Changes, expected: &BTreeMap<i64, Change>) {
        assert_eq!(by_offset(changes.clone()), *expected);
        self.proposed.extend((!changes.is_empty()).then_some((self.epoch, changes)));
    }

    /// Goes through the log as ShareFetch does.
    fn acquire(&mut self, mut demand: Demand, changes: &mut Changes) -> Ranges<u16> {
        let (mut acquired, charge) = (Ranges::default(), self.locks.charge());
        let mut room = self.locks.room(&self.settings, self.states.lockable(self.state(), charge, charge));
        let first = self.locks.next(self.log.since(self.state().start()), demand.selection, room);
        let offsets: Vec<i64> = first.into_iter().flat_map(|(first, _)| first.0..self.log.end.0).collect();
        for run in offsets.chunk_by(|one, next| next % BATCH > 0 && !is_gap(*one) && !is_gap(*next)) {
            let (run, time) = (span(run[0], run[run.len() - 1] + 1), (&self.settings, self.now));
            if is_gap(run.start.0) {
                self.locks.skip(run, changes);
            } else if !self.locks.acquire((run, BATCH as u64), time, (&mut demand, &mut room), &mut acquired) {
                break;
            }
        }
        acquired
    }

    fn fetch(&mut self, demand: Demand) {
        let is_selected =
            |it: Record| demand.selection == if it.is_suspect { Selection::Suspect } else { Selection::Ordinary };
        let wanted = self.offsets(|it| it.state == State::Available && is_selected(it));
        let limit = demand.records.min(self.settings.locks_max.saturating_sub(self.in_flight())) as usize;
        let mut changes = Changes::new();
        let acquired = by_offset(self.acquire(demand, &mut changes).iter());
        assert_eq!(acquired.is_empty() && changes.is_empty(), wanted.is_empty() || limit == 0, "{wanted:?} wait");
        let last = acquired.keys().take(limit).next_back().filter(|_| !demand.is_exact);
        assert!(acquired.keys().skip(limit).all(|it| last.is_some_and(|last| last / BATCH == it / BATCH)), "too many");
        for (offset, &deliveries) in &acquired {
            let (record, max) = (self.records.get_mut(offset).unwrap(), self.settings.deliveries_max);
            assert!(wanted.contains(offset), "{offset} is acquired as {record:?}");
            record.state = State::Locked(demand.holder, self.now + self.settings.lock_duration);
            record.deliveries += 1;
            assert!(deliveries == record.deliveries && deliveries <= max, "delivery {deliveries} of {record:?}");
            assert!(deliveries < max || acquired.len() == 1, "a last attempt is delivered alone");
            assert!(deliveries <= max.div_ceil(2) || acquired.len() as i64 <= BATCH / 2, "a late attempt is small");
        }
        let mut skipped = by_offset(changes.clone());
        skipped.retain(|it, _| is_gap(*it) && self.records.remove(it).is_some_and(|it| it.state == State::Available));
        self.propose(changes, &skipped.into_keys().map(|offset| (offset, Change::Done)).collect());
    }

    fn acknowledge(&mut self, holder: Holder, acknowledgements: &[(Span, Acknowledgement)]) {
        let (mut changes, mut expected, locked) = (Changes::new(), BTreeMap::new(), self.locked_by(holder));
        let (sender, time) = ((holder, self.state().start()), (&self.settings, self.now));
        let result = self.locks.acknowledge(sender, acknowledgements, time, &mut changes);
        let each = by_offset(acknowledgements.iter().copied());
        let is_valid = each.keys().all(|offset| *offset < self.start || locked.contains(offset))
            && (self.settings.allows_renew || each.values().all(|it| *it != Acknowledgement::Renew));
        assert_eq!(result, if is_valid { Ok(()) } else { Err(ErrorCode::InvalidRecordState) });
        for (offset, acknowledgement) in each.into_iter().filter(|it| is_valid && locked.contains(&it.0)) {
            if acknowledgement == Acknowledgement::Renew {
                self.records.get_mut(&offset).unwrap().state =
                    State::Locked(holder, self.now + self.settings.lock_duration);
            } else {
                self.records.get_mut(&offset).unwrap().acknowledged_by = Some(holder);
                expected.extend([self.settle(offset, Some(acknowledgement))]);
            }
        }
        self.propose(changes, &expected);
    }

    fn apply_changes(&mut self) {
        let Some((epoch, changes)) = self.proposed.pop_front() else { return };
        self.apply(epoch, ShareAction::Settle { changes: changes.clone(), seen: ImageVersion(0) });
        if epoch != self.epoch {
            return;
        }
        let mut given_up = by_offset(self.locks.applied(&changes, self.now, self.image.group_config(GROUP)).iter());
        for (offset, change) in by_offset(changes) {
            let progress = match change {
                Change::Failed(deliveries) => {
                    self.offer(offset, deliveries, self.records[&offset].is_suspect);
                    Some(Progress::Failed(deliveries))
                }
                Change::Done => {
                    let expected = self.records.remove(&offset).and_then(|record| record.given_up);
                    assert_eq!(given_up.remove(&offset), expected);
                    Some(Progress::Done)
                }
                Change::LetterDue(letter) => {
                    self.records.remove(&offset);
                    self.letters.insert(offset, letter);
                    Some(Progress::AwaitsLetter)
                }
                Change::LetterStored => {
                    self.letters.remove(&offset);
                    (self.progress.get(&offset) == Some(&Progress::AwaitsLetter)).then_some(Progress::Done)
                }
            };
            self.progress.extend(progress.map(|progress| (offset, progress)));
        }
        assert!(given_up.is_empty(), "{given_up:?} are not given up");
    }

    /// The leader starts from the replicated state.
    fn load(&mut self) {
        self.locks = Locks::new(self.state(), self.now, self.image.group_config(GROUP));
        self.records.clear();
        for offset in self.start..self.log.end.0 {
            match self.progress.get(&offset) {
                None => self.offer(offset, 0, false),
                Some(&Progress::Failed(count)) => self.offer(offset, count, count + 1 == self.settings.deliveries_max),
                Some(Progress::Done | Progress::AwaitsLetter) => {}
            }
        }
    }

    fn reset(&mut self, start: i64, keeps: bool, drops_first: bool) {
        let reset = |start, keeps| ShareAction::Reset { start: Offset(start), keeps, owner: None };
        if drops_first {
            self.epoch.0 += 1;
            assert_eq!(self.apply(self.epoch, ShareAction::Drop), StateReply::Applied);
            assert_eq!(self.apply(self.epoch, reset(0, keeps)), StateReply::Passed(self.epoch));
            self.letters.clear();
        }
        if drops_first || !keeps {
            (self.start, self.progress) = (start.clamp(self.log.start.0, self.log.end.0), BTreeMap::new());
        }
        let passed = self.epoch;
        self.epoch.0 += 1;
        assert_eq!(self.apply(self.epoch, reset(start, keeps)), StateReply::Applied);
        // Repeated and late orders change nothing.
        assert_eq!(self.apply(self.epoch, reset(0, false)), StateReply::Applied);
        assert_eq!(self.apply(passed, reset(0, false)), StateReply::Passed(self.epoch));
        assert_eq!(self.apply(passed, ShareAction::Drop), StateReply::Passed(self.epoch));
        self.load();
    }

    fn step(&mut self, step: Step) {
        let mut changes = Changes::new();
        match step {
            Step::Append => {
                self.log.end.0 += BATCH;
                (self.log.end.0 - BATCH..self.log.end.0).for_each(|offset| self.offer(offset, 0, false));
            }
            Step::Fetch(demand) => self.fetch(demand),
            Step::Acknowledge(holder, nth, parts) => {
                let mut end = self.locked_by(holder).into_iter().cycle().nth(nth).unwrap_or(nth as i64);
                let spans = parts.into_iter().map(|(length, acknowledgement)| {
                    end += length;
                    (span(end - length, end), acknowledgement)
                });
                self.acknowledge(holder, &spans.collect::<Vec<_>>());
            }
            Step::CloseSession(holder) => {
                self.locks.release(holder, &self.settings, &mut changes);
                for offset in [self.locked_by(holder), self.offsets(|it| it.acknowledged_by == Some(holder))].concat() {
                    self.records.get_mut(&offset).unwrap().is_paused = true;
                }
                self.lose_locks(self.locked_by(holder), changes);
            }
            Step::Second => {
                let now = self.now + Duration::from_secs(1);
                self.now = now;
                let has_more = self.locks.expire((&self.settings, now), &mut changes);
                self.lose_locks(
                    self.offsets(|it| matches!(it.state, State::Locked(_, until) if until <= now)),
                    changes,
                );
                for record in self.records.values_mut().filter(|it| it.state == State::Delayed(now)) {
                    record.state = State::Available;
                    assert!(has_more, "waiting fetches are not woken");
                }
            }
            Step::Apply => self.apply_changes(),
            Step::StoreLetters(count) => {
                let stored = self.letters.keys().take(count).map(|it| (span(*it, it + 1), Change::LetterStored));
                self.proposed.push_back((self.epoch, stored.collect()));
            }
            Step::DeleteRecords(count) => {
                self.log.start = self.log.end.min(Offset(self.log.start.0 + count));
                self.states.follow_log_start(self.log.start);
            }
            Step::ChangeLeader => {
                self.proposed.clear();
                self.load();
            }
            Step::Reset { start, keeps, drops_first } => self.reset(start, keeps, drops_first),
        }
        self.start =
            (self.start.max(self.log.start.0)..).find(|it| self.progress.get(it) != Some(&Progress::Done)).unwrap();
        self.progress.retain(|offset, _| *offset >= self.start);
        self.records
            .retain(|offset, it| *offset >= self.start || matches!(it.state, State::Locked(..) | State::Settling));
        self.locks.follow_start(self.state().start());
        self.compare();
    }

    fn compare(&self) {
        let (state, locks) = (self.state(), &self.locks);
        assert_eq!((state.epoch(), state.start().0), (self.epoch, self.start));
        assert_eq!(by_offset(state.progress().iter()), self.progress);
        assert_eq!(by_offset(state.letters().iter()), self.letters);
        let unfinished = (self.start..self.log.end.0).filter(|it| self.progress.get(it) != Some(&Progress::Done));
        assert_eq!(state.lag(self.log.end), unfinished.count() as u64);
        assert_eq!(ShareStates::from_bytes(&self.states.to_bytes()).as_ref(), Ok(&self.states));

        let available = self.offsets(|it| it.state == State::Available);
        assert_eq!((locks.backlog(self.log.end), locks.in_flight()), (available.len() as u64, self.in_flight()));
        assert_eq!(locks.has_suspects(), available.iter().any(|it| self.records[it].is_suspect));
        assert_eq!(HOLDERS.map(|it| locks.has_locks_of(it)), HOLDERS.map(|it| !self.locked_by(it).is_empty()));
        for record in self.records.values() {
            if let State::Delayed(due) | State::Locked(_, due) = record.state {
                assert!(locks.next_due().is_some_and(|next| next <= due), "no timer is set for {record:?}");
            }
        }
    }

    /// A consumer accepts all records, and all dead letters are stored.
    fn finish(&mut self) {
        for selection in [Selection::Ordinary, Selection::Suspect].into_iter().cycle().take(500) {
            self.step(Step::Fetch(Demand {
                holder: HOLDERS[0],
                records: 100,
                is_exact: false,
                has_records: false,
                selection,
            }));
            let locked = self.locked_by(HOLDERS[0]).into_iter().map(|it| (span(it, it + 1), Acknowledgement::Accept));
            self.acknowledge(HOLDERS[0], &locked.collect::<Vec<_>>());
            [Step::Second, Step::StoreLetters(usize::MAX)].into_iter().for_each(|step| self.step(step));
            (0..self.proposed.len()).for_each(|_| self.step(Step::Apply));
            if self.state().start() == self.log.end && self.letters.is_empty() {
                return;
            }
        }
        panic!("the start offset does not reach the end of the log");
    }
}

fn step() -> impl Strategy<Value = Step> {
    use Acknowledgement::*;
    let holder = || select(&HOLDERS[..]);
    let selection =
        prop_oneof![8 => Just(Selection::Ordinary), 3 => Just(Selection::Suspect), 1 => Just(Selection::None)];
    let parts = vec((1..3i64, select(&[Accept, Release, Release, Reject, Renew][..])), 1..3);
    prop_oneof![
        12 => (holder(), 1..9u64, any::<bool>(), selection).prop_map(|(holder, records, is_exact, selection)| {
            Step::Fetch(Demand { holder, records, is_exact, has_records: false, selection })
        }),
        10 => (holder(), 0..8usize, parts).prop_map(|(holder, nth, parts)| Step::Acknowledge(holder, nth, parts)),
        12 => Just(Step::Apply),
        6 => Just(Step::Second),
        3 => Just(Step::Append),
        2 => holder().prop_map(Step::CloseSession),
        2 => (1..4usize).prop_map(Step::StoreLetters),
        1 => (1..4i64).prop_map(Step::DeleteRecords),
        1 => Just(Step::ChangeLeader),
        1 => (0..20i64, any::<bool>(), prop::bool::weighted(0.2))
            .prop_map(|(start, keeps, drops_first)| Step::Reset { start, keeps, drops_first }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(2000)))]
    #[test]
    fn deliveries_follow_the_model(
        (deliveries_max, backoff_ms, locks_max) in (2..6u16, select(&[0, 0, 1000][..]), 3..20u64),
        (allows_renew, has_dead_letters) in (prop::bool::weighted(0.8), any::<bool>()),
        steps in vec(step(), 0..150),
    ) {
        let mut model = Model::new(deliveries_max, backoff_ms, locks_max, allows_renew, has_dead_letters);
        steps.into_iter().for_each(|step| model.step(step));
        model.finish();
    }

    /// Ranges are as few as possible, and an image with a negative offset is malformed.
    #[test]
    fn ranges_equal_a_map_of_offsets(changes in vec((-1..20i64, 0..8i64, prop::option::of(any::<bool>())), 0..20)) {
        let (mut ranges, mut values) = (Ranges::default(), BTreeMap::new());
        for (start, length, value) in changes {
            let changed = span(start, start + length);
            let within = values.range(start..start + length).map(|(offset, value)| (*offset, *value));
            prop_assert_eq!(by_offset(ranges.within(changed)), within.collect::<BTreeMap<_, _>>());
            values.retain(|offset, _| !(start..start + length).contains(offset));
            values.extend(by_offset(value.map(|value| (changed, value))));
            match value {
                Some(value) => ranges.set(changed, value),
                None => ranges.remove(changed),
            }
            prop_assert_eq!(&by_offset(ranges.iter()), &values);
            let runs = values.iter().filter(|(offset, value)| values.get(&(*offset - 1)) != Some(*value)).count();
            prop_assert_eq!((ranges.len(), ranges.offsets()), (runs, values.len() as u64));
            let decoded = Ranges::<bool>::from_bytes(&ranges.to_bytes()).ok();
            prop_assert_eq!(decoded.as_ref(), Some(&ranges).filter(|_| !values.contains_key(&-1)));
        }
    }
}

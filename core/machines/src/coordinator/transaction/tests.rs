//! Tests of the coordinator's responses, and of its invariants under any sequence of commands.

use kauri_base::{
    ids::{GroupId, LogIndex, ProducerId, Term},
    time::Wall,
};
use kauri_protocol::ErrorCode;
use kauri_replication::command::{ApplyOutput, CommandHeader, Entry, StateMachine, WaiterToken};
use proptest::prelude::*;

use super::*;
use crate::{
    coordinator::{
        Coordinator,
        batch::{Batch, ENTRY_KIND},
    },
    participant::{Marker, ProducerIdentity, Transactions},
};

#[derive(Default)]
struct Log {
    state: TransactionsState,
    index: u64,
    /// The number of elections so far. Each takes a second.
    elections: u32,
}

fn producer(epoch: i16) -> ProducerIdentity {
    ProducerIdentity::new(1, epoch)
}

impl Log {
    /// Producer 1 has an open transaction in epoch 0.
    fn open() -> Self {
        let mut log = Self::default();
        assert_eq!(log.init(None), Ok(Reply::Producer(producer(0))));
        assert_eq!(log.join(producer(0)), Ok(Reply::Joined(1)));
        log
    }

    fn apply(&mut self, action: Action) -> Result<Reply, Refusal> {
        self.index += 1;
        let mut batch = Batch::default();
        batch.push(WaiterToken(1), &TransactionCommand { id: "t".into(), action });
        let (term, stamp) = (Term(1 + u64::from(self.elections)), Wall(1000 * i64::from(self.elections)));
        let header = CommandHeader { kind: ENTRY_KIND, stamp, ..CommandHeader::default() };
        let mut out = ApplyOutput::default();
        self.state.apply(&Entry { index: LogIndex(self.index), term, header, data: batch.encode() }, &mut out);
        let mut image = Vec::new();
        self.state.encode_image(&mut image);
        assert_eq!(TransactionsState::restore_image(&image).as_ref(), Ok(&self.state));
        out.responses.pop().unwrap().response
    }

    fn spare(&self) -> ProducerId {
        ProducerId(self.index as i64 + 1)
    }

    fn init(&mut self, expected: Option<ProducerIdentity>) -> Result<Reply, Refusal> {
        self.apply(Action::Init {
            expected,
            timeout_ms: 1000,
            spare: ProducerIdentity::new(self.spare().0, 0),
            user: None,
        })
    }

    fn join(&mut self, producer: ProducerIdentity) -> Result<Reply, Refusal> {
        self.apply(Action::Join { producer, participants: vec![GroupId(5)], adds: true })
    }

    fn end(&mut self, version: u8, producer: ProducerIdentity, is_commit: bool) -> Result<Reply, Refusal> {
        self.apply(Action::End { producer, is_commit, spare: (version == 2).then(|| self.spare()) })
    }

    fn complete(&mut self) {
        self.apply(Action::Complete { number: self.known().number }).unwrap();
    }

    fn resolve(&mut self, number: u64) -> Reply {
        self.apply(Action::Resolve { producer: producer(0), number, aborts: false }).unwrap()
    }

    fn known(&self) -> &Transaction {
        self.state.get("t").unwrap()
    }
}

#[test]
fn a_new_instance_aborts_the_open_transaction_and_fences_the_old_instance() {
    let mut log = Log::open();
    assert_eq!(log.init(None), Err(Refusal::Ending));
    assert_eq!(log.known().phase.name(), "PrepareAbort");
    log.complete();
    assert_eq!(log.init(None), Ok(Reply::Producer(producer(2))));
    for epoch in [0, 1] {
        assert_eq!(log.join(producer(epoch)), Err(Refusal::Fenced));
        assert_eq!(log.end(2, producer(epoch), false), Err(Refusal::Fenced));
        assert_eq!(log.init(Some(producer(epoch))), Err(Refusal::Fenced));
    }
    assert_eq!(log.join(ProducerIdentity::new(9, 2)), Err(Refusal::UnknownProducer));
}

#[test]
fn a_repeated_end_gets_the_same_response_and_the_opposite_one_an_error() {
    for (version, response) in [(1, Reply::Done), (2, Reply::Producer(producer(1)))] {
        let mut log = Log::open();
        for _ in 0..3 {
            assert_eq!(log.end(version, producer(0), true), Ok(response));
            assert_eq!(log.end(version, producer(0), false), Err(Refusal::InvalidState));
            assert_eq!(log.end(1, producer(0), true), Ok(Reply::Done));
            log.complete();
        }
    }
}

#[test]
fn after_a_timeout_the_producer_cannot_commit_and_can_continue() {
    let mut log = Log::open();
    log.apply(Action::Expire { number: 0 }).unwrap();
    assert_eq!(log.known().phase, Phase::Open, "an earlier transaction's timeout is ignored");
    log.apply(Action::Expire { number: 1 }).unwrap();
    log.complete();
    assert_eq!([1, 2].map(|version| log.end(version, producer(0), true)), [Err(Refusal::Fenced); 2]);
    assert_eq!(log.end(2, producer(0), false), Ok(Reply::Producer(producer(1))));
    assert_eq!(log.init(Some(producer(0))), Ok(Reply::Producer(producer(1))));
}

#[test]
fn the_last_epoch_ends_with_a_marker_that_fences_it_and_a_new_producer_id() {
    let mut log = Log::default();
    (0..=LAST_EPOCH.0).for_each(|epoch| assert_eq!(log.init(None), Ok(Reply::Producer(producer(epoch)))));
    let last = producer(LAST_EPOCH.0);
    log.join(last).unwrap();
    let next = Ok(Reply::Producer(ProducerIdentity::new(log.spare().0, 0)));
    assert_eq!([log.end(2, last, true), log.end(2, last, true)], [next; 2]);
    assert!(matches!(log.known().phase, Phase::Ending(marker) if marker.producer == producer(i16::MAX)));
    assert_eq!(log.resolve(1), Reply::Done, "resolving succeeds while the transaction marker is pending");
    log.complete();
    assert_eq!(log.join(last), Err(Refusal::Fenced));
}

#[test]
fn participants_learn_the_results_of_earlier_transactions() {
    let mut log = Log::open();
    for is_commit in [true, false, true] {
        log.end(1, producer(0), is_commit).unwrap();
        assert_eq!(log.join(producer(0)), Err(Refusal::Ending));
        log.complete();
        log.join(producer(0)).unwrap();
    }
    let ended = |is_commit| Reply::Ended { is_commit };
    assert_eq!(
        [1, 2, 3, 4, 5].map(|number| log.resolve(number)),
        [ended(true), ended(false), ended(true), Reply::Done, ended(false)]
    );
}

#[test]
fn a_new_term_skips_numbers_and_remembers_the_commits_of_earlier_terms() {
    let (mut log, mut committed) = (Log::open(), Vec::new());
    for _ in 0..3 {
        committed.push(log.known().number);
        log.end(1, producer(0), true).unwrap();
        log.complete();
        log.elections += 1;
        log.join(producer(0)).unwrap();
    }
    for number in committed {
        let results = [number - 1, number, number + 1].map(|number| log.resolve(number));
        assert_eq!(results, [false, true, false].map(|is_commit| Reply::Ended { is_commit }));
    }
}

#[test]
fn after_a_recovery_no_producer_id_is_used_again() {
    let mut log = Log::open();
    log.state.recover();
    assert_eq!(log.end(1, producer(0), true), Err(Refusal::Fenced));
    assert_eq!(log.init(None), Err(Refusal::Ending));
    log.complete();
    assert!(matches!(log.init(None), Ok(Reply::Producer(next)) if next.id != producer(0).id));
}

proptest! {
    #[test]
    fn a_transaction_has_one_result_and_acknowledged_commits_are_committed(
        steps in proptest::collection::vec((0..6u8, 0..3i16, any::<bool>(), 1..3u8), 0..80),
    ) {
        let mut log = Log::open();
        let mut results = std::collections::BTreeMap::new();
        for (kind, age, flag, version) in steps {
            let (producer, number) = (producer(log.known().producer.epoch.0 - age), log.known().number);
            match kind {
                0 => drop(log.init(flag.then_some(producer))),
                1 | 2 => drop(log.join(producer)),
                3 => {
                    if log.end(version, producer, flag).is_ok() && flag {
                        prop_assert!(matches!(log.known().phase.name(), "PrepareCommit" | "CompleteCommit"));
                    }
                }
                4 => drop(log.apply(Action::Expire { number })),
                _ => log.complete(),
            }
            if let Phase::Ending(marker) = log.known().phase {
                prop_assert_eq!(*results.entry(marker.number).or_insert(marker), marker);
            }
            prop_assert!(log.known().number == number || results.contains_key(&number));
        }
    }
}

#[test]
fn a_participant_admits_no_write_after_the_marker() {
    let mut participant = Transactions::<()>::default();
    let producer = ProducerIdentity::new(7, 0);
    let marker = Marker { producer, fences: false, number: 3, is_commit: false, coordinator_epoch: 1 };
    participant.end(marker, Wall(0));
    assert_eq!(participant.admit(producer.id, 3), Err(ErrorCode::InvalidTxnState));
    assert_eq!(participant.admit(producer.id, 4), Ok(()));
}

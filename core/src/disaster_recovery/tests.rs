//! Tests of recovery plans, each from a few copies of one group.

use std::collections::BTreeSet;

use super::plan::{Copy, CopyFinding, GroupPlan, SoleVoter, TERMS_SKIPPED, Verdict, decide};
use crate::{
    ids::{FileSequence, GroupId, LogIndex, ReplicaId, Term},
    log::record::{EntryFile, EntryKind, EntryLocation},
    replication::group::{GroupStart, HardState, LogView, Membership, TERM_AT_CREATION},
};

const GROUP: GroupId = GroupId(7);

fn ids(ids: &[u64]) -> BTreeSet<ReplicaId> {
    ids.iter().map(|id| ReplicaId(*id)).collect()
}

fn voters(numbers: &[u64]) -> Membership {
    Membership::new(ids(numbers), [])
}

/// A location whose length and checksum depend only on the entry, not on the file.
fn location(index: u64, term: u64, file: u64) -> EntryLocation {
    EntryLocation {
        file: EntryFile::Wal(FileSequence(file)),
        offset: index * 100,
        context_length: 28,
        data_length: 50,
        crc: u32::try_from(index * 1_000 + term).unwrap(),
    }
}

/// A replica whose entries, from index 2 on, have these terms. The indexes in `damaged` have lost their payloads.
fn start(replica: u64, terms: &[u64], damaged: &[u64], commit: u64) -> GroupStart {
    let mut log = LogView::at_creation();
    for (index, term) in (2..).zip(terms) {
        let stored = location(index, *term, replica);
        if damaged.contains(&index) {
            log.recover_damaged(LogIndex(index), Term(*term), EntryKind::Normal, stored).unwrap();
        } else {
            log.recover(LogIndex(index), Term(*term), EntryKind::Normal, stored).unwrap();
        }
    }
    let term = terms.last().copied().map_or(TERM_AT_CREATION, Term);
    let created = GroupStart::created(GROUP, ReplicaId(replica), voters(&[1, 2, 3]));
    GroupStart { hard_state: HardState { term, vote: None, commit: LogIndex(commit) }, log, ..created }
}

fn copy(directory: usize, start: &GroupStart) -> Copy<'_> {
    Copy {
        directory,
        is_admitted: true,
        start,
        membership: start.membership.clone(),
        named: BTreeSet::new(),
        unfinished: false,
        is_cut: false,
    }
}

fn sole(plan: &GroupPlan) -> &SoleVoter {
    let Verdict::SoleVoter(sole) = &plan.verdict else { panic!("{plan:?}") };
    sole
}

fn found(plan: &GroupPlan, replica: u64) -> Option<&CopyFinding> {
    plan.members.iter().find(|member| member.replica == ReplicaId(replica)).unwrap().copy.as_ref()
}

#[test]
fn a_majority_with_repairable_damage_needs_no_recovery() {
    let (a, b) = (start(1, &[1, 1, 1], &[2], 3), start(2, &[1, 1, 1], &[3], 3));
    let plan = decide(GROUP, &[copy(0, &a), copy(1, &b)]);
    assert_eq!(plan.verdict, Verdict::Healthy);
    assert_eq!(found(&plan, 1).unwrap().damaged, [LogIndex(2)]);
    assert_eq!(found(&plan, 1).unwrap().lost, []);
    assert_eq!(found(&plan, 3), None);
}

#[test]
fn a_sole_survivor_continues_in_a_higher_term() {
    let a = start(2, &[1, 3, 3], &[], 3);
    let plan = decide(GROUP, &[copy(4, &a)]);
    let sole = sole(&plan);
    assert_eq!((sole.directory, sole.replica, sole.end), (4, ReplicaId(2), (LogIndex(4), Term(3))));
    assert_eq!((sole.term, &sole.removed), (Term(3 + TERMS_SKIPPED), &ids(&[1, 3])));
    assert_eq!((sole.dropped, sole.has_all_copies, plan.commit), (None, false, LogIndex(3)));
}

#[test]
fn the_later_term_wins_over_the_longer_log() {
    // Two of five voters are left, which is no majority.
    let five = voters(&[1, 2, 3, 4, 5]);
    let with_five = |start: GroupStart| GroupStart { membership: five.clone(), ..start };
    let (long, late) = (with_five(start(1, &[1, 1, 1, 1, 1], &[], 3)), with_five(start(2, &[1, 1, 2], &[], 3)));
    let plan = decide(GROUP, &[copy(0, &long), copy(1, &late)]);
    assert_eq!((sole(&plan).replica, &sole(&plan).followers), (ReplicaId(2), &vec![0]));
    assert_eq!((&sole(&plan).given_up, &sole(&plan).removed), (&Vec::new(), &ids(&[3, 4, 5])));
    let longer = with_five(start(1, &[1, 1, 2, 2], &[], 3));
    let plan = decide(GROUP, &[copy(0, &longer), copy(1, &late)]);
    assert_eq!(sole(&plan).replica, ReplicaId(1));
}

#[test]
fn a_damaged_entry_is_filled_from_another_copy_or_ends_the_log() {
    let five = voters(&[1, 2, 3, 4, 5]);
    let with_five = |start: GroupStart| GroupStart { membership: five.clone(), ..start };
    let best = with_five(start(1, &[1, 1, 2, 2, 2], &[3, 5], 6));
    let other = with_five(start(2, &[1, 1], &[], 3));
    let plan = decide(GROUP, &[copy(0, &best), copy(1, &other)]);
    let kept = sole(&plan);
    assert_eq!((kept.replica, kept.end), (ReplicaId(1), (LogIndex(4), Term(2))));
    assert_eq!(kept.fills.keys().copied().collect::<Vec<_>>(), [LogIndex(3)]);
    assert_eq!(kept.fills[&LogIndex(3)], (1, location(3, 1, 2)));
    assert_eq!((kept.dropped, plan.commit), (Some((LogIndex(5), LogIndex(6))), LogIndex(6)));
    assert_eq!(found(&plan, 1).unwrap().lost, [LogIndex(5)]);

    // Neither a different entry at that index nor a damaged one can supply the payload.
    let stranger = with_five(start(2, &[1, 2], &[], 2));
    let plan = decide(GROUP, &[copy(0, &best), copy(1, &stranger)]);
    assert_eq!(sole(&plan).end, (LogIndex(3), Term(2)), "the intact copy is longer than the damaged one's prefix");
    assert_eq!(sole(&plan).replica, ReplicaId(2));
    let damaged_too = with_five(start(2, &[1, 1], &[3], 2));
    let plan = decide(GROUP, &[copy(0, &best), copy(1, &damaged_too)]);
    assert_eq!((sole(&plan).replica, sole(&plan).end.0), (ReplicaId(1), LogIndex(2)));
}

#[test]
fn a_copy_with_discarded_committed_entries_cannot_follow() {
    let five = voters(&[1, 2, 3, 4, 5]);
    let with_five = |start: GroupStart| GroupStart { membership: five.clone(), ..start };
    // Damage truncates the newer log, and the older log conflicts with the newer one's committed entries.
    let older = with_five(start(1, &[1, 1, 1, 1], &[], 2));
    let later = with_five(start(2, &[1, 2, 2, 2], &[3], 4));
    let plan = decide(GROUP, &[copy(0, &older), copy(1, &later)]);
    assert_eq!((sole(&plan).replica, sole(&plan).end), (ReplicaId(1), (LogIndex(5), Term(1))));
    assert_eq!((&sole(&plan).followers, &sole(&plan).given_up), (&Vec::new(), &vec![1]));
    assert!(sole(&plan).removed.contains(&ReplicaId(2)));
}

#[test]
fn a_copy_with_a_cut_wal_does_not_count_towards_a_majority() {
    let (whole, cut) = (start(1, &[1, 1, 1], &[], 4), start(2, &[1, 1], &[], 3));
    let of_cut = || Copy { is_cut: true, ..copy(1, &cut) };
    let plan = decide(GROUP, &[copy(0, &whole), of_cut()]);
    assert_eq!((sole(&plan).replica, &sole(&plan).given_up), (ReplicaId(1), &vec![1]), "the other copy is discarded");
    assert!(sole(&plan).removed.contains(&ReplicaId(2)));
    let plan = decide(GROUP, &[of_cut()]);
    assert_eq!(
        (sole(&plan).replica, sole(&plan).end.0, sole(&plan).has_all_copies),
        (ReplicaId(2), LogIndex(3), false)
    );
}

#[test]
fn an_entry_damaged_in_all_copies_ends_the_log() {
    let copies = [1, 2, 3].map(|replica| start(replica, &[1, 1, 1], &[3], 4));
    let copies: Vec<Copy<'_>> = copies.iter().enumerate().map(|(number, start)| copy(number, start)).collect();
    let plan = decide(GROUP, &copies);
    let kept = sole(&plan);
    assert_eq!((kept.end.0, kept.dropped, kept.has_all_copies), (LogIndex(2), Some((LogIndex(3), LogIndex(4))), true));
    assert_eq!(kept.given_up, [1, 2]);
}

#[test]
fn the_newest_membership_counts() {
    // The group moved from 1, 2, 3 to 1, 8, 9; the copy of 2 does not know that.
    let mut moved = start(9, &[1, 1, 1, 1], &[], 5);
    moved.membership = voters(&[1, 8, 9]);
    moved.removed = ids(&[2, 3]);
    let (old, third) = (start(2, &[1, 1], &[], 3), start(3, &[1, 1], &[], 3));
    let plan = decide(GROUP, &[copy(0, &old), copy(1, &third), copy(2, &moved)]);
    assert_eq!(sole(&plan).replica, ReplicaId(9), "two voters of an outdated membership are not a quorum");
    assert_eq!(sole(&plan).removed, ids(&[1, 2, 3, 8]));
    // A joint membership needs a majority of both halves.
    moved.membership = Membership { voters_outgoing: ids(&[1, 2, 3]), ..voters(&[3, 8, 9]) };
    moved.removed.clear();
    let plan = decide(GROUP, &[copy(0, &old), copy(1, &third), copy(2, &moved)]);
    assert_eq!(plan.verdict, Verdict::Healthy);
    let plan = decide(GROUP, &[copy(0, &old), copy(2, &moved)]);
    assert_eq!(sole(&plan).replica, ReplicaId(9));
}

#[test]
fn an_unusable_copy_only_supplies_payloads() {
    let (best, replaced) = (start(1, &[1, 1, 1], &[3], 4), start(2, &[1, 1, 1], &[], 4));
    let of_replaced = Copy { is_admitted: false, ..copy(1, &replaced) };
    let plan = decide(GROUP, &[copy(0, &best), of_replaced]);
    assert_eq!((sole(&plan).replica, sole(&plan).end.0), (ReplicaId(1), LogIndex(4)));
    assert_eq!(sole(&plan).fills.len(), 1);

    let unfinished = Copy { unfinished: true, ..copy(0, &best) };
    assert_eq!(decide(GROUP, &[unfinished]).verdict, Verdict::NoCopy);
    let newcomer = GroupStart::newcomer(GROUP, ReplicaId(9), ids(&[1, 2, 3]));
    assert_eq!(decide(GROUP, &[copy(0, &newcomer)]).verdict, Verdict::NoCopy);
}

#[test]
fn a_group_that_was_rebuilt_needs_nothing_more() {
    let old = start(2, &[1, 1, 1], &[], 4);
    let mut rebuilt = start(1, &[1, 1], &[], 3);
    let term = Term(1 + TERMS_SKIPPED);
    rebuilt.log.recover(LogIndex(4), term, EntryKind::Normal, location(4, term.0, 1)).unwrap();
    rebuilt.hard_state = HardState { term, vote: None, commit: LogIndex(4) };
    rebuilt.membership = voters(&[1]);
    rebuilt.removed = ids(&[2, 3]);
    assert_eq!(decide(GROUP, &[copy(0, &rebuilt)]).verdict, Verdict::Healthy);
    assert_eq!(decide(GROUP, &[copy(0, &old), copy(1, &rebuilt)]).verdict, Verdict::Healthy, "the rebuilt copy wins");
}

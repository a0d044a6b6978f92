//! Tests of the steps that a leader takes from a membership towards a target.

use MembershipStep::{AddLearner, Confirm, Demote, Promote, Remove};
use proptest::prelude::*;

use super::*;

fn ids<T: FromIterator<ReplicaId>>(ids: &[u64]) -> T {
    ids.iter().map(|id| ReplicaId(*id)).collect()
}

/// The view of replica 1 as the leader. The target has number 20. Replica 101 is on the host of replica 1, and so on.
#[derive(Clone, Default)]
struct Case {
    target: Target,
    membership: Membership,
    removed: BTreeSet<ReplicaId>,
    behind: BTreeSet<ReplicaId>,
    lost: BTreeSet<ReplicaId>,
}

fn case(target: &[u64], voters: &[u64], learners: &[u64]) -> Case {
    let target = Target { number: AssignmentNumber(20), voters: ids(target), learners: Vec::new(), is_move: true };
    Case { target, membership: Membership::new(ids::<Vec<_>>(voters), ids::<Vec<_>>(learners)), ..Case::default() }
}

impl Case {
    fn behind(self, behind: &[u64]) -> Self {
        Self { behind: ids(behind), ..self }
    }

    fn removed(self, removed: &[u64]) -> Self {
        Self { removed: ids(removed), ..self }
    }

    fn at(self, assignment: u64) -> Self {
        Self { membership: Membership { assignment: AssignmentNumber(assignment), ..self.membership }, ..self }
    }

    fn next_of(&self, own: ReplicaId) -> Option<Next> {
        let keeps_up = |replica| !self.behind.contains(&replica);
        let (membership, removed) = (&self.membership, &self.removed);
        let is_lost = &|replica| self.lost.contains(&replica);
        self.target.next(GroupView {
            own,
            membership,
            removed,
            has_caught_up: &keeps_up,
            is_in_sync: &keeps_up,
            is_responsive: &keeps_up,
            is_lost,
            share_host: &|one, other| one.0 % 100 == other.0 % 100,
        })
    }

    fn next(&self) -> Option<Next> {
        self.next_of(ReplicaId(1))
    }

    fn steps(&self) -> Vec<MembershipStep> {
        match self.next() {
            Some(Next::Change(steps)) => steps,
            None => Vec::new(),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_new_voter_replaces_the_voter_on_its_own_host() {
    let moving = case(&[1, 102, 103], &[1, 2, 3], &[102, 103]);
    assert_eq!(moving.clone().behind(&[102]).steps(), [Promote(ReplicaId(103)), Remove(ReplicaId(3))]);
    assert_eq!(moving.behind(&[103]).steps(), [Promote(ReplicaId(102)), Remove(ReplicaId(2))]);
}

#[test]
fn a_learner_on_the_host_of_the_leader_waits_for_another_leader() {
    assert_eq!(case(&[101, 2, 3], &[1, 2, 3], &[101]).next(), Some(Next::HandOver(ReplicaId(2))));
    let all_move = case(&[101, 102, 103], &[1, 2, 3], &[101, 102, 103]);
    assert_eq!(all_move.clone().behind(&[102, 103]).steps(), []);
    assert_eq!(all_move.behind(&[103]).steps(), [Promote(ReplicaId(102)), Remove(ReplicaId(2))]);
    assert_eq!(case(&[101], &[1], &[101]).steps(), [Promote(ReplicaId(101))], "a single voter has no other way");
}

#[test]
fn a_replica_catches_up_as_a_learner_before_it_replaces_a_voter() {
    let target = &[1, 2, 9];
    assert_eq!(case(target, &[1, 2, 3], &[]).steps(), [AddLearner(ReplicaId(9))]);
    assert_eq!(case(target, &[1, 2, 3], &[9]).behind(&[9]).steps(), []);
    assert_eq!(case(target, &[1, 2, 3], &[9]).steps(), [Promote(ReplicaId(9)), Remove(ReplicaId(3))]);
    let mut joint = case(target, target, &[]);
    joint.membership.voters_outgoing = ids(&[1, 2, 3]);
    assert_eq!(joint.next(), None);
    assert_eq!(case(target, target, &[]).at(20).next(), Some(Next::Report(MoveReport::Reached(AssignmentNumber(20)))));
}

#[test]
fn an_older_target_changes_nothing() {
    assert_eq!(case(&[1, 2, 3], &[1, 2, 9], &[]).removed(&[3]).at(21).next(), None);
    assert_eq!(case(&[1, 2, 3], &[1, 2, 3], &[9]).at(21).next(), None);
}

#[test]
fn a_cancelled_move_is_recorded_in_the_group_before_it_is_reported() {
    assert_eq!(case(&[1, 2, 3], &[1, 2, 3], &[9]).at(10).steps(), [Remove(ReplicaId(9))]);
    assert_eq!(case(&[1, 2, 3], &[1, 2, 3], &[]).steps(), [Confirm]);
    let swapped = case(&[1, 2, 3], &[1, 2, 9], &[]).removed(&[3]).at(10);
    assert_eq!(swapped.next(), Some(Next::Report(MoveReport::Retired(ReplicaId(3)))));
}

#[test]
fn a_leader_that_leaves_hands_over_first() {
    assert_eq!(case(&[9, 2, 3], &[1, 2, 3], &[9]).next(), Some(Next::HandOver(ReplicaId(2))));
    assert_eq!(case(&[9], &[1], &[9]).steps(), [Promote(ReplicaId(9))]);
    assert_eq!(case(&[9], &[1, 9], &[]).next(), Some(Next::HandOver(ReplicaId(9))));
}

#[test]
fn no_change_costs_the_group_its_majority() {
    assert_eq!(case(&[1, 2], &[1, 2, 3], &[]).behind(&[2]).next(), None);
    let one_down = case(&[1, 9, 10], &[1, 2, 3], &[9, 10]).behind(&[3, 10]);
    assert_eq!(one_down.steps(), [Promote(ReplicaId(9)), Remove(ReplicaId(3))], "the voter that is down goes first");
}

#[test]
fn a_lost_voter_is_removed_before_one_that_is_down() {
    let two_down = Case { lost: ids(&[3]), ..case(&[1, 9, 10], &[1, 2, 3], &[9, 10]).behind(&[2, 3, 10]) };
    assert_eq!(two_down.steps(), [Promote(ReplicaId(9)), Remove(ReplicaId(3))]);
}

#[test]
fn a_recovered_group_adds_only_replacement_replicas() {
    let recovered = |target: &[u64], voters: &[u64], learners: &[u64]| {
        let mut case = case(target, voters, learners).removed(&[2, 3]);
        case.target.is_move = false;
        case.steps()
    };
    assert_eq!(recovered(&[1, 2, 3], &[1], &[]), [], "lost replicas are not added again");
    assert_eq!(recovered(&[1, 3, 9], &[1], &[]), [AddLearner(ReplicaId(9))]);
    assert_eq!(recovered(&[1, 3, 9], &[1], &[9]), [Promote(ReplicaId(9))]);
}

#[test]
fn a_voter_of_the_metadata_group_becomes_a_learner() {
    let mut case = case(&[1, 2, 9], &[1, 2, 3], &[9]);
    case.target.learners = ids(&[3]);
    assert_eq!(case.steps(), [Promote(ReplicaId(9)), Demote(ReplicaId(3))]);
}

proptest! {
    /// Learners catch up in any order.
    #[test]
    fn every_move_ends_and_keeps_enough_voters(
        from in proptest::collection::btree_set(1u64..12, 1..=REPLICAS_MAX),
        to in proptest::collection::btree_set(1u64..12, 1..=REPLICAS_MAX),
        mut lag: u64,
    ) {
        let (from, to): (Vec<u64>, Vec<u64>) = (from.into_iter().collect(), to.into_iter().collect());
        let (mut case, mut own) = (case(&to, &from, &[]), ReplicaId(from[0]));
        for _ in 0..100 {
            case.behind = case.membership.learners.iter().copied().filter(|id| lag >> id.0 & 1 == 1).collect();
            lag >>= 3;
            match case.next_of(own) {
                None => {}
                Some(Next::Report(_)) => return Ok(()),
                Some(Next::HandOver(successor)) => own = successor,
                Some(Next::Change(steps)) => {
                    let Membership { voters, learners, assignment, .. } = &mut case.membership;
                    *assignment = case.target.number;
                    for step in steps {
                        prop_assert!(match step {
                            AddLearner(replica) => learners.insert(replica),
                            Promote(replica) => learners.remove(&replica) && voters.insert(replica),
                            Remove(replica) => replica != own && voters.remove(&replica),
                            Demote(_) => false,
                            Confirm => true,
                        }, "{:?}", step);
                    }
                    prop_assert!((from.len().min(to.len())..=REPLICAS_MAX).contains(&voters.len()));
                }
            }
        }
        prop_assert!(false, "membership changes do not converge: {:?}", case.membership);
    }
}

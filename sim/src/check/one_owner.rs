//! In each generation of a consumer group, a partition has at most one owner.
//!
//! A consumer group without members and offsets is deleted, and restarts at generation 1. So two owners may belong to
//! different incarnations of the group, but only if the first had no commits and its members left or timed out. An
//! accepted commit proves membership. A heartbeat response does not, because a deposed coordinator may send it.

use std::collections::BTreeMap;

use super::Log;
use crate::{
    failure::Failure,
    history::{History, Ownership, Partition},
    time::Span,
};

/// The shortest session timeout in any plan.
const SESSION_MIN: Span = Span::seconds(6);
/// The longest request timeout of any client, and so the maximum age of a response.
const RESPONSE_MAX: Span = Span::seconds(40);

pub fn check(history: &History, _log: &Log) -> Result<(), Failure> {
    let mut owners: BTreeMap<(&str, i32, Partition), &Ownership> = BTreeMap::new();
    for ownership in history.ownerships() {
        let Ownership { group, generation, member, partitions, .. } = ownership;
        for partition in partitions {
            let before = owners.insert((group, *generation, *partition), ownership);
            let Some(before) = before.filter(|before| before.member != *member) else { continue };
            if !may_be_forgotten_between(history, before, ownership) {
                let owner = &before.member;
                let text =
                    format!("{partition} belongs to {owner} and to {member} in generation {generation} of {group}");
                return Err(Failure::new("one_owner", text).at(ownership.at));
            }
        }
    }
    Ok(())
}

/// Whether the consumer group may have been deleted and recreated between the assignments `before` and `after`.
fn may_be_forgotten_between(history: &History, before: &Ownership, after: &Ownership) -> bool {
    // Committed offsets keep a consumer group alive, including those from before this generation.
    let lasted = history.has_offsets_since(&before.group).is_some_and(|since| since + RESPONSE_MAX <= before.at);
    let has_left = history.departure(&before.member).is_some_and(|left| left <= after.at);
    !lasted && !history.is_committer(&before.member) && (has_left || after.at.since(before.at) >= SESSION_MIN)
}

#[cfg(test)]
mod tests {
    use super::{
        super::fixtures::{HistoryBuilder, P},
        *,
    };

    impl HistoryBuilder {
        fn owns(mut self, group: &str, generation: i32, member: &str) -> Self {
            let at = self.now();
            self.history.own(group, generation, member, [P].into_iter(), at);
            self
        }
    }

    #[test]
    fn two_owners_in_one_generation_are_caught() {
        let builder = HistoryBuilder::default().owns("g", 1, "a").owns("g", 1, "a").owns("g", 2, "b").owns("h", 2, "a");
        builder.clone().passes(check);
        builder.owns("g", 2, "a").caught_by(check, "partition #3 belongs to b and to a in generation 2 of g");
    }

    #[test]
    fn a_deleted_group_restarts_at_generation_1() {
        let mut left = HistoryBuilder::default().owns("g", 1, "a");
        let at = left.now();
        left.history.leave("a", at);
        left.owns("g", 1, "b").passes(check);
        let mut expired = HistoryBuilder::default().owns("g", 1, "a");
        for _ in 0..6_000 {
            expired = expired.later();
        }
        let mut again = expired.owns("g", 1, "b");
        again.clone().passes(check);
        // The next incarnation of the group may commit offsets.
        let at = again.now();
        again.history.record_committer("g", "b", at);
        again.passes(check);
    }

    /// Assigns the partition to a second owner in generation 1, a minute later.
    fn much_later(mut builder: HistoryBuilder) -> HistoryBuilder {
        for _ in 0..60_000 {
            builder = builder.later();
        }
        builder.owns("g", 1, "b")
    }

    #[test]
    fn a_group_with_committed_offsets_is_not_deleted() {
        let caught = "partition #3 belongs to a and to b in generation 1 of g";
        let mut builder = HistoryBuilder::default().owns("g", 1, "a");
        let at = builder.now();
        builder.history.record_committer("g", "a", at);
        much_later(builder.clone()).caught_by(check, caught);
        let at = builder.now();
        builder.history.leave("a", at);
        much_later(builder).caught_by(check, caught);

        // Another member committed long before the first owner got its assignment.
        let mut builder = HistoryBuilder::default();
        let at = builder.now();
        builder.history.record_has_offsets("g", at);
        let mut builder = much_later(builder).owns("g", 2, "a");
        for _ in 0..60_000 {
            builder = builder.later();
        }
        builder.owns("g", 2, "b").caught_by(check, "partition #3 belongs to a and to b in generation 2 of g");
    }

    #[test]
    fn an_owner_that_commits_after_a_second_assignment_is_caught() {
        let mut builder = much_later(HistoryBuilder::default().owns("g", 1, "a"));
        builder.clone().passes(check);
        let at = builder.now();
        builder.history.record_committer("g", "a", at);
        builder.caught_by(check, "partition #3 belongs to a and to b in generation 1 of g");
    }
}

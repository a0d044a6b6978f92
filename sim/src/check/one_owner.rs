//! In one generation of a group a partition belongs to one member.
//!
//! A group that has neither member nor offset any more is forgotten, and the next one of its name begins with generation 1
//! again. So two owners may be of two lives of the group, but only if nothing was committed in the first one, and its members
//! had left it or been silent for a session. An answer to a heartbeat is no proof that a member is one still: a coordinator
//! that was deposed and has not heard of it gives it, too. A commit that was taken is.

use std::collections::BTreeMap;

use super::Log;
use crate::{
    failure::Failure,
    history::{History, Ownership, Partition},
    time::Span,
};

/// The shortest session of a member in any plan.
const SESSION_MIN: Span = Span::seconds(6);
/// No client waits longer for an answer: what it is told then was so this long ago at most.
const RESPONSE_MAX: Span = Span::seconds(40);

pub fn check(history: &History, _log: &Log) -> Result<(), Failure> {
    let mut owners: BTreeMap<(&str, i32, Partition), &Ownership> = BTreeMap::new();
    for told in history.ownerships() {
        let Ownership { group, generation, member, partitions, .. } = told;
        for partition in partitions {
            let before = owners.insert((group, *generation, *partition), told);
            let Some(before) = before.filter(|before| before.member != *member) else { continue };
            if !may_be_forgotten_between(history, before, told) {
                let owner = &before.member;
                let text =
                    format!("{partition} belongs to {owner} and to {member} in generation {generation} of {group}");
                return Err(Failure::new("one_owner", text).at(told.at));
            }
        }
    }
    Ok(())
}

/// Whether the group of `before` may have ended before that of `after` began.
fn may_be_forgotten_between(history: &History, before: &Ownership, after: &Ownership) -> bool {
    // What is committed in a group keeps it, and so does what was when this generation began.
    let lasted = history.lasts_since(&before.group).is_some_and(|since| since + RESPONSE_MAX <= before.at);
    let has_left = history.departure(&before.member).is_some_and(|left| left <= after.at);
    !lasted && !history.is_committer(&before.member) && (has_left || after.at.since(before.at) >= SESSION_MIN)
}

#[cfg(test)]
mod tests {
    use super::{
        super::story::{P, Story},
        *,
    };

    impl Story {
        fn owns(mut self, group: &str, generation: i32, member: &str) -> Self {
            let at = self.now();
            self.history.own(group, generation, member, [P].into_iter(), at);
            self
        }
    }

    #[test]
    fn two_owners_are_one_too_many() {
        let story = Story::default().owns("g", 1, "a").owns("g", 1, "a").owns("g", 2, "b").owns("h", 2, "a");
        story.clone().passes(check);
        story.owns("g", 2, "a").caught_by(check, "partition 3 belongs to b and to a in generation 2 of g");
    }

    #[test]
    fn a_group_that_was_forgotten_begins_with_generation_1_again() {
        let mut left = Story::default().owns("g", 1, "a");
        let at = left.now();
        left.history.leave("a", at);
        left.owns("g", 1, "b").passes(check);
        let mut expired = Story::default().owns("g", 1, "a");
        for _ in 0..6_000 {
            expired = expired.later();
        }
        let mut again = expired.owns("g", 1, "b");
        again.clone().passes(check);
        // The next life of the group may well commit something.
        let at = again.now();
        again.history.know_committer("g", "b", at);
        again.passes(check);
    }

    /// The second owner is told in the same generation, long after the first one.
    fn much_later(mut story: Story) -> Story {
        for _ in 0..60_000 {
            story = story.later();
        }
        story.owns("g", 1, "b")
    }

    #[test]
    fn a_group_that_has_committed_something_is_not_forgotten() {
        let caught = "partition 3 belongs to a and to b in generation 1 of g";
        let mut story = Story::default().owns("g", 1, "a");
        let at = story.now();
        story.history.know_committer("g", "a", at);
        much_later(story.clone()).caught_by(check, caught);
        let at = story.now();
        story.history.leave("a", at);
        much_later(story).caught_by(check, caught);

        // Somebody else committed, well before the first owner was told.
        let mut story = Story::default();
        let at = story.now();
        story.history.know_lasting("g", at);
        let mut story = much_later(story).owns("g", 2, "a");
        for _ in 0..60_000 {
            story = story.later();
        }
        story.owns("g", 2, "b").caught_by(check, "partition 3 belongs to a and to b in generation 2 of g");
    }

    #[test]
    fn an_owner_that_works_on_after_the_next_one_was_told_is_caught() {
        let mut story = much_later(Story::default().owns("g", 1, "a"));
        story.clone().passes(check);
        let at = story.now();
        story.history.know_committer("g", "a", at);
        story.caught_by(check, "partition 3 belongs to a and to b in generation 1 of g");
    }
}

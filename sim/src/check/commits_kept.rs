//! A consumer group's committed offsets are never lost and never decrease.
//!
//! Members commit increasing numbers, and each generation continues from the previous one. So an OffsetFetch must
//! return a number that was sent, and at least the largest one acknowledged or fetched before the request. This catches
//! accepted commits of old generations, lost commits and stale coordinators.

use super::Log;
use crate::{
    failure::Failure,
    history::{Fetched, History},
};

pub fn check(history: &History, _log: &Log) -> Result<(), Failure> {
    for Fetched { partition, position, invoked, at } in history.fetches_of_commits() {
        let of_partition = history.commits().iter().filter(|commit| commit.partition == *partition);
        let acknowledged = of_partition
            .clone()
            .filter(|commit| commit.acknowledged.is_some_and(|acknowledged| acknowledged < *invoked));
        let reported = history
            .fetches_of_commits()
            .iter()
            .filter(|reported| reported.partition == *partition && reported.at < *invoked);
        let known = acknowledged.map(|commit| commit.position).chain(reported.map(|reported| reported.position)).max();
        if known.is_some_and(|known| *position < known) {
            let known = known.unwrap_or_default();
            let text = format!("{partition}: {known} was committed, and at {at} the group is told {position}");
            return Err(Failure::new("commits_kept", text));
        }
        let is_sent =
            *position == -1 || of_partition.clone().any(|sent| sent.position == *position && sent.invoked < *at);
        if !is_sent {
            return Err(Failure::new("commits_kept", format!("{partition}: nobody committed {position}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{
        super::fixtures::{HistoryBuilder, P},
        *,
    };

    impl HistoryBuilder {
        fn committed(mut self, position: i64, is_acknowledged: bool) -> Self {
            let now = self.now();
            let commit = self.history.commit(P, position, now);
            if is_acknowledged {
                let now = self.now();
                self.history.committed(commit, now);
            }
            self
        }

        fn fetched(mut self, position: i64) -> Self {
            let (invoked, at) = (self.now(), self.now());
            self.history.fetched(P, position, invoked, at);
            self
        }
    }

    #[test]
    fn a_fetch_must_return_the_committed_offset() {
        let builder = HistoryBuilder::default().fetched(-1).committed(5, true);
        builder.clone().fetched(5).passes(check);
        builder
            .clone()
            .fetched(-1)
            .caught_by(check, "partition #3: 5 was committed, and at 0.000000s the group is told -1");
        builder.fetched(6).caught_by(check, "partition #3: nobody committed 6");
    }

    #[test]
    fn an_unacknowledged_commit_may_appear_but_not_disappear_again() {
        let builder = HistoryBuilder::default().committed(5, true).committed(6, false);
        builder.clone().fetched(5).fetched(6).passes(check);
        builder
            .fetched(6)
            .fetched(5)
            .caught_by(check, "partition #3: 6 was committed, and at 0.000000s the group is told 5");
    }
}

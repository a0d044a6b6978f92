//! Nodes enforce exactly the users, ACLs, sessions and quotas that are in force.
//!
//! The `access_control` workload checks each response against its model. This check reports the first mismatch.

use super::Log;
use crate::{failure::Failure, history::History};

pub fn check(history: &History, _log: &Log) -> Result<(), Failure> {
    match history.breaches().first() {
        None => Ok(()),
        Some(breach) => Err(Failure::new("access_enforced", breach.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::{super::story::HistoryBuilder, *};

    #[test]
    fn the_first_breach_is_reported() {
        let mut story = HistoryBuilder::default().acknowledged(1, 1, 0);
        story.clone().passes(check);
        story.history.breach("first".to_owned());
        story.history.breach("second".to_owned());
        story.caught_by(check, "first");
    }
}

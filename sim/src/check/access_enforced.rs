//! Nodes enforce exactly the users, ACLs, sessions and quotas that are in force.
//!
//! The `access_control` workload checks each response against its model. This check reports the first mismatch.

use super::Log;
use crate::{failure::Failure, history::History};

pub fn check(history: &History, _log: &Log) -> Result<(), Failure> {
    match history.access_violations().first() {
        None => Ok(()),
        Some(breach) => Err(Failure::new("access_enforced", breach.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::{super::fixtures::HistoryBuilder, *};

    #[test]
    fn the_first_access_violation_is_reported() {
        let mut builder = HistoryBuilder::default().acknowledged(1, 1, 0);
        builder.clone().passes(check);
        builder.history.breach("first".to_owned());
        builder.history.breach("second".to_owned());
        builder.caught_by(check, "first");
    }
}

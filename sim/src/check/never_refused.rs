//! A correct client never gets an error that blames it, or a malformed response.
//!
//! Covers OFFSET_OUT_OF_RANGE for a position that exists, damaged batches, and non-retriable errors.

use super::Log;
use crate::{failure::Failure, history::History};

pub fn check(history: &History, _log: &Log) -> Result<(), Failure> {
    match history.refusals().first() {
        None => Ok(()),
        Some(refusal) => Err(Failure::new("never_refused", refusal.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::{super::fixtures::HistoryBuilder, *};

    #[test]
    fn the_first_refusal_is_reported() {
        let mut builder = HistoryBuilder::default().acknowledged(1, 1, 0);
        builder.clone().passes(check);
        builder.history.refuse("first".to_owned());
        builder.history.refuse("second".to_owned());
        builder.caught_by(check, "first");
    }
}

//! Within a time limit after the last fault, every partition accepts a record and every consumer reads to the end.

use crate::failure::Failure;

/// `waits` describes what each unfinished client is waiting for.
pub fn check(waits: &[String]) -> Result<(), Failure> {
    match waits {
        [] => Ok(()),
        [first, rest @ ..] => {
            let more = if rest.is_empty() { String::new() } else { format!(" (and {} more)", rest.len()) };
            Err(Failure::new("progress_after_heal", format!("{first}{more}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failure_names_the_first_waiting_client() {
        assert_eq!(check(&[]), Ok(()));
        let failure = check(&["p1 waits".to_owned(), "c1 waits".to_owned()]).unwrap_err();
        assert_eq!(failure.explanation, "p1 waits (and 1 more)");
    }
}

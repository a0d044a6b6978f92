//! The terms of a log, run-length encoded.
//!
//! Raft asks for the term of an index all the time, and a log of millions of entries has a handful of terms.
//! Invariant: runs have strictly increasing first indexes and strictly increasing terms.

use kauri_base::ids::{LogIndex, Term};

#[derive(Clone, Debug)]
pub(super) struct TermRuns {
    /// First index and term of each run; the first run starts at the truncated index.
    runs: Vec<(LogIndex, Term)>,
}

impl TermRuns {
    pub(super) fn starting_at(index: LogIndex, term: Term) -> Self {
        Self { runs: vec![(index, term)] }
    }

    /// The term at `index`, which must not precede the truncated index.
    pub(super) fn term(&self, index: LogIndex) -> Term {
        let behind = self.runs.partition_point(|&(first, _)| first <= index);
        assert!(behind > 0, "a term is looked up only for an index within the log");
        self.runs[behind - 1].1
    }

    /// Records the term of the next entry.
    pub(super) fn push(&mut self, index: LogIndex, term: Term) {
        let &(first, last) = self.runs.last().expect("the term of the truncated index is always kept");
        assert!(index > first && term >= last, "terms never decrease along a log: {term} at {index} follows {last}");
        if term > last {
            self.runs.push((index, term));
        }
    }

    /// Forgets the terms from `index` on.
    pub(super) fn truncate(&mut self, index: LogIndex) {
        let kept = self.runs.partition_point(|&(first, _)| first < index);
        assert!(kept > 0, "the truncated index is never overwritten");
        self.runs.truncate(kept);
    }

    /// Forgets the terms before `index`.
    pub(super) fn compact(&mut self, index: LogIndex) {
        let behind = self.runs.partition_point(|&(first, _)| first <= index);
        assert!(behind > 0, "the truncated index never decreases");
        self.runs.drain(..behind - 1);
        self.runs[0].0 = index;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_match_a_plain_list_of_terms(steps in prop::collection::vec((0u8..8, 0u64..3, 0u64..20), 1..60)) {
            let mut terms = vec![1u64];
            let mut start = 5u64;
            let mut runs = TermRuns::starting_at(LogIndex(start), Term(1));
            for (kind, more, position) in steps {
                let end = start + terms.len() as u64;
                match kind {
                    0 => {
                        let to = start + position % terms.len() as u64;
                        terms.drain(..(to - start) as usize);
                        start = to;
                        runs.compact(LogIndex(to));
                    }
                    1 if terms.len() > 1 => {
                        let from = start + 1 + position % (terms.len() as u64 - 1);
                        terms.truncate((from - start) as usize);
                        runs.truncate(LogIndex(from));
                    }
                    _ => {
                        let term = terms.last().unwrap() + more;
                        terms.push(term);
                        runs.push(LogIndex(end), Term(term));
                    }
                }
                for (i, &term) in terms.iter().enumerate() {
                    prop_assert_eq!(runs.term(LogIndex(start + i as u64)), Term(term));
                }
            }
        }
    }
}

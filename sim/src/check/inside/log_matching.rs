//! Entries with the same index and term are identical in all logs (Raft's Log Matching property).
//!
//! The check periodically compares entry checksums on disk, including uncommitted, damaged and repaired entries.

use std::collections::BTreeMap;

use kauri_core::ids::{GroupId, LogIndex, Term};

use crate::{failure::Failure, world::node::node_id};

/// The identity and checksum of an entry in a node's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoggedEntry {
    pub node: usize,
    pub group: GroupId,
    pub index: LogIndex,
    pub term: Term,
    /// Covers the entry's whole content.
    pub crc: u32,
}

pub fn check(entries: impl IntoIterator<Item = LoggedEntry>) -> Result<(), Failure> {
    let mut known: BTreeMap<(GroupId, LogIndex, Term), LoggedEntry> = BTreeMap::new();
    for entry in entries {
        let LoggedEntry { node, group, index, term, crc } = entry;
        let first = known.entry((group, index, term)).or_insert(entry);
        if first.crc != crc {
            let explanation = format!(
                "entry {index} of term {term} of group {group} is {:08x} on node {} and {crc:08x} on node {node}",
                first.crc,
                node_id(first.node),
                node = node_id(node)
            );
            return Err(Failure::new("log_matching", explanation));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(node: usize, index: u64, term: u64, crc: u32) -> LoggedEntry {
        LoggedEntry { node, group: GroupId(4), index: LogIndex(index), term: Term(term), crc }
    }

    #[test]
    fn logs_that_diverge_in_different_terms_pass() {
        assert_eq!(check([named(0, 7, 2, 1), named(0, 8, 2, 2), named(1, 7, 2, 1), named(1, 8, 3, 9)]), Ok(()));
    }

    #[test]
    fn different_entries_with_the_same_index_and_term_are_caught() {
        for node in [0, 1] {
            let failure = check([named(0, 7, 2, 1), named(node, 7, 2, 9)]).unwrap_err();
            let expected =
                format!("entry 7 of term 2 of group 4 is 00000001 on node 1 and 00000009 on node {}", node + 1);
            assert_eq!(failure.explanation, expected);
        }
    }
}

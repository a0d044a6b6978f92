//! Every entry that a replica has applied is durable on its own disk, in the log or in a snapshot.
//!
//! Otherwise a power loss would erase entries that the replica has acknowledged. The check runs periodically, and
//! whenever a replica has installed a snapshot, which replaces its whole log.

use kauri_core::ids::{GroupId, LogIndex};

use crate::{failure::Failure, world::node::node_id};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Durability {
    pub node: usize,
    pub group: GroupId,
    pub applied: LogIndex,
    /// The last index that would survive a power loss. `None` if the disk has nothing of the group.
    pub durable: Option<LogIndex>,
}

pub fn check(found: impl IntoIterator<Item = Durability>) -> Result<(), Failure> {
    for Durability { node, group, applied, durable } in found {
        // A new replica has no entries, in memory or on disk.
        let is_behind = applied > LogIndex::TRUNCATED_AT_CREATION && durable.is_none_or(|durable| durable < applied);
        if is_behind {
            let durable = durable.map_or("nothing of it".into(), |durable| format!("what it did up to {durable}"));
            let explanation = format!(
                "node {} has applied entry {applied} of group {group}, and its disk holds {durable}",
                node_id(node)
            );
            return Err(Failure::new("applied_is_durable", explanation));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_behind_its_replica_is_caught() {
        let found = |applied, durable: Option<u64>| Durability {
            node: 2,
            group: GroupId(4),
            applied: LogIndex(applied),
            durable: durable.map(LogIndex),
        };
        assert_eq!(check([found(9, Some(9)), found(9, Some(12)), found(1, None)]), Ok(()));
        let failure = check([found(9, Some(9)), found(10, Some(9))]).unwrap_err();
        assert_eq!(
            failure.explanation,
            "node 3 has applied entry 10 of group 4, and its disk holds what it did up to 9"
        );
        let failure = check([found(10, None)]).unwrap_err();
        assert_eq!(failure.explanation, "node 3 has applied entry 10 of group 4, and its disk holds nothing of it");
    }
}

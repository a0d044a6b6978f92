//! Finds lost entry payloads: damaged, and not repaired, overwritten or covered by a checkpoint or snapshot.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_base::ids::{FileSequence, GroupId, LogIndex, Term};

use crate::checkpoint::GroupSection;

/// How a WAL record changes the set of Raft entries whose payloads are lost.
#[derive(Clone, Copy, Debug)]
pub(super) enum Mark {
    /// An entry that truncates the log from its index on.
    Replaces {
        group: GroupId,
        index: LogIndex,
    },
    /// The payload at this byte offset is damaged.
    Lost {
        key: EntryKey,
        offset: u64,
    },
    Filled {
        key: EntryKey,
    },
    /// A snapshot covers all entries up to this index.
    Applied {
        group: GroupId,
        index: LogIndex,
    },
    Gone {
        group: GroupId,
    },
}

/// Identifies an entry and its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryKey {
    pub(super) group: GroupId,
    pub(super) index: LogIndex,
    pub(super) term: Term,
    pub(super) crc: u32,
}

/// Derives a [`Mark`] from each record of one WAL file that affects which payloads are lost.
#[derive(Debug, Default)]
pub(super) struct Marks {
    /// The newest entry of each group so far.
    last: BTreeMap<GroupId, LogIndex>,
}

impl Marks {
    pub(super) fn entry(&mut self, key: EntryKey, offset: u64, intact: bool, marks: &mut Vec<Mark>) {
        let EntryKey { group, index, .. } = key;
        let follows = self.last.insert(group, index).is_some_and(|last| last < index);
        if !follows {
            marks.push(Mark::Replaces { group, index });
        }
        if !intact {
            marks.push(Mark::Lost { key, offset });
        }
    }

    pub(super) fn switch(group: GroupId, state: &Bytes, marks: &mut Vec<Mark>) {
        if let Ok((section, _)) = GroupSection::decode(state) {
            marks.push(Mark::Applied { group, index: section.applied });
        }
    }
}

/// The entries whose payloads are lost, computed by applying each [`Mark`] in WAL order.
#[derive(Debug, Default)]
pub(super) struct Lost {
    groups: BTreeMap<GroupId, BTreeMap<LogIndex, (EntryKey, FileSequence, u64)>>,
}

impl Lost {
    pub(super) fn take(&mut self, file: FileSequence, mark: Mark) {
        match mark {
            Mark::Lost { key, offset } => {
                self.groups.entry(key.group).or_default().insert(key.index, (key, file, offset));
            }
            Mark::Replaces { group, index } => {
                if let Some(lost) = self.groups.get_mut(&group) {
                    drop(lost.split_off(&index));
                }
            }
            Mark::Filled { key } => {
                if let Some(lost) = self.groups.get_mut(&key.group)
                    && lost.get(&key.index).is_some_and(|(known, _, _)| *known == key)
                {
                    lost.remove(&key.index);
                }
            }
            Mark::Applied { group, index } => self.is_applied(group, index),
            Mark::Gone { group } => drop(self.groups.remove(&group)),
        }
    }

    pub(super) fn is_applied(&mut self, group: GroupId, index: LogIndex) {
        if let Some(lost) = self.groups.get_mut(&group) {
            *lost = lost.split_off(&index.next());
        }
    }

    pub(super) fn is_elsewhere(&mut self, group: GroupId, index: LogIndex) {
        if let Some(lost) = self.groups.get_mut(&group) {
            lost.remove(&index);
        }
    }

    /// The file and byte offset of each lost payload.
    pub(super) fn places(&self) -> BTreeSet<(FileSequence, u64)> {
        self.groups.values().flat_map(BTreeMap::values).map(|(_, file, offset)| (*file, *offset)).collect()
    }
}

//! Faulty entries: their payload is damaged on this disk, but their index, term and CRC are known.
//!
//! Such an entry may have counted towards a commit, so the replica votes with the true end of its log. But new commits
//! need intact copies, so it acknowledges nothing from the first faulty entry on until that is repaired or truncated.
//! The replica neither campaigns nor leads, because a leader counts its own log towards the quorum and must send its
//! entries. A faulty entry is never applied or sent.
//!
//! Invariant: a repair is accepted only if the log still holds an entry with that index, term and CRC, and takes effect
//! once it is durable. Does not fetch payloads: the caller requests them from other members.

use std::collections::BTreeMap;

use kauri_base::{
    ids::{LogIndex, Term, WriteNumber},
    limits,
};
use kauri_log::{
    read::EntryRead,
    record::{EntryRecord, WalRecord},
    wal::entry_crc,
};
use raft::{
    INVALID_ID,
    prelude::{Message, MessageType},
};

use super::{Group, Payload, Role};

/// Identifies a log entry whose payload is damaged on this disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FaultyEntry {
    pub index: LogIndex,
    pub term: Term,
    pub crc: u32,
}

/// This replica's copy of an entry that another replica has lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Copy {
    Payload(Payload),
    OnDisk(EntryRead),
    /// The entry is applied and no longer in the log.
    Compacted,
    /// The entry is damaged here too.
    Faulty,
    /// The log holds another entry there, or none.
    Absent,
}

/// The consequence of reading a damaged payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// The log no longer needs the damaged bytes.
    Unneeded,
    /// The entry is applied, so the log was compacted up to it.
    Compacted,
    /// The entry must be repaired.
    Faulty,
}

/// The repairs and withheld acknowledgements of faulty entries.
#[derive(Debug, Default)]
pub(super) struct Faulty {
    /// Payloads that came from other members, until they are durable here.
    repairs: BTreeMap<LogIndex, Repair>,
    /// The highest append acknowledgement that is withheld because of a damaged entry.
    held: Option<WithheldAck>,
}

#[derive(Debug)]
struct Repair {
    term: Term,
    payload: Payload,
    /// `None`: not yet handed to the WAL.
    write: Option<WriteNumber>,
}

#[derive(Debug)]
struct WithheldAck {
    response: Message,
    /// The highest index that was acknowledged so far.
    sent: u64,
}

impl Group {
    /// Whether some payload of this replica's log is lost. While it is, the replica does not campaign.
    pub fn is_faulty(&self) -> bool {
        self.log().first_faulty().is_some()
    }

    pub fn first_faulty(&self) -> Option<LogIndex> {
        self.log().first_faulty()
    }

    /// The faulty entries that no repair is running for, in log order.
    pub fn faulty(&self) -> impl Iterator<Item = FaultyEntry> + '_ {
        let log = self.log();
        log.faulty().filter(|index| !self.faulty.repairs.contains_key(index)).map(|index| FaultyEntry {
            index,
            term: log.log_term(index),
            crc: log.location(index).expect("a damaged entry has a disk location").crc,
        })
    }

    /// Whether this replica is the only voter and has a faulty entry.
    pub fn is_faulty_sole_voter(&self) -> bool {
        self.is_faulty() && self.is_single_voter()
    }

    /// Handles a payload that failed its checksum. A leader that has to repair its own log steps down.
    pub fn damaged(&mut self, read: &EntryRead) -> Damage {
        let log = self.log();
        if !log.holds(read.index, read.term, read.location) || log.payload(read.index).is_some() {
            return Damage::Unneeded;
        }
        if read.index <= self.applied {
            self.node.mut_store().compact(read.index);
            return Damage::Compacted;
        }
        if self.role() != Role::Follower {
            self.raft(|node| {
                let term = node.raft.term;
                node.raft.become_follower(term, INVALID_ID);
            });
        }
        self.node.mut_store().mark_faulty(read.index);
        Damage::Faulty
    }

    /// Accepts another member's payload for a faulty entry. The caller appends the record to the WAL and calls
    /// [`Group::wrote_repair`]. Returns `None` if the payload does not match or is no longer needed.
    pub fn repair(&mut self, index: LogIndex, term: Term, payload: Payload) -> Option<WalRecord> {
        let log = self.log();
        if !log.is_faulty(index) || self.faulty.repairs.contains_key(&index) {
            return None;
        }
        let location = log.location(index).expect("a damaged entry has a disk location");
        let crc = entry_crc(self.group, index, term, &payload.context, &payload.data);
        let lengths = (payload.context.len(), payload.data.len());
        let is_match = log.log_term(index) == term
            && crc == location.crc
            && lengths == (location.context_length as usize, location.data_length as usize);
        if !is_match {
            return None;
        }
        let kind = log.kind(index);
        let payload = payload.detached();
        let (context, data) = (payload.context.clone(), payload.data.clone());
        self.faulty.repairs.insert(index, Repair { term, payload, write: None });
        Some(WalRecord::Fill(EntryRecord { group: self.group, index, term, kind, context, data, data_crc: None }))
    }

    /// Notes that the repaired entry at `index` went into WAL write `write`, which may not be durable yet.
    pub fn wrote_repair(&mut self, index: LogIndex, write: WriteNumber) {
        let repair = self.faulty.repairs.get_mut(&index).expect("a written repair is pending");
        repair.write = Some(write);
    }

    /// The payload of a repair that is on its way to the disk.
    pub(super) fn payload_of_repair(&self, index: LogIndex) -> Option<&Payload> {
        self.faulty.repairs.get(&index).map(|repair| &repair.payload)
    }

    /// Completes the repairs whose WAL writes are durable.
    pub(super) fn settle_repairs(&mut self) {
        if self.faulty.repairs.is_empty() {
            return;
        }
        let durable = self.durable;
        let done: Vec<LogIndex> = self
            .faulty
            .repairs
            .iter()
            .filter(|(_, repair)| repair.write.is_some_and(|write| write <= durable))
            .map(|(index, _)| *index)
            .collect();
        for index in done {
            let repair = self.faulty.repairs.remove(&index).expect("a completed repair is still in the map");
            let log = self.node.mut_store();
            // A leader may have truncated the entry meanwhile.
            if log.is_faulty(index) && log.log_term(index) == repair.term {
                log.repaired(index);
                log.supply(index, repair.term, repair.payload);
            }
        }
    }

    /// Looks up an entry that another replica has lost.
    pub fn copy_of(&self, index: LogIndex, term: Term, crc: u32) -> Copy {
        let log = self.log();
        if index <= log.truncated_index() {
            return Copy::Compacted;
        }
        if index > log.last_log_index() || log.log_term(index) != term {
            return Copy::Absent;
        }
        if log.is_faulty(index) {
            return Copy::Faulty;
        }
        if let Some(payload) = log.payload(index) {
            let is_match = entry_crc(self.group, index, term, &payload.context, &payload.data) == crc;
            return if is_match { Copy::Payload(payload) } else { Copy::Absent };
        }
        let location = log.location(index).expect("an entry whose payload is not cached has a disk location");
        if location.crc != crc {
            return Copy::Absent;
        }
        Copy::OnDisk(EntryRead { group: self.group, index, term, location })
    }

    /// Ticks a replica that must not campaign. The leader's lease expires, but the election timeout never fires.
    pub(super) fn tick_without_campaign(&mut self) {
        self.raft(|node| {
            let elapsed = &mut node.raft.election_elapsed;
            *elapsed = (*elapsed + 1).min(limits::ELECTION_TICKS);
        });
    }

    /// Whether a withheld acknowledgement may be sent now.
    pub(super) fn has_held_back(&self) -> bool {
        let limit = self.acknowledged_at_most();
        self.faulty.held.as_ref().is_some_and(|held| held.sent < held.response.index.min(limit))
    }

    /// Limits outgoing acknowledgements to the intact entries, and sends withheld ones as repairs complete.
    pub(super) fn hold_back(&mut self) {
        if self.faulty.held.is_none() && !self.is_faulty() {
            return;
        }
        let (term, limit) = (self.term().0, self.acknowledged_at_most());
        self.faulty.held.take_if(|held| held.response.term != term);
        for message in &mut self.outbox {
            let acknowledges = message.msg_type == MessageType::MsgAppendResponse as i32 && !message.reject;
            if !acknowledges || message.index <= limit {
                continue;
            }
            let sent = self.faulty.held.as_ref().map_or(0, |held| held.sent).max(limit);
            if self.faulty.held.as_ref().is_none_or(|held| held.response.index <= message.index) {
                self.faulty.held = Some(WithheldAck { response: message.clone(), sent });
            }
            message.index = limit;
        }
        let Some(held) = &mut self.faulty.held else { return };
        let now = held.response.index.min(limit);
        if now > held.sent {
            held.sent = now;
            self.outbox.push(Message { index: now, ..held.response.clone() });
        }
        self.faulty.held.take_if(|held| held.sent >= held.response.index);
    }

    /// The last index that an acknowledgement may name.
    fn acknowledged_at_most(&self) -> u64 {
        self.first_faulty().map_or(u64::MAX, |first| first.0 - 1)
    }
}

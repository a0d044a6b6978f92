//! Raft groups, and the peer protocol below them. The only crate that uses the raft crate. It handles opaque bytes and
//! knows nothing of Kafka.
#![forbid(unsafe_code)]

#[macro_use]
extern crate kauri_base;

pub mod command;
pub mod compacted;
pub mod group;
pub mod peer;
pub mod repair;
pub mod rpc;
pub mod segment_repair;
pub mod transfer;

/// A Raft message. Other crates treat it as opaque.
pub type RaftMessage = raft::prelude::Message;
/// A Raft log entry.
pub type RaftEntry = raft::prelude::Entry;

/// Whether a message announces a snapshot that its receiver has to fetch.
pub fn announces_state(message: &RaftMessage) -> bool {
    message.msg_type == raft::prelude::MessageType::MsgSnapshot as i32
}

/// Whether only a leader sends such a message.
pub fn is_from_leader(message: &RaftMessage) -> bool {
    use raft::prelude::MessageType;

    let of_leaders = [MessageType::MsgAppend, MessageType::MsgHeartbeat, MessageType::MsgSnapshot];
    of_leaders.into_iter().any(|kind| message.msg_type == kind as i32)
}

/// Whether an entry holds a command, rather than a membership change or a new leader's empty entry.
pub fn is_command(entry: &RaftEntry) -> bool {
    entry.entry_type == raft::prelude::EntryType::EntryNormal as i32 && !entry.data.is_empty()
}

/// Whether a message is a vote request without any payload, and so is cheap to buffer.
pub fn is_plain_vote_request(message: &RaftMessage) -> bool {
    use raft::prelude::MessageType;

    let is_vote_request = message.msg_type == MessageType::MsgRequestPreVote as i32
        || message.msg_type == MessageType::MsgRequestVote as i32;
    is_vote_request && message.entries.is_empty() && message.snapshot.is_none() && message.context.is_empty()
}

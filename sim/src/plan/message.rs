//! The words of a fault that is aimed at one Raft message.

use super::line::named_enum;

named_enum! {
    /// The type of a Raft message, named as in raft-rs and in traces.
    pub enum MessageKind {
        Append = "MsgAppend",
        AppendResponse = "MsgAppendResponse",
        Heartbeat = "MsgHeartbeat",
        HeartbeatResponse = "MsgHeartbeatResponse",
        PreVote = "MsgRequestPreVote",
        PreVoteResponse = "MsgRequestPreVoteResponse",
        Vote = "MsgRequestVote",
        VoteResponse = "MsgRequestVoteResponse",
        Snapshot = "MsgSnapshot",
        TimeoutNow = "MsgTimeoutNow",
    }
}

named_enum! {
    /// What happens when the message reaches its receiver's machine. Other messages of its frame arrive as usual.
    pub enum MessageAction {
        Drop = "drop",
        /// It arrives later, so that other messages overtake it.
        Delay = "delay",
        /// It arrives now, and again later.
        Duplicate = "duplicate",
        /// It arrives, and its sender loses power.
        CrashSender = "crash-sender",
        /// Its receiver loses power before it has handled the message.
        CrashReceiver = "crash-receiver",
    }
}

//! Support for follower reads: how stale a follower is, and prompt commit notifications.
//!
//! Invariant: nothing here affects Raft's safety. A follower serves only applied entries, however stale they are.

use std::time::Duration;

use kauri_base::ids::LogIndex;

use super::Group;

impl Group {
    /// How long this follower has not heard from its leader. Time in hibernation does not count.
    pub fn leader_silence(&self, tick: Duration) -> Duration {
        tick.saturating_mul(u32::try_from(self.node.raft.election_elapsed).unwrap_or(u32::MAX))
    }

    /// The highest commit index that a leader has sent. Unlike [`Group::commit_index`], it may be beyond this log.
    pub fn leader_commit(&self) -> LogIndex {
        self.leader_commit.max(self.commit_index())
    }

    /// While set, a leader sends each new commit index at once, and not with its next append or heartbeat.
    pub fn send_commits_at_once(&mut self, at_once: bool) {
        self.raft(|node| node.skip_bcast_commit(!at_once));
    }
}

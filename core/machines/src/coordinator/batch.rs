//! The payload of a coordinator's Raft entry: all commands of one event loop turn, each with its request's token.

use bytes::Bytes;
use kauri_base::codec::{Codec, Encode};
use kauri_replication::command::{Entry, WaiterToken};

/// The command kind in the header of every coordinator entry.
pub const ENTRY_KIND: u8 = 1;

#[derive(Debug, Default)]
pub struct Batch {
    commands: usize,
    bytes: Vec<u8>,
}

impl Batch {
    pub fn push(&mut self, token: WaiterToken, command: &impl Codec) {
        self.commands += 1;
        self.bytes.put_u64(token.0);
        command.encode(&mut self.bytes);
    }

    /// The encoded size of the commands so far.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn encode(self) -> Bytes {
        let mut out = Vec::with_capacity(4 + self.bytes.len());
        out.put_count(self.commands);
        out.put(&self.bytes);
        Bytes::from(out)
    }
}

/// The commands of a committed entry. Panics if it is malformed, which quarantines the replica.
pub fn commands<C: Codec>(entry: &Entry) -> Vec<(WaiterToken, C)> {
    assert_eq!(entry.header.kind, ENTRY_KIND, "a coordinator's log holds only command batches");
    // A new leader may append an entry without commands, so that its log differs from any log lost in a restore.
    if entry.data.is_empty() {
        return Vec::new();
    }
    Vec::from_bytes(&entry.data).expect("a committed command decodes at this replica's feature level")
}

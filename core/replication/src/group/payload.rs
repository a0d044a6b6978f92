//! The bytes of an entry.

use bytes::{BufMut, Bytes, BytesMut};
use kauri_base::limits;

/// The context and data of one entry, as shared buffers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Payload {
    pub context: Bytes,
    pub data: Bytes,
}

impl Payload {
    pub fn bytes(&self) -> usize {
        self.context.len() + self.data.len()
    }

    /// Copies a small payload into its own allocation. Otherwise a small cached entry would keep its whole network
    /// frame alive, which can be a megabyte. Large payloads stay shared.
    pub fn detached(self) -> Self {
        if self.bytes() >= limits::BATCH_SHARED_BYTES_MIN || self.bytes() == 0 {
            return self;
        }
        let mut copy = BytesMut::with_capacity(self.bytes());
        copy.put_slice(&self.context);
        copy.put_slice(&self.data);
        let mut data = copy.freeze();
        let context = data.split_to(self.context.len());
        Self { context, data }
    }
}

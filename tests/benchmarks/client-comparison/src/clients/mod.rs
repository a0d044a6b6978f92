//! The four clients behind one interface, with equal settings.
//!
//! Invariant: every record is sent with `acks=all`, without compression, idempotently where the client can, and has a
//! result of its own. Consumers verify checksums. Retries and their pauses are each client's defaults.

pub mod kauri;
pub mod krafka;
pub mod rdkafka;
pub mod rskafka;

use std::time::Duration;

use bytes::Bytes;

pub const PARTITIONS: i32 = 3;
pub const BATCH_BYTES: usize = 128 << 10;
pub const FETCH_PARTITION_BYTES: usize = 1 << 20;

pub type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

pub trait Client {
    type Producer: Producer;
    type Consumer: Consumer;

    async fn producer(bootstrap: &str, topic: &str, linger: Duration) -> Result<Self::Producer>;

    /// Reads all partitions from their start, without a group and over connections of its own.
    async fn consumer(bootstrap: &str, topic: &str) -> Result<Self::Consumer>;
}

pub trait Producer {
    /// Completes when the record is acknowledged. Many sends may be in flight.
    async fn send(&self, partition: i32, value: Bytes) -> Result<()>;

    /// Sends `value` to every partition `each` times, using the client's cheapest API with per-record results.
    async fn send_many(&self, value: &Bytes, each: usize) -> Result<()>;
}

pub trait Consumer {
    /// The [`number`] of the next record.
    async fn next(&mut self) -> Result<usize>;
}

/// Returns a 100-byte value that starts with `number`.
pub fn value(number: usize) -> Bytes {
    let mut value = vec![b'x'; 100];
    value[..8].copy_from_slice(&(number as u64).to_be_bytes());
    value.into()
}

fn number(value: Option<&[u8]>) -> Result<usize> {
    Ok(u64::from_be_bytes(*value.and_then(<[u8]>::first_chunk).ok_or("a record has no number")?) as usize)
}

/// The partition of each record of [`Producer::send_many`].
fn in_turn(each: usize) -> impl Iterator<Item = i32> {
    (0..each).flat_map(|_| 0..PARTITIONS)
}

//! Record batches of Kafka's format 2 (KIP-98), the only format of Kauri's log and of its wire. Clients read the
//! older formats of Apache Kafka through [`FetchedBatches`].
//!
//! A batch is accessed through its 61-byte header ([`BatchView`]); its records are decoded only by clients, validation
//! and compaction. The broker assigns offset, epoch and append time by rewriting only the header.
//!
//! Invariant: every position, count and length is checked before it is used, so hostile bytes give an error.
//! Decompression stops at a limit that the caller sets.

mod batch;
mod builder;
mod compression;
pub mod condition;
mod failure;
mod header;
mod legacy;
#[cfg(feature = "compression")]
mod lz4;
mod record;
mod retain;
mod validation;
mod varint;
#[cfg(feature = "compression")]
mod zstd;

pub use batch::{BatchView, Batches};
pub use builder::{BatchBuilder, BatchKind};
pub use compression::Compression;
pub use failure::BatchError;
pub use header::{Attributes, BatchHeader, CHECKSUM_START, HEADER_BYTES, NO_PRODUCER, Producer, TimestampType};
pub use legacy::{FetchedBatch, FetchedBatches};
pub use record::{Header, Headers, Record, RecordIter};
pub use retain::{Keyed, Retained};
pub use validation::RecordSummary;

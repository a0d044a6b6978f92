//! The state machines below the handles, the interface to their host, and raw requests.
//!
//! **This module promises no stability:** any release may change it. It serves simulators, other runtimes, and tools
//! that speak Kafka's protocol themselves.
//!
//! - [`Producer`], [`TransactionalProducer`], [`Consumer`], [`GroupConsumer`] and [`ShareConsumer`] do no I/O. Each takes
//!   the time and [`Input`]s in `handle`, appends [`Effects`] in `poll`, and names its `next_deadline`.
//! - A [`Host`] runs a whole [`Client`](crate::Client) on another runtime.
//! - [`RawAdmin`] sends any request over the connections of an [`Admin`](crate::Admin).

pub use crate::{
    admin::raw::RawAdmin,
    cluster::{CallError, CallId, Cluster, Target},
    consumer::{AbortedFilter, ConsumedBatch, Consumer, Failing},
    driver::{Driver, Host},
    group::{CommitId, GroupConsumer, GroupMetadata, Position},
    io::{ConnectionId, Dial, Effects, Input, Monotonic, Now, Send},
    metadata::{Metadata, Partition, Topic},
    offsets::SearchId,
    producer::{Producer, ProducerRecord, RecordHeader, SendId, TransactionConfig, TransactionalProducer},
    share::{AcknowledgeId, AcknowledgeType, Receipt, ShareConfig, ShareConsumer, SharedRecord},
};

//! An async client for Kauri, Apache Kafka and other brokers that speak Kafka's protocol. It has consumer groups, queues
//! and transactions, and by default it needs no C compiler.
//!
//! ```no_run
//! # async fn work(_: kauri_client::Record) -> kauri_client::Result<()> { Ok(()) }
//! # async fn example() -> kauri_client::Result<()> {
//! let kauri = kauri_client::connect("127.0.0.1:9092").await?;
//! kauri.send("greetings", "hello").await?;                       // on the disks of a majority
//! let mut records = kauri.subscribe("greetings").group("workers").await?;
//! while let Some(record) = records.next().await { work(record?).await?; }   // asking for the next record marks this one done
//! # Ok(()) }
//! ```
//!
//! Call [`Client::close`] before exiting, even after an error. It sends buffered records and commits processed ones.
//!
//! | To | Start at |
//! |---|---|
//! | set TLS, a login, compression or timeouts, also from the environment | [`Builder`] |
//! | send with keys, headers and timestamps, or with many records in flight | [`Client::send`], [`Client::send_all`] |
//! | read with or without a consumer group | [`Client::subscribe`], [`Subscribe`] |
//! | know what is committed; commit manually, seek or pause | [`Subscription`] |
//! | choose which partition to read next | [`Subscription::take_from`] |
//! | share single jobs among any number of workers | [`Client::queue`], [`Queue`], [`Job`] |
//! | write atomically, or copy exactly once | [`Transactions`] |
//! | administer topics, consumer groups, ACLs or nodes | [`Admin`] |
//! | decide what to do after a failure | [`Error`] |
//! | stop without losing a record | [`Client::close`] |
//!
//! # Guarantees
//!
//! - An acknowledged record is in the log once, in the order of sending within its partition. An error tells whether
//!   the record [may be there](Error::may_have_succeeded) nevertheless.
//! - A consumer group processes every record at least once. A record is committed only after the application has asked
//!   for the next one or has said that it is done; leaving the loop by `?` does not commit the record that failed.
//!   `Stream` adapters may ask before the work is done, so they are refused unless commits are manual.
//! - A queue delivers a job until it is accepted, rejected or out of attempts, and never after a confirmed accept.
//! - Every future may be dropped, as by `select!` and `timeout`. See *Cancel safety* on each method.
//! - A missing topic is created if the broker allows that, and is an error otherwise. A refused connection, login or
//!   certificate fails `connect` without waiting for a timeout.
//!
//! Kauri's deterministic simulator runs these futures against whole clusters with network, disk and process faults.
//!
//! # Observability
//!
//! The crate emits [`tracing`](https://docs.rs/tracing) events under the target `kauri_client`: failed records, stopped
//! partitions and lost memberships at `WARN`, rebalances and failed connections at `INFO`. Records that succeed cause
//! none. [`Client::metrics`] returns counters, which print in Prometheus's format.
//!
//! # Features
//!
//! | Feature | Default | Adds |
//! |---|---|---|
//! | `tokio` | yes | `connect`, with sockets and timers of tokio |
//! | `ruzstd` | yes | zstd in Rust; gzip, snappy and LZ4 are always there |
//! | `serde` | no | `Json` and `Record::json` |
//! | `tls` | no | TLS by rustls and ring; needs a C compiler |
//! | `libzstd` | no | zstd by its reference library, which is faster; needs a C compiler |
//!
//! # The modules
//!
//! The root has the handles, their settings and their results. [`admin`] has the arguments and results of [`Admin`],
//! and [`error`] the details of an [`Error`]. Applications do not need [`sans_io`], which promises no stability.
#![forbid(unsafe_code)]
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod admin;
mod cluster;
mod connection;
mod consumer;
mod driver;
pub mod error;
mod format_header;
mod group;
mod handle;
mod io;
mod login;
mod metadata;
mod offsets;
mod producer;
pub mod sans_io;
mod security;
mod share;
#[cfg(feature = "tokio")]
mod tokio;

pub use bytes::Bytes;
pub use kauri_protocol::{
    error::ErrorCode,
    records::{
        Compression, Header, Headers,
        condition::{CONDITION_PREFIX, Position},
    },
    topic::{TOPIC_NAME_BYTES_MAX, is_topic_name_character},
    wire::{Str, Uuid},
};

#[cfg(feature = "serde")]
pub use self::handle::record::Json;
#[cfg(feature = "tokio")]
pub use self::tokio::connect;
// For kauri-sim-services.
#[cfg(feature = "tokio")]
#[doc(hidden)]
pub use self::tokio::simulated::simulate_thread;
#[doc(inline)]
pub use self::{
    admin::{Admin, NewTopic},
    cluster::ClusterConfig,
    consumer::{ConsumedRecord as Record, ConsumerConfig, Head, OffsetReset, Start},
    error::{Error, ErrorKind, Result},
    format_header::FORMAT_HEADER,
    group::{Assignor, CommitMode, CommittedOffset, CustomAssignor, GroupConfig, GroupProtocol, Member, Rebalance},
    handle::{
        builder::Builder,
        client::Client,
        metrics::Metrics,
        producer::{Delivery, Sending},
        queue::{Acknowledgement, Job, JoinQueue, Queue},
        record::{NewRecord, Payload},
        subscribe::Subscribe,
        subscription::{Event, Subscription},
        transaction::{StartTransactions, Transaction, TransactionSending, Transactions},
    },
    producer::{Acks, Delivered, ProducerConfig, partition_of_key},
    security::{ClientCertificate, Hash, Login, Mechanism, Secret, Tls, TokenSource, Verification},
};

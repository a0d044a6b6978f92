//! Counts, windows and joins topics of Kauri or Apache Kafka 4, exactly once. More instances share the work, and state
//! survives them.
//!
//! ```
//! use kauri_streams::{App, MINUTE, Store, TestDriver, Topic, Topology, Tumbling, Windowed};
//!
//! const CLICKS: Topic<String, String> = Topic::new("clicks");
//! const COUNTS: Topic<Windowed<String>, u64> = Topic::new("click-counts");
//! const COUNTED: Store<Windowed<String>, u64> = Store::new("counted");
//!
//! fn clicks(t: &Topology) {
//!     t.stream(CLICKS).window(Tumbling::of(MINUTE)).count(COUNTED).updates().to(COUNTS);
//! }
//!
//! // In production:
//! async fn run(kauri: &kauri_client::Client) -> kauri_streams::Result<()> {
//!     App::new("site", clicks).run(kauri).await
//! }
//!
//! // In a test, without a broker or a runtime:
//! let mut test = TestDriver::new(clicks);
//! test.at(1_000).send(CLICKS, "ann", "/home");
//! assert_eq!(test.receive(COUNTS)[0].value, 1);
//! ```
//!
//! | To | Start at |
//! |---|---|
//! | declare topics, stores and formats | [`Topic`], [`Store`], [`Codec`] |
//! | transform, repartition, aggregate | [`Topology`], [`Stream`] |
//! | aggregate by time | [`Stream::window`] |
//! | keep the latest value of each key | [`Table`] |
//! | join | [`Stream::join`], [`Stream::join_within`], [`Table::join`], [`Table::join_by`], [`Topology::global_table`] |
//! | call another service | [`Stream::map_async`] |
//! | write any other logic, with state and timers | [`Stream::process`] |
//! | run, observe and query | [`App`], [`Running`], [`View`] |
//! | test | [`TestDriver`] |
//!
//! # Guarantee
//!
//! Output, state and input offsets commit in one transaction, so each record takes effect once for `read_committed`
//! consumers. A function may be *called* more than once for a record. Keep functions free of side effects.
//!
//! The input alone defines the order of all steps. So results are the same live, on a backlog, after a crash and with any
//! number of instances, unless a record is counted as a [straggler](Metrics::stragglers) or as [late](Metrics::late). By
//! default, windows and joins take every record that arrives within two minutes after its timestamp.
//!
//! The guide is `docs/guide/streams.md` in Kauri's repository. The crate emits `tracing` events: tasks that start at
//! `INFO`, skipped records and rebuilt state at `WARN`, and dropped late records at `ERROR`. Without a subscriber, those
//! errors go to stderr.
#![forbid(unsafe_code)]
#![deny(missing_docs, clippy::missing_errors_doc)]

// What users declare.
mod codec;
mod error;
mod record;
mod topic;

// The graph, and the synchronous code that runs it.
mod operator;
mod store;
mod task;
mod topology;

// The two ways to run tasks, and what both report.
mod app;
mod metrics;
mod report;
mod test_driver;
mod view;

use std::time::Duration;

pub use kauri_client::Bytes;

pub use self::{
    app::{App, Running, stop_signal},
    codec::{Codec, Json, Subject},
    error::{BoxError, Error, Result},
    metrics::{Metrics, Watermark},
    operator::{
        join::Within,
        lookup::GlobalTable,
        process::{Context, Process, StoreAccess, Timer},
        stream::{Keyed, Partitioned, Rekeyed, Stream},
        table::{Deletes, GroupedTable, NoDeletes, Row, Table},
        window::{Hopping, Session, TimeWindows, Tumbling, Windowed, WindowedStream, Windows},
    },
    record::{Headers, Metadata, Origin, Record},
    test_driver::{IntoItem, TestDriver},
    topic::{Store, Topic},
    topology::Topology,
    view::View,
};

/// No part of the API: Kauri's own simulation replaces the disk with it.
#[cfg(feature = "simulated-disk")]
#[doc(hidden)]
pub mod simulated_disk {
    pub use crate::store::storage::{Entry, Storage, Write};
}

/// A unit for windows, joins and timers, as in `30 * SECOND`.
pub const SECOND: Duration = Duration::from_secs(1);
/// 60 seconds.
pub const MINUTE: Duration = Duration::from_secs(60);
/// 60 minutes.
pub const HOUR: Duration = Duration::from_secs(60 * 60);
/// Always 24 hours. Tumbling windows of this size begin at midnight UTC.
pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);

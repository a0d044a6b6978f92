//! Moves records between topics and other systems, by configuration alone. `docs/guide/connect.md` describes the
//! program; this library is for adding connectors to it.
//!
//! Implement [`Source`] or [`Sink`], and pass it to [`main`]. The result has the whole command line and REST API.
//!
//! ```no_run
//! use kauri_connect::{Class, Connectors, Partition, Record, Result, Setting, Settings, Sink, Written};
//!
//! struct Print {
//!     prefix: String,
//! }
//!
//! impl Sink for Print {
//!     const CLASS: Class = Class {
//!         name: "print-sink",
//!         description: "Prints each value.",
//!         settings: &[Setting::text("prefix", "Begins each line.").default(">")],
//!         defaults: &[],
//!     };
//!
//!     async fn open(settings: &Settings) -> Result<Self> {
//!         Ok(Self { prefix: settings.text("prefix").to_owned() })
//!     }
//!
//!     async fn write(&mut self, _: &Partition, records: &[Record]) -> Result<Written> {
//!         records.iter().for_each(|record| println!("{} {:?}", self.prefix, record.value.value));
//!         Ok(Written::through(&records[records.len() - 1]))
//!     }
//! }
//!
//! fn main() -> std::process::ExitCode {
//!     kauri_connect::main(Connectors::built_in().sink::<Print>())
//! }
//! ```
//!
//! A sink that keeps a table reads [`Record::change`], and declares [`Role::Copy`].
//!
//! [`Setup`] makes a [`Worker`] without the command line and the REST API, for other programs and for simulations.
#![forbid(unsafe_code)]
#![deny(missing_docs, clippy::missing_errors_doc)]

mod access;
mod calendar;
mod command;
mod config;
mod connector;
mod data;
mod error;
mod java;
mod reference;
mod rest;
mod settings;
mod transform;
mod trial;
mod worker;

pub use self::{
    calendar::{Meaning, TimeUnit},
    command::main,
    config::Config,
    connector::{
        BoxFuture, Class, Columns, Connectors, Continuation, EarlierPosition, Health, HeldTable, Partition, Rejected,
        Review, Role, Sample, Sink, Source, Staged, Suspicion, TableReader, Verdict, Written,
    },
    data::{Barrier, Cause, Change, Data, Field, Placement, Record, Row, Schema, Type, Value},
    error::{Error, Result},
    settings::{Setting, Settings},
    worker::{Setup, State, Status, Target, Worker},
};

/// Makes ring the provider of rustls, unless the program has chosen one. Some connectors bring a second provider, and
/// rustls then wants to be told which to use.
fn tls_provider() -> std::sync::Arc<tokio_rustls::rustls::crypto::CryptoProvider> {
    use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but it needs only a C compiler")]
    ring::default_provider().install_default().ok();
    CryptoProvider::get_default().expect("rustls has a default provider after install_default").clone()
}

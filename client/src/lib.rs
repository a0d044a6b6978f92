//! The Kauri client SDK, for Kauri and every other broker that speaks Kafka's protocol.
//!
//! The half in this crate's root is pure: connections, metadata, producer and consumer are state machines that are
//! told the time and hand out effects, so that the simulator runs exactly what applications run. A thin driver on top
//! plugs them into tokio. Does not depend on Kauri's core.
//!
//! With tokio, one handle each for writing, reading and administration:
//!
//! ```no_run
//! # #[cfg(feature = "tokio")]
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use kauri_client::{
//!     cluster::ClusterConfig,
//!     consumer::{ConsumerConfig, Start},
//!     producer::{ProducerConfig, ProducerRecord},
//!     tokio::{consumer, producer},
//! };
//!
//! let cluster = ClusterConfig::new(vec![("127.0.0.1".to_owned(), 9092)], "example");
//!
//! let producer = producer::Handle::start(cluster.clone(), ProducerConfig::default());
//! let record = ProducerRecord { topic: "greetings", value: Some(b"hello"), ..ProducerRecord::default() };
//! let delivered = producer.send(record).await?.await?;
//!
//! let consumer = consumer::Handle::start(cluster, ConsumerConfig::default());
//! consumer.assign("greetings", delivered.partition, Start::Earliest);
//! let record = consumer.next().await?;
//! # let _ = record;
//! # Ok(())
//! # }
//! ```
//!
//! The first `await` of `send` waits for room, the second for the acknowledgement; many records may be under way at a
//! time. Writing to a topic creates it, if the brokers allow that; if not, the record's failure says so. A consumer of a topic
//! that does not exist hears of it once, by an error that is not [final](consumer::ConsumeError::is_final), and waits.
//!
//! Consumers that share the work of a topic are members of a [`group`]: [`tokio::group::Handle`] is one.
//!
//! [`tokio::transaction::Handle`] writes records and a group's offsets atomically. `examples/copy.rs` is a loop that consumes,
//! transforms and produces exactly once.
//!
//! A secured cluster needs [TLS and a login](security). All handles take the same configuration:
//!
//! ```no_run
//! # fn example() -> std::io::Result<()> {
//! use kauri_client::{
//!     cluster::ClusterConfig,
//!     security::{Login, Secret, Tls},
//! };
//!
//! let password = Secret::new(std::fs::read_to_string("bob.password")?.trim_end());
//! let cluster = ClusterConfig {
//!     tls: Some(Tls { ca_pem: Some(std::fs::read("ca.pem")?), ..Tls::default() }),
//!     login: Some(Login::scram("bob", password)),
//!     ..ClusterConfig::new(vec![("kauri-1.example.com".to_owned(), 9092)], "example")
//! };
//! # let _ = cluster;
//! # Ok(())
//! # }
//! ```
//!
//! A refused login or certificate does not wait for a timeout. Records and operations fail, partitions stop, and group members
//! and transactional producers end, each with an `Unsendable` error that holds an [`AccessError`](security::AccessError). What
//! the access rules deny ends in the same way, as `Refused` with the broker's error code.
//!
//! Without tokio, whoever owns the sockets runs this loop for any of the state machines: hand every
//! [`Input`](io::Input) to `handle`, then call `poll`, carry out its [`Effects`](io::Effects), take results, and come
//! back with the next input or at `next_deadline`. Every change (`send`, `assign`, ...) is followed by a `poll`.
#![forbid(unsafe_code)]

pub mod admin;
pub mod cluster;
pub mod connection;
pub mod consumer;
pub mod group;
pub mod io;
mod login;
pub mod metadata;
pub mod offsets;
pub mod producer;
pub mod security;
#[cfg(feature = "tokio")]
pub mod tokio;

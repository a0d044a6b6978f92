//! The counters of a client.
//!
//! Invariant: counters only grow, and reading them waits for no state machine.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering},
};

#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: usize) {
        self.0.fetch_add(count as u64, Ordering::Relaxed);
    }
}

macro_rules! metrics {
    ($(#[doc = $help:literal] $name:ident,)*) => {
        #[derive(Debug, Default)]
        pub(crate) struct Counters {
            $(pub(crate) $name: Counter,)*
        }

        /// Counters of a [`Client`](crate::Client), its clones, its subscriptions and its transactions.
        ///
        /// `Display` writes Prometheus's text format, with names such as `kauri_client_records_sent_total`.
        /// [`Subscription::lag`](crate::Subscription::lag) tells how far a subscription is behind.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct Metrics {
            $(#[doc = $help] pub $name: u64,)*
        }

        impl Counters {
            pub(crate) fn read(&self) -> Metrics {
                Metrics { $($name: self.$name.0.load(Ordering::Relaxed),)* }
            }
        }

        impl fmt::Display for Metrics {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                for (name, help, value) in [$((stringify!($name), $help, self.$name),)*] {
                    let name = format!("kauri_client_{name}_total");
                    writeln!(f, "# HELP {name}{help}\n# TYPE {name} counter\n{name} {value}")?;
                }
                Ok(())
            }
        }
    };
}

metrics! {
    /// Records that entered a send buffer.
    records_sent,
    /// Bytes of the keys and values that entered a send buffer.
    bytes_sent,
    /// Records that a broker acknowledged.
    records_acknowledged,
    /// Records that entered a send buffer and failed.
    records_failed,
    /// Records that waited for room in the send buffer.
    records_delayed,
    /// Records that subscriptions and queues handed out.
    records_received,
    /// Bytes of the keys and values that subscriptions and queues handed out.
    bytes_received,
    /// Acknowledgements of jobs that a broker confirmed.
    acknowledgements_confirmed,
    /// Acknowledgements of jobs that failed or whose result is unknown.
    acknowledgements_failed,
    /// Times that a consumer group assigned or revoked partitions.
    rebalances,
    /// Times that a subscription lost its group membership.
    memberships_lost,
    /// Transactions that committed.
    transactions_committed,
    /// Transactions that aborted or whose result is unknown.
    transactions_failed,
    /// Connections to brokers that were established.
    connections_opened,
    /// Connections that could not be established or that the broker closed.
    connections_failed,
}

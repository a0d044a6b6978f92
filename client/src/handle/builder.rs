//! The settings of a client, and its first contact with the cluster.
//!
//! Invariant: invalid settings are errors here, so that they never make a state machine panic.

use std::{sync::Arc, time::Duration};

use kauri_protocol::records::Compression;

use super::client::Settings;
use crate::{
    Client, Error, Result,
    cluster::{ClusterConfig, Probe, ProbeError},
    consumer::ConsumerConfig,
    driver::Host,
    producer::{IN_FLIGHT_LIMIT, ProducerConfig},
    security::{Login, Tls},
};

const DEFAULT_PORT: u16 = 9092;
/// An upper bound for the size of a batch header plus the framing of one record.
const RECORD_OVERHEAD_BYTES: usize = 1024;

/// The settings of a [`Client`]; made by [`Client::builder`] or `Builder::from_env`.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use kauri_client::{Client, Compression, Login, Secret, Tls};
///
/// let kauri = Client::builder("kauri-1:9092,kauri-2:9092")
///     .client_id("billing")
///     .tls(Tls { ca_pem: Some(std::fs::read("ca.pem")?), ..Tls::default() })
///     .login(Login::scram("bob", Secret::new(std::env::var("PASSWORD")?)))
///     .compression(Compression::Lz4)
///     .connect()
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it connects"]
pub struct Builder {
    settings: Settings,
    retry_for: Duration,
    /// An error in the bootstrap addresses, reported on connecting.
    malformed: Option<Error>,
}

impl From<ClusterConfig> for Builder {
    fn from(cluster: ClusterConfig) -> Self {
        let consumer = ConsumerConfig { read_committed: true, ..ConsumerConfig::default() };
        let settings =
            Settings { cluster, producer: ProducerConfig::default(), consumer, timeout: Duration::from_secs(30) };
        Self { settings, retry_for: Duration::ZERO, malformed: None }
    }
}

impl Builder {
    pub(super) fn new(bootstrap: &str) -> Self {
        let parsed: Result<Vec<_>> =
            bootstrap.split(',').map(str::trim).filter(|it| !it.is_empty()).map(address).collect();
        let malformed = parsed.as_ref().err().cloned();
        Self { malformed, ..ClusterConfig::new(parsed.unwrap_or_default(), "kauri-client").into() }
    }

    /// The name of this application in the brokers' logs and quotas. The default is `kauri-client`.
    pub fn client_id(self, id: &str) -> Self {
        self.cluster_config(|config| config.client_id = id.into())
    }

    /// The client's rack. Subscriptions then read from replicas in the same rack (KIP-392).
    pub fn rack(self, rack: &str) -> Self {
        self.consumer_config(|config| config.rack = Some(rack.to_owned()))
    }

    /// Uses TLS on all connections. `Tls::default()` trusts the system's CAs. Needs the feature `tls`.
    pub fn tls(self, tls: Tls) -> Self {
        self.cluster_config(|config| config.tls = Some(tls))
    }

    /// Logs in with SASL.
    pub fn login(self, login: Login) -> Self {
        self.cluster_config(|config| config.login = Some(login))
    }

    /// Keeps trying to connect for this long, for a cluster that starts together with the application. The default is
    /// zero: each address is tried once. A client that has connected always reconnects.
    pub fn retry_for(self, retry_for: Duration) -> Self {
        Self { retry_for, ..self }
    }

    /// The timeout for administration, commits, and starting a subscription or transactional producer. Default: 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout;
        self
    }

    /// How long a record in the send buffer is retried before it fails. The default is two minutes.
    pub fn delivery_timeout(self, timeout: Duration) -> Self {
        self.producer_config(|config| config.delivery_timeout = timeout)
    }

    /// How long the first record of a batch waits for more. The default is 5 ms; zero gives the lowest latency.
    pub fn linger(self, linger: Duration) -> Self {
        self.producer_config(|config| config.linger = linger)
    }

    /// How batches are compressed. The default is no compression. Subscriptions read all compressions.
    pub fn compression(self, compression: Compression) -> Self {
        self.producer_config(|config| config.compression = compression)
    }

    /// The maximum record size, about 1 MiB by default. The topic's `max.message.bytes` must also allow it.
    pub fn record_bytes_max(self, bytes: usize) -> Self {
        self.producer_config(|config| config.request_bytes = bytes.saturating_add(RECORD_OVERHEAD_BYTES))
    }

    /// Whether sending and subscribing ask the broker to create a missing topic. The default is `true`.
    pub fn create_topics(self, creates: bool) -> Self {
        self.producer_config(|config| config.create_topics = creates)
    }

    /// Changes any setting of connections and metadata.
    pub fn cluster_config(mut self, change: impl FnOnce(&mut ClusterConfig)) -> Self {
        change(&mut self.settings.cluster);
        self
    }

    /// Changes any setting of sending, such as the size of batches and of the send buffer.
    pub fn producer_config(mut self, change: impl FnOnce(&mut ProducerConfig)) -> Self {
        change(&mut self.settings.producer);
        self
    }

    /// Edits the consumer configuration of all subscriptions.
    pub fn consumer_config(mut self, change: impl FnOnce(&mut ConsumerConfig)) -> Self {
        change(&mut self.settings.consumer);
        self
    }

    /// As `connect`, on another runtime or in a simulator.
    ///
    /// # Errors
    /// As [`Builder::connect_lazy_on`]. [`Error::Connect`] or [`Error::Advertised`] if no broker responds, and
    /// [`Error::Access`] if a login or certificate is refused.
    pub async fn connect_on(self, host: impl Host) -> Result<Client> {
        let (cluster, retry_for) = (self.settings.cluster.clone(), self.retry_for);
        let client = self.connect_lazy_on(host)?;
        let addresses = cluster.bootstrap.iter().map(|(host, port)| match host.contains(':') {
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        });
        let bootstrap = addresses.collect::<Vec<_>>().join(",");
        let drivers = &client.inner.drivers;
        let probe = drivers.start(Probe::new(drivers.host.now(), cluster, retry_for));
        let result =
            probe.wait_for(|state| state.machine.result().cloned().map(Some).or(state.has_ended.then_some(None)));
        match result.await.ok_or(Error::Closed)? {
            Ok(()) => {
                tracing::debug!(bootstrap, "connected to the cluster");
                Ok(client)
            }
            Err(ProbeError::Rejected(error)) => Err(error.into()),
            Err(ProbeError::Bootstrap(last)) => Err(Error::Connect { bootstrap, last }),
            Err(ProbeError::Advertised(last)) => Err(Error::Advertised { last }),
        }
    }

    /// As `connect_lazy`, on another runtime or in a simulator.
    ///
    /// # Errors
    /// [`Error::Config`] if the bootstrap addresses are missing or malformed, or a setting is out of range.
    pub fn connect_lazy_on(self, host: impl Host) -> Result<Client> {
        let Self { settings, malformed, .. } = self;
        malformed.map_or(Ok(()), Err)?;
        if settings.cluster.bootstrap.is_empty() {
            return Err(Error::Config("no bootstrap address is given; name one such as 127.0.0.1:9092".to_owned()));
        }
        if !(1..=IN_FLIGHT_LIMIT).contains(&settings.producer.in_flight_max) {
            return Err(Error::Config(format!("in_flight_max must be between 1 and {IN_FLIGHT_LIMIT}")));
        }
        Ok(Client::new(settings, Arc::new(host)))
    }

    #[allow(dead_code, reason = "only a host with sockets checks it")]
    pub(crate) fn tls_config(&self) -> Option<&Tls> {
        self.settings.cluster.tls.as_ref()
    }
}

/// `host`, `host:port`, `[ipv6]` or `[ipv6]:port`.
fn address(text: &str) -> Result<(String, u16)> {
    let malformed = |advice| Error::Config(format!("the bootstrap address `{text}` is malformed; {advice}"));
    if text.contains("://") {
        return Err(malformed("write host:port without a scheme"));
    }
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']').ok_or_else(|| malformed("close the bracket"))?,
        None if text.matches(':').count() > 1 => return Err(malformed("write an IPv6 address as [::1]:9092")),
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };
    let port = if port.is_empty() { Some(DEFAULT_PORT) } else { port.strip_prefix(':').and_then(|it| it.parse().ok()) };
    match port {
        Some(port @ 1..) if !host.is_empty() && !host.contains(char::is_whitespace) => Ok((host.to_owned(), port)),
        Some(_) | None => Err(malformed("write host:port, and separate addresses by commas")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_hosts_with_optional_ports() {
        let builder = Builder::new("a:1, b,[::1]:2,[::2],");
        let expected = [("a", 1), ("b", 9092), ("::1", 2), ("::2", 9092)].map(|(host, port)| (host.to_owned(), port));
        assert_eq!((builder.settings.cluster.bootstrap, builder.malformed), (expected.to_vec(), None));
        for text in ["kafka://a:1", "a:", ":1", "a:0", "a:65536", "::1", "[::1", "[::1]2", "a b:1", "a:1;b:2"] {
            assert!(Builder::new(text).malformed.unwrap().to_string().contains(text), "{text}");
        }
    }
}

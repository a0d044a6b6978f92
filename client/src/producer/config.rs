//! The settings of a producer. The defaults suit most applications.

use std::time::Duration;

use kauri_protocol::records::Compression;

/// When a record counts as written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Acks {
    /// Once the record is sent. The broker does not respond.
    None,
    /// Once the leader has the record. Kauri treats this as `All`.
    Leader,
    /// Once the record is replicated: to a majority in Kauri, to all in-sync replicas in Kafka.
    #[default]
    All,
}

impl Acks {
    /// The value of Kafka's setting `acks`: 0, 1 or -1.
    pub const fn code(self) -> i16 {
        match self {
            Self::None => 0,
            Self::Leader => 1,
            Self::All => -1,
        }
    }
}

/// The settings of sending. Change them with [`Builder::producer_config`](crate::Builder::producer_config).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ProducerConfig {
    /// When a record counts as written. Default: [`Acks::All`].
    pub acks: Acks,
    /// Numbers batches, so that retries neither duplicate nor reorder records (KIP-98). Requires [`Acks::All`].
    pub idempotent: bool,
    /// Applies to whole batches, so it gains more with a longer `linger`. Default: none.
    pub compression: Compression,
    /// How long the first record of a batch waits for more. While a broker is busy, batches fill for longer.
    pub linger: Duration,
    /// A batch of this length, before compression, is full. Keep it within the topic's `max.message.bytes`: a batch
    /// that the broker finds too large fails as a whole.
    pub batch_bytes: usize,
    /// The size limit of a request, which its last batch may exceed. A larger record is refused.
    pub request_bytes: usize,
    /// The memory limit for queued records, records in flight and unread results.
    pub buffer_bytes: usize,
    /// The limit of requests in flight per broker; at most five, the size of a broker's deduplication window (KIP-98).
    pub in_flight_max: usize,
    /// Retries end after this time. A request in flight may delay the failure by up to one request timeout.
    pub delivery_timeout: Duration,
    /// Pause after a failed attempt; doubles up to `retry_pause_max`.
    pub retry_pause: Duration,
    /// The longest pause between retries. Default: 1 s.
    pub retry_pause_max: Duration,
    /// Whether writing to a topic that does not exist creates it, if the broker allows that.
    pub create_topics: bool,
}

/// Kafka's brokers remember this many batches of each producer.
pub(crate) const IN_FLIGHT_LIMIT: usize = 5;

impl Default for ProducerConfig {
    fn default() -> Self {
        Self {
            acks: Acks::All,
            idempotent: true,
            compression: Compression::None,
            linger: Duration::from_millis(5),
            batch_bytes: 128 << 10,
            request_bytes: 1 << 20,
            buffer_bytes: 32 << 20,
            in_flight_max: IN_FLIGHT_LIMIT,
            delivery_timeout: Duration::from_secs(120),
            retry_pause: Duration::from_millis(20),
            retry_pause_max: Duration::from_secs(1),
            create_topics: true,
        }
    }
}

impl ProducerConfig {
    pub(super) fn is_idempotent(&self) -> bool {
        self.idempotent && self.acks == Acks::All
    }
}

//! The settings of a consumer. The defaults suit most applications.

use std::time::Duration;

use crate::offsets::OffsetAt;

/// Where reading starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// The oldest record that retention has kept.
    Earliest,
    /// Only records written from now on.
    Latest,
    /// The first record at or after this offset. If it is outside of the log, [`OffsetReset`] applies.
    Offset(i64),
    /// The first record at or after this time, in milliseconds since 1970; the end if there is none.
    Timestamp(i64),
}

impl Start {
    /// The offset lookup that this start needs.
    pub(super) fn search(self) -> Option<OffsetAt> {
        match self {
            Self::Earliest => Some(OffsetAt::Earliest),
            Self::Latest => Some(OffsetAt::Latest),
            Self::Timestamp(timestamp) => Some(OffsetAt::Timestamp(timestamp)),
            Self::Offset(_) => None,
        }
    }
}

/// The policy for a position that is outside of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OffsetReset {
    /// Report an error and stop the partition.
    #[default]
    Fail,
    /// Continue with the oldest record that is kept.
    Earliest,
    /// Continue at the end, and skip all records that the log has now.
    Latest,
}

/// The settings of fetching. Change them with [`Subscribe::consumer_config`](crate::Subscribe::consumer_config).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConsumerConfig {
    /// How long a broker may hold a fetch while there are no records.
    pub wait_max: Duration,
    /// A broker responds to a fetch once it has this many bytes.
    pub bytes_min: i32,
    /// The size limit of a fetch response; one batch may exceed it. The consumer lowers it after timeouts.
    pub fetch_bytes: usize,
    /// As `fetch_bytes`, for one partition.
    pub partition_bytes: usize,
    /// The memory for prefetched records, exceeded by one response at most. It may double if the application holds some
    /// partitions back and waits for others; see [`Subscription::take_from`](crate::Subscription::take_from).
    pub prefetch_bytes: usize,
    /// The size limit of a decompressed batch. A larger batch is an error.
    pub batch_bytes_max: usize,
    /// Whether each batch's checksum is verified. A mismatch stops the partition. Default: `true`.
    pub check_crc: bool,
    /// Whether records of open and aborted transactions are left out.
    pub read_committed: bool,
    /// The consumer's rack. Leaders redirect it to replicas in that rack (KIP-392).
    pub rack: Option<String>,
    /// What happens if a position is outside of the log. By default the partition stops with an error.
    pub reset: OffsetReset,
    /// The backoff after a retriable error; doubles up to `retry_pause_max`.
    pub retry_pause: Duration,
    /// The longest pause between retries. Default: 1 s.
    pub retry_pause_max: Duration,
}

impl Default for ConsumerConfig {
    fn default() -> Self {
        Self {
            wait_max: Duration::from_millis(500),
            bytes_min: 1,
            fetch_bytes: 8 << 20,
            partition_bytes: 2 << 20,
            prefetch_bytes: 32 << 20,
            batch_bytes_max: 128 << 20,
            check_crc: true,
            read_committed: false,
            rack: None,
            reset: OffsetReset::Fail,
            retry_pause: Duration::from_millis(20),
            retry_pause_max: Duration::from_secs(1),
        }
    }
}

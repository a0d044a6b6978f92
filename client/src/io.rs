//! The inputs and effects that connect the client's state machines to the host's sockets.

use std::{ops::Add, time::Duration};

use bytes::Bytes;

use crate::security::{AccessError, Secret};

/// Both clocks, read by the driver once per turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The clock of all deadlines. It never goes back.
    pub monotonic: Monotonic,
    /// Milliseconds since 1970; the default timestamp of records.
    pub wall_ms: i64,
}

/// Nanoseconds since an arbitrary start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Monotonic(pub u64);

impl Monotonic {
    /// The time that has passed; zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Monotonic {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

/// Identifies a connection or connection attempt. The client chooses the ids and never reuses them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// An event from the host.
#[derive(Debug)]
pub enum Input {
    /// A [`Dial`] has succeeded, including its TLS handshake.
    Connected(ConnectionId),
    /// One complete frame, without its length prefix.
    Frame(ConnectionId, Bytes),
    /// The connection was closed by the broker, failed, or could not be established. This is its last input.
    Closed(ConnectionId),
    /// The connection could not be established, with the reason for error messages. This is its last input.
    Unreachable(ConnectionId, String),
    /// A frame exceeds [`Dial::frame_bytes_max`], and was not read. This is the connection's last input.
    Oversized(ConnectionId),
    /// TLS failed. This is the connection's last input.
    Rejected(ConnectionId, AccessError),
    /// 32 unpredictable bytes, from which SCRAM nonces and member ids are derived. Given once, before the first `poll`.
    Random(Secret),
}

/// The I/O that the client requests. The host drains it and reuses it for every turn.
#[derive(Debug, Default)]
pub struct Effects {
    /// Connections to open.
    pub dials: Vec<Dial>,
    /// Frames to write, in this order.
    pub sends: Vec<Send>,
    /// Connections to close at once; no [`Input::Closed`] follows.
    pub closes: Vec<ConnectionId>,
}

/// A request to open a TCP connection. The host reports the result as an [`Input`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dial {
    /// The id that all inputs of this connection must carry.
    pub connection: ConnectionId,
    /// A DNS name or an IP address.
    pub host: String,
    /// The broker's port for Kafka's protocol.
    pub port: u16,
    /// The longest frame that the host should read.
    pub frame_bytes_max: usize,
}

/// A whole frame, length prefix included, as slices to be written in order.
#[derive(Debug)]
pub struct Send {
    /// A connection for which the host has reported [`Input::Connected`].
    pub connection: ConnectionId,
    /// They share memory with record batches, and suit a vectored write.
    pub slices: Vec<Bytes>,
}

/// The earlier of two deadlines.
pub(crate) fn earliest(a: Option<Monotonic>, b: Option<Monotonic>) -> Option<Monotonic> {
    a.into_iter().chain(b).min()
}

/// A duration as the protocol's milliseconds, saturating.
pub(crate) fn milliseconds(duration: Duration) -> i32 {
    duration.as_millis().try_into().unwrap_or(i32::MAX)
}

//! A request as the session layer passes it to a handler.

use core::net::IpAddr;
use std::{sync::Arc, time::Duration};

use kauri_protocol::{api::ApiKey, wire::Reader};

use super::Login;
use crate::{
    config::SecurityProtocol,
    ids::{RequestId, UserId},
    io::JobOutput,
    security::{ADMIN, ANONYMOUS},
    time::Monotonic,
};

/// A request whose header was decoded.
#[derive(Debug)]
pub struct Request {
    pub context: RequestContext,
    /// ApiVersions of a version that is not supported: the response has version 0 (KIP-511), and the body is not read.
    pub unknown_version: bool,
    /// The request was throttled, and starts early because others wait for its memory. Its client is charged as usual.
    pub skips_quota: bool,
    /// The output of the job for which the request was paused. See [`super::Sessions::pause`].
    pub prepared: Option<JobOutput>,
    /// A reader positioned after the header.
    pub body: Reader,
}

/// Everything about a request but its body. It does not keep the request's frame in memory.
#[derive(Clone, Debug)]
pub struct RequestContext {
    pub id: RequestId,
    pub api: ApiKey,
    pub version: i16,
    pub correlation: i32,
    /// The size of the request's frame, which its decoded fields keep alive.
    pub frame_bytes: usize,
    pub started: Monotonic,
    pub client: Arc<Client>,
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub struct Client {
    /// The client's `client.id`, or empty.
    pub id: String,
    pub address: IpAddr,
    /// When the connection was accepted.
    pub connected: Monotonic,
    /// The name of the listener that the client connected to.
    pub listener: Arc<str>,
    /// The protocol of that listener.
    pub protocol: SecurityProtocol,
    /// While the cluster migrates, this can be false on a listener with TLS.
    pub is_tls: bool,
    pub login: Login,
}

impl Client {
    /// The client's principal without `User:`.
    pub fn user(&self) -> &str {
        self.login.session.as_ref().map_or(ANONYMOUS, |session| &session.user)
    }

    /// The id of the logged-in user; `None` without a login.
    pub fn user_id(&self) -> Option<UserId> {
        self.login.session.as_ref().map(|session| UserId::of(&session.user))
    }

    /// The user that per-user limits charge. `None` without a login, and for the administrator, who is exempt.
    pub fn owner(&self) -> Option<UserId> {
        self.user_id().filter(|_| self.user() != ADMIN)
    }
}

/// The memory budget that must have room before a request starts. See [`crate::limits`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    /// The request's bytes wait to be committed to a Raft log.
    Proposals,
    /// The response waits to be written to the socket.
    Responses,
    /// As `Responses`. The response may take a large share, so the connection starts nothing else meanwhile.
    Records,
    /// As `Responses`. The request may change the client's identity, so the connection starts nothing else meanwhile.
    Login,
}

impl RequestContext {
    /// The deadline for a timeout from the request's body. A negative timeout counts as zero.
    pub fn deadline(&self, timeout_ms: i32) -> Monotonic {
        self.started + Duration::from_millis(u64::try_from(timeout_ms).unwrap_or(0))
    }
}

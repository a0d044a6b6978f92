//! A request as the session layer hands it over: who sent it, and what its response needs.

use core::net::IpAddr;
use std::{sync::Arc, time::Duration};

use kauri_protocol::{api::ApiKey, wire::Reader};

use super::Login;
use crate::{
    ids::{RequestId, UserId},
    security::{ADMIN, ANONYMOUS},
    time::Monotonic,
};

/// A request whose header was understood.
#[derive(Debug)]
pub struct Request {
    pub context: RequestContext,
    /// ApiVersions of a version that is not supported: the response has version 0 (KIP-511), and the body is not read.
    pub unknown_version: bool,
    /// It was throttled, and starts early because others wait for its memory. Its client is charged as usual.
    pub skips_quota: bool,
    /// Starts behind the header.
    pub body: Reader,
}

/// Everything about a request but its body. It does not keep the request's frame in memory.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// Names the connection, too.
    pub id: RequestId,
    pub api: ApiKey,
    pub version: i16,
    pub correlation: i32,
    /// Of the whole request, whose slices its fields are.
    pub frame_bytes: usize,
    pub started: Monotonic,
    pub client: Arc<Client>,
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub struct Client {
    /// Its `client.id`, or empty.
    pub id: String,
    pub address: IpAddr,
    /// When the connection was accepted.
    pub connected: Monotonic,
    /// The name of the listener that it connected to.
    pub listener: &'static str,
    pub is_tls: bool,
    pub login: Login,
}

impl Client {
    /// Its principal without `User:`.
    pub fn user(&self) -> &str {
        self.login.session.as_ref().map_or(ANONYMOUS, |session| &session.user)
    }

    /// `None` without a login.
    pub fn user_id(&self) -> Option<UserId> {
        self.login.session.as_ref().map(|session| UserId::of(&session.user))
    }

    /// The user whose share a request takes. `None` without a login, and for the administrator, who may exceed the shares.
    pub fn owner(&self) -> Option<UserId> {
        self.user_id().filter(|_| self.user() != ADMIN)
    }
}

/// The memory budget that must have room before a request starts. See [`crate::limits`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    /// Its own bytes wait for a Raft log.
    Proposals,
    /// Its response waits for a socket.
    Responses,
    /// As `Responses`. The response may take a large share, so the connection starts nothing else meanwhile.
    Records,
    /// As `Responses`. It may change who the client is, so the connection starts nothing else meanwhile.
    Login,
}

impl RequestContext {
    /// When the timeout in the request's body ends. A negative one has ended at the start.
    pub fn deadline(&self, timeout_ms: i32) -> Monotonic {
        self.started + Duration::from_millis(u64::try_from(timeout_ms).unwrap_or(0))
    }
}

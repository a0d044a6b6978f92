//! The thread for cryptography that unauthenticated clients can trigger: TLS handshakes, PBKDF2, token signatures.
//!
//! Invariant: a login flood occupies only this thread and its helpers, not those serving peers or clients. A listener
//! at its limit of pending handshakes drops the oldest from the client network that has the most pending.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    net::{IpAddr, Ipv6Addr},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use kauri_core::{
    io::Input,
    limits::LOGIN_TIMEOUT,
    metrics::{Family, Kind},
    security::{AUDIT_TAG, Proof, Verification, Verified},
};
use slog::{Logger, warn};
use tokio::{
    runtime::Handle,
    task::{JoinHandle, spawn_blocking},
    time::{Instant, timeout},
};

use super::event::{Events, send_input};
use crate::security::NodeSecurity;

/// The minimum interval between audit records about failed handshakes of one kind.
const REPORT_PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct Crypto {
    pub(crate) security: Arc<NodeSecurity>,
    runtime: Handle,
    logger: Logger,
    /// By the kind of handshake: when the next record may be written, and the failures since the last one.
    reports: Mutex<BTreeMap<&'static str, (Instant, u64)>>,
    failed_handshakes: AtomicU64,
    pub(crate) plaintext_links: AtomicU64,
}

/// The handshakes of one listener.
pub(crate) struct Handshakes {
    crypto: Arc<Crypto>,
    kind: &'static str,
    slots: usize,
    /// Oldest first.
    pending: VecDeque<(IpAddr, JoinHandle<()>)>,
}

impl Crypto {
    pub(crate) fn start(security: NodeSecurity, runtime: Handle, logger: Logger) -> Arc<Self> {
        let security = Arc::new(security);
        runtime.spawn(Arc::clone(&security).reload_certificates(logger.clone()));
        let (reports, failed_handshakes, plaintext_links) = Default::default();
        Arc::new(Self { security, runtime, logger, reports, failed_handshakes, plaintext_links })
    }

    /// Checks a credential in the background, and sends [`Input::Verified`] to the core.
    pub(crate) fn verify(self: &Arc<Self>, Verification { request, proof }: Verification, events: Events) {
        let crypto = Arc::clone(self);
        self.runtime.spawn(async move {
            let result = match proof {
                Proof::Password { hash, password, salt, iterations } => {
                    // `spawn_blocking` fails only when the node is shutting down.
                    let Ok(salted) = spawn_blocking(move || hash.salt_password(&password, &salt, iterations)).await
                    else {
                        return;
                    };
                    Verified::SaltedPassword(salted)
                }
                Proof::Token(token) => {
                    let jwks = crypto.security.jwks.as_ref().expect("OAuth logins require a JWKS");
                    Verified::Token(jwks.verify(token.expose(), &crypto.logger).await)
                }
            };
            send_input(&events, Input::Verified { request, result });
        });
    }

    pub(crate) fn report(&self, kind: &'static str, address: &dyn std::fmt::Display, error: &io::Error) {
        self.failed_handshakes.fetch_add(1, Relaxed);
        let (mut reports, now) = (self.reports.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        let (report_at, count) = reports.entry(kind).or_insert((now, 0));
        *count += 1;
        if *report_at <= now {
            warn!(self.logger, #AUDIT_TAG, "a TLS handshake failed"; "outcome" => "handshake_failed", "with" => kind,
                "address" => %address, "rule" => %error, "count" => *count);
            (*report_at, *count) = (now + REPORT_PAUSE, 0);
        }
    }

    pub(crate) fn measure(&self, families: &mut Vec<Family>) {
        let counter =
            |name, help, count: &AtomicU64| Family::single(Kind::Counter, name, help, count.load(Relaxed) as f64);
        families.extend([
            counter(
                "kauri_failed_handshakes_total",
                "TLS handshakes with clients and peers that failed.",
                &self.failed_handshakes,
            ),
            counter(
                "kauri_plaintext_links_total",
                "Links with peers that were opened without TLS.",
                &self.plaintext_links,
            ),
        ]);
        families.extend(self.security.certificates_expire().map(|at| {
            let left = super::clock::time_until(at).as_secs_f64();
            Family::single(
                Kind::Gauge,
                "kauri_certificate_expires_seconds",
                "Time until the first certificate for clients expires.",
                left,
            )
        }));
    }
}

impl Handshakes {
    pub(crate) fn new(crypto: Arc<Crypto>, kind: &'static str, slots: usize) -> Self {
        Self { crypto, kind, slots, pending: VecDeque::new() }
    }

    /// Runs a handshake, and hands its result to `on_success` unless it fails.
    pub(crate) async fn start<T, F>(
        &mut self,
        address: IpAddr,
        handshake: impl FnOnce(Arc<NodeSecurity>) -> F,
        on_success: impl FnOnce(T) + Send + 'static,
    ) where
        F: Future<Output = io::Result<Option<T>>> + Send + 'static,
    {
        let (crypto, kind) = (Arc::clone(&self.crypto), self.kind);
        let handshake = handshake(Arc::clone(&crypto.security));
        let task = self.crypto.runtime.spawn(async move {
            match timeout(LOGIN_TIMEOUT, handshake).await.unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into()))
            {
                Ok(Some(done)) => on_success(done),
                Ok(None) => {}
                Err(error) => crypto.report(kind, &address, &error),
            }
        });
        self.pending.push_back((network(address), task));
        if self.pending.len() > self.slots {
            self.pending.retain(|(_, task)| !task.is_finished());
        }
        if self.pending.len() > self.slots {
            let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
            self.pending.iter().for_each(|(network, _)| *counts.entry(*network).or_default() += 1);
            let count_max = counts.values().max();
            let oldest = self.pending.iter().position(|(network, _)| counts.get(network) == count_max);
            let (network, task) =
                oldest.and_then(|oldest| self.pending.remove(oldest)).expect("a handshake is pending");
            self.crypto.report(kind, &network, &io::Error::other("too many handshakes are under way"));
            task.abort();
            // Wait until the task has closed its socket.
            drop(task.await);
        }
    }
}

/// Groups IPv6 addresses by their /64 prefix, because one host can use all of them.
fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

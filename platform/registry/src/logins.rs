//! The logins of callers, which the cluster checks. Each has a client, so that the cluster's ACLs decide its changes.
//!
//! Invariant: while the cluster responds, a login that it no longer accepts ends within [`CONFIRMED_MAX`].

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use kauri_client::{Builder, Client, ClusterConfig, Error, Login, error::AccessError};
use kauri_http::login::{self, CONFIRMED_MAX, Verdict};
use sha2::{Digest, Sha256};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

use crate::refusal::{Code, Result};

const CLIENTS_MAX: usize = 100;
/// How many logins are remembered, so that they can read while the cluster is down.
const LOGINS_MAX: usize = 10_000;
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const CHECKS_MAX: usize = 8;

/// By the hash of an Authorization header: when it was last checked, and its client.
type Known = BTreeMap<[u8; 32], (Instant, Option<Client>)>;

pub(crate) struct Logins {
    /// The instance's own, without its certificate.
    config: ClusterConfig,
    known: Mutex<Known>,
    checks: Semaphore,
}

impl Logins {
    /// `None` if the instance itself needs no login.
    pub(crate) fn new(mut config: ClusterConfig) -> Option<Self> {
        let tls = config.tls.as_mut().filter(|tls| tls.certificate.is_some());
        let had_certificate = tls.map(|tls| (tls.certificate, tls.server_name) = (None, None)).is_some();
        (had_certificate || config.login.is_some()).then(|| Self {
            config,
            known: Mutex::default(),
            checks: Semaphore::new(CHECKS_MAX),
        })
    }

    pub(crate) async fn client(&self, authorization: &str) -> Result<Client> {
        let key = Sha256::digest(authorization).into();
        let known = self.lock().get(&key).cloned();
        if let Some((checked, Some(client))) = &known
            && checked.elapsed() < CONFIRMED_MAX
        {
            return Ok(client.clone());
        }
        let login = self.login(authorization).ok_or(Code::Unauthorized.because("log in as a user of the cluster"))?;
        let builder = crate::server::for_schemas(Builder::from(self.config.clone()).login(login));
        let check = async {
            let _turn = self.checks.acquire().await;
            timeout(CHECK_TIMEOUT, login::check(&builder)).await
        };
        let client = match check.await {
            Ok(Verdict::Accepted(client)) => client,
            Ok(Verdict::Refused | Verdict::Unchecked(Error::Access(AccessError::MechanismRefused { .. }))) => {
                self.lock().remove(&key);
                return Err(Code::Unauthorized.because(login::REFUSAL));
            }
            // An outage logs nobody out. A change needs a new connection, and so the login.
            _ if known.is_some() => builder.connect_lazy()?,
            Ok(Verdict::Unchecked(error)) => {
                return Err(Code::Store.because(format!("the login cannot be checked: {error}")));
            }
            Err(_) => {
                return Err(Code::StoreTimeout.because("the cluster does not respond, so the login cannot be checked"));
            }
        };
        self.lock().insert(key, (Instant::now(), Some(client.clone())));
        self.sweep();
        Ok(client)
    }

    /// Drops the clients that would not be used again, and the oldest logins beyond the limits.
    pub(crate) fn sweep(&self) {
        let mut known = self.lock();
        let mut times = Vec::from_iter(known.values().map(|(checked, _)| *checked));
        times.sort_unstable_by(|one, other| other.cmp(one));
        known.retain(|_, (checked, client)| {
            client.take_if(|_| checked.elapsed() >= CONFIRMED_MAX || Some(&*checked) <= times.get(CLIENTS_MAX));
            Some(&*checked) > times.get(LOGINS_MAX)
        });
    }

    fn login(&self, authorization: &str) -> Option<Login> {
        let offered = login::from_authorization(authorization)?;
        if self.config.tls.is_some() {
            return Some(offered);
        }
        // Without TLS, only SCRAM keeps a secret from the network.
        match (offered, &self.config.login) {
            (Login::OAuthBearer(_), _) => None,
            (Login::Plain { user, password }, Some(Login::Scram { hash, .. })) => {
                Some(Login::Scram { hash: *hash, user, password })
            }
            (offered, _) => Some(offered),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

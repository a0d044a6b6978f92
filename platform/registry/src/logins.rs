//! The logins of callers, which the cluster checks. Each has a client, so that the cluster's ACLs decide its changes.
//!
//! Invariant: while the cluster responds, a login that it no longer accepts ends within [`CONFIRMED_MAX`].

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use kauri_client::{Builder, Client, ClusterConfig, Error, Login, error::AccessError};
use kauri_http::login::{self, CONFIRMED_MAX, Verdict};
use sha2::{Digest, Sha256};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

use crate::{
    instance::lock,
    refusal::{Code, Refusal, Result},
};

const CLIENTS_MAX: usize = 100;
/// How many logins are remembered, so that they can read while the cluster is down.
const LOGINS_MAX: usize = 10_000;
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const CHECKS_MAX: usize = 8;
/// How long a login waits for the checks of others.
const TURN_TIMEOUT: Duration = Duration::from_secs(45);

/// The hash of an Authorization header.
type Key = [u8; 32];

struct Known {
    checked_at: Instant,
    /// Dropped when the check is old, or when too many are newer.
    client: Option<Client>,
}

pub(crate) struct Logins {
    /// The instance's own, without its certificate.
    config: ClusterConfig,
    known: Mutex<BTreeMap<Key, Known>>,
    checks: Semaphore,
}

impl Logins {
    /// `None` if the instance itself needs no login.
    pub(crate) fn new(mut config: ClusterConfig) -> Option<Self> {
        let mut logs_in = config.login.is_some();
        if let Some(tls) = config.tls.as_mut().filter(|tls| tls.certificate.is_some()) {
            tls.certificate = None;
            tls.server_name = None;
            logs_in = true;
        }
        logs_in.then(|| Self { config, known: Mutex::default(), checks: Semaphore::new(CHECKS_MAX) })
    }

    pub(crate) async fn client(&self, authorization: &str) -> Result<Client> {
        let key = Sha256::digest(authorization).into();
        if let Some(client) = self.confirmed(&key) {
            return Ok(client);
        }
        let login = self.login(authorization).ok_or(Code::Unauthorized.because("log in as a user of the cluster"))?;
        let _turn = timeout(TURN_TIMEOUT, self.checks.acquire()).await.map_err(|_| no_response())?;
        // The pods of a service share a login, and one check serves all that have waited.
        if let Some(client) = self.confirmed(&key) {
            return Ok(client);
        }
        let builder = crate::server::for_schemas(Builder::from(self.config.clone()).login(login));
        let client = match timeout(CHECK_TIMEOUT, login::check(&builder)).await {
            Ok(Verdict::Accepted(client)) => client,
            Ok(Verdict::Refused | Verdict::Unchecked(Error::Access(AccessError::MechanismRefused { .. }))) => {
                lock(&self.known).remove(&key);
                return Err(Code::Unauthorized.because(login::REFUSAL));
            }
            // An outage logs nobody out. A change needs a new connection, and so the login.
            _ if lock(&self.known).contains_key(&key) => builder.connect_lazy()?,
            Ok(Verdict::Unchecked(error)) => {
                return Err(Code::Store.because(format!("the login cannot be checked: {error}")));
            }
            Err(_) => return Err(no_response()),
        };
        lock(&self.known).insert(key, Known { checked_at: Instant::now(), client: Some(client.clone()) });
        self.sweep();
        Ok(client)
    }

    fn confirmed(&self, key: &Key) -> Option<Client> {
        lock(&self.known).get(key).filter(|known| known.checked_at.elapsed() < CONFIRMED_MAX)?.client.clone()
    }

    /// Drops the clients that would not be used again, and the oldest logins beyond the limits.
    pub(crate) fn sweep(&self) {
        let mut all = lock(&self.known);
        let mut newest_first = Vec::from_iter(all.values().map(|known| known.checked_at));
        newest_first.sort_unstable_by(|one, other| other.cmp(one));
        let is_beyond = |known: &Known, limit: usize| newest_first.get(limit).is_some_and(|at| known.checked_at <= *at);
        all.retain(|_, known| !is_beyond(known, LOGINS_MAX));
        for known in all.values_mut() {
            if known.checked_at.elapsed() >= CONFIRMED_MAX || is_beyond(known, CLIENTS_MAX) {
                known.client = None;
            }
        }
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
}

fn no_response() -> Refusal {
    Code::StoreTimeout.because("the cluster does not respond, so the login cannot be checked")
}

//! Who is logged in. Each session has its own client, which connects to the cluster as its user.
//!
//! Invariant: with security on, a session exists only after the cluster has accepted its login, and ends when the
//! cluster no longer does. Sessions are bounded in number and in time, and are found by a keyed hash of their cookie or
//! of their Authorization header.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::http::{
    HeaderMap, StatusCode,
    header::{AUTHORIZATION, COOKIE},
};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use kauri_client::{Builder, Client, Error, Login, Secret, error::AccessError};
use kauri_http::login::{self, CONFIRMED_MAX, Verdict};
use kauri_protocol::sasl::scram;
use kauri_schema::{Http, Registry};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

use crate::{Setup, connect::ConnectLogins, inspect::NODE_TIMEOUT, problem::Problem, views::LagHistory};

const SESSIONS_MAX: usize = 128;
/// How many sessions keep their clients, each with the metadata of the topics that it has seen.
const CONNECTED_MAX: usize = 16;
const CONNECTED_IDLE_MAX: Duration = Duration::from_secs(60);
const IDLE_MAX: Duration = Duration::from_secs(30 * 60);
const LIFETIME_MAX: Duration = Duration::from_secs(12 * 60 * 60);
/// How many logins are checked at once.
const LOGINS_MAX: usize = 4;
/// How long a view waits for the cluster.
const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// A node that has come back counts as down for at most this long.
const RECONNECT_PAUSE_MAX: Duration = Duration::from_millis(250);
/// Enough for the largest batch that a page shows, and for the offsets of the largest group.
const RESPONSE_BYTES_MAX: usize = 33 << 20;
/// The parsed schemas of one session.
const SCHEMAS_BYTES_MAX: usize = 4 << 20;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Session {
    /// `None` without security, and for a token.
    pub(crate) user: Option<String>,
    pub(crate) lags: LagHistory,
    pub(crate) connect: ConnectLogins,
    /// Has the login.
    builder: Builder,
    /// Dropped when nobody looks, or it would go on reconnecting, even with a password that has changed.
    client: Mutex<Option<Client>>,
    /// Has the login too. Its client is dropped with the other.
    registry: Option<(Http, Mutex<Option<Registry>>)>,
    /// When the cluster last accepted the login.
    confirmed: Mutex<Instant>,
}

impl Session {
    pub(crate) fn client(&self) -> Result<Client, Error> {
        let mut kept = self.client.lock().unwrap_or_else(PoisonError::into_inner);
        let client = kept.take().map_or_else(|| self.builder.clone().connect_lazy(), Ok)?;
        Ok(kept.insert(client).clone())
    }

    pub(crate) fn registry(&self) -> Option<Registry> {
        let (http, kept) = self.registry.as_ref()?;
        let new = || Registry::with(http.clone()).retry_for(Duration::ZERO).cache_bytes(SCHEMAS_BYTES_MAX);
        Some(kept.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(new).clone())
    }

    fn disconnect(&self) {
        self.registry.iter().for_each(|(_, kept)| *kept.lock().unwrap_or_else(PoisonError::into_inner) = None);
        *self.client.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

pub(crate) struct Sessions {
    registry: Option<Http>,
    builder: Builder,
    /// `None` without security. Everybody then shares one session.
    secret: Option<Secret>,
    /// Has the port in it, because browsers send a host's cookies to all its ports.
    cookie_name: String,
    issued: AtomicU64,
    logins: Semaphore,
    entries: Mutex<BTreeMap<Vec<u8>, Entry>>,
}

struct Entry {
    session: Arc<Session>,
    created: Instant,
    used: Instant,
}

impl Sessions {
    pub(crate) fn new(setup: &Setup, port: u16) -> Self {
        let mut builder = Client::builder(&setup.bootstrap).client_id("kauri-console").create_topics(false);
        builder = builder.cluster_config(|config| {
            (config.reconnect_pause_max, config.response_bytes_max) = (RECONNECT_PAUSE_MAX, RESPONSE_BYTES_MAX);
        });
        if let Some(security) = &setup.security {
            assert!(security.nodes.certificate.is_none(), "the console has no identity of its own");
            builder = builder.tls(security.nodes.clone());
        }
        Self {
            builder: builder.timeout(READ_TIMEOUT).delivery_timeout(DELIVERY_TIMEOUT),
            registry: setup.registry.clone(),
            secret: setup.security.as_ref().map(|security| security.secret.clone()),
            cookie_name: format!("__Host-kauri-{port}"),
            issued: AtomicU64::new(0),
            logins: Semaphore::new(LOGINS_MAX),
            entries: Mutex::default(),
        }
    }

    /// The session of a request. An Authorization header logs in when it is first seen.
    pub(crate) async fn find(&self, headers: &HeaderMap) -> Result<Option<Arc<Session>>, Problem> {
        let Some(secret) = &self.secret else {
            return Ok(self.look_up(&[]).or_else(|| Some(self.insert(Vec::new(), None, self.builder.clone()))));
        };
        if let Some(header) = headers.get(AUTHORIZATION) {
            let key = secret.derive("authorization", header.as_bytes());
            if let Some(session) = self.look_up(key.expose()) {
                return Ok(Some(session));
            }
            let malformed = || Problem::unauthorized("the Authorization header must be Basic or Bearer");
            let login = header.to_str().ok().and_then(login::from_authorization).ok_or_else(malformed)?;
            return self.open(key, login).await.map(Some);
        }
        let cookies = headers.get_all(COOKIE).iter().filter_map(|header| header.to_str().ok());
        let mut cookies = cookies.flat_map(|header| header.split(';')).filter_map(|it| it.trim().split_once('='));
        let id = cookies.find(|(name, _)| *name == self.cookie_name);
        Ok(id.and_then(|(_, id)| self.look_up(secret.derive("cookie", id.as_bytes()).expose())))
    }

    /// Logs in, and returns the value of the Set-Cookie header.
    pub(crate) async fn log_in(&self, login: Login) -> Result<String, Problem> {
        let secret = self.secret.as_ref().ok_or_else(|| Problem::bad("security is off, so there is no login"))?;
        let id = secret.derive("id", &self.issued.fetch_add(1, Relaxed).to_be_bytes());
        let id = BASE64_URL_SAFE_NO_PAD.encode(id.expose());
        self.open(secret.derive("cookie", id.as_bytes()), login).await?;
        Ok(format!("{}={id}; Path=/; HttpOnly; Secure; SameSite=Lax", self.cookie_name))
    }

    /// A new and unpredictable salt for a password.
    pub(crate) fn salt(&self) -> Result<String, Problem> {
        let secret = self.secret.as_ref().ok_or_else(|| Problem::bad("security is off, so there are no users"))?;
        Ok(scram::printable(secret.derive("salt", &self.issued.fetch_add(1, Relaxed).to_be_bytes()).expose()))
    }

    /// Logs in again, before a change or after [`CONFIRMED_MAX`], and fails with 401 if the cluster refuses. The
    /// session's own connections would not notice: as in Kafka, they outlive a change of the password.
    pub(crate) async fn confirm(&self, session: &Session, is_change: bool) -> Result<(), Problem> {
        let (confirmed, began) = (|| session.confirmed.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        if self.secret.is_none() || !is_change && confirmed().elapsed() < CONFIRMED_MAX {
            return Ok(());
        }
        match timeout(NODE_TIMEOUT, self.check_login(&session.builder)).await {
            Ok(Ok(())) => *confirmed() = began,
            Ok(Err(problem)) if problem.status == StatusCode::UNAUTHORIZED => return Err(problem),
            // An outage logs nobody out. The request goes on with new connections, which need the login too.
            Ok(Err(_)) | Err(_) => session.disconnect(),
        }
        Ok(())
    }

    pub(crate) fn end(&self, session: &Arc<Session>) {
        self.lock().retain(|_, entry| !Arc::ptr_eq(&entry.session, session));
    }

    /// Drops the sessions that are over, with their passwords, and disconnects those that are idle.
    pub(crate) fn sweep(&self) {
        let mut entries = self.lock();
        entries.retain(|_, entry| entry.used.elapsed() < IDLE_MAX && entry.created.elapsed() < LIFETIME_MAX);
        let mut latest: Vec<&Entry> = entries.values().collect();
        latest.sort_by_key(|entry| std::cmp::Reverse(entry.used));
        for (rank, entry) in latest.into_iter().enumerate() {
            if rank >= CONNECTED_MAX || entry.used.elapsed() >= CONNECTED_IDLE_MAX {
                entry.session.disconnect();
            }
        }
    }

    async fn open(&self, key: Secret, login: Login) -> Result<Arc<Session>, Problem> {
        let builder = self.builder.clone().login(login.clone());
        self.check_login(&builder).await?;
        Ok(self.insert(key.expose().to_vec(), Some(login), builder))
    }

    async fn check_login(&self, builder: &Builder) -> Result<(), Problem> {
        let _turn = self.logins.acquire().await.expect("the semaphore is never closed");
        match login::check(builder).await {
            Verdict::Accepted(_) => Ok(()),
            Verdict::Refused => Err(Problem::unauthorized(login::REFUSAL)),
            Verdict::Unchecked(error @ Error::Access(AccessError::BrokerNotTrusted(_))) => Err(Problem::new(
                StatusCode::BAD_GATEWAY,
                format!("{error}; the setting console_ca names the authority"),
            )),
            Verdict::Unchecked(error) => Err(error.into()),
        }
    }

    fn look_up(&self, key: &[u8]) -> Option<Arc<Session>> {
        self.sweep();
        let mut entries = self.lock();
        let entry = entries.get_mut(key)?;
        entry.used = Instant::now();
        Some(Arc::clone(&entry.session))
    }

    /// At the limit, the user with the most sessions loses the one that was idle for longest.
    fn insert(&self, key: Vec<u8>, login: Option<Login>, builder: Builder) -> Arc<Session> {
        let registry = self.registry.clone().map(|http| match &login {
            Some(login) => login::forward(login, http).expect("the token of a session is fixed"),
            None => http,
        });
        let registry = registry.map(|http| (http, Mutex::default()));
        let user = if let Some(Login::Plain { user, .. }) = login { Some(user) } else { None };
        let mut entries = self.lock();
        if entries.len() >= SESSIONS_MAX {
            let count = |entry: &Entry| entries.values().filter(|it| it.session.user == entry.session.user).count();
            let evicted = entries.iter().max_by_key(|(_, entry)| (count(entry), std::cmp::Reverse(entry.used)));
            let evicted = evicted.map(|(key, _)| key.clone()).expect("a full session table has an entry to evict");
            entries.remove(&evicted);
        }
        let ((lags, connect, client), now) = (Default::default(), Instant::now());
        let session = Arc::new(Session { user, lags, connect, builder, registry, client, confirmed: now.into() });
        entries.insert(key, Entry { session: Arc::clone(&session), created: now, used: now });
        session
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn sessions() -> (Sessions, Builder) {
        let doctor = |_, _| unreachable!("these tests never call the doctor");
        let setup = Setup {
            bootstrap: "localhost:1".into(),
            hosts: Vec::new(),
            security: None,
            registry: None,
            connect: Vec::new(),
            doctor,
            dev: None,
        };
        let sessions = Sessions::new(&setup, 1);
        let builder = sessions.builder.clone();
        (sessions, builder)
    }

    #[tokio::test(start_paused = true)]
    async fn one_user_cannot_evict_another() {
        let (sessions, builder) = sessions();
        sessions.insert(vec![], Some(login::from_password("alice", "")), builder.clone());
        for key in 0..=u8::MAX {
            advance(Duration::from_secs(1)).await;
            sessions.insert(vec![key], Some(login::from_password("bob", "")), builder.clone());
        }
        assert_eq!(sessions.lock().len(), SESSIONS_MAX);
        assert!(sessions.look_up(&[]).is_some() && sessions.look_up(&[u8::MAX]).is_some());
        assert!(sessions.look_up(&[0]).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_session_ends_when_it_is_idle_or_old() {
        let (sessions, builder) = sessions();
        let began = Instant::now();
        sessions.insert(vec![1], None, builder.clone());
        let idle = sessions.insert(vec![2], None, builder);
        idle.client().unwrap();
        while began.elapsed() < LIFETIME_MAX {
            assert!(sessions.look_up(&[1]).is_some());
            assert_eq!(sessions.lock().contains_key(&vec![2]), began.elapsed() < IDLE_MAX);
            assert_eq!(idle.client.lock().unwrap().is_some(), began.elapsed() < CONNECTED_IDLE_MAX);
            advance(IDLE_MAX / 2).await;
        }
        assert!(sessions.look_up(&[1]).is_none());
    }
}

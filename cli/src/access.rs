//! How client commands authenticate: TLS, logins, or the cluster key of the local node.
//!
//! Invariant: secrets come from files, never from flag values. Any credential, given or found, enables TLS, unless
//! `--plaintext` is given.

use std::{
    env,
    fs::{self, File},
    net::IpAddr,
    path::{Path, PathBuf},
};

use clap::{Args, ValueEnum};
use kauri::{
    security::{ADMIN_SERVER_NAME, ClusterKey, read_secret},
    settings::{Key, Layer, listeners::named_endpoint},
};
use kauri_client::{
    ClientCertificate, Error, ErrorKind, Hash, Login, Secret, Tls, TokenSource, Verification,
    error::{
        AccessError, AdminError, ConsumeError, FailureReason, OffsetError, PartitionError, ProduceFailure, RequestError,
    },
};
use kauri_core::{config::Endpoint, security::ADMIN};
use kauri_schema::Http;
use serde_json::Value;

use super::failure::{CommandError, ExitStatus, Failure};

const HEADING: &str = "TLS and login";
const KEY_VARIABLE: &str = "KAURI_CLUSTER_KEY";
const NODE_SETTINGS: &str = "/etc/kauri.toml";
const NODE_KEY: &str = "/etc/kauri/cluster.key";

/// Why the flags for TLS and login cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AccessFlagError {
    #[error("{flag}: {} cannot be read: {error}", path.display())]
    Unreadable { flag: &'static str, path: PathBuf, error: std::io::Error },
    #[error("{0}; check --ca, --certificate and --certificate-key")]
    Tls(AccessError),
    #[error(
        "--user names who logs in, and needs --password-file; a user to be changed or listed is named without a flag"
    )]
    NoPassword,
    #[error(
        "--password-file is the password to log in with, and needs --user; `kauri user` sets one from --new-password-file"
    )]
    NoUser,
    #[error("this needs the cluster key, and none was found; give --cluster-key FILE")]
    NoKey,
}

impl CommandError for AccessFlagError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Usage
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mechanism {
    #[value(name = "scram-sha-256")]
    ScramSha256,
    #[value(name = "scram-sha-512")]
    ScramSha512,
    Plain,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub(super) struct Access {
    /// Use TLS; every credential below implies it
    #[arg(long, help_heading = HEADING)]
    tls: bool,
    /// Trust these certificate authorities (PEM) instead of the system's
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    ca: Option<PathBuf>,
    /// Rules for the broker's certificate: strict; compatible, as in Java and librdkafka; or any-host, which also
    /// ignores its host names and needs --ca [default: strict]
    #[arg(long, value_name = "RULES", conflicts_with_all = ["cluster_key", "plaintext"], help_heading = HEADING)]
    tls_verify: Option<Verification>,
    /// Present this client certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "certificate_key", help_heading = HEADING)]
    certificate: Option<PathBuf>,
    /// The private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "certificate", help_heading = HEADING)]
    certificate_key: Option<PathBuf>,
    /// Log in as this user
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    user: Option<String>,
    /// The password of that user
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    password_file: Option<PathBuf>,
    /// How to log in with the password [default: scram-sha-256]
    #[arg(long, requires = "user", ignore_case = true, help_heading = HEADING)]
    mechanism: Option<Mechanism>,
    /// Log in with this OAuth token; the file is read again for every login
    #[arg(long, value_name = "FILE", conflicts_with_all = ["user", "password_file"], help_heading = HEADING)]
    token_file: Option<PathBuf>,
    /// Act as kauri-admin. Without any flag of this section the key is looked for in $KAURI_CLUSTER_KEY, in cluster_key
    /// of /etc/kauri.toml and at /etc/kauri/cluster.key
    #[arg(long, value_name = "FILE", help_heading = HEADING,
          conflicts_with_all = ["ca", "certificate", "user", "password_file", "token_file"])]
    cluster_key: Option<PathBuf>,
    /// Use no TLS, even if there is a cluster key; with --user, for a SASL_PLAINTEXT listener
    #[arg(long, help_heading = HEADING,
          conflicts_with_all = ["tls", "ca", "certificate", "token_file", "cluster_key"])]
    plaintext: bool,
}

/// The credentials loaded from the flags and their files.
#[derive(Debug, Default)]
pub(super) struct Credentials {
    pub(super) tls: Option<Tls>,
    pub(super) login: Option<Login>,
    /// The client address of the local node, if its cluster key is used.
    pub(super) node: Option<Endpoint>,
}

impl Access {
    pub(super) fn load(&self) -> Result<Credentials, Failure> {
        let credentials = match self.key_path() {
            Some(path) => {
                let key = ClusterKey::read(&path)?;
                let (chain, key_pem) = key.admin_certificate_pem();
                let tls = Tls {
                    ca_pem: Some(key.ca_pem().into_bytes()),
                    certificate: Some(ClientCertificate { chain_pem: chain.into_bytes(), key_pem }),
                    server_name: Some(ADMIN_SERVER_NAME.to_owned()),
                    verification: Verification::Strict,
                };
                let listen = self.cluster_key.is_none().then(first_listener).flatten();
                Credentials { tls: Some(tls), login: None, node: listen.map(connect_address) }
            }
            None if self.plaintext => Credentials { login: self.login()?, ..Credentials::default() },
            None if self.requires_tls() => Credentials { login: self.login()?, tls: Some(self.tls()?), node: None },
            None => Credentials::default(),
        };
        credentials.tls.iter().try_for_each(Tls::check).map_err(AccessFlagError::Tls)?;
        Ok(credentials)
    }

    /// As [`Access::load`], but never uses a cluster key that is only found.
    pub(super) fn load_named(&self) -> Result<Credentials, Failure> {
        if *self == Self::default() { Ok(Credentials::default()) } else { self.load() }
    }

    /// These flags if any is given, and else the profile's. Its certificate authorities stay unless a flag excludes them.
    pub(super) fn overriding(&self, profile: Self) -> Self {
        if *self == Self::default() {
            return profile;
        }
        let ca = profile.ca.filter(|_| self.cluster_key.is_none() && !self.plaintext);
        let tls_verify = self.tls_verify.or(profile.tls_verify.filter(|_| ca.is_some() && self.ca.is_none()));
        Self { ca: self.ca.clone().or(ca), tls_verify, ..self.clone() }
    }

    /// Also names the cluster key that would be found.
    pub(super) fn with_found_key(self) -> Self {
        Self { cluster_key: self.key_path(), ..self }
    }

    /// The flags that are given, as the keys and values of a profile.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&'static str, Value)> + use<> {
        let Self {
            tls,
            ca,
            tls_verify,
            certificate,
            certificate_key,
            user,
            password_file,
            mechanism,
            token_file,
            cluster_key,
            plaintext,
        } = self;
        let file = |path: &Option<PathBuf>| path.as_ref().map(|path| Value::from(path.to_string_lossy()));
        let entries = [
            ("tls", tls.then_some(true.into())),
            ("ca", file(ca)),
            ("tls_verify", tls_verify.map(|it| it.name().into())),
            ("certificate", file(certificate)),
            ("certificate_key", file(certificate_key)),
            ("user", user.as_deref().map(Value::from)),
            ("password_file", file(password_file)),
            ("mechanism", mechanism.and_then(|it| it.to_possible_value()).map(|it| it.get_name().into())),
            ("token_file", file(token_file)),
            ("cluster_key", file(cluster_key)),
            ("plaintext", plaintext.then_some(true.into())),
        ];
        entries.into_iter().filter_map(|(key, value)| Some((key, value?)))
    }

    pub(super) fn admin_password(&self) -> Result<Secret, Failure> {
        Ok(self.cluster_key()?.admin_password())
    }

    pub(super) fn cluster_key(&self) -> Result<ClusterKey, Failure> {
        Ok(ClusterKey::read(&self.key_path().ok_or(AccessFlagError::NoKey)?)?)
    }

    /// The flags of whoever has this cluster key, or of a cluster without one.
    pub(super) fn of_key(cluster_key: Option<PathBuf>) -> Self {
        Self { plaintext: cluster_key.is_none(), cluster_key, ..Self::default() }
    }

    /// Gives a registry's client these authorities, and this login unless it has one.
    pub(super) fn add_to(&self, http: Http) -> Result<Http, Failure> {
        let Credentials { tls, login, .. } = self.load()?;
        let http = http.trust(&tls.and_then(|tls| tls.ca_pem).unwrap_or_default());
        Ok(match login {
            Some(login) => kauri_http::login::forward(&login, http).map_err(Error::Access)?,
            None if self.key_path().is_some() => http.login(ADMIN, self.admin_password()?.expose()),
            None => http,
        })
    }

    fn requires_tls(&self) -> bool {
        let files = [&self.ca, &self.certificate, &self.password_file, &self.token_file];
        self.tls || self.tls_verify.is_some() || self.user.is_some() || files.iter().any(|file| file.is_some())
    }

    fn key_path(&self) -> Option<PathBuf> {
        if self.cluster_key.is_some() || self.plaintext || self.requires_tls() {
            return self.cluster_key.clone();
        }
        find_cluster_key()
    }

    fn tls(&self) -> Result<Tls, Failure> {
        let read = |flag, path: &Path| {
            fs::read(path).map_err(|error| AccessFlagError::Unreadable { flag, path: path.to_owned(), error })
        };
        let certificate = match (&self.certificate, &self.certificate_key) {
            (Some(chain), Some(key)) => {
                Some(ClientCertificate { chain_pem: read("--certificate", chain)?, key_pem: read_secret(key)? })
            }
            _ => None,
        };
        Ok(Tls {
            ca_pem: self.ca.as_deref().map(|ca| read("--ca", ca)).transpose()?,
            certificate,
            server_name: None,
            verification: self.tls_verify.unwrap_or_default(),
        })
    }

    fn login(&self) -> Result<Option<Login>, Failure> {
        if let Some(path) = self.token_file.clone() {
            read_secret(&path)?;
            let tokens = TokenSource::new(move || read_secret(&path).map_err(|error| error.to_string()));
            return Ok(Some(Login::OAuthBearer(tokens)));
        }
        let (user, password) = match (&self.user, &self.password_file) {
            (None, None) => return Ok(None),
            (Some(_), None) => return Err(AccessFlagError::NoPassword.into()),
            (None, Some(_)) => return Err(AccessFlagError::NoUser.into()),
            (Some(user), Some(path)) => (user.clone(), read_secret(path)?),
        };
        Ok(Some(match self.mechanism {
            None | Some(Mechanism::ScramSha256) => Login::Scram { hash: Hash::Sha256, user, password },
            Some(Mechanism::ScramSha512) => Login::Scram { hash: Hash::Sha512, user, password },
            Some(Mechanism::Plain) => Login::Plain { user, password },
        }))
    }
}

/// Finds the cluster key. An unreadable local key is skipped: it means that the user is not the node's operator.
pub(super) fn find_cluster_key() -> Option<PathBuf> {
    env::var_os(KEY_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from).or_else(|| {
        let path = PathBuf::from(node_setting(Key::ClusterKey).unwrap_or_else(|| NODE_KEY.to_owned()));
        File::open(&path).is_ok().then_some(path)
    })
}

/// The first value of a key in the configuration of this machine's node. `kauri server` reports mistakes there.
fn node_setting(key: Key) -> Option<String> {
    Layer::from_file(Path::new(NODE_SETTINGS)).ok()?.first(key).map(str::to_owned)
}

/// Where this machine's node listens for its own tools.
fn first_listener() -> Option<Endpoint> {
    let named = node_setting(Key::Listeners).and_then(|first| named_endpoint(&first));
    named.map(|(_, listen)| listen).or_else(|| node_setting(Key::Listen)?.parse().ok())
}

/// The address to dial for a local listener: loopback if it listens on all addresses.
fn connect_address(listen: Endpoint) -> Endpoint {
    match listen.host.parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => {
            Endpoint { host: if address.is_ipv4() { "127.0.0.1" } else { "::1" }.to_owned(), ..listen }
        }
        Ok(_) | Err(_) => listen,
    }
}

/// Advice to append to the error message. Empty unless authentication or authorization failed.
pub(super) fn hint(failure: &Failure) -> &'static str {
    let Some(error) = &failure.client_error() else { return "" };
    if error.kind() == ErrorKind::AccessDenied && error.code().is_some() {
        return "\nAn administrator sees the user's rules with `kauri acl list USER`, and adds some with `kauri acl allow`.";
    }
    let (Error::Admin(AdminError::Unsendable(RequestError::Access(error)))
    | Error::Offset(OffsetError::Unsendable(RequestError::Access(error)))
    | Error::Partition(PartitionError { error: ConsumeError::Unsendable(RequestError::Access(error)), .. })
    | Error::Produce(ProduceFailure { reason: FailureReason::Unsendable(RequestError::Access(error)), .. })) = error
    else {
        return "";
    };
    match error {
        AccessError::MayExpectTls | AccessError::NeedsTls(_) => {
            ": give --cluster-key FILE, or --ca FILE --user NAME --password-file FILE"
        }
        AccessError::MayExpectLogin => {
            ": give --user NAME --password-file FILE, --token-file FILE or --certificate FILE"
        }
        AccessError::MayExpectPlaintext => ": give --plaintext",
        AccessError::BrokerNotTrusted(_) => " (--ca, --bootstrap), or that the cluster key is this cluster's",
        AccessError::MechanismRefused { .. } => " (--mechanism)",
        AccessError::TlsRefused(_) => " (--certificate)",
        _ => "",
    }
}

//! `kauri key` and `kauri ca`: create a cluster key, and derive credentials and its CA from it.

use std::{
    fs::File,
    io::{ErrorKind, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use kauri::security::ClusterKey;
use tempfile::NamedTempFile;

use super::{
    access::{AccessFlagError, find_cluster_key},
    failure::{CommandError, ExitStatus, Failure},
    say, say_bytes,
};

/// Makes the key that switches security on, and derives lesser credentials from it
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri key new /etc/kauri/cluster.key\n  kauri key metrics-token")]
pub(super) struct Key {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Writes a new cluster key; copy it to every node, and name it as cluster_key
    #[command(after_help = "Anyone with the key can act as any node and any user.\n\n\
                            To rotate it, restart the nodes one by one after each of three steps: add a new line to the file, \
                            move that line to the top, remove the old line.\n\n\
                            Examples:\n  \
                            kauri key new /etc/kauri/cluster.key\n  \
                            kauri key new >> /etc/kauri/cluster.key     the first step of a rotation")]
    New {
        /// A file that does not exist yet [default: standard output]
        file: Option<PathBuf>,
    },
    /// Prints the bearer token with which /metrics also shows topics and consumer groups
    #[command(
        after_help = "The token grants nothing else.\n\nExamples:\n  (umask 077; kauri key metrics-token > kauri.token)"
    )]
    MetricsToken {
        /// The key [default: that of this machine's node]
        #[arg(long, value_name = "FILE")]
        cluster_key: Option<PathBuf>,
    },
    Credentials(Credentials),
}

/// Writes the files with which a service, such as the registry, runs without the cluster key
#[derive(Debug, Args)]
#[command(
    after_help = "It replaces ca.pem, password, certificate.pem and key.pem in the directory. The password is the \
                        same each time, until the key is rotated. The certificate is only for a server.\n\n\
                        Examples:\n  \
                        kauri key credentials /run/registry --user registry --hosts schemas.example\n  \
                        kauri user add registry --new-password-file /run/registry/password"
)]
struct Credentials {
    /// An existing directory
    directory: PathBuf,
    /// The service's user; the command does not add it
    #[arg(long, value_name = "NAME")]
    user: String,
    /// The host names of the certificate
    #[arg(long, value_name = "HOST,...", value_delimiter = ',', required = true)]
    hosts: Vec<String>,
    /// The key [default: that of this machine's node]
    #[arg(long, value_name = "FILE")]
    cluster_key: Option<PathBuf>,
}

/// Prints the certificate authority of the cluster key, for the trust stores of clients
#[derive(Debug, Args)]
#[command(
    after_help = "The output is not secret.\n\nExamples:\n  kauri ca > ca.pem\n  kauri ca --cluster-key cluster.key"
)]
pub(super) struct Ca {
    /// The key [default: that of this machine's node]
    #[arg(long, value_name = "FILE")]
    cluster_key: Option<PathBuf>,
}

/// Why no key is created.
#[derive(Debug, thiserror::Error)]
enum KeyError {
    #[error("{} exists, and the nodes that have it would be locked out; `kauri key new --help` shows how to rotate a key", .0.display())]
    KeyExists(PathBuf),
    #[error("--hosts: a host name must be ASCII; write it in Punycode")]
    InvalidHost,
}

impl CommandError for KeyError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::KeyExists(_) => ExitStatus::Refused,
            Self::InvalidHost => ExitStatus::Usage,
        }
    }
}

impl Key {
    pub(super) fn run(self) -> Result<(), Failure> {
        match self.action {
            Action::New { file: Some(path) } => create(&path),
            Action::New { file: None } => say_bytes(ClusterKey::new_line().expose()),
            Action::Credentials(credentials) => credentials.run(),
            Action::MetricsToken { cluster_key } => {
                say_bytes(&[read(cluster_key)?.metrics_tokens()[0].expose(), b"\n"].concat())
            }
        }
    }
}

impl Credentials {
    fn run(self) -> Result<(), Failure> {
        let key = read(self.cluster_key)?;
        let (certificate, private_key) = key.server_certificate_pem(self.hosts).ok_or(KeyError::InvalidHost)?;
        let write = |name: &str, content: &[u8]| {
            let path = self.directory.join(name);
            // A temporary file is readable only by its owner, whatever the file that it replaces was.
            let written = NamedTempFile::new_in(&self.directory).and_then(|mut file| {
                file.write_all(content)?;
                kauri::os::sync_all(&file.persist(&path)?)
            });
            written.map_err(|error| Failure::Write { path, error })
        };
        write("ca.pem", key.ca_pem().as_bytes())?;
        write("password", key.password_of(&self.user).expose())?;
        write("certificate.pem", certificate.as_bytes())?;
        write("key.pem", private_key.expose())
    }
}

impl Ca {
    pub(super) fn run(self) -> Result<(), Failure> {
        say(&read(self.cluster_key)?.ca_pem())
    }
}

fn read(path: Option<PathBuf>) -> Result<ClusterKey, Failure> {
    Ok(ClusterKey::read(&path.or_else(find_cluster_key).ok_or(AccessFlagError::NoKey)?)?)
}

/// Writes a new key that only its owner can read.
pub(super) fn create(path: &Path) -> Result<(), Failure> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(path);
    let written = file
        .and_then(|mut file| file.write_all(ClusterKey::new_line().expose()).and_then(|()| kauri::os::sync_all(&file)));
    written.map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => KeyError::KeyExists(path.to_owned()).into(),
        _ => Failure::Write { path: path.to_owned(), error },
    })
}

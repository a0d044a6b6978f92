//! `kauri registry`: serves a schema registry, as a client of the cluster.

use std::{net::TcpListener, path::PathBuf, sync::Arc, time::Duration};

use clap::Args;
use kauri::{logging::Log, security::single_certificate, settings::LogFormat};
use kauri_client::Admin;
use kauri_core::config::Endpoint;
use kauri_mirror::Pattern;
use kauri_registry::{Handshake, Setup, TOPIC};
use tokio_rustls::{TlsAcceptor, rustls::ServerConfig};

use super::{
    cluster::{Cluster, block_on},
    failure::{CommandError, ExitStatus, Failure},
    moves::note,
    running::{self, Signals},
    say,
    server::is_beyond_loopback,
};

pub(super) const PORT: u16 = 8081;
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves a schema registry with Confluent's API until Ctrl-C
#[derive(Debug, Args)]
#[command(
    after_help = "Its state is in the topic _kauri_schemas, so any number of instances can run side by side. If it\n\
                        logs in to the cluster, its callers must too, and a subject has the ACLs of its topic.\n\n\
                        Examples:\n  \
                        kauri registry\n  \
                        kauri registry --listen 0.0.0.0:8081 --insecure --allow-host registry --bootstrap one:9092\n  \
                        kauri registry --profile prod --listen 0.0.0.0:8081 --allow-host schemas.example \\\n      \
                        --listen-certificate chain.pem --listen-key key.pem"
)]
pub(super) struct RegistryCommand {
    /// Where to serve; beyond loopback it needs TLS or --insecure
    #[arg(long, value_name = "HOST:PORT", default_value = format!("127.0.0.1:{PORT}"))]
    listen: Endpoint,
    /// Host names that callers may use, besides IP addresses and localhost
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    allow_host: Vec<String>,
    /// Serve with TLS, and present this certificate chain (PEM)
    #[arg(long, value_name = "FILE", requires = "listen_key")]
    listen_certificate: Option<PathBuf>,
    /// The private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "listen_certificate")]
    listen_key: Option<PathBuf>,
    /// Serve with TLS, and present a certificate that the cluster key signs for the hosts of --allow-host
    #[arg(long, conflicts_with = "listen_certificate")]
    listen_tls: bool,
    /// Serve other machines without TLS
    #[arg(long, conflicts_with_all = ["listen_certificate", "listen_tls"])]
    insecure: bool,
    /// The log format: human or json
    #[arg(long, value_name = "FORMAT", default_value = "human")]
    log_format: LogFormat,
    /// Print the address as a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Why `kauri registry` refuses to start.
#[derive(Debug, thiserror::Error)]
enum RegistryError {
    #[error(
        "--listen serves other machines: add --listen-certificate or --listen-tls, or --insecure on a network that you trust"
    )]
    OpenRegistry,
}

impl CommandError for RegistryError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Refused
    }
}

impl RegistryCommand {
    pub(super) fn run(self) -> Result<(), Failure> {
        let hosts =
            [self.allow_host, vec![self.listen.host.clone(), "localhost".to_owned(), "127.0.0.1".to_owned()]].concat();
        let key = self.listen_tls.then(|| self.cluster.access()?.cluster_key()).transpose()?;
        let tls = single_certificate(self.listen_certificate.zip(self.listen_key), key.as_ref(), &hosts)?;
        if tls.is_none() && !self.insecure && is_beyond_loopback(&self.listen) {
            return Err(RegistryError::OpenRegistry.into());
        }
        let log = Log::to_standard_error(self.log_format, slog::Level::Info).map_err(Failure::System)?;
        if let Err(error) = kauri::os::raise_open_files() {
            slog::warn!(log.logger, "the limit of open files was not raised, so fewer clients can connect"; "error" => %error);
        }
        let setup =
            Setup { cluster: self.cluster.config()?, hosts, tls: tls.map(handshake), logger: log.logger.clone() };
        let listener = running::listen("--listen", &self.listen)?;
        let url = url(&listener, &setup)?;
        block_on(async {
            let mut signals = Signals::new().map_err(Failure::System)?;
            say(&if self.json {
                format!("{}\n", serde_json::json!({"url": url}))
            } else {
                format!("The schema registry serves {url}\n")
            })?;
            tokio::select! {
                () = signals.next() => Ok(()),
                result = serve(listener, setup) => result,
            }
        })
    }
}

pub(super) fn url(listener: &TcpListener, setup: &Setup) -> Result<String, Failure> {
    Ok(format!(
        "http{}://{}",
        if setup.tls.is_some() { "s" } else { "" },
        listener.local_addr().map_err(Failure::System)?
    ))
}

pub(super) async fn serve(listener: TcpListener, mut setup: Setup) -> Result<(), Failure> {
    // It must outlast a restart of the cluster.
    setup.cluster.hang_up_timeout = None;
    let listener = kauri::driver::listen(listener);
    match kauri_registry::serve(listener.map_err(Failure::System)?, setup).await? {}
}

pub(super) fn handshake(config: Arc<ServerConfig>) -> Handshake {
    Box::new(move |stream| {
        let accepted = TlsAcceptor::from(Arc::clone(&config)).accept(stream);
        Box::pin(async { Ok(Box::new(accepted.await?) as _) })
    })
}

/// The warning of a copy without the registry's topic.
pub(super) fn left_out() -> String {
    format!(
        "{TOPIC} is left out, and records with a schema can be read only with its ids; copy it too, unless the destination has these schemas"
    )
}

/// Warns if a cluster has schemas that a copy of these topics would not bring to a registry.
pub(super) async fn warn_unless_copied(source: &Admin, topics: &Pattern) {
    // The copy itself reports a source that does not respond.
    for name in source.clone().timeout(LIST_TIMEOUT).list_topics().await.unwrap_or_default() {
        if name == TOPIC && !topics.matches(TOPIC) {
            note(&format!("warning: {}", left_out()));
        } else if name == "_schemas" {
            note(
                "warning: `kauri registry` does not read _schemas; to replace that registry, run `kauri schema import`",
            );
        }
    }
}

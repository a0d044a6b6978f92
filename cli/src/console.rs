//! Serves the console beside the nodes of `kauri server` and `kauri dev`, on a thread of its own.
//!
//! Invariant: the console gets the certificates that clients see, but no credential with which it could log in.

use std::{
    fs,
    net::{Ipv4Addr, TcpListener},
    ops::Range,
    sync::Arc,
    thread,
};

use kauri::{
    security::{NodeSecurity, random_bytes},
    settings::{ConsoleListen, ConsoleSettings, Key, SecuritySettings, SettingsError},
};
use kauri_client::{Secret, Tls};
use kauri_console::{ConnectWorker, DevNodes, Security, Setup};
use kauri_core::{config::NodeConfig, security::ADMIN};
use kauri_schema::Http;
use slog::{Discard, Logger, o, warn};
use tokio::runtime::Builder;

use super::{doctor, failure::Failure, running};

/// Several nodes may share a machine. Port 0 is no fallback, because it could take the port of a node that is down.
const DEFAULT_PORTS: Range<u16> = 9080..9090;

/// A console whose settings and files are checked, and which does not listen yet.
pub(super) struct Console {
    settings: ConsoleSettings,
    bootstrap: String,
    registry: Option<Http>,
    connect: Vec<ConnectWorker>,
    /// Its own copy of a node's certificates, which outlives a node that `kauri dev` kills.
    security: Option<(Arc<NodeSecurity>, Tls)>,
}

impl Console {
    /// The console reaches the cluster through the first listeners of `nodes`.
    pub(super) fn new(
        mut settings: ConsoleSettings,
        nodes: &[NodeConfig],
        security: Option<&SecuritySettings>,
    ) -> Result<Self, Failure> {
        let advertised = nodes.iter().flat_map(|node| &node.listeners).map(|listener| listener.advertised.host.clone());
        let own = settings.endpoint().map(|endpoint| endpoint.host.clone());
        settings.hosts.extend(advertised.chain(own));
        let unusable = |reason: String| SettingsError::Unusable { key: Key::ConsoleCa.name(), reason };
        let load = |files: &SecuritySettings| {
            let security = files.load(&mut nodes[0].clone())?;
            let ca_pem = match &settings.ca {
                Some(path) => Some(fs::read(path).map_err(|error| unusable(format!("{}: {error}", path.display())))?),
                None => files.certificates.pairs.is_empty().then(|| security.ca_pem().into_bytes()),
            };
            let tls = Tls { ca_pem, ..Tls::default() };
            settings.ca.iter().try_for_each(|_| tls.check()).map_err(|error| unusable(error.to_string()))?;
            Ok::<_, SettingsError>((Arc::new(security), tls))
        };
        let security = security.map(load).transpose()?;
        let bootstrap: Vec<String> = nodes.iter().map(|node| node.advertised().to_string()).collect();
        let registry = settings.registry.as_deref().map(Http::new).transpose();
        let registry = registry
            .map_err(|error| SettingsError::Unusable { key: Key::ConsoleRegistry.name(), reason: error.to_string() })?;
        let ca_pem = security.as_ref().map_or_else(Vec::new, |(own, nodes)| {
            [own.ca_pem().as_bytes(), nodes.ca_pem.as_deref().unwrap_or_default()].join(&b'\n')
        });
        let registry = registry.map(|http| http.trust(&ca_pem));
        let workers =
            settings.connect.iter().flat_map(|urls| urls.split(',')).map(|url| ConnectWorker::new(url, &ca_pem));
        let unusable =
            |reason: &str| SettingsError::Unusable { key: Key::ConsoleConnect.name(), reason: reason.into() };
        let connect = workers.collect::<Result<_, _>>().map_err(unusable)?;
        Ok(Self { settings, registry, connect, bootstrap: bootstrap.join(","), security })
    }

    /// Starts to serve, and returns the address to open. Only an address that was chosen with `flag` can fail.
    pub(super) fn start(
        self,
        flag: &'static str,
        dev: Option<DevNodes>,
        logger: &Logger,
    ) -> Result<Option<String>, Failure> {
        let listener = match &self.settings.listen {
            Some(ConsoleListen::Off) => return Ok(None),
            Some(ConsoleListen::At(endpoint)) => Some(running::listen(flag, endpoint)?),
            None => DEFAULT_PORTS.into_iter().find_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()),
        };
        let Some(listener) = listener else {
            warn!(logger, "there is no console, because its default ports are taken"; "choose_with" => flag);
            return Ok(None);
        };
        self.serve(listener, dev).map(Some).map_err(Failure::System)
    }

    fn serve(self, listener: TcpListener, dev: Option<DevNodes>) -> std::io::Result<String> {
        let url = format!("http{}://{}", if self.security.is_some() { "s" } else { "" }, listener.local_addr()?);
        let runtime = Builder::new_current_thread().enable_all().build()?;
        listener.set_nonblocking(true)?;
        let listener = {
            let _entered = runtime.enter();
            tokio::net::TcpListener::from_std(listener)?
        };
        let security = self.security.map(|(security, nodes)| {
            // The node logs the same reloads.
            runtime.spawn(Arc::clone(&security).reload_certificates(Logger::root(Discard, o!())));
            let certificates = Box::new(move |name: Option<&str>| security.config_for(name));
            Security { certificates, nodes, secret: Secret::new(random_bytes()), administrator: ADMIN }
        });
        let setup = Setup {
            bootstrap: self.bootstrap,
            hosts: self.settings.hosts,
            security,
            registry: self.registry,
            connect: self.connect,
            doctor: doctor::for_console,
            dev,
        };
        thread::Builder::new()
            .name("console".to_owned())
            .spawn(move || runtime.block_on(kauri_console::serve(listener, setup)))?;
        Ok(url)
    }
}

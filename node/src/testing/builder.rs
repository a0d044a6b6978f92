//! The size and the settings of a test cluster.
//!
//! Invariant: settings pass the same parser and the same checks as those of `kauri server`.

use std::{fmt::Display, io, path::Path, sync::Arc};

use kauri_core::resources::Machine;
use slog::{Logger, o};

use super::{Cluster, Error, Interceptor, member::Member, port::Port};
use crate::{
    driver::allow_many_files,
    logging,
    settings::{Key, Layer, Origin, ServerSettings, SettingsError, local_cluster, nearest},
};

pub(super) const NODES_MAX: usize = 64;

/// Describes a [`Cluster`] before it starts.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), kauri::testing::Error> {
/// let cluster = kauri::testing::Cluster::builder()
///     .nodes(5)
///     .set("default_partitions", 6)
///     .set("log_level", "debug")
///     .start()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it is started"]
pub struct Builder {
    nodes: usize,
    settings: Vec<(String, String)>,
}

/// What `kauri fault-test` adds to each node.
pub struct Interception {
    pub interceptor: Arc<dyn Interceptor>,
    /// Clients are told only the addresses of their own listener, so a listener identifies its clients.
    pub extra_listeners: usize,
    pub coordinator_partitions: i32,
    pub logger: Logger,
}

impl Builder {
    pub(super) fn new() -> Self {
        Self { nodes: 3, settings: Vec::new() }
    }

    /// How many nodes the cluster has, from 1 to 64. The default is 3.
    pub fn nodes(self, nodes: usize) -> Self {
        Self { nodes, ..self }
    }

    /// Sets a key of the configuration file on all nodes. [`Builder::start`] reports unknown keys, wrong values, and
    /// the keys that a test cluster does not have: those of addresses, racks, hosts, directories and security.
    pub fn set(mut self, key: &str, value: impl Display) -> Self {
        self.settings.push((key.to_owned(), value.to_string()));
        self
    }

    /// Starts the nodes, and waits until each of them serves clients and knows all others. If the future is dropped,
    /// the nodes end and their data is removed.
    pub async fn start(self) -> Result<Cluster, Error> {
        self.start_with(None).await
    }

    #[doc(hidden)]
    pub async fn start_with(self, interception: Option<Interception>) -> Result<Cluster, Error> {
        if !(1..=NODES_MAX).contains(&self.nodes) {
            return Err(Error::Nodes(self.nodes));
        }
        let chosen = self.layer()?;
        let directory = tempfile::Builder::new().prefix("kauri-test-").tempdir()?;
        let ports = (0..self.nodes).map(|_| Ok((Port::reserve()?, Port::reserve()?)));
        let ports: Vec<(Port, Port)> = ports.collect::<io::Result<_>>()?;
        let peers = peers(&ports);
        let mut members = Vec::new();
        for (id, (client_port, peer_port)) in (1..).zip(ports) {
            let layers = [defaults(id, directory.path(), &client_port, &peers), chosen.clone()];
            // Tests get the same limits on every machine. Each start draws a seed of its own.
            let settings = ServerSettings::new(layers, Machine::REFERENCE, 0)?;
            let logger = logging::captured(settings.log_format, settings.log_level).new(o!("broker" => id));
            allow_many_files(&logger);
            members.push(Member::new(settings.config, client_port, peer_port, logger));
        }
        if let Some(interception) = interception {
            members.iter_mut().try_for_each(|member| member.intercept(&interception))?;
        }
        let cluster = Cluster { members, directory };
        cluster.members.iter().try_for_each(Member::start)?;
        cluster.wait_until_ready().await?;
        Ok(cluster)
    }

    fn layer(&self) -> Result<Layer, Error> {
        let mut layer = Layer::default();
        for (name, value) in &self.settings {
            let origin = Origin::Flag("Builder::set".to_owned());
            match Key::find(name) {
                Some(key) if is_settable(&key) => layer.set_text(key, value, &origin),
                Some(key) => return Err(Error::FixedKey(key.name())),
                None => {
                    let nearest =
                        nearest(name, Key::ALL.into_iter().filter(is_settable).map(Key::name)).map(str::to_owned);
                    return Err(SettingsError::UnknownKey { origin, key: name.clone(), nearest }.into());
                }
            }
        }
        Ok(layer)
    }
}

/// Whether a test may set the key. The cluster chooses addresses and directories, and has no racks, no hosts and no
/// security.
fn is_settable(key: &Key) -> bool {
    key.setting().has_field() && !matches!(key, Key::Rack | Key::Host) || matches!(key, Key::LogLevel | Key::LogFormat)
}

/// The value of the key `nodes`.
fn peers(ports: &[(Port, Port)]) -> String {
    let voters = local_cluster::voters(ports.len());
    let peers = (1..).zip(ports).map(|(id, (_, port))| {
        let role = if id <= voters { "" } else { "/learner" };
        format!("{id}={}{role}", port.address)
    });
    peers.collect::<Vec<_>>().join(",")
}

fn defaults(id: i32, directory: &Path, client_port: &Port, peers: &str) -> Layer {
    let values = [
        (Key::Node, id.to_string()),
        (Key::Nodes, peers.to_owned()),
        (Key::Listen, client_port.address.to_string()),
        (Key::DataDirectory, directory.join(format!("node-{id}")).display().to_string()),
    ];
    let local = local_cluster::SETTINGS.map(|(key, value)| (key, value.to_string()));
    values.into_iter().chain(local).fold(Layer::default(), |layer, (key, value)| layer.with_flag(key, Some(value)))
}

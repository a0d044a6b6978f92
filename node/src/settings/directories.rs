//! A server with several data directories runs one node for each.
//!
//! Invariant: the first directory has the configured node. The ports of each other one follow from its position in the
//! list, and it keeps the id that it once got. No two nodes share an id, a port or a directory.

use std::path::{Path, PathBuf};

use kauri_core::{
    config::{Endpoint, PeerConfig},
    resources::Machine,
};

use super::{
    Key, Layer, ServerSettings, SettingsError, node_id,
    server::{Values, collide},
};
use crate::identity_file;

/// What each further directory adds to all ports.
const PORT_STEP: usize = 10;

impl ServerSettings {
    /// The settings of each node of a server; at least one. `share` divides the machine among a number of nodes, and
    /// `hostname` is the default of `host` for several. See [`ServerSettings::new`] for the rest.
    pub fn of_directories(
        layers: impl IntoIterator<Item = Layer>,
        share: impl Fn(usize) -> Machine,
        hostname: &str,
        seed: u64,
    ) -> Result<Vec<Self>, SettingsError> {
        let mut values = Values(Layer::default());
        layers.into_iter().for_each(|upper| values.0.overlay(upper));
        let directories: Vec<PathBuf> = values.all(Key::DataDirectory, "a path")?;
        if directories.len() > 1 {
            divide_memory(&mut values, directories.len())?;
            if !values.has(Key::Host) {
                values.0.set(Key::Host, hostname.to_owned(), values.origin(Key::DataDirectory));
            }
        }
        let mut nodes = vec![Self::new([values.0], share(directories.len().max(1)), seed)?];
        for (position, directory) in directories.into_iter().enumerate().skip(1) {
            let node = nodes[0].neighbour(position, directory)?;
            nodes.iter().try_for_each(|earlier| earlier.check_apart(&node))?;
            nodes.push(node);
        }
        if let [first, others @ ..] = &mut nodes[..]
            && !others.is_empty()
        {
            first.check_stored_id()?;
            first.join_if_replaced(others);
        }
        Ok(nodes)
    }

    /// If the list has lost its first entry, an empty directory at another position would replace the one that moved.
    fn check_stored_id(&self) -> Result<(), SettingsError> {
        match identity_file::read(&self.data_directory) {
            Ok(identity) if identity.node != self.config.node => Err(refused(format!(
                "{} is that of node {}, but the first directory must be that of node {}",
                self.data_directory.display(),
                identity.node,
                self.config.node
            ))),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// An empty first directory must not form a second cluster beside its neighbours.
    fn join_if_replaced(&mut self, neighbours: &[Self]) {
        if !self.has_cluster() {
            let members = neighbours.iter().filter(|node| node.has_cluster()).flat_map(|node| &node.config.peers);
            self.config.join.extend(members.map(|peer| peer.address.clone()));
        }
    }

    fn has_cluster(&self) -> bool {
        identity_file::read(&self.data_directory).is_ok_and(|identity| identity.cluster.is_some())
    }

    fn neighbour(&self, position: usize, data_directory: PathBuf) -> Result<Self, SettingsError> {
        let mut node = Self { data_directory, ..self.clone() };
        let config = &mut node.config;
        let first = self.config.peers.iter().find(|peer| peer.node == config.node).expect("a node is among its peers");
        let mut address: Endpoint = first.address.parse().expect("peer addresses were validated");

        let clients = config.listeners.iter_mut().flat_map(|it| [&mut it.listen, &mut it.advertised]);
        let endpoints = clients.chain([&mut node.peer_listen, &mut address]).chain(&mut node.metrics_listen);
        // Port 0 picks a free one for each node.
        for endpoint in endpoints.filter(|endpoint| endpoint.port != 0) {
            let port = usize::from(endpoint.port) + position * PORT_STEP;
            endpoint.port =
                port.try_into().map_err(|_| refused(format!("port {port} does not exist: use lower ports")))?;
        }
        if let Some(peer) = self.config.peers.iter().find(|peer| peer.address == address.to_string()) {
            return Err(refused(format!(
                "{} needs the peer address {address}, which nodes gives to node {}: list only the first node of each server there",
                node.data_directory.display(),
                peer.node
            )));
        }

        config.node =
            node_id::known_id(&node.data_directory, &address, &[]).unwrap_or_else(|| node_id::derived_id(&address));
        // The others let a new directory join while the first one has failed.
        let others = self.config.peers.iter().filter(|peer| peer.node != first.node);
        config.join = [first].into_iter().chain(others).map(|peer| peer.address.clone()).collect();
        config.join.extend_from_slice(&self.config.join);
        config.peers = vec![PeerConfig { node: config.node, address: address.to_string(), voter: false }];
        config.directory = node.data_directory.display().to_string();
        config.check()?;
        Ok(node)
    }

    fn check_apart(&self, later: &Self) -> Result<(), SettingsError> {
        let both = format!("{} and {}", self.data_directory.display(), later.data_directory.display());
        let own = resolved(&self.data_directory);
        let other = resolved(&later.data_directory);
        if own.starts_with(&other) || other.starts_with(&own) {
            return Err(refused(format!("{both} overlap: give each node a directory of its own")));
        }
        if self.config.node == later.config.node {
            return Err(refused(format!(
                "{both} would both be node {}: keep each directory at the position in the list that it first had",
                self.config.node
            )));
        }
        let mut taken = self.endpoints().chain(self.console.endpoint());
        match taken.find(|own| later.endpoints().any(|other| collide(own, other))) {
            Some(endpoint) => Err(refused(format!(
                "{both} both need port {}, because each directory adds {PORT_STEP} to all ports: choose other ports",
                endpoint.port
            ))),
            None => Ok(()),
        }
    }

    /// Where the node listens.
    fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.config.listeners.iter().map(|it| &it.listen).chain([&self.peer_listen]).chain(&self.metrics_listen)
    }
}

fn divide_memory(values: &mut Values, nodes: usize) -> Result<(), SettingsError> {
    let Some(bytes) = values.checked::<u64>(Key::Memory)? else { return Ok(()) };
    let share = bytes / nodes as u64;
    if share < Machine::MEMORY_BYTES_MIN as u64 {
        let reason =
            format!("{nodes} data directories share it: set at least {}MiB", nodes * (Machine::MEMORY_BYTES_MIN >> 20));
        return Err(SettingsError::Unusable { key: Key::Memory.name(), reason });
    }
    values.0.set(Key::Memory, share.to_string(), values.origin(Key::Memory));
    Ok(())
}

/// The directory may not exist yet.
fn resolved(path: &Path) -> PathBuf {
    path.canonicalize().or_else(|_| std::path::absolute(path)).unwrap_or_else(|_| path.to_owned())
}

fn refused(reason: String) -> SettingsError {
    SettingsError::Unusable { key: Key::DataDirectory.name(), reason }
}

//! The addresses of other nodes that this node may use.
//!
//! A copy of a data directory holds the addresses of its original cluster, and looks like a node that has moved. So the
//! identity file records the node's own addresses, its [`Home`]. A node that starts elsewhere, or with a new directory,
//! does not trust the addresses in its metadata. It dials only addresses that are configured, or confirmed by a
//! connected node. It trusts the metadata again when it has registered and all addresses there are confirmed.
//!
//! Invariant: an unconfirmed address from untrusted metadata is neither dialled nor sent to a peer or a client. Copies
//! therefore cannot confirm the live cluster's addresses to each other.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    codec,
    config::{NodeConfig, advertised_hash},
    ids::{ImageVersion, NodeId},
    limits::CLUSTER_NODES_MAX,
    log::identity::{Home, IdentityKeeper},
    metadata::{MetadataImage, Node},
    time::Monotonic,
};

/// Where peers reach nodes, as `host:port`.
pub(in crate::cluster) type Addresses = BTreeMap<NodeId, String>;

const CONFIRMED_MAX: usize = 16 * CLUSTER_NODES_MAX;
const FIRST_WARNING_AFTER: Duration = Duration::from_secs(10);
const WARNING_PAUSE: Duration = Duration::from_secs(60);

/// The addresses of other nodes, and whether each is confirmed.
pub(in crate::cluster) struct AddressBook {
    /// The hash of this node's own addresses; see [`Home::addresses`].
    own: u64,
    /// See [`Home::since`]. `None`: the directory is new at these addresses.
    trusted_since: Option<ImageVersion>,
    /// The version of the image that this node serves.
    version: ImageVersion,
    /// Each node's peer address: the registered one if it is trusted or confirmed, otherwise the configured one.
    usable: Addresses,
    /// Peer addresses that connected nodes have reported, including their own.
    confirmed: BTreeSet<(NodeId, String)>,
    /// The hash of each node's addresses for clients, from its hello message.
    advertised: BTreeMap<NodeId, u64>,
    has_changed: bool,
    warn_at: Option<Monotonic>,
}

impl AddressBook {
    /// Clears the [`Home`] in the identity file if `config` gives this node different addresses.
    pub(in crate::cluster) fn new(config: &NodeConfig, keeper: &mut IdentityKeeper) -> Self {
        let usable: Addresses = config.peers.iter().map(|peer| (peer.node, peer.address.clone())).collect();
        let address = usable.get(&config.node).cloned().unwrap_or_default();
        let advertised = advertised_hash(&config.advertised_listeners());
        let own = codec::hash(format!("{address} {advertised}").as_bytes());
        let home = keeper.identity().and_then(|identity| identity.home).filter(|home| home.addresses == own);
        keeper.set_home(home);
        Self {
            own,
            trusted_since: home.map(|home| home.since),
            version: ImageVersion(0),
            usable,
            confirmed: BTreeSet::from([(config.node, address)]),
            advertised: BTreeMap::from([(config.node, advertised)]),
            has_changed: false,
            warn_at: None,
        }
    }

    pub(in crate::cluster) fn trusts_metadata(&self) -> bool {
        self.trusted_since.is_some_and(|since| since <= self.version)
    }

    /// Trusts the addresses in the current image and in all later ones, and records that in the identity file.
    pub(super) fn settle(&mut self, keeper: &mut IdentityKeeper) {
        self.trusted_since = Some(self.version);
        keeper.set_home(Some(Home { addresses: self.own, since: self.version }));
    }

    /// Returns the image's usable peer addresses. `is_registered` means that the image includes this boot's
    /// registration, so later metadata cannot have come with a copied data directory.
    pub(in crate::cluster) fn follow(
        &mut self,
        image: &MetadataImage,
        is_registered: bool,
        keeper: &mut IdentityKeeper,
    ) -> Addresses {
        self.version = image.version();
        if !self.trusts_metadata() && is_registered && image.nodes().all(|node| self.is_confirmed(node)) {
            self.settle(keeper);
        }
        let nodes = image.nodes().filter(|node| self.is_confirmed(node));
        nodes.filter_map(|node| Some((node.id, node.registration.as_ref()?.peer_address.clone()))).collect()
    }

    /// Whether the registered addresses of `node` may be used.
    pub(in crate::cluster) fn is_confirmed(&self, node: &Node) -> bool {
        let Some(registered) = node.registration.as_ref().filter(|_| !self.trusts_metadata()) else { return true };
        let advertised = self.advertised.get(&node.id);
        self.confirmed.contains(&(node.id, registered.peer_address.clone()))
            && advertised.is_none_or(|advertised| *advertised == advertised_hash(&registered.listeners))
    }

    /// Records a peer address reported by a connected node. `advertised` is set if the node reports its own.
    pub(super) fn confirm(&mut self, node: NodeId, address: &str, advertised: Option<u64>) {
        if !self.trusts_metadata() && self.confirmed.len() < CONFIRMED_MAX {
            self.has_changed |= self.confirmed.insert((node, address.to_owned()));
            self.usable.entry(node).or_insert_with(|| address.to_owned());
            self.advertised.extend(advertised.map(|hash| (node, hash)));
        }
    }

    /// Whether an address was confirmed since the last call.
    pub(in crate::cluster) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Takes the addresses of newer metadata, from [`AddressBook::follow`] or from a peer.
    pub(super) fn update(&mut self, addresses: Addresses) {
        self.usable.extend(addresses);
    }

    pub(super) fn get(&self, node: NodeId) -> Option<&String> {
        self.usable.get(&node)
    }

    /// The addresses that this node confirms to its peers.
    pub(super) fn for_peers(&self) -> Addresses {
        let all = self.usable.clone().into_iter();
        all.filter(|entry| self.trusts_metadata() || self.confirmed.contains(entry)).collect()
    }

    /// The ids of the nodes that are not confirmed, if it is time to log them.
    pub(in crate::cluster) fn due_warning(&mut self, now: Monotonic, image: &MetadataImage) -> Option<String> {
        let nodes: Vec<String> =
            image.nodes().filter(|node| !self.is_confirmed(node)).map(|node| node.id.to_string()).collect();
        if nodes.is_empty() || now < *self.warn_at.get_or_insert(now + FIRST_WARNING_AFTER) {
            return None;
        }
        self.warn_at = Some(now + WARNING_PAUSE);
        Some(nodes.join(","))
    }
}

//! Delays a response until the other nodes have its metadata version, so a revocation is in force once acknowledged.
//!
//! Invariant: a request completes only when every other node has reported the version or is unreachable. A restarted
//! node cannot serve an older version: with security on, it serves nothing before it has registered.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    codec::{Codec, CodecError},
    ids::{ImageVersion, NodeId, RequestId},
};

const VERSION: u8 = 1;

#[derive(Debug, Default)]
pub(super) struct Barrier {
    waiting: BTreeMap<RequestId, ImageVersion>,
    /// The image version that each other node has reported.
    reached: BTreeMap<NodeId, ImageVersion>,
    /// The image version that each other node waits for this node to reach.
    wanted: BTreeMap<NodeId, ImageVersion>,
}

impl Barrier {
    pub(super) fn wait(&mut self, request: RequestId, version: ImageVersion) {
        self.waiting.insert(request, version);
    }

    pub(super) fn forget(&mut self, request: RequestId) {
        self.waiting.remove(&request);
    }

    /// The message that asks other nodes to report the awaited version, if any request waits.
    pub(super) fn request(&self) -> Option<Bytes> {
        self.waiting.values().max().map(|version| encode(false, *version))
    }

    pub(super) fn receive(&mut self, from: NodeId, bytes: &[u8]) -> Result<(), CodecError> {
        let (is_response, version): (bool, ImageVersion) =
            Codec::from_versioned(bytes, "an image version message", VERSION)?;
        let known = if is_response { &mut self.reached } else { &mut self.wanted }.entry(from).or_default();
        *known = version.max(*known);
        Ok(())
    }

    /// Takes the responses to the nodes that wait for this node to reach metadata version `image` or an earlier one.
    pub(super) fn responses(&mut self, image: ImageVersion) -> Vec<(NodeId, Bytes)> {
        let served = self.wanted.iter().filter(|(_, wanted)| **wanted <= image);
        let responses = served.map(|(node, _)| (*node, encode(true, image))).collect();
        self.wanted.retain(|_, wanted| *wanted > image);
        responses
    }

    /// Takes the finished requests, each with the nodes that have not reported. `others`: each node's reachability.
    pub(super) fn take_passed(
        &mut self,
        others: impl Iterator<Item = (NodeId, bool)> + Clone,
    ) -> Vec<(RequestId, Vec<NodeId>)> {
        let mut passed = Vec::new();
        self.waiting.retain(|request, version| {
            let behind =
                others.clone().filter(|(node, _)| self.reached.get(node).is_none_or(|reached| reached < version));
            let waits = behind.clone().any(|(_, is_up)| is_up);
            passed.extend((!waits).then(|| (*request, behind.map(|(node, _)| node).collect())));
            waits
        });
        passed
    }
}

fn encode(is_response: bool, version: ImageVersion) -> Bytes {
    (is_response, version).to_versioned(VERSION).into()
}

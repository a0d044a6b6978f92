//! A node's buffers and caches stay within the sum of their limits.

use kauri_core::{limits, resources::Resources};

use crate::{
    failure::Failure,
    world::{core::NodeView, node::node_id},
};

/// The sum of a node's memory budgets.
const BUFFERED_BYTES_MAX: usize = Resources::REFERENCE.entry_cache_bytes
    + limits::SHARD_PROPOSED_BYTES_MAX
    + Resources::REFERENCE.tail_bytes
    + limits::WAL_WRITE_BYTES_MAX * 2
    + limits::PEER_WINDOW_BYTES * limits::REPLICAS_MAX;

#[derive(Debug)]
pub struct BoundedMemory;

impl BoundedMemory {
    pub fn observe(&mut self, node: usize, view: &NodeView) -> Result<(), Failure> {
        if view.buffered_bytes <= BUFFERED_BYTES_MAX {
            return Ok(());
        }
        let explanation = format!(
            "node {node} holds {} bytes, and {BUFFERED_BYTES_MAX} are allowed",
            view.buffered_bytes,
            node = node_id(node)
        );
        Err(Failure::new("bounded_memory", explanation))
    }
}

#[cfg(test)]
mod tests {
    use super::{super::fixtures::*, *};

    #[test]
    fn a_node_beyond_its_limits_is_caught() {
        let mut view = node(group());
        view.buffered_bytes = BUFFERED_BYTES_MAX;
        assert_eq!(BoundedMemory.observe(0, &view), Ok(()));
        view.buffered_bytes += 1;
        assert!(BoundedMemory.observe(0, &view).is_err());
    }
}

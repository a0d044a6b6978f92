//! Defaults of a cluster whose nodes share one process: `kauri dev` and [`crate::testing`].

use kauri_core::{
    config::{Key, NodeConfig},
    limits::METADATA_VOTERS_MAX,
};

/// The settings that differ from a server's defaults.
pub const SETTINGS: [(Key, u64); 3] = [
    // The nodes share one disk, which is often small.
    (Key::WalFileBytes, NodeConfig::WAL_FILE_BYTES_MIN),
    (Key::WalBudgetBytes, 16 * NodeConfig::WAL_FILE_BYTES_MIN),
    // Short, but long enough for members that start together to join without a second rebalance.
    (Key::GroupInitialRebalanceDelay, 100),
];

/// The number of metadata voters. An even number tolerates no more failures than the odd number below it.
pub fn voters(nodes: usize) -> usize {
    METADATA_VOTERS_MAX.min(nodes - usize::from(nodes.is_multiple_of(2)))
}

//! Clusters with many nodes: they form, take a further node, and cost what docs/operations/sizing.md says while idle.

use std::time::Duration;

use kauri_core::{codec::Codec, ids::NodeId};

use super::world::{CapturedOutput, World};

/// `KAURI_NODES` replaces the size, to repeat the measurement.
#[test]
fn a_cluster_of_more_than_128_nodes_forms_and_takes_another_node() {
    let count: i32 = std::env::var("KAURI_NODES").map_or(132, |text| text.parse().unwrap());
    let mut world = World::formed_with(count - 1, |config| {
        config.peers.iter_mut().for_each(|peer| peer.voter &= peer.node.0 <= 3);
        // The disks are in memory.
        config.wal_file_bytes = 1 << 20;
    });
    world.join(NodeId(count));
    world.run_until_formed();
    world.create_topic(3);
    world.run_for(Duration::from_secs(2));

    let (learner, peers) = (NodeId(count - 1), count as usize - 1);
    world.seen = Some((learner, CapturedOutput::default()));
    world.run_for(Duration::from_secs(2));
    let (_, seen) = world.seen.take().unwrap();
    let (slices, bytes) = (seen.peers.len() / 2, seen.peers.iter().map(|slice| slice.len()).sum::<usize>() / 2);
    let metadata: usize = world.image().nodes().map(|node| node.to_bytes().len()).sum();
    println!("{count} nodes: an idle one sends {slices} frames and {bytes} bytes a second; metadata: {metadata} bytes");
    assert!((10 * peers..=11 * peers).contains(&slices), "{slices}");
    assert!(bytes < 1500 * peers, "{bytes}");
}

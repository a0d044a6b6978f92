//! Runs Kauri's SDK as simulated clients.
//!
//! This adapts the SDK's effects and inputs to the simulated network. Invariant: it makes no decision that the SDK's
//! real driver does not make too.

pub(super) mod process;

use std::time::Duration;

use kauri_client::{
    ClusterConfig, ConsumerConfig, GroupProtocol,
    sans_io::{Monotonic, Now},
};
pub use kauri_sim_client::{
    drivers,
    sockets::{Sockets, instant},
};

use crate::{
    client::host,
    plan::{Behaviour, Plan},
    rng::Rng,
    time::{Instant, Span},
};

const PORT: u16 = 9092;

pub(super) fn duration(span: Span) -> Duration {
    Duration::from_nanos(span.0)
}

/// Shortens the wait of a fetch if the plan fixes a short request timeout: the SDK requires the wait to end first.
pub(super) fn within_timeout(mut config: ConsumerConfig, cluster: &ClusterConfig) -> ConsumerConfig {
    config.wait_max = config.wait_max.min(cluster.request_timeout * 3 / 4);
    config
}

/// Converts simulated time for the SDK. Wall time starts in 1970, so no broker sees a timestamp as in the future.
pub fn now(at: Instant) -> Now {
    Now {
        monotonic: Monotonic(at.0),
        wall_ms: i64::try_from(at.0 / 1_000_000).expect("the time in milliseconds fits in an i64"),
    }
}

/// The protocols that the members of one consumer group use. With both, the group migrates back and forth.
pub(super) fn draw_protocols(rng: &mut Rng) -> &'static [GroupProtocol] {
    const BOTH: &[GroupProtocol] = &[GroupProtocol::Classic, GroupProtocol::Consumer];
    [&BOTH[..1], &BOTH[1..], BOTH][rng.index(3)]
}

/// Draws the bootstrap addresses and timeouts of a plan's SDK clients.
#[derive(Clone, Copy)]
pub(super) struct ClusterConfigs {
    nodes: usize,
    default_timeouts: bool,
    behaviour: Behaviour,
}

impl ClusterConfigs {
    pub(super) fn of(plan: &Plan) -> Self {
        Self {
            nodes: plan.nodes.len(),
            default_timeouts: plan.configuration.default_timeouts,
            behaviour: plan.behaviour,
        }
    }

    pub(super) fn draw(self, rng: &mut Rng, name: &str) -> ClusterConfig {
        let mut config = self.draw_all(rng, name);
        config.request_timeout = self.behaviour.request_timeout.map_or(config.request_timeout, duration);
        config.connect_timeout = self.behaviour.connect_timeout.map_or(config.connect_timeout, duration);
        config.metadata_age_max = self.behaviour.metadata_age.map_or(config.metadata_age_max, duration);
        config
    }

    fn draw_all(self, rng: &mut Rng, name: &str) -> ClusterConfig {
        let mut nodes: Vec<usize> = (0..self.nodes).collect();
        rng.shuffle(&mut nodes);
        let mut config = ClusterConfig::new(nodes.into_iter().map(|node| (host(node), PORT)).collect(), name);
        if self.default_timeouts {
            return config;
        }
        config.request_timeout = duration(*rng.pick(&[Span::seconds(2), Span::seconds(5), Span::seconds(30)]));
        config.connect_timeout = duration(*rng.pick(&[Span::seconds(1), Span::seconds(5)]));
        config.metadata_age_max = duration(*rng.pick(&[Span::seconds(5), Span::seconds(300)]));
        config
    }
}

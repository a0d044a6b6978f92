//! Measures the traffic of partitions for the balancer.
//!
//! Each node reports its produced and fetched bytes to the controller, which sums them by partition, so a leader change
//! does not affect a partition's rate. Invariant: a rate is the median over the time slices of the measurement window,
//! so neither a burst nor a lost report changes it. Nothing is persisted: a new controller measures again.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use super::{Controller, Host};
use crate::{
    cluster::Cluster,
    codec::{Codec, CodecError},
    config::NodeConfig,
    ids::{GroupId, NodeId},
    metadata::{Node, balancer::Traffic},
    network::{Decoded, PeerMessage},
    time::{Monotonic, Now},
};

const VERSION: u8 = 1;
const SLICES: usize = 5;
const REPORTS_PER_WINDOW: u32 = 120;
const COUNTS_MAX: usize = 4096;
/// The cap on a rate, in bytes per second, so that the sum over all partitions cannot overflow.
const RATE_MAX: u64 = 1 << 36;

record! {
    /// See [`Rates`](crate::metadata::balancer::Rates).
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(super) enum Flow {
        Produced = 0,
        Fetched = 1,
        FetchedInRack = 2,
    }
}

type Count = ((GroupId, Flow), u64);

#[derive(Debug, Default)]
pub(super) struct TrafficMeter {
    /// Bytes on this node since its last report.
    counted: BTreeMap<(GroupId, Flow), u64>,
    reported: Monotonic,
    /// Empty unless this node is the controller.
    window: Window,
}

#[derive(Debug, Default)]
struct Window {
    slice_began: Option<Monotonic>,
    /// The number of completed time slices, at most [`SLICES`].
    slices: usize,
    /// The rack is empty unless the flow is [`Flow::FetchedInRack`].
    flows: BTreeMap<(GroupId, Flow, String), Series>,
    traffic: Traffic,
}

#[derive(Debug, Default)]
struct Series {
    /// The bytes counted in the current slice.
    bytes: u64,
    /// The rates of the finished slices, newest first.
    rates: [u64; SLICES],
}

impl TrafficMeter {
    pub(super) fn count(&mut self, group: GroupId, flow: Flow, bytes: usize) {
        if bytes > 0 {
            *self.counted.entry((group, flow)).or_default() += bytes as u64;
        }
    }

    pub(super) fn traffic(&self) -> &Traffic {
        &self.window.traffic
    }

    /// Whether a time slice has completed, so that [`Self::traffic`] holds measurements.
    pub(super) fn has_measured(&self) -> bool {
        self.window.slices > 0
    }
}

impl Window {
    /// Adds a count reported by a node in `rack`.
    fn add(&mut self, ((group, flow), bytes): Count, rack: Option<&str>) {
        let rack = rack.filter(|_| flow == Flow::FetchedInRack).unwrap_or_default();
        let series = self.flows.entry((group, flow, rack.to_owned())).or_default();
        series.bytes = series.bytes.saturating_add(bytes);
    }

    fn advance(&mut self, now: Monotonic, window: Duration) {
        let elapsed = now.since(*self.slice_began.get_or_insert(now));
        if elapsed < window / SLICES as u32 {
            return;
        }
        (self.slice_began, self.slices) = (Some(now), SLICES.min(self.slices + 1));
        self.traffic = Traffic { partitions: BTreeMap::new(), is_complete: self.slices == SLICES };
        self.flows.retain(|(group, flow, rack), series| {
            let rate = u128::from(std::mem::take(&mut series.bytes)) * 1000 / elapsed.as_millis().max(1);
            series.rates.rotate_right(1);
            series.rates[0] = u64::try_from(rate).unwrap_or(RATE_MAX).min(RATE_MAX);
            let mut sorted = series.rates;
            sorted[..self.slices].sort_unstable();
            let median = sorted[(self.slices - 1) / 2];
            if median > 0 {
                let rates = self.traffic.partitions.entry(*group).or_default();
                match flow {
                    Flow::Produced => rates.produced = median,
                    Flow::Fetched => rates.fetched = median,
                    Flow::FetchedInRack => rates.fetched_in_racks.push((rack.clone(), median)),
                }
            }
            series.rates != [0; SLICES]
        });
    }
}

impl Controller {
    /// Reports this node's counts to the controller and, on the controller, advances the window. Called periodically.
    pub(crate) fn measure_traffic(&mut self, host: &mut Host<'_>, now: Now) {
        let controller = host.cluster.metadata_leader(host.network, host.replicas);
        let meter = &mut self.traffic_meter;
        if controller == Some(host.config.node) {
            meter.window.advance(now.monotonic, host.config.traffic_window);
        } else {
            meter.window = Window::default();
        }
        if now.monotonic.since(meter.reported) < host.config.traffic_window / REPORTS_PER_WINDOW {
            return;
        }
        meter.reported = now.monotonic;
        let counts: Vec<Count> = std::mem::take(&mut meter.counted).into_iter().collect();
        match controller {
            Some(own) if own == host.config.node => self.add_traffic(host.cluster, own, counts),
            Some(controller) => counts.chunks(COUNTS_MAX).for_each(|counts| {
                // Do not resend a lost report: it would be counted in the wrong time slice.
                let _ = host.network.try_send(now, controller, PeerMessage::Traffic, encode(counts));
            }),
            None => {}
        }
    }

    pub(crate) fn on_traffic(&mut self, cluster: &Cluster, from: NodeId, bytes: &[u8]) -> Decoded {
        let counts = decode(bytes)?;
        self.add_traffic(cluster, from, counts);
        Ok(())
    }

    fn add_traffic(&mut self, cluster: &Cluster, from: NodeId, counts: Vec<Count>) {
        let rack = cluster.image().node(from).and_then(Node::rack);
        for count in counts.into_iter().filter(|((group, _), _)| cluster.image().partition_of_group(*group).is_some()) {
            self.traffic_meter.window.add(count, rack);
        }
    }

    /// Counts the records that a response holds for a consumer in `rack`.
    pub(crate) fn count_fetched(&mut self, config: &NodeConfig, group: GroupId, rack: Option<&str>, bytes: usize) {
        let is_in_rack = rack.is_some() && rack == config.rack.as_deref();
        self.traffic_meter.count(group, if is_in_rack { Flow::FetchedInRack } else { Flow::Fetched }, bytes);
    }

    pub(crate) fn count_produced(&mut self, group: GroupId, bytes: usize) {
        self.traffic_meter.count(group, Flow::Produced, bytes);
    }
}

fn encode(counts: &[Count]) -> Bytes {
    counts.to_vec().to_versioned(VERSION).into()
}

fn decode(bytes: &[u8]) -> Result<Vec<Count>, CodecError> {
    Codec::from_versioned(bytes, "a traffic report", VERSION)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The window after one-second slices with the given produced bytes.
    fn after(slices: &[u64]) -> Window {
        let (mut window, length) = (Window::default(), Duration::from_secs(SLICES as u64));
        window.advance(Monotonic(0), length);
        for (second, bytes) in (1..).zip(slices) {
            window.add(((GroupId(1), Flow::Produced), *bytes), Some("rack"));
            window.advance(Monotonic(0) + Duration::from_secs(second), length);
        }
        window
    }

    #[test]
    fn a_rate_follows_sustained_traffic_and_ignores_bursts_and_gaps() {
        let rate = |slices| after(slices).traffic.partitions[&GroupId(1)].produced;
        assert_eq!(rate(&[10, 10, 10, u64::MAX, 9000]), 10);
        assert_eq!(rate(&[10, 0, 10, 0, 10]), 10);
        assert_eq!(rate(&[10, 10, 10, 10, 10, 70, 70, 70]), 70);
        assert!(!after(&[10; 4]).traffic.is_complete && after(&[10; 5]).traffic.is_complete);
        assert!(after(&[10, 0, 0, 0, 0, 0]).flows.is_empty());
    }

    #[test]
    fn reports_keep_their_encoding() {
        let counts = [((GroupId(258), Flow::FetchedInRack), 7)];
        let bytes = encode(&counts);
        assert_eq!(bytes[..], [1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, 2, 2, 0, 0, 0, 0, 0, 0, 0, 7]);
        assert_eq!(decode(&bytes), Ok(counts.to_vec()));
        assert!((0..bytes.len()).all(|end| decode(&bytes[..end]).is_err()));
    }
}

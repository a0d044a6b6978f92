//! Lets CreateTopics and CreatePartitions wait for the first leaders of new partitions.
//!
//! Invariant: after a successful wait, Metadata responses from this node show the new partitions. A partition without a
//! leader stays hidden only for a bounded time.

use std::collections::BTreeMap;

use kauri_protocol::error::ErrorCode;

use super::views;
use crate::{
    broker::Broker,
    ids::{GroupId, RequestId, TopicId},
    waits::ControllerError,
};

/// Partitions that were still hidden at the last check, by their topic's position in the response.
#[derive(Debug, Default)]
pub(super) struct NewLeaders(BTreeMap<u32, Vec<GroupId>>);

impl NewLeaders {
    pub(super) fn watch(&mut self, broker: &mut Broker, request: RequestId, part: u32, topic: TopicId) {
        self.0.insert(part, views::watch_topic(broker, topic, request));
    }

    /// Whether a partition is still hidden.
    pub(super) fn is_waiting(&mut self, broker: &Broker) -> bool {
        self.0.retain(|_, groups| {
            groups.retain(|group| !broker.cluster.is_shown(*group));
            !groups.is_empty()
        });
        !self.0.is_empty()
    }

    /// Ends the wait. Returns the error for each topic that still has a hidden partition.
    pub(super) fn time_out(&mut self, broker: &Broker) -> impl Iterator<Item = (u32, ControllerError)> + use<> {
        self.is_waiting(broker);
        let message = "the partitions were created, but some have no leader yet";
        let parts = std::mem::take(&mut self.0).into_keys();
        parts.map(move |part| (part, ControllerError::new(ErrorCode::RequestTimedOut, message)))
    }
}

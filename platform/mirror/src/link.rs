//! Whether a partition of one cluster can be used, and the grouping of partitions into requests.
//!
//! Invariant: after any failed request, a partition is used again only when its leader has been looked up and its
//! position checked.

use std::{collections::BTreeMap, time::Duration};

use kauri_client::{
    Admin,
    sans_io::{Metadata, Monotonic, RawAdmin},
};
use kauri_protocol::wire::Str;

use crate::{Error, Result, Stop};

/// The backoff before a partition's leader is looked up again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Whether requests for a partition can be sent, and to which leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaderState {
    /// The leader must be looked up. Holds the last failure, which is empty at the start.
    Lost(String),
    Leader {
        node: i32,
        epoch: i32,
    },
    Stopped(Stop),
}

impl LeaderState {
    pub(crate) const NEW: Self = Self::Lost(String::new());

    /// The leader that the metadata names.
    pub(crate) fn find(metadata: &Metadata, topic: &Str, partition: i32) -> Self {
        let known = metadata.topics.get(topic);
        match (metadata.leader(topic, partition), known) {
            (Some(node), Some(known)) => Self::Leader { node, epoch: known.partitions[&partition].leader_epoch },
            (_, Some(known)) if known.error.is_error() => Self::Lost(known.error.to_string()),
            _ => Self::Lost("it has no leader".to_owned()),
        }
    }

    pub(crate) const fn node(&self) -> Option<i32> {
        if let Self::Leader { node, .. } = self { Some(*node) } else { None }
    }

    pub(crate) const fn epoch(&self) -> i32 {
        if let Self::Leader { epoch, .. } = self { *epoch } else { -1 }
    }

    pub(crate) const fn is_lost(&self) -> bool {
        matches!(self, Self::Lost(_))
    }

    /// Whether it is lost because of a failure, and not only new.
    pub(crate) fn has_failed(&self) -> bool {
        self.is_lost() && *self != Self::NEW
    }

    pub(crate) const fn stop(&self) -> Option<&Stop> {
        if let Self::Stopped(stop) = self { Some(stop) } else { None }
    }

    /// Backs off before a retry if there is no leader. Fails after the deadline, or if the partition has stopped.
    pub(crate) async fn wait(&self, admin: &Admin, deadline: Monotonic, topic: &Str, partition: i32) -> Result<()> {
        let topic = topic.clone();
        match self {
            Self::Leader { .. } => Ok(()),
            Self::Stopped(stop) => Err(Error::Stopped { topic, partition, stop: stop.clone() }),
            Self::Lost(last) if admin.now().monotonic >= deadline => {
                Err(Error::Unavailable { topic, partition, last: last.clone() })
            }
            Self::Lost(_) => {
                admin.sleep(RETRY_PAUSE).await;
                Ok(())
            }
        }
    }
}

/// Groups the items that have a key, in their order.
pub(crate) fn group_by<K: Ord, T>(
    items: impl IntoIterator<Item = T>,
    key: impl Fn(&T) -> Option<K>,
) -> BTreeMap<K, Vec<T>> {
    let mut groups: BTreeMap<K, Vec<T>> = BTreeMap::new();
    for item in items {
        if let Some(key) = key(&item) {
            groups.entry(key).or_default().push(item);
        }
    }
    groups
}

//! Tracks which requests to wake when a partition's high watermark or leader changes.
//!
//! Invariant: a request is registered at most once per group, and woken at most once per turn.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{GroupId, RequestId};

#[derive(Debug, Default)]
pub(super) struct Watch {
    by_group: BTreeMap<GroupId, BTreeSet<RequestId>>,
    /// With the value of `added` when the request began to watch.
    by_request: BTreeMap<RequestId, (u64, BTreeSet<GroupId>)>,
    added: u64,
    woken: BTreeSet<RequestId>,
}

impl Watch {
    pub(super) fn add(&mut self, group: GroupId, request: RequestId) {
        self.by_group.entry(group).or_default().insert(request);
        self.by_request.entry(request).or_insert((self.added, BTreeSet::new())).1.insert(group);
        self.added += 1;
    }

    /// Removes all watches of a finished request.
    pub(super) fn remove(&mut self, request: RequestId) {
        self.woken.remove(&request);
        for group in self.by_request.remove(&request).unwrap_or_default().1 {
            if let Some(requests) = self.by_group.get_mut(&group) {
                requests.remove(&request);
                if requests.is_empty() {
                    self.by_group.remove(&group);
                }
            }
        }
    }

    /// Wakes the watchers of a group whose high watermark or leader has changed.
    pub(super) fn wake(&mut self, group: GroupId) {
        if let Some(requests) = self.by_group.get(&group) {
            self.woken.extend(requests);
        }
    }

    pub(super) fn wake_request(&mut self, request: RequestId) {
        self.woken.extend(self.by_request.contains_key(&request).then_some(request));
    }

    pub(super) fn wake_all(&mut self) {
        self.woken.extend(self.by_request.keys());
    }

    pub(super) fn len(&self) -> usize {
        self.by_request.len()
    }

    /// The request that has waited longest comes first, so that the idle members of a share group take turns.
    pub(super) fn take_woken(&mut self) -> Vec<RequestId> {
        let mut woken = Vec::from_iter(std::mem::take(&mut self.woken));
        woken.sort_by_cached_key(|request| self.by_request[request].0);
        woken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ConnectionId;

    #[test]
    fn a_request_is_woken_once_and_not_after_its_removal() {
        let request = |sequence| RequestId { connection: ConnectionId(1), sequence };
        let mut watch = Watch::default();
        watch.add(GroupId(1), request(1));
        watch.add(GroupId(2), request(1));
        watch.add(GroupId(2), request(2));
        watch.wake(GroupId(1));
        watch.wake(GroupId(2));
        assert_eq!(watch.take_woken(), [request(1), request(2)]);
        assert_eq!(watch.take_woken(), []);
        watch.wake(GroupId(2));
        watch.remove(request(1));
        assert_eq!(watch.take_woken(), [request(2)]);
        watch.remove(request(2));
        assert!(watch.by_group.is_empty() && watch.by_request.is_empty());
    }
}

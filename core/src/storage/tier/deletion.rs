//! Deletes the objects that end at or below their partition's kept start, and later those of deleted groups.
//!
//! Both facts are final. Nothing is deleted because a manifest lacks it. Invariant: names are listed first, then the
//! metadata is read linearizably, then the claims are listed. So a node whose disk was restored does not trust its old
//! image, and a cluster that was replaced never deletes what its successor wrote.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use slog::warn;

use super::{
    Context,
    deleted_topics::{DeletedTopics, Step},
    ownership::{Ownership, Ticket},
    store::{Backoff, Failure},
};
use crate::{
    ids::{GroupId, Offset, OperationId},
    io::{StoreAction, StoreError, StoreOutput, StorePage, StoreResult, StoreUser},
    log::segment::Row,
    metadata::{MetadataImage, tier::Tier},
    storage::StorageEvent,
    time::{Monotonic, Wall},
};

/// No further page is listed while this many names wait for their deletion.
const NAMES_MAX: usize = 1000;
const REQUESTS_MAX: usize = 16;
/// The first pause before the controller looks again for objects of deleted topics, because uploads end late.
const PAUSE_MIN: Duration = Duration::from_secs(4);

#[derive(Debug, Default)]
pub(super) struct Deletions {
    partitions: BTreeMap<GroupId, PartitionSweep>,
    /// Only on the controller.
    tier: Option<TierSweep>,
    deleted_topics: DeletedTopics,
    /// The directories to list, each with its next page.
    due: BTreeMap<Directory, Option<String>>,
    changes: BTreeSet<Change>,
    phase: Phase,
    backoff: Backoff,
}

/// The last listing of a partition that this node leads.
#[derive(Debug)]
struct PartitionSweep {
    kept_start: Offset,
    at: Monotonic,
}

/// The last search for the directories of deleted groups.
#[derive(Debug)]
struct TierSweep {
    /// An image without deletions since the search.
    image: MetadataImage,
    next_at: Monotonic,
    /// The longest time between the last search and the next.
    pause: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Directory {
    Tier(String),
    Partition(GroupId, String),
    /// Of a deleted group, whose delay is over.
    Deleted(GroupId, String),
}

impl Directory {
    fn name(&self) -> &str {
        match self {
            Self::Tier(name) | Self::Partition(_, name) | Self::Deleted(_, name) => name,
        }
    }
}

/// A change of the store that is made if the checks pass.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Change {
    group: GroupId,
    kind: ChangeKind,
    name: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ChangeKind {
    /// Deletes an object that retention has passed.
    Expire {
        end: Offset,
    },
    /// Deletes an object of a deleted group.
    Purge,
    WriteTombstone,
    RevokeTombstone,
}

impl Change {
    fn action(&self) -> StoreAction {
        let name = self.name.clone();
        match self.kind {
            ChangeKind::WriteTombstone => StoreAction::Put { name, slices: Vec::new() },
            ChangeKind::Expire { .. } | ChangeKind::Purge | ChangeKind::RevokeTombstone => StoreAction::Delete { name },
        }
    }

    fn is_allowed(&self, context: &Context<'_, '_>) -> bool {
        let is_live = || context.directory(self.group).is_some_and(|own| self.name.starts_with(&own));
        match self.kind {
            ChangeKind::Expire { end } => {
                is_live() && kept_start(context, self.group).is_some_and(|start| end <= start)
            }
            ChangeKind::Purge | ChangeKind::WriteTombstone => context.host.image.is_deleted(self.group),
            ChangeKind::RevokeTombstone => is_live(),
        }
    }
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Listing(OperationId, Directory),
    /// Waits for a read of the metadata that began after this time.
    Confirming(Monotonic),
    Checking(Ticket),
    Changing(BTreeMap<OperationId, Change>),
}

impl Deletions {
    pub(super) fn forget(&mut self, group: GroupId) {
        self.partitions.remove(&group);
    }

    pub(super) fn failure(&self) -> Option<&Failure> {
        self.backoff.failure()
    }

    /// Queues the directories that may have something to delete. `led`: the partitions that this node leads.
    pub(super) fn schedule(&mut self, context: &mut Context<'_, '_>, led: impl Iterator<Item = GroupId>) {
        let Some(tier) = context.host.image.tier().filter(|tier| tier.is_used && context.is_owner) else {
            // Everything is listed again after an adoption.
            self.partitions.clear();
            self.tier = None;
            self.due.clear();
            return;
        };
        for group in led {
            self.schedule_partition(context, group);
        }
        self.schedule_tier(context, tier);
    }

    /// A partition is listed when its kept start moves, and from time to time for PUTs that have ended late.
    fn schedule_partition(&mut self, context: &Context<'_, '_>, group: GroupId) {
        let host = &*context.host;
        let now = context.now;
        let kept_start = host.replicas.partition_state(group).map(|state| state.kept_start()).unwrap_or_default();
        let last = self.partitions.entry(group).or_insert(PartitionSweep { kept_start: Offset(0), at: now });
        let is_old = last.kept_start > Offset(0) && now.since(last.at) >= host.config.tier_sweep_interval;
        if (kept_start > last.kept_start || is_old)
            && let Some(directory) = context.directory(group)
        {
            *last = PartitionSweep { kept_start, at: now };
            self.due.entry(Directory::Partition(group, directory)).or_default();
        }
    }

    /// A deleted group has no leader, so the controller lists the tier: after each deletion, and then ever more rarely.
    fn schedule_tier(&mut self, context: &Context<'_, '_>, tier: &Tier) {
        let host = &*context.host;
        let pause = match self.tier.take().filter(|last| !host.image.has_deletions_since(&last.image)) {
            _ if !host.replicas.leads_metadata() => return,
            // A search that takes longer than its pause must not keep its own results from being deleted.
            Some(last) if context.now < last.next_at || self.is_purging() => {
                self.tier = Some(TierSweep { image: host.image.clone(), ..last });
                return;
            }
            Some(last) => 4 * last.pause,
            None => PAUSE_MIN,
        };
        let pause = pause.min(host.config.tier_sweep_interval);
        self.tier = Some(TierSweep { image: host.image.clone(), next_at: context.now + pause, pause });
        self.due.entry(Directory::Tier(tier.id.to_string())).or_default();
    }

    fn is_purging(&self) -> bool {
        self.due.keys().any(|it| matches!(it, Directory::Tier(_) | Directory::Deleted(..)))
            || self.changes.iter().any(|change| !matches!(change.kind, ChangeKind::Expire { .. }))
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_, '_>, ownership: &mut Ownership) {
        if matches!(self.phase, Phase::Idle) && !self.backoff.is_paused(context.now) {
            match self.due.first_key_value().filter(|_| self.changes.len() < NAMES_MAX) {
                Some((key, page)) => {
                    if matches!(key, Directory::Tier(_)) && page.is_none() {
                        self.deleted_topics.begin_listing();
                    }
                    let action = StoreAction::List { directory: key.name().to_owned(), page: page.clone() };
                    self.phase = Phase::Listing(context.start(StoreUser::Deletion, action), key.clone());
                }
                None if self.changes.is_empty() => self.backoff.succeed(),
                None => self.phase = Phase::Confirming(context.now),
            }
        }
        if let Phase::Confirming(since) = self.phase {
            if context.host.image_as_of.is_some_and(|as_of| as_of > since) {
                self.phase = Phase::Checking(ownership.check());
            } else if context.now > since {
                context.queues.events.push(StorageEvent::ConfirmMetadata(since));
            }
        }
        if let Phase::Checking(ticket) = self.phase
            && let Some(is_owner) = ownership.verdict(context.host, ticket)
        {
            if !is_owner {
                self.changes.clear();
            }
            self.phase = Phase::Changing(BTreeMap::new());
        }
        if let Phase::Changing(requests) = &mut self.phase {
            // After a failure the checks are repeated, because an outage may outlast the ownership.
            while requests.len() < REQUESTS_MAX
                && !self.backoff.is_paused(context.now)
                && let Some(change) = self.changes.pop_first()
            {
                if change.is_allowed(context) {
                    requests.insert(context.start(StoreUser::Deletion, change.action()), change);
                }
            }
            if requests.is_empty() {
                self.phase = Phase::Idle;
            }
        }
    }

    /// `wall` is the time on which a majority of the clocks agrees.
    pub(super) fn on_result(
        &mut self,
        context: &Context<'_, '_>,
        wall: Option<Wall>,
        id: OperationId,
        result: StoreResult,
    ) {
        let failed = match (std::mem::take(&mut self.phase), result) {
            (Phase::Listing(own, key), result) => {
                assert_eq!(own, id, "one listing is in flight at a time");
                match result {
                    Ok(StoreOutput::Page(page)) => return self.on_page(context, wall, key, page),
                    result => result.err(),
                }
            }
            (Phase::Changing(mut requests), result) => {
                sometimes!(ObjectDeleted);
                let failed = result.err().filter(|error| *error != StoreError::NotFound);
                let change = requests.remove(&id).expect("a request stays until it ends");
                if failed.is_some() {
                    self.changes.insert(change);
                } else if change.kind == ChangeKind::Purge {
                    // The next search finds what of the group is left.
                    self.search_within(context, PAUSE_MIN);
                }
                self.phase = Phase::Changing(requests);
                failed
            }
            (phase, _) => unreachable!("no request is in flight in {phase:?}"),
        };
        if let Some(error) = failed.filter(|error| self.backoff.fail(context.now, error)) {
            warn!(context.host.logger, "old objects cannot be deleted from remote storage"; "reason" => %error);
        }
    }

    fn on_page(&mut self, context: &Context<'_, '_>, wall: Option<Wall>, key: Directory, page: StorePage) {
        let mut next = page.next.clone();
        match &key {
            Directory::Tier(tier) => {
                self.deleted_topics.on_page(tier, &page);
                if next.is_none() {
                    for (group, step) in self.deleted_topics.end_listing(context, wall) {
                        self.take_step(context, group, step);
                    }
                }
            }
            Directory::Partition(group, directory) | Directory::Deleted(group, directory) => {
                for (end, name) in page.objects.iter().filter_map(|(name, _)| Some((Row::end_in(name)?, name))) {
                    let is_deleted = matches!(key, Directory::Deleted(..));
                    let kind = if is_deleted { ChangeKind::Purge } else { ChangeKind::Expire { end } };
                    let change = Change { group: *group, kind, name: format!("{directory}/{name}") };
                    if !change.is_allowed(context) {
                        // Names sort by their end offset.
                        next = None;
                        break;
                    }
                    self.changes.insert(change);
                }
            }
        }
        match next {
            Some(next) => self.due.insert(key, Some(next)),
            None => self.due.remove(&key),
        };
    }

    fn take_step(&mut self, context: &Context<'_, '_>, group: GroupId, step: Step) {
        let change = match step {
            Step::Wait(left) => return self.search_within(context, left),
            Step::EmptyDirectory(directory) => {
                self.due.entry(Directory::Deleted(group, directory)).or_default();
                return;
            }
            Step::WriteTombstone(name) => Change { group, kind: ChangeKind::WriteTombstone, name },
            Step::RevokeTombstone(name) => Change { group, kind: ChangeKind::RevokeTombstone, name },
            Step::Delete(name) => Change { group, kind: ChangeKind::Purge, name },
        };
        self.changes.insert(change);
    }

    fn search_within(&mut self, context: &Context<'_, '_>, pause: Duration) {
        if let Some(sweep) = &mut self.tier {
            sweep.next_at = sweep.next_at.min(context.now + pause.min(context.host.config.tier_sweep_interval));
        }
    }
}

/// Only a current member knows it: a replica that `kauri recover` removed may have applied deletions that the recovered
/// partition never did.
fn kept_start(context: &Context<'_, '_>, group: GroupId) -> Option<Offset> {
    let replica = context.host.replicas.get(&group)?;
    let is_member =
        context.host.image.partition_of_group(group)?.all_replicas().any(|it| it.id == replica.group.replica());
    replica.partition().filter(|_| is_member).map(|partition| partition.state.kept_start())
}

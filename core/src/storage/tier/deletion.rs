//! Deletes the objects that end at or below their partition's kept start, and those of deleted groups.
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
    ownership::{Ownership, Ticket},
    store::{Backoff, Failure},
};
use crate::{
    ids::{GroupId, Offset, OperationId},
    io::{StoreAction, StoreError, StoreOutput, StorePage, StoreResult, StoreUser},
    log::segment::Row,
    metadata::{MetadataImage, tier::Tier, tier_description::Description},
    storage::StorageEvent,
    time::Monotonic,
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
    /// The directories to list, each with its next page.
    due: BTreeMap<Directory, Option<String>>,
    doomed: BTreeSet<Doomed>,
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
    at: Monotonic,
    /// The time until the next search.
    pause: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Directory {
    Tier(String),
    Partition(GroupId, String),
}

impl Directory {
    fn name(&self) -> &str {
        match self {
            Self::Tier(name) | Self::Partition(_, name) => name,
        }
    }
}

/// An object that is deleted if the checks pass.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Doomed {
    group: GroupId,
    /// `None` for a description, which retention never passes.
    end: Option<Offset>,
    name: String,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Listing(OperationId, Directory),
    /// Waits for a read of the metadata that began after this time.
    Confirming(Monotonic),
    Checking(Ticket),
    Deleting(BTreeMap<OperationId, Doomed>),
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
            Some(last) if context.now.since(last.at) < last.pause => {
                self.tier = Some(TierSweep { image: host.image.clone(), ..last });
                return;
            }
            Some(last) => 4 * last.pause,
            None => PAUSE_MIN,
        };
        let pause = pause.min(host.config.tier_sweep_interval);
        self.tier = Some(TierSweep { image: host.image.clone(), at: context.now, pause });
        self.due.entry(Directory::Tier(tier.id.to_string())).or_default();
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_, '_>, ownership: &mut Ownership) {
        if matches!(self.phase, Phase::Idle) && !self.backoff.is_paused(context.now) {
            match self.due.first_key_value().filter(|_| self.doomed.len() < NAMES_MAX) {
                Some((key, page)) => {
                    let action = StoreAction::List { directory: key.name().to_owned(), page: page.clone() };
                    self.phase = Phase::Listing(context.start(StoreUser::Deletion, action), key.clone());
                }
                None if self.doomed.is_empty() => self.backoff.succeed(),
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
            self.doomed.retain(|it| is_owner && is_deletable(context, it));
            self.phase = Phase::Deleting(BTreeMap::new());
        }
        if let Phase::Deleting(requests) = &mut self.phase {
            // After a failure the checks are repeated, because an outage may outlast the ownership.
            while requests.len() < REQUESTS_MAX
                && !self.backoff.is_paused(context.now)
                && let Some(doomed) = self.doomed.pop_first()
            {
                let action = StoreAction::Delete { name: doomed.name.clone() };
                requests.insert(context.start(StoreUser::Deletion, action), doomed);
            }
            if requests.is_empty() {
                self.phase = Phase::Idle;
            }
        }
    }

    pub(super) fn on_result(&mut self, context: &Context<'_, '_>, id: OperationId, result: StoreResult) {
        let failed = match (std::mem::take(&mut self.phase), result) {
            (Phase::Listing(own, key), result) => {
                assert_eq!(own, id, "one listing is in flight at a time");
                match result {
                    Ok(StoreOutput::Page(page)) => return self.on_page(context, key, page),
                    result => result.err(),
                }
            }
            (Phase::Deleting(mut requests), result) => {
                sometimes!(ObjectDeleted);
                let failed = result.err().filter(|error| *error != StoreError::NotFound);
                self.doomed.extend(requests.remove(&id).filter(|_| failed.is_some()));
                self.phase = Phase::Deleting(requests);
                failed
            }
            (phase, _) => unreachable!("no request is in flight in {phase:?}"),
        };
        if let Some(error) = failed.filter(|error| self.backoff.fail(context.now, error)) {
            warn!(context.host.logger, "old objects cannot be deleted from remote storage"; "reason" => %error);
        }
    }

    fn on_page(&mut self, context: &Context<'_, '_>, key: Directory, page: StorePage) {
        let directory = key.name();
        let mut next = page.next;
        if let Directory::Partition(group, _) = key {
            let known = page.objects.iter().filter_map(|(name, _)| Some((Row::end_in(name)?, name)));
            for doomed in known.map(|(end, name)| Doomed { group, end: Some(end), name: format!("{directory}/{name}") })
            {
                if !is_deletable(context, &doomed) {
                    // Names sort by their end offset.
                    next = None;
                    break;
                }
                self.doomed.insert(doomed);
            }
        } else {
            for (name, _) in &page.objects {
                if let Some(group) = Description::group_in(name).filter(|it| context.host.image.is_deleted(*it)) {
                    self.doomed.insert(Doomed { group, end: None, name: format!("{directory}/{name}") });
                }
            }
            for name in page.directories {
                if let Some(group) = Tier::group_in(&name).filter(|group| context.host.image.is_deleted(*group)) {
                    self.due.entry(Directory::Partition(group, format!("{directory}/{name}"))).or_default();
                }
            }
        }
        match next {
            Some(next) => self.due.insert(key, Some(next)),
            None => self.due.remove(&key),
        };
    }
}

fn is_deletable(context: &Context<'_, '_>, Doomed { group, end, name }: &Doomed) -> bool {
    let host = &context.host;
    // Only a current member may decide: a replica that `kauri recover` removed may have applied deletions that the
    // recovered partition never did.
    let is_member =
        |id| host.image.partition_of_group(*group).is_some_and(|it| it.all_replicas().any(|it| it.id == id));
    let replica = host.replicas.get(group).filter(|replica| is_member(replica.group.replica()));
    let partition = replica.and_then(|replica| replica.partition());
    let is_expired = partition.zip(*end).is_some_and(|(it, end)| end <= it.state.kept_start());
    host.image.is_deleted(*group) || is_expired && context.directory(*group).is_some_and(|own| name.starts_with(&own))
}

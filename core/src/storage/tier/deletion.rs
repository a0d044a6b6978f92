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
    metadata::{MetadataImage, tier::Tier},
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
    /// The kept start and the time of each led partition's last listing.
    partitions: BTreeMap<GroupId, (Offset, Monotonic)>,
    /// On the controller: the image and the time of the last listing of the tier, and the pause until the next.
    tier: Option<(MetadataImage, Monotonic, Duration)>,
    /// The directories to list, each with its next page. That of the tier has no group.
    due: BTreeMap<(Option<GroupId>, String), Option<String>>,
    doomed: BTreeSet<Doomed>,
    phase: Phase,
    backoff: Backoff,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Doomed {
    group: GroupId,
    end: Offset,
    name: String,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Listing(OperationId, (Option<GroupId>, String)),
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
        let (host, now) = (&*context.host, context.now);
        let Some(tier) = host.image.tier().filter(|tier| tier.is_used && context.is_owner) else {
            // Everything is listed again after an adoption.
            return (self.partitions, self.tier, self.due) = Default::default();
        };
        let interval = host.config.tier_sweep_interval;
        for group in led {
            let kept_start = host.replicas.partition_state(group).map(|state| state.kept_start()).unwrap_or_default();
            let (last, at) = self.partitions.entry(group).or_insert((Offset(0), now));
            if (kept_start > *last || *last > Offset(0) && now.since(*at) >= interval)
                && let Some(directory) = context.directory(group)
            {
                (*last, *at) = (kept_start, now);
                self.due.entry((Some(group), directory)).or_default();
            }
        }
        let pause = match self.tier.take().filter(|(image, ..)| !host.image.has_deletions_since(image)) {
            _ if !host.replicas.leads_metadata() => return,
            Some((_, at, pause)) if now.since(at) < pause => return self.tier = Some((host.image.clone(), at, pause)),
            Some((.., pause)) => 4 * pause,
            None => PAUSE_MIN,
        };
        self.tier = Some((host.image.clone(), now, pause.min(interval)));
        self.due.entry((None, tier.id.to_string())).or_default();
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_, '_>, ownership: &mut Ownership) {
        if matches!(self.phase, Phase::Idle) && !self.backoff.is_paused(context.now) {
            match self.due.first_key_value().filter(|_| self.doomed.len() < NAMES_MAX) {
                Some((key, page)) => {
                    let action = StoreAction::List { directory: key.1.clone(), page: page.clone() };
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

    fn on_page(&mut self, context: &Context<'_, '_>, key: (Option<GroupId>, String), page: StorePage) {
        let (directory, mut next) = (&key.1, page.next);
        if let Some(group) = key.0 {
            let known = page.objects.iter().filter_map(|(name, _)| Some((Row::end_in(name)?, name)));
            for doomed in known.map(|(end, name)| Doomed { group, end, name: format!("{directory}/{name}") }) {
                if !is_deletable(context, &doomed) {
                    // Names sort by their end offset.
                    next = None;
                    break;
                }
                self.doomed.insert(doomed);
            }
        } else {
            for name in page.directories {
                if let Some(group) = Tier::group_in(&name).filter(|group| context.host.image.is_deleted(*group)) {
                    self.due.entry((Some(group), format!("{directory}/{name}"))).or_default();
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
    let is_expired = replica.and_then(|replica| replica.partition()).is_some_and(|it| *end <= it.state.kept_start());
    host.image.is_deleted(*group) || is_expired && context.directory(*group).is_some_and(|own| name.starts_with(&own))
}

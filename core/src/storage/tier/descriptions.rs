//! Keeps a [`Description`] of each partition that this node leads in the store, for `kauri restore --tier`.
//!
//! It is the only object that is overwritten. A late PUT may bring an older one back, so each is written again from
//! time to time. Invariant: a round of PUTs follows a listing of the claims, so a replaced cluster begins none.

use std::{collections::BTreeMap, time::Duration};

use slog::warn;

use super::{
    Context,
    ownership::{Ownership, Ticket},
    store::{Backoff, Failure},
};
use crate::{
    ids::{FeatureLevel, GroupId, LeaderEpoch, OperationId},
    io::{StoreAction, StoreResult, StoreUser},
    metadata::{
        TopicConfigs,
        tier_description::{Bounds, Description},
    },
    time::Monotonic,
};

/// Between two rounds, so that a busy partition is not described after each of its objects.
const PAUSE: Duration = Duration::from_secs(2);
const REQUESTS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Descriptions {
    /// A partition loses its entry if its PUT fails.
    sent: BTreeMap<GroupId, Sent>,
    /// The partitions that this round has yet to describe.
    due: Vec<GroupId>,
    requests: BTreeMap<OperationId, GroupId>,
    phase: Phase,
    next_round: Monotonic,
    backoff: Backoff,
}

/// What can change in a description.
#[derive(Debug)]
struct Sent {
    configs: TopicConfigs,
    partitions: usize,
    bounds: Bounds,
    at: Monotonic,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Checking(Ticket),
    Writing,
}

impl Descriptions {
    pub(super) fn forget(&mut self, group: GroupId) {
        self.sent.remove(&group);
        self.due.retain(|due| *due != group);
    }

    pub(super) fn failure(&self) -> Option<&Failure> {
        self.backoff.failure()
    }

    /// Begins a round if a description is outdated. `led`: the partitions that this node leads.
    pub(super) fn schedule(
        &mut self,
        context: &Context<'_, '_>,
        ownership: &mut Ownership,
        led: impl Iterator<Item = GroupId>,
    ) {
        // A controller of level 1 would not delete the descriptions of a deleted topic.
        if !context.is_owner || context.host.image.level() < FeatureLevel::SECOND {
            // Another owner may overwrite them, so all are written again after an adoption.
            self.sent.clear();
            self.backoff.succeed();
            return;
        }
        if !matches!(self.phase, Phase::Idle) || context.now < self.next_round || self.backoff.is_paused(context.now) {
            return;
        }
        self.due = led.filter(|group| self.is_outdated(context, *group)).collect();
        if self.due.is_empty() {
            self.backoff.succeed();
        } else {
            self.next_round = context.now + PAUSE;
            self.phase = Phase::Checking(ownership.check());
        }
    }

    fn is_outdated(&self, context: &Context<'_, '_>, group: GroupId) -> bool {
        let Some((topic, _)) = context.host.image.topic_of_group(group) else { return false };
        let Some(bounds) = bounds_of(context, group) else { return false };
        self.sent.get(&group).is_none_or(|sent| {
            // Imports matter only once they are uploaded, and that changes another bound.
            sent.bounds != Bounds { imported_end: sent.bounds.imported_end, ..bounds }
                || sent.partitions != topic.partitions.len()
                || sent.configs != topic.configs
                || context.now.since(sent.at) >= context.host.config.tier_sweep_interval
        })
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_, '_>, ownership: &Ownership) {
        if let Phase::Checking(ticket) = self.phase
            && let Some(is_owner) = ownership.verdict(context.host, ticket)
        {
            self.phase = if is_owner { Phase::Writing } else { Phase::Idle };
        }
        if matches!(self.phase, Phase::Writing) {
            while self.requests.len() < REQUESTS_MAX
                && let Some(group) = self.due.pop()
            {
                self.put(context, group);
            }
            if self.requests.is_empty() {
                self.phase = Phase::Idle;
            }
        }
    }

    fn put(&mut self, context: &mut Context<'_, '_>, group: GroupId) {
        let image = context.host.image;
        let Some((topic, _)) = image.topic_of_group(group) else { return };
        let Some(bounds) = bounds_of(context, group) else { return };
        let Some(directory) = context.directory(group) else { return };
        let object = Description::new(topic, image.version(), bounds).to_object();
        let action = StoreAction::Put { name: directory + Description::SUFFIX, slices: vec![object.into()] };
        self.requests.insert(context.start(StoreUser::Description, action), group);
        let sent = Sent { configs: topic.configs.clone(), partitions: topic.partitions.len(), bounds, at: context.now };
        self.sent.insert(group, sent);
    }

    pub(super) fn on_result(&mut self, context: &Context<'_, '_>, id: OperationId, result: StoreResult) {
        let group = self.requests.remove(&id).expect("a request stays until it ends");
        match result {
            // A failure in this round must last, even if other requests succeed.
            Ok(_) if self.backoff.is_paused(context.now) || !self.requests.is_empty() || !self.due.is_empty() => {}
            Ok(_) => self.backoff.succeed(),
            Err(error) => {
                self.sent.remove(&group);
                // The claims are listed again, because an outage may outlast the ownership.
                self.due.clear();
                if self.backoff.fail(context.now, &error) {
                    warn!(context.host.logger, "a partition cannot be described in remote storage";
                        "group" => group.0, "reason" => %error);
                }
            }
        }
    }
}

fn bounds_of(context: &Context<'_, '_>, group: GroupId) -> Option<Bounds> {
    let replica = context.host.replicas.get(&group)?;
    let state = &replica.partition()?.state;
    Some(Bounds {
        log_start: state.log_start(),
        uploaded_end: state.uploaded_end(),
        imported_end: state.imported().until,
        leader_epoch: LeaderEpoch::from_term(replica.group.term()),
    })
}

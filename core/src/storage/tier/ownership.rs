//! Checks that this node reaches the cluster's objects, and that the cluster may still write them.
//!
//! A *claim* is an empty, numbered object that works as a fencing token: the cluster with the highest one owns the tier.
//! This module lists the claims, and writes one for a new tier and for `kauri storage adopt`.
//!
//! Invariant: [`Ownership::verdict`] comes from a listing that began after its [`Ticket`] was taken.

use std::time::Duration;

use kauri_protocol::ErrorCode;
use slog::{info, warn};

use super::{
    Context,
    store::{Backoff, Failure},
};
use crate::{
    ids::{OperationId, TierId, Uuid, Waiter},
    io::{StoreAction, StoreError, StoreOutput, StoreResult, StoreUser},
    metadata::{
        MetadataCommand,
        tier::{Claim, ClaimTier, ReportTierAccess, Tier},
    },
    storage::{Host, StorageEvent},
    time::Monotonic,
    waits::ControllerError,
};

/// A command is sent again if the image does not show it after this long.
const REPEAT_AFTER: Duration = Duration::from_secs(3);

/// A node that does not own the tier lists the claims this often, because a mount may come back.
const RECHECK_AFTER: Duration = Duration::from_secs(10);

/// Names the first listing of the claims that begins after it was taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket(u64);

#[derive(Clone, Copy, Debug)]
struct Listing {
    ticket: Ticket,
    /// As the image had it when the listing began.
    tier: Tier,
    highest: Option<Claim>,
}

#[derive(Debug, Default)]
pub(super) struct Ownership {
    /// The last complete listing.
    listed: Option<Listing>,
    listed_at: Monotonic,
    listing: Option<(OperationId, Listing)>,
    begun: Ticket,
    wanted: Ticket,
    is_denied: bool,
    backoff: Backoff,
    /// The claim that is being written, and the request that adopts by it.
    claiming: Option<(OperationId, ClaimTier, Option<Waiter>)>,
    /// The first claim of a new tier, until the image has it.
    founding: Option<ClaimTier>,
    adoption: Option<(Waiter, Ticket)>,
    sent: Option<(MetadataCommand, Monotonic)>,
}

impl Ownership {
    /// Whether the metadata and the last listing let this node upload and delete.
    pub(super) fn is_owner(&self, host: &Host<'_>) -> bool {
        let tier = host.image.tier().filter(|tier| tier.is_writable(host.process.cluster_id()));
        tier.is_some_and(|tier| self.highest(tier) == Some(Some(tier.claim)))
    }

    /// The highest claim that the last listing of this tier had.
    pub(super) fn highest(&self, tier: &Tier) -> Option<Option<Claim>> {
        self.listed.filter(|listed| listed.tier.id == tier.id).map(|listed| listed.highest)
    }

    pub(super) fn failure(&self) -> Option<&Failure> {
        self.backoff.failure()
    }

    /// Asks for a new listing.
    pub(super) fn check(&mut self) -> Ticket {
        self.wanted = Ticket(self.begun.0 + 1);
        self.wanted
    }

    /// [`Self::is_owner`], once the listing of the ticket or a later one is complete.
    pub(super) fn verdict(&self, host: &Host<'_>, ticket: Ticket) -> Option<bool> {
        self.listed.filter(|listed| listed.ticket >= ticket).map(|_| self.is_owner(host))
    }

    /// Takes the tier by a new claim. A [`StorageEvent::Call`] or a [`StorageEvent::Refused`] follows.
    pub(super) fn adopt(&mut self, waiter: Waiter) -> Result<(), ControllerError> {
        if self.adoption.is_some() || self.claiming.is_some() {
            return Err(ControllerError::new(ErrorCode::RequestTimedOut, "another adoption is under way"));
        }
        self.adoption = Some((waiter, self.check()));
        self.backoff.succeed();
        Ok(())
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_, '_>) {
        let (host, now) = (&*context.host, context.now);
        let (node, tier) = (host.config.node, host.image.tier().copied());
        let registration = host.image.node(node).and_then(|own| own.registration.as_ref());
        let is_registered = registration.is_some_and(|it| it.boot == host.process.identity().boot);
        // Until a topic is tiered, an operator may still correct the location, and a copy needs no adoption.
        let is_useless = |tier: Tier| !tier.is_writable(host.process.cluster_id()) || self.highest(&tier) == Some(None);
        let must_found = is_registered
            && host.replicas.leads_metadata()
            && tier.is_none_or(|tier| !tier.is_used && is_useless(tier));
        let is_owner = self.is_owner(host);
        self.founding.take_if(|claim| !must_found || tier.is_some_and(|tier| tier.id == claim.id));
        if let Some(claim) = self.founding {
            return self.send(context, MetadataCommand::ClaimTier(claim));
        }
        if let Some(tier) = tier.filter(|_| self.listing.is_none() && !must_found) {
            let is_new = self.listed.is_none_or(|listed| (listed.tier.id, listed.tier.claim) != (tier.id, tier.claim));
            let is_wanted = self.listed.is_some_and(|listed| listed.ticket < self.wanted)
                || (!is_owner || self.is_denied) && now.since(self.listed_at) >= RECHECK_AFTER;
            if (is_new || is_wanted) && !self.backoff.is_paused(now) {
                self.begun.0 += 1;
                self.list(context, Listing { ticket: self.begun, tier, highest: None }, None);
            }
        }
        if let Some(owner) = context.host.process.cluster_id().filter(|_| must_found && self.claiming.is_none())
            && !self.backoff.is_paused(now)
        {
            let claim = Claim { number: 1, random: context.random.next_u64() };
            let id = TierId(Uuid(context.random.bytes16()));
            self.put(context, ClaimTier { id, owner, claim }, None);
        }
        let reported = context.host.image.tier_access(node);
        let has_access = match tier.and_then(|tier| self.highest(&tier)) {
            _ if self.is_denied => Some(false),
            Some(highest) => Some(highest.is_some()),
            // An outage does not take back what an earlier start has found.
            None => self.backoff.failure().map(|_| reported.unwrap_or(false)),
        };
        if let Some(has_access) = has_access.filter(|it| is_registered && reported != Some(*it)) {
            let report = ReportTierAccess { node, tier: tier.map(|tier| tier.id), has_access };
            self.send(context, MetadataCommand::ReportTierAccess(report));
        }
    }

    pub(super) fn on_result(&mut self, context: &mut Context<'_, '_>, id: OperationId, result: StoreResult) {
        let listing = self.listing.take_if(|(own, _)| *own == id).map(|(_, listing)| listing);
        let claiming = self.claiming.take_if(|(own, ..)| *own == id);
        self.is_denied = matches!(result, Err(StoreError::Denied(_) | StoreError::NotFound));
        match (result, listing, claiming) {
            (Ok(StoreOutput::Page(page)), Some(mut listing), _) => {
                let claims = page.objects.iter().filter_map(|(name, _)| Claim::parse(name));
                listing.highest = listing.highest.max(claims.max());
                match page.next {
                    Some(next) => self.list(context, listing, Some(next)),
                    None => self.on_listed(context, listing),
                }
            }
            (Ok(StoreOutput::Done), _, Some((_, claim, None))) => {
                self.backoff.succeed();
                self.founding = Some(claim);
            }
            (Ok(StoreOutput::Done), _, Some((_, claim, waiter))) => {
                warn!(context.host.logger, "the cluster adopts its tier"; "claim" => claim.claim.name());
                context.queues.events.push(StorageEvent::Call(context.now, MetadataCommand::ClaimTier(claim), waiter));
            }
            (Err(error), _, claiming) => {
                if self.backoff.fail(context.now, &error) {
                    warn!(context.host.logger, "remote storage cannot be used"; "reason" => %error);
                }
                let adopting = claiming.and_then(|(.., waiter)| waiter).or(self.adoption.take().map(|it| it.0));
                adopting.into_iter().for_each(|waiter| refuse(context, waiter, &error.to_string()));
            }
            (Ok(output), ..) => unreachable!("{output:?} does not fit a request for claims"),
        }
    }

    fn on_listed(&mut self, context: &mut Context<'_, '_>, listing: Listing) {
        let was_owner = self.is_owner(context.host);
        (self.listed, self.listed_at) = (Some(listing), context.now);
        self.backoff.succeed();
        if !was_owner && self.is_owner(context.host) {
            info!(context.host.logger, "remote storage is ready"; "tier" => %listing.tier.id);
        }
        let Some((waiter, _)) = self.adoption.take_if(|(_, ticket)| *ticket <= listing.ticket) else { return };
        match listing.highest.and_then(|highest| highest.number.checked_add(1)) {
            Some(number) => {
                let (Tier { id, owner, .. }, random) = (listing.tier, context.random.next_u64());
                self.put(context, ClaimTier { id, owner, claim: Claim { number, random } }, Some(waiter));
            }
            None => refuse(context, waiter, "this node's remote_storage does not hold the cluster's tier"),
        }
    }

    fn list(&mut self, context: &mut Context<'_, '_>, listing: Listing, page: Option<String>) {
        let directory = format!("{}/{}", listing.tier.id, Tier::CLAIMS);
        self.listing = Some((context.start(StoreUser::Ownership, StoreAction::List { directory, page }), listing));
    }

    fn put(&mut self, context: &mut Context<'_, '_>, claim: ClaimTier, waiter: Option<Waiter>) {
        let name = format!("{}/{}/{}", claim.id, Tier::CLAIMS, claim.claim.name());
        let id = context.start(StoreUser::Ownership, StoreAction::Put { name, slices: Vec::new() });
        self.claiming = Some((id, claim, waiter));
    }

    fn send(&mut self, context: &mut Context<'_, '_>, command: MetadataCommand) {
        let now = context.now;
        if self.sent.as_ref().is_none_or(|(sent, at)| *sent != command || now.since(*at) >= REPEAT_AFTER) {
            context.queues.events.push(StorageEvent::Call(now, command.clone(), None));
            self.sent = Some((command, now));
        }
    }
}

fn refuse(context: &mut Context<'_, '_>, waiter: Waiter, reason: &str) {
    let error = ControllerError::new(ErrorCode::PolicyViolation, format!("the tier was not adopted: {reason}"));
    context.queues.events.push(StorageEvent::Refused(waiter, error));
}

//! Checks that this node reaches the cluster's objects, and that the cluster may still write them.
//!
//! A *claim* is an empty, numbered object that works as a fencing token: the cluster with the highest one owns the tier.
//! This module lists the claims, and writes one for a new tier and for `kauri storage adopt`, which also replaces a
//! claim that was deleted.
//!
//! Invariant: [`Ownership::verdict`] comes from a listing that began after its [`Ticket`] was taken.

use std::time::Duration;

use kauri_protocol::ErrorCode;
use slog::{info, warn};

use super::{
    Context,
    cache::Part,
    newest_remote,
    store::{Backoff, Failure},
};
use crate::{
    ids::{FeatureLevel, OperationId, TierId, Uuid, Waiter},
    io::{StoreAction, StoreError, StoreOutput, StorePage, StoreResult, StoreUser},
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

/// A node reports that it has no access once its listings have failed for this long.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);

/// The objects that an adoption tries before it takes a store without the claim for the wrong one.
const WITNESSES_MAX: usize = 8;

/// Names the first listing of the claims that begins after it was taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket(u64);

/// What this node knows about a tier's claims in its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claims {
    NotListed,
    Absent,
    Highest(Claim),
}

#[derive(Clone, Copy, Debug)]
struct Listing {
    ticket: Ticket,
    /// As the image had it when the listing began.
    tier: Tier,
    highest: Option<Claim>,
}

/// A listing that waits for its next page.
#[derive(Debug)]
struct OpenListing {
    request: OperationId,
    so_far: Listing,
}

/// The steps by which the controller begins a new tier.
#[derive(Clone, Copy, Debug, Default)]
enum Founding {
    #[default]
    Idle,
    Writing {
        request: OperationId,
        claim: ClaimTier,
    },
    /// The store has the first claim, and the image does not yet.
    Recording(ClaimTier),
}

/// The steps of `kauri storage adopt`.
#[derive(Debug, Default)]
enum Adoption {
    #[default]
    Idle,
    /// The new claim must exceed all that the store has now.
    Listing {
        waiter: Waiter,
        ticket: Ticket,
    },
    /// The cluster's claim is gone, so an object must show that this is its store. The last of `witnesses` is being read.
    Proving {
        waiter: Waiter,
        request: OperationId,
        tier: Tier,
        witnesses: Vec<Part>,
    },
    Writing {
        waiter: Waiter,
        request: OperationId,
        claim: ClaimTier,
    },
}

#[derive(Debug)]
struct Sent {
    command: MetadataCommand,
    at: Monotonic,
}

#[derive(Debug, Default)]
pub(super) struct Ownership {
    /// The last complete listing.
    listed: Option<Listing>,
    listed_at: Monotonic,
    listing: Option<OpenListing>,
    /// The ticket of the listing that began last.
    begun: Ticket,
    /// The highest ticket that somebody waits for.
    wanted: Ticket,
    /// The store has refused the last request. Unlike a timeout, that says something about this node's access.
    is_denied: bool,
    backoff: Backoff,
    founding: Founding,
    adoption: Adoption,
    /// The last command to the controller.
    sent: Option<Sent>,
}

impl Ownership {
    /// Whether the metadata and the last listing let this node upload and delete.
    pub(super) fn is_owner(&self, host: &Host<'_>) -> bool {
        let tier = host.image.tier().filter(|tier| tier.is_writable(host.process.cluster_id()));
        tier.is_some_and(|tier| self.claims(tier) == Claims::Highest(tier.claim))
    }

    /// What the last listing of this tier has found.
    pub(super) fn claims(&self, tier: &Tier) -> Claims {
        match self.listed.filter(|listed| listed.tier.id == tier.id) {
            Some(listed) => listed.highest.map_or(Claims::Absent, Claims::Highest),
            None => Claims::NotListed,
        }
    }

    /// Whether the last request has found the tier.
    pub(super) fn finds(&self, tier: &Tier) -> bool {
        self.failure().is_none() && matches!(self.claims(tier), Claims::Highest(_))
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
        if !matches!(self.adoption, Adoption::Idle) || self.is_writing() {
            return Err(ControllerError::new(ErrorCode::RequestTimedOut, "another adoption is under way"));
        }
        self.adoption = Adoption::Listing { waiter, ticket: self.check() };
        self.backoff.succeed();
        Ok(())
    }

    /// Repeats the listing while its result is in doubt.
    pub(super) fn tick(&mut self, host: &Host<'_>, now: Monotonic) {
        if self.listing.is_some() || now.since(self.listed_at) < RECHECK_AFTER {
            return;
        }
        // If another node has lost the store, an old report of this one must not draw leaderships here.
        let is_any_cut_off =
            host.image.nodes().any(|node| node.is_live() && host.image.tier_access(node.id) == Some(false));
        if !self.is_owner(host) || self.failure().is_some() || is_any_cut_off {
            self.check();
        }
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_, '_>) {
        let must_found = self.must_found(context.host);
        if let Founding::Recording(claim) = self.founding {
            let is_recorded = context.host.image.tier().is_some_and(|tier| tier.id == claim.id);
            if must_found && !is_recorded {
                return self.send(context, MetadataCommand::ClaimTier(claim));
            }
            self.founding = Founding::Idle;
        }
        if must_found {
            self.found(context);
        } else {
            self.list_if_due(context);
        }
        self.report_access(context);
    }

    /// Whether this node is the controller, and the cluster needs a new tier. Until a topic is tiered, an operator may
    /// still correct the location, and a copy of the cluster needs no adoption.
    fn must_found(&self, host: &Host<'_>) -> bool {
        let is_useless =
            |tier: &Tier| !tier.is_writable(host.process.cluster_id()) || self.claims(tier) == Claims::Absent;
        let needs_tier = host.image.tier().is_none_or(|tier| !tier.is_used && is_useless(tier));
        needs_tier && is_registered(host) && host.replicas.leads_metadata()
    }

    /// Writes the first claim of a new tier. The metadata names the tier only afterwards, so that all nodes can find it.
    fn found(&mut self, context: &mut Context<'_, '_>) {
        let Some(owner) = context.host.process.cluster_id() else { return };
        if self.is_writing() || self.backoff.is_paused(context.now) {
            return;
        }
        let first = Claim { number: 1, random: context.random.next_u64() };
        let claim = ClaimTier { id: TierId(Uuid(context.random.bytes16())), owner, claim: first };
        self.founding = Founding::Writing { request: put(context, claim), claim };
    }

    fn is_writing(&self) -> bool {
        matches!(self.founding, Founding::Writing { .. }) || matches!(self.adoption, Adoption::Writing { .. })
    }

    /// Lists the claims only for a reason, because stores charge for each request.
    fn list_if_due(&mut self, context: &mut Context<'_, '_>) {
        let Some(&tier) = context.host.image.tier() else { return };
        if self.listing.is_some() || self.backoff.is_paused(context.now) {
            return;
        }
        let is_new = self.listed.is_none_or(|listed| listed.tier.id != tier.id || listed.tier.claim != tier.claim);
        let is_wanted = self.listed.is_some_and(|listed| listed.ticket < self.wanted);
        if is_new || is_wanted {
            self.begun.0 += 1;
            self.list(context, Listing { ticket: self.begun, tier, highest: None }, None);
        }
    }

    /// Tells the controller whether this node finds the tier. No topic becomes tiered until all nodes do, and a node
    /// that does not gives its tiered partitions away.
    fn report_access(&mut self, context: &mut Context<'_, '_>) {
        let node = context.host.config.node;
        let tier = context.host.image.tier();
        let reported = context.host.image.tier_access(node);
        // At level 1 such a report would refuse new tiered topics during every outage.
        let is_unreachable = context.host.image.level() >= FeatureLevel::SECOND
            && self.failure().is_some_and(|failure| failure.observed() >= UNREACHABLE_AFTER);
        let has_access = match tier.map_or(Claims::NotListed, |tier| self.claims(tier)) {
            _ if self.is_denied || is_unreachable => false,
            Claims::Highest(_) => true,
            Claims::Absent => false,
            // A short outage does not take back what an earlier start has found.
            Claims::NotListed if self.backoff.failure().is_some() => reported.unwrap_or(false),
            Claims::NotListed => return,
        };
        if is_registered(context.host) && reported != Some(has_access) {
            let report = ReportTierAccess { node, tier: tier.map(|tier| tier.id), has_access };
            self.send(context, MetadataCommand::ReportTierAccess(report));
        }
    }

    pub(super) fn on_result(&mut self, context: &mut Context<'_, '_>, id: OperationId, result: StoreResult) {
        if let Adoption::Proving { waiter, request, tier, ref mut witnesses } = self.adoption
            && request == id
        {
            let witness = witnesses.pop().expect("a witness is being read");
            let others = std::mem::take(witnesses);
            return match result {
                Ok(StoreOutput::Bytes(bytes)) if witness.content(&bytes).is_some() => {
                    self.claim_above(context, waiter, tier, tier.claim);
                }
                Ok(_) | Err(StoreError::NotFound) => self.prove(context, waiter, tier, others),
                Err(error) => self.refuse(context, waiter, &error.to_string()),
            };
        }
        let listing = self.listing.take_if(|listing| listing.request == id);
        self.is_denied = matches!(result, Err(StoreError::Denied(_) | StoreError::NotFound));
        match (result, listing) {
            (Ok(StoreOutput::Page(page)), Some(listing)) => self.on_page(context, listing.so_far, page),
            (Ok(StoreOutput::Done), None) => self.on_written(context, id),
            (Err(error), _) => self.on_error(context, id, &error),
            (Ok(output), _) => unreachable!("{output:?} does not fit a request for claims"),
        }
    }

    fn on_written(&mut self, context: &mut Context<'_, '_>, id: OperationId) {
        if let Founding::Writing { request, claim } = self.founding
            && request == id
        {
            self.backoff.succeed();
            self.founding = Founding::Recording(claim);
        }
        if let Adoption::Writing { waiter, request, claim } = self.adoption
            && request == id
        {
            warn!(context.host.logger, "the cluster adopts its tier"; "claim" => claim.claim.name());
            let command = MetadataCommand::ClaimTier(claim);
            context.queues.events.push(StorageEvent::Call(context.now, command, Some(waiter)));
            self.adoption = Adoption::Idle;
        }
    }

    /// Listings and a founding are repeated after the pause. An adoption is not, because an operator waits for it.
    fn on_error(&mut self, context: &mut Context<'_, '_>, id: OperationId, error: &StoreError) {
        if self.backoff.fail(context.now, error) {
            warn!(context.host.logger, "remote storage cannot be used"; "reason" => %error);
        }
        if matches!(self.founding, Founding::Writing { request, .. } if request == id) {
            self.founding = Founding::Idle;
        }
        match self.adoption {
            Adoption::Listing { waiter, .. } => self.refuse(context, waiter, &error.to_string()),
            Adoption::Writing { waiter, request, .. } if request == id => {
                self.refuse(context, waiter, &error.to_string());
            }
            Adoption::Proving { .. } | Adoption::Writing { .. } | Adoption::Idle => {}
        }
    }

    fn on_page(&mut self, context: &mut Context<'_, '_>, mut listing: Listing, page: StorePage) {
        let claims = page.objects.iter().filter_map(|(name, _)| Claim::parse(name));
        listing.highest = listing.highest.max(claims.max());
        match page.next {
            Some(next) => self.list(context, listing, Some(next)),
            None => self.on_listed(context, listing),
        }
    }

    fn on_listed(&mut self, context: &mut Context<'_, '_>, listing: Listing) {
        let was_owner = self.is_owner(context.host);
        self.listed = Some(listing);
        self.listed_at = context.now;
        self.backoff.succeed();
        if !was_owner && self.is_owner(context.host) {
            info!(context.host.logger, "remote storage is ready"; "tier" => %listing.tier.id);
        }
        if let Adoption::Listing { waiter, ticket } = self.adoption
            && ticket <= listing.ticket
        {
            match listing.highest.filter(|highest| *highest >= listing.tier.claim) {
                Some(highest) => self.claim_above(context, waiter, listing.tier, highest),
                None => self.replace_claim(context, waiter, listing),
            }
        }
    }

    /// A claim in an empty mount point would let the replicas drop records into it, so the store must be the right one.
    fn replace_claim(&mut self, context: &mut Context<'_, '_>, waiter: Waiter, listing: Listing) {
        let own = context.host.config.node;
        let other = context.host.image.nodes_with_tier().find(|node| *node != own);
        if let Some(other) = other.filter(|_| listing.highest.is_none()) {
            let reason = format!(
                "node {own} finds no claim in its remote_storage, but node {other} did: give both the same location, \
                 or try again in a minute if the claim was just deleted"
            );
            return self.refuse(context, waiter, &reason);
        }
        let witnesses = witnesses(context);
        if witnesses.is_empty() {
            self.claim_above(context, waiter, listing.tier, listing.tier.claim);
        } else {
            self.prove(context, waiter, listing.tier, witnesses);
        }
    }

    fn prove(&mut self, context: &mut Context<'_, '_>, waiter: Waiter, tier: Tier, witnesses: Vec<Part>) {
        let Some(witness) = witnesses.last() else {
            let reason = format!(
                "the remote_storage of node {} has neither the cluster's claim nor its objects: correct the location \
                 or the mount, or put the objects back",
                context.host.config.node
            );
            return self.refuse(context, waiter, &reason);
        };
        let request = context.start(StoreUser::Ownership, witness.request());
        self.adoption = Adoption::Proving { waiter, request, tier, witnesses };
    }

    fn claim_above(&mut self, context: &mut Context<'_, '_>, waiter: Waiter, tier: Tier, highest: Claim) {
        let Some(number) = highest.number.checked_add(1) else {
            return self.refuse(context, waiter, "the store has a claim with the highest possible number");
        };
        let higher = Claim { number, random: context.random.next_u64() };
        let claim = ClaimTier { id: tier.id, owner: tier.owner, claim: higher };
        self.adoption = Adoption::Writing { waiter, request: put(context, claim), claim };
    }

    fn refuse(&mut self, context: &mut Context<'_, '_>, waiter: Waiter, reason: &str) {
        let error = ControllerError::new(ErrorCode::PolicyViolation, format!("the tier was not adopted: {reason}"));
        context.queues.events.push(StorageEvent::Refused(waiter, error));
        self.adoption = Adoption::Idle;
    }

    fn list(&mut self, context: &mut Context<'_, '_>, so_far: Listing, page: Option<String>) {
        let directory = format!("{}/{}", so_far.tier.id, Tier::CLAIMS);
        let request = context.start(StoreUser::Ownership, StoreAction::List { directory, page });
        self.listing = Some(OpenListing { request, so_far });
    }

    fn send(&mut self, context: &mut Context<'_, '_>, command: MetadataCommand) {
        let now = context.now;
        if self.sent.as_ref().is_none_or(|sent| sent.command != command || now.since(sent.at) >= REPEAT_AFTER) {
            context.queues.events.push(StorageEvent::Call(now, command.clone(), None));
            self.sent = Some(Sent { command, at: now });
        }
    }
}

/// Objects that the cluster's store must hold, the newest last, because a lifecycle rule spares those. Only objects below
/// a local start count: a later one may have been uploaded into an empty mount point.
fn witnesses(context: &Context<'_, '_>) -> Vec<Part> {
    let newest = context.host.replicas.keys().filter_map(|group| newest_remote(context.host, *group));
    let mut witnesses = Vec::from_iter(newest);
    witnesses.sort_by_key(|witness| witness.row.max_timestamp);
    witnesses.split_off(witnesses.len().saturating_sub(WITNESSES_MAX))
}

/// Whether the image has this start of the node. An older image may be that of a restored disk.
fn is_registered(host: &Host<'_>) -> bool {
    let registration = host.image.node(host.config.node).and_then(|own| own.registration.as_ref());
    registration.is_some_and(|it| it.boot == host.process.identity().boot)
}

fn put(context: &mut Context<'_, '_>, claim: ClaimTier) -> OperationId {
    let name = format!("{}/{}/{}", claim.id, Tier::CLAIMS, claim.claim.name());
    context.start(StoreUser::Ownership, StoreAction::Put { name, slices: Vec::new() })
}

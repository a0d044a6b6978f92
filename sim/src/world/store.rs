//! The object store of tiered storage, with its faults.
//!
//! Invariant: a request takes effect at one instant between its start and its result. A write that ends with an unknown
//! outcome takes effect at any time until its fault ends, or never, also if its process has died.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_core::{
    ids::FeatureLevel,
    io::{Input, StoreAction, StoreError, StoreOperation, StoreOutput, StorePage, StoreResult},
    log::segment::Row,
    metadata::tier::Tier,
};

use super::{Event, World, core::Core};
use crate::{
    check::inside::{no_false_alarm::Cause, tier_keeps_records::TierKeepsRecords},
    failure::Failure,
    fault::effect::FaultEffect,
    plan::{Fault, StoreFault},
    rng::Rng,
    time::{Instant, Span},
};

/// Small, so that most listings have several pages.
const PAGE_NAMES: usize = 3;
const DELAY_MAX: Span = Span::seconds(60);

/// The content of a store, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Objects(pub BTreeMap<String, Bytes>);

#[derive(Debug)]
pub(crate) struct Store {
    objects: Objects,
    /// For [`StoreFault::Stale`], by the node and the end of the fault.
    stale_copies: BTreeMap<(usize, Instant), Objects>,
    requests: BTreeMap<u64, Request>,
    started: u64,
    rng: Rng,
    pub(crate) check: TierKeepsRecords,
}

#[derive(Debug)]
struct Request {
    operation: StoreOperation,
    /// The node and its start. `None` if the request has failed already.
    sender: Option<(usize, u32)>,
    /// With its end.
    fault: Option<(StoreFault, Instant)>,
}

impl Store {
    pub(super) fn new(seed: u64) -> Self {
        let (objects, requests, check) = Default::default();
        Self { objects, stale_copies: BTreeMap::new(), requests, started: 0, rng: Rng::new(seed, "store", 0, 0), check }
    }

    pub(crate) fn objects(&self) -> &BTreeMap<String, Bytes> {
        &self.objects.0
    }

    /// Cuts a read short, or flips one of its bits.
    fn spoil(&mut self, bytes: &Bytes) -> Bytes {
        let (mut spoilt, position) = (bytes.to_vec(), self.rng.index(bytes.len()));
        if self.rng.coin() {
            spoilt.truncate(position);
        } else {
            spoilt[position] ^= 1 << self.rng.below(8);
        }
        spoilt.into()
    }
}

impl Objects {
    /// Carries out a request without any fault.
    pub fn perform(&mut self, action: &StoreAction) -> StoreResult {
        match action {
            StoreAction::Put { name, slices } => drop(self.0.insert(name.clone(), slices.concat().into())),
            StoreAction::Delete { name } => drop(self.0.remove(name)),
            StoreAction::Get { name, range } => {
                let object = self.0.get(name).ok_or(StoreError::NotFound)?;
                let [start, end] = [range.start, range.end].map(|position| object.len().min(position as usize));
                return Ok(StoreOutput::Bytes(object.slice(start..end)));
            }
            StoreAction::List { directory, page } => {
                return Ok(StoreOutput::Page(self.list(directory, page.as_deref())));
            }
        }
        Ok(StoreOutput::Done)
    }

    fn list(&self, directory: &str, after: Option<&str>) -> StorePage {
        let (prefix, mut page) = (format!("{directory}/"), StorePage::default());
        let inside = self.0.range(format!("{prefix}{}", after.unwrap_or_default())..);
        let mut listed = BTreeSet::new();
        for (rest, object) in inside.map_while(|(name, object)| Some((name.strip_prefix(&prefix)?, object))) {
            let name = rest.split('/').next().unwrap_or_default();
            if Some(name) == after || listed.contains(name) {
                continue;
            } else if listed.len() == PAGE_NAMES {
                page.next = listed.last().map(|last: &&str| (*last).to_owned());
                break;
            } else if name == rest {
                page.objects.push((name.to_owned(), object.len() as u64));
            } else {
                page.directories.push(name.to_owned());
            }
            listed.insert(name);
        }
        page
    }
}

fn path_of(action: &StoreAction) -> &str {
    match action {
        StoreAction::Put { name, .. } | StoreAction::Get { name, .. } | StoreAction::Delete { name } => name,
        StoreAction::List { directory, .. } => directory,
    }
}

impl<C: Core> World<C> {
    pub(super) fn start_store_request(&mut self, node: usize, operation: StoreOperation) -> Result<(), Failure> {
        let (now, process) = (self.now(), self.nodes[node].process.as_ref().expect("the node is running"));
        let checked = self.store.check.requested(node, &process.core, &operation.action);
        let checked =
            checked.and_then(|()| self.store.check.check_delay(&self.plan, now, &process.core, &operation.action));
        self.plan.checks.inside(checked).map_err(|failure| failure.at(now))?;
        // Only another node can show that a store is stale.
        let has_peers =
            process.core.image().is_some_and(|it| it.level() >= FeatureLevel::SECOND && it.nodes().count() > 1);
        let mut active = self.active_faults.iter().map(|entry| &self.plan.faults[*entry]);
        let fault = active.find_map(|timed| match &timed.fault {
            Fault::Store { kind: StoreFault::Stale, .. } if !has_peers => None,
            Fault::Store { kind, nodes, lasting } if nodes.contains(&node) => {
                Some((*kind, Instant::default() + timed.at + *lasting))
            }
            _ => None,
        });
        let mut delay = self.store.rng.heavy_tail(Span::milliseconds(2), Span::milliseconds(100));
        if let Some((StoreFault::Slow, end)) = fault {
            delay += self.store.rng.heavy_tail(Span::milliseconds(500), DELAY_MAX).min(end.since(now));
        }
        self.queue_store_request(delay, Request { operation, sender: Some((node, self.nodes[node].starts)), fault });
        Ok(())
    }

    fn queue_store_request(&mut self, delay: Span, request: Request) {
        self.store.started += 1;
        self.store.requests.insert(self.store.started, request);
        self.schedule.after(delay, Event::Store { request: self.store.started });
    }

    pub(super) fn end_store_request(&mut self, request: u64) {
        let Request { operation, sender, fault } = self.store.requests.remove(&request).expect("a request ends once");
        let (id, store, now) = (operation.id, &mut self.store, self.schedule.now());
        let unavailable = Err(StoreError::Unavailable("the store does not respond".to_owned()));
        if fault.is_some() {
            self.fault_effects.add(FaultEffect::Store);
            self.inside.no_false_alarm.injected(Cause::StoreFault);
        }
        let holds_records =
            |name: &str| !name.contains(Tier::CLAIMS) && name.rsplit('/').next().and_then(Row::end_in).is_some();
        let result = match (fault, &operation.action) {
            (Some((StoreFault::Down, _)), _) => unavailable,
            (Some((StoreFault::Denying, _)), _) => Err(StoreError::Denied("access is denied".to_owned())),
            (Some((StoreFault::Hiding, _)), StoreAction::Get { .. }) => Err(StoreError::NotFound),
            (Some((StoreFault::Forgetful, _)), StoreAction::Put { name, .. }) if holds_records(name) => {
                Ok(StoreOutput::Done)
            }
            // The copy has the cluster's claim, or it would be noticed without a second node.
            (Some((StoreFault::Stale, end)), action) if !path_of(action).contains(Tier::CLAIMS) => {
                let (node, _) = sender.expect("a request with a fault has its sender");
                store.stale_copies.entry((node, end)).or_insert_with(|| store.objects.clone()).perform(action)
            }
            (Some((StoreFault::Flaky, end)), action) if store.rng.coin() => match action {
                StoreAction::Put { .. } | StoreAction::Delete { .. } if store.rng.coin() => {
                    let delay = store.rng.span(Span::ZERO, end.max(now).since(now));
                    self.queue_store_request(
                        delay,
                        Request { operation: operation.clone(), sender: None, fault: None },
                    );
                    unavailable
                }
                StoreAction::Get { .. } => match store.objects.perform(action) {
                    Ok(StoreOutput::Bytes(bytes)) if !bytes.is_empty() => Ok(StoreOutput::Bytes(store.spoil(&bytes))),
                    _ => unavailable,
                },
                _ => unavailable,
            },
            (_, action) => store.objects.perform(action),
        };
        if let (Ok(_), Some(_)) = (&result, sender) {
            self.store.check.succeeded(&operation.action);
        }
        if let Some((node, _)) = sender.filter(|(node, start)| self.nodes[*node].starts == *start) {
            if let Some(image) = self.nodes[node].process.as_ref().and_then(|process| process.core.image()) {
                self.store.check.note_deletions(now, image);
            }
            self.input(node, Input::Store { operation: id, result });
        }
    }
}

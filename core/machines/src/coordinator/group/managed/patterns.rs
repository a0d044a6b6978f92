//! Subscriptions by regular expression: which topics match, and which of those a member may describe.
//!
//! Clients choose the expressions, and matching blocks the node's thread. Invariant: a [`Resolver`] works in steps of
//! bounded cost, on one image of the metadata. It keeps no compiled expression between steps, and stores its results
//! as bit sets.

use core::net::IpAddr;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kauri_base::{config::NodeConfig, ids::TopicId};

use super::{ManagedGroup, member::Settings};
use crate::{
    coordinator::pace::TURN_NANOS,
    metadata::{MetadataImage, Topic},
    pattern::Pattern,
};

/// The cost of looking up a topic and its ACLs.
const TOPIC_NANOS: usize = 300;

/// A bit set over the topics of the image, sorted by name.
pub(super) type Matches = Arc<[u8]>;
type MatchesByViewer = BTreeMap<Option<(Box<str>, Option<IpAddr>)>, Matches>;

/// Resolves the regular expressions that one group had when the work began.
#[derive(Debug)]
pub(super) struct Resolver {
    pub(super) image: MetadataImage,
    pending: BTreeSet<Box<str>>,
    /// The work on the first of them.
    scan: Scan,
    /// The topics of each expression, for each viewer. Those of `None` are all that match.
    resolved: BTreeMap<Box<str>, MatchesByViewer>,
    /// The different values in `resolved`, so that equal ones share an allocation.
    distinct: BTreeSet<Matches>,
}

#[derive(Debug, Default)]
struct Scan {
    last: Option<Arc<Topic>>,
    matched: Vec<bool>,
}

impl Resolver {
    pub(super) fn new(image: &MetadataImage, group: &ManagedGroup) -> Self {
        let (scan, resolved, distinct) = Default::default();
        Self { image: image.clone(), pending: group.regexes().map(Into::into).collect(), scan, resolved, distinct }
    }

    /// The matches of a member's regular expression; `None` if it has none or that is not resolved.
    pub(super) fn matches(&self, settings: &Settings) -> Option<&Matches> {
        let by_viewer = self.resolved.get(settings.subscription.regex.as_ref()?)?;
        by_viewer.get(&settings.profile.viewer.as_ref().map(|viewer| viewer.key(&self.image)))
    }

    /// Works until `nanos` has reached [`TURN_NANOS`]. Returns whether it is done.
    pub(super) fn advance(&mut self, group: &ManagedGroup, config: &NodeConfig, nanos: &mut usize) -> bool {
        while let Some(text) = self.pending.first() {
            if *nanos >= TURN_NANOS || !self.scan.advance(text, &self.image, nanos) {
                return false;
            }
            let matched = pack(&mut self.distinct, &std::mem::take(&mut self.scan).matched);
            self.resolved.extend(self.pending.pop_first().map(|text| (text, [(None, matched)].into())));
        }
        for settings in group.members().values().map(|member| &member.settings) {
            let by_viewer = settings.subscription.regex.as_ref().and_then(|text| self.resolved.get_mut(text));
            let (Some(by_viewer), Some(viewer)) = (by_viewer, &settings.profile.viewer) else { continue };
            let key = Some(viewer.key(&self.image));
            if by_viewer.contains_key(&key) {
                continue;
            }
            if *nanos >= TURN_NANOS {
                return false;
            }
            *nanos += self.image.topics().len() * TOPIC_NANOS;
            let all = self.image.topics_after(None).zip(unpack(&by_viewer[&None]));
            let visible =
                all.map(|(it, is_match)| is_match && viewer.may_describe(config, &self.image, it.name.as_str()));
            let visible = pack(&mut self.distinct, &visible.collect::<Vec<_>>());
            by_viewer.insert(key, visible);
        }
        true
    }
}

impl Scan {
    /// Returns whether all topics were tried.
    fn advance(&mut self, text: &str, image: &MetadataImage, nanos: &mut usize) -> bool {
        let compiling = Pattern::compile_nanos(text);
        *nanos += compiling;
        // Each step compiles again, so it matches for at least as long.
        let end = TURN_NANOS.max(*nanos + compiling);
        let Ok(pattern) = Pattern::new(text) else { return true };
        for topic in image.topics_after(self.last.as_ref().map(|last| &last.name)) {
            if *nanos >= end {
                return false;
            }
            *nanos += TOPIC_NANOS + pattern.match_nanos(topic.name.as_str());
            // Internal topics hold no records that a consumer could read.
            self.matched.push(!topic.is_internal() && pattern.is_match(topic.name.as_str()));
            self.last = Some(Arc::clone(topic));
        }
        true
    }
}

/// The ids of the matching topics. `all` lists every topic of the image, sorted by name.
pub(super) fn select(all: &[TopicId], matches: &Matches) -> impl Iterator<Item = TopicId> {
    all.iter().zip(unpack(matches)).filter_map(|(id, is_match)| is_match.then_some(*id))
}

fn pack(distinct: &mut BTreeSet<Matches>, bits: &[bool]) -> Matches {
    let packed: Matches =
        bits.chunks(8).map(|bits| bits.iter().rfold(0, |byte, bit| byte << 1 | u8::from(*bit))).collect();
    distinct.insert(Arc::clone(&packed));
    Arc::clone(distinct.get(&packed).expect("the set of matches was just inserted"))
}

fn unpack(matches: &Matches) -> impl Iterator<Item = bool> {
    matches.iter().flat_map(|byte| (0..8).map(move |bit| byte >> bit & 1 == 1))
}

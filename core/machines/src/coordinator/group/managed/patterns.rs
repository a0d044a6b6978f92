//! Subscriptions by regular expression: which topics match, and which of those a member may describe.
//!
//! Clients choose the expressions, and matching blocks the node's thread. Invariant: a [`Resolver`] works in steps of
//! bounded cost, on one image of the metadata.

use core::net::IpAddr;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    ids::TopicId,
    security::SecurityConfig,
};
use kauri_protocol::acl::{Operation, Resource};
use regex_lite::{Regex, RegexBuilder};

use super::{ManagedGroup, member::Settings};
use crate::metadata::{MetadataImage, Topic, security::Subject};

/// Sizes of a compiled expression, in bytes. The smallest that fits estimates its cost; a larger one is refused.
const COMPILED_BYTES: [usize; 3] = [2 << 10, 8 << 10, 64 << 10];
/// Matching one byte of a name takes about a nanosecond for this many compiled bytes.
const COMPILED_BYTES_PER_NANO: usize = 32;
/// The cost of looking up a topic and its ACLs.
const TOPIC_NANOS: usize = 300;

/// A logged-in user at an address: what ACLs decide by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Viewer {
    pub user: Box<str>,
    pub address: IpAddr,
}

impl Codec for Viewer {
    const BYTES_MIN: usize = 4;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_text(&self.user);
        out.put_text(&self.address.to_string());
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok(Self { user: from.read()?, address: from.text()?.parse().map_err(|_| CodecError::Value("an address"))? })
    }
}

/// A regular expression that matches whole topic names.
#[derive(Debug)]
pub struct Pattern {
    regex: Regex,
    nanos_per_byte: usize,
}

impl Pattern {
    /// `None` if the expression is invalid or too large.
    pub fn new(text: &str) -> Option<Self> {
        let build = |text: &str, bytes| RegexBuilder::new(text).size_limit(bytes).build().ok();
        // Compile the bare expression first: `a)|(b` is invalid, but would be valid in parentheses.
        build(text, COMPILED_BYTES[COMPILED_BYTES.len() - 1])?;
        let whole = format!("^(?:{text})$");
        COMPILED_BYTES.into_iter().find_map(|bytes| {
            build(&whole, bytes).map(|regex| Self { regex, nanos_per_byte: bytes / COMPILED_BYTES_PER_NANO })
        })
    }
}

type TopicsByViewer = BTreeMap<Option<Viewer>, Arc<[TopicId]>>;

/// Resolves the regular expressions that one group had when the work began.
#[derive(Debug)]
pub(super) struct Resolver {
    pub(super) image: MetadataImage,
    pending: BTreeSet<Box<str>>,
    scan: Option<Scan>,
    /// The topics of each expression, for each viewer. Those of `None` are all that match.
    resolved: BTreeMap<Box<str>, TopicsByViewer>,
    /// The different lists in `resolved`, so that equal ones share an allocation.
    lists: BTreeSet<Arc<[TopicId]>>,
}

#[derive(Debug)]
struct Scan {
    text: Box<str>,
    pattern: Option<Pattern>,
    last: Option<Arc<Topic>>,
    matched: Vec<TopicId>,
}

impl Resolver {
    pub(super) fn new(image: &MetadataImage, group: &ManagedGroup) -> Self {
        let pending = group.regexes().map(Into::into).collect();
        Self { image: image.clone(), pending, scan: None, resolved: BTreeMap::new(), lists: BTreeSet::new() }
    }

    /// The topics of a member's regular expression; `None` if it has none or that is not resolved.
    pub(super) fn topics(&self, settings: &Settings) -> Option<&Arc<[TopicId]>> {
        self.resolved.get(settings.subscription.regex.as_ref()?)?.get(&settings.viewer)
    }

    /// Works until `nanos` are spent. Returns whether it is done.
    pub(super) fn advance(&mut self, group: &ManagedGroup, config: Option<&SecurityConfig>, nanos: &mut usize) -> bool {
        while let Some(mut scan) = self.scan.take().or_else(|| self.pending.pop_first().map(Scan::new)) {
            if !scan.advance(&self.image, nanos) {
                self.scan = Some(scan);
                return false;
            }
            let matched = share(&mut self.lists, scan.matched);
            self.resolved.insert(scan.text, [(None, matched)].into());
        }
        for settings in group.members().values().map(|member| &member.settings) {
            let by_viewer = settings.subscription.regex.as_ref().and_then(|text| self.resolved.get_mut(text));
            let (Some(by_viewer), Some(viewer)) = (by_viewer, &settings.viewer) else { continue };
            if by_viewer.contains_key(&settings.viewer) {
                continue;
            }
            if *nanos == 0 {
                return false;
            }
            *nanos = nanos.saturating_sub(by_viewer[&None].len() * TOPIC_NANOS);
            let (acls, subject) =
                (self.image.security().acls(), Subject { user: &viewer.user, address: viewer.address });
            let limiting = config.filter(|config| !acls.is_super_user(config, subject));
            let is_visible = |id: &TopicId| {
                let name = self.image.topic(*id).expect("it is from this image").name.as_str();
                let decision = acls.decide(subject, Operation::Describe, Resource::Topic, name);
                limiting.is_none_or(|config| decision.is_allowed(config))
            };
            let visible = by_viewer[&None].iter().copied().filter(is_visible).collect();
            by_viewer.insert(settings.viewer.clone(), share(&mut self.lists, visible));
        }
        true
    }
}

impl Scan {
    fn new(text: Box<str>) -> Self {
        Self { pattern: Pattern::new(&text), text, last: None, matched: Vec::new() }
    }

    /// Returns whether all topics were tried.
    fn advance(&mut self, image: &MetadataImage, nanos: &mut usize) -> bool {
        let Some(pattern) = &self.pattern else { return true };
        let mut last: Option<&Arc<Topic>> = None;
        for topic in image.topics_after(self.last.as_ref().map(|last| &last.name)) {
            if *nanos == 0 {
                self.last = last.cloned().or(self.last.take());
                return false;
            }
            *nanos = nanos.saturating_sub(TOPIC_NANOS + topic.name.as_str().len() * pattern.nanos_per_byte);
            // Internal topics hold no records that a consumer could read.
            if !topic.is_internal() && pattern.regex.is_match(topic.name.as_str()) {
                self.matched.push(topic.id);
            }
            last = Some(topic);
        }
        true
    }
}

fn share(lists: &mut BTreeSet<Arc<[TopicId]>>, list: Vec<TopicId>) -> Arc<[TopicId]> {
    let list = lists.get(&list[..]).cloned().unwrap_or_else(|| list.into());
    lists.insert(Arc::clone(&list));
    list
}

//! Access control lists, evaluated as Kafka's StandardAuthorizer does (KIP-801).
//!
//! Invariant: a matching rule that denies wins, whichever patterns the rules have. A decision takes a few map lookups
//! for each pattern that matches, however many rules there are, so nothing is cached.

use core::net::IpAddr;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Bound,
    sync::Arc,
};

use ipnet::IpNet;
use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    security::{ADMIN, SecurityConfig},
};
use kauri_protocol::acl::{Operation, Pattern, Permission, Resource, SUPER_USERS_NAME, WILDCARD};

use super::code;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Acl {
    pub resource: Resource,
    pub pattern: Pattern,
    pub name: Arc<str>,
    /// The principal without the `User:` prefix; `*` matches every user.
    pub user: Arc<str>,
    pub host: Host,
    pub operation: Operation,
    pub permission: Permission,
}

/// The clients that a rule applies to, as an operator wrote it: `*`, an address, or a network (KIP-1276).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host {
    text: Arc<str>,
    network: Option<IpNet>,
}

/// The client whose request is authorized.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    pub user: &'a str,
    pub address: IpAddr,
}

/// The result of evaluating the ACLs for one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision<'a> {
    /// The deciding rule has this pattern and name.
    Rule(Permission, Pattern, &'a str),
    /// The resource has rules, and none applies.
    NoMatch,
    /// The resource has no rules for any user.
    NoRules,
}

impl Decision<'_> {
    pub fn is_allowed(self, config: &SecurityConfig) -> bool {
        match self {
            Self::Rule(permission, ..) => permission == Permission::Allow,
            Self::NoMatch => false,
            Self::NoRules => config.allow_without_acl,
        }
    }
}

type Entry = (Host, Operation, Permission);
type ByUser = BTreeMap<Arc<str>, BTreeSet<Entry>>;
type ByName = BTreeMap<Arc<str>, Arc<ByUser>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acls {
    /// The inner maps are never empty.
    rules: BTreeMap<(Resource, Pattern), ByName>,
    /// How many rules allow each user to write to a topic.
    writers: BTreeMap<Arc<str>, usize>,
    /// How many rules of each user apply only to some hosts.
    with_hosts: BTreeMap<Arc<str>, usize>,
    len: usize,
}

impl Host {
    /// `None` for a host name, which would never match.
    pub fn parse(text: &str) -> Option<Self> {
        let network = match text {
            WILDCARD => None,
            _ if text.contains('/') => Some(text.parse::<IpNet>().ok()?),
            _ => Some(text.parse::<IpAddr>().ok()?.to_canonical().into()),
        };
        // IPv4-mapped client addresses are converted to IPv4, so a network in ::ffff:0:0/96 would never match.
        let is_mapped = network.is_some_and(|it| it.network().to_canonical() != it.network());
        (!is_mapped).then(|| Self { text: text.into(), network })
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.network.is_none_or(|network| network.contains(&address.to_canonical()))
    }
}

impl Acl {
    /// Whether its pattern matches a resource name.
    pub fn applies_to(&self, name: &str) -> bool {
        match self.pattern {
            Pattern::Literal => &*self.name == name || &*self.name == WILDCARD,
            Pattern::Prefixed => name.starts_with(&*self.name),
        }
    }

    fn entry(&self) -> Entry {
        (self.host.clone(), self.operation, self.permission)
    }

    fn allows_writing(&self) -> bool {
        (self.resource, self.permission) == (Resource::Topic, Permission::Allow)
            && matches!(self.operation, Operation::Write | Operation::All)
    }
}

impl Codec for Acl {
    const BYTES_MIN: usize = 10;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put(&[self.resource as u8, self.pattern as u8, self.operation as u8, self.permission as u8]);
        [&self.name, &self.user, &self.host.text].into_iter().for_each(|text| out.put_text(text));
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            resource: code(from, Resource::from_code)?,
            pattern: code(from, Pattern::from_code)?,
            operation: code(from, Operation::from_code)?,
            permission: code(from, Permission::from_code)?,
            name: from.text()?.into(),
            user: from.text()?.into(),
            host: Host::parse(from.text()?).ok_or(CodecError::Value("the host of an ACL"))?,
        })
    }
}

impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resource, pattern, name, user, host, operation, permission } = self;
        write!(f, "{permission:?} User:{user} from {} {operation:?} {resource:?}:{pattern:?}:{name}", host.text)
    }
}

impl Acls {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn contains(&self, acl: &Acl) -> bool {
        let by_user = self.rules.get(&(acl.resource, acl.pattern)).and_then(|by_name| by_name.get(&acl.name));
        by_user.and_then(|by_user| by_user.get(&acl.user)).is_some_and(|entries| entries.contains(&acl.entry()))
    }

    /// Ordered by resource.
    pub fn iter(&self) -> impl Iterator<Item = Acl> {
        self.rules.iter().flat_map(|(&(resource, pattern), by_name)| {
            let of_users = by_name.iter().flat_map(|(name, by_user)| by_user.iter().map(move |own| (name, own)));
            of_users.flat_map(move |(name, (user, entries))| {
                entries.iter().cloned().map(move |(host, operation, permission)| {
                    let (name, user) = (Arc::clone(name), Arc::clone(user));
                    Acl { resource, pattern, name, user, host, operation, permission }
                })
            })
        })
    }

    pub fn decide(&self, subject: Subject<'_>, operation: Operation, resource: Resource, name: &str) -> Decision<'_> {
        let mut decision = Decision::NoRules;
        for (pattern, name, by_user) in self.patterns(resource, name) {
            if decision == Decision::NoRules {
                decision = Decision::NoMatch;
            }
            let entries = [subject.user, WILDCARD].into_iter().filter_map(|user| by_user.get(user)).flatten();
            for (_, _, permission) in entries.filter(|entry| covers(entry, subject.address, operation)) {
                decision = Decision::Rule(*permission, pattern, name);
                if *permission == Permission::Deny {
                    return decision;
                }
            }
        }
        decision
    }

    /// Whether a logged-in user may perform `operation` on `topic`.
    pub fn allows(&self, config: &SecurityConfig, subject: Subject<'_>, operation: Operation, topic: &str) -> bool {
        self.is_super_user(config, subject)
            || self.decide(subject, operation, Resource::Topic, topic).is_allowed(config)
    }

    /// Whether a logged-in user may do everything.
    pub fn is_super_user(&self, config: &SecurityConfig, subject: Subject<'_>) -> bool {
        subject.user == ADMIN || config.super_users.iter().any(|user| user == subject.user) || self.is_super(subject)
    }

    /// Whether a rule names exactly this user as a super user. Wildcards and prefixes do not count.
    pub fn is_super(&self, subject: Subject<'_>) -> bool {
        let by_user = self.rules.get(&(Resource::Cluster, Pattern::Literal)).and_then(|it| it.get(SUPER_USERS_NAME));
        let entries = by_user.and_then(|by_user| by_user.get(subject.user)).filter(|_| subject.user != WILDCARD);
        entries.into_iter().flatten().any(|(host, operation, permission)| {
            (*operation, *permission) == (Operation::All, Permission::Allow) && host.contains(subject.address)
        })
    }

    /// Whether some rule allows the user to write to some topic, from any host and whatever other rules deny.
    pub fn has_topic_to_write(&self, user: &str) -> bool {
        self.writers.contains_key(user) || self.writers.contains_key(WILDCARD)
    }

    /// Whether the user's rights may differ between addresses.
    pub fn depend_on_host(&self, user: &str) -> bool {
        self.with_hosts.contains_key(user) || self.with_hosts.contains_key(WILDCARD)
    }

    /// The counts by user that include this rule.
    fn counts_of(&mut self, acl: &Acl) -> impl Iterator<Item = &mut BTreeMap<Arc<str>, usize>> {
        let writers = acl.allows_writing().then_some(&mut self.writers);
        writers.into_iter().chain(acl.host.network.is_some().then_some(&mut self.with_hosts))
    }

    /// The patterns that match a name.
    fn patterns<'a>(&'a self, resource: Resource, name: &str) -> impl Iterator<Item = (Pattern, &'a str, &'a ByUser)> {
        let (literal, prefixed) =
            (self.rules.get(&(resource, Pattern::Literal)), self.rules.get(&(resource, Pattern::Prefixed)));
        let literals = [name, WILDCARD].into_iter().filter_map(move |name| literal?.get_key_value(name));
        // Each step finds the next shorter rule name that is a prefix of `name`, or skips rule names that cannot be.
        let mut rest = name;
        let prefixes = std::iter::from_fn(move || {
            while !rest.is_empty() {
                let found = prefixed?.range::<str, _>((Bound::Unbounded, Bound::Included(rest))).next_back()?;
                let mut shared = found.0.bytes().zip(rest.bytes()).take_while(|(a, b)| a == b).count();
                let is_prefix = shared == found.0.len();
                shared = shared.saturating_sub(is_prefix.into());
                rest = (0..=shared).rev().find_map(|end| rest.get(..end)).unwrap_or_default();
                if is_prefix {
                    return Some(found);
                }
            }
            None
        });
        let all =
            literals.map(|found| (Pattern::Literal, found)).chain(prefixes.map(|found| (Pattern::Prefixed, found)));
        all.map(|(pattern, (name, by_user))| (pattern, &**name, &**by_user))
    }

    /// Returns whether the rule is new.
    pub(super) fn insert(&mut self, acl: &Acl) -> bool {
        let by_user =
            self.rules.entry((acl.resource, acl.pattern)).or_default().entry(Arc::clone(&acl.name)).or_default();
        let is_new = Arc::make_mut(by_user).entry(Arc::clone(&acl.user)).or_default().insert(acl.entry());
        self.len += usize::from(is_new);
        for counts in self.counts_of(acl).filter(|_| is_new) {
            *counts.entry(Arc::clone(&acl.user)).or_default() += 1;
        }
        is_new
    }

    /// Returns whether the rule existed.
    pub(super) fn remove(&mut self, acl: &Acl) -> bool {
        let Some(by_name) = self.rules.get_mut(&(acl.resource, acl.pattern)) else { return false };
        let Some(by_user) = by_name.get_mut(&acl.name).map(Arc::make_mut) else { return false };
        let Some(entries) = by_user.get_mut(&acl.user) else { return false };
        if !entries.remove(&acl.entry()) {
            return false;
        }
        if entries.is_empty() {
            by_user.remove(&acl.user);
        }
        if by_user.is_empty() {
            by_name.remove(&acl.name);
        }
        self.rules.retain(|_, by_name| !by_name.is_empty());
        self.len -= 1;
        for counts in self.counts_of(acl) {
            let count = counts.get_mut(&acl.user).expect("the user of every stored ACL has a count");
            *count -= 1;
            if *count == 0 {
                counts.remove(&acl.user);
            }
        }
        true
    }
}

/// A rule that allows an operation also allows describing the resource. A rule that denies implies nothing.
fn covers((host, named, permission): &Entry, address: IpAddr, wanted: Operation) -> bool {
    use Operation::*;
    let is_implied =
        matches!((named, wanted), (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs));
    (*named == wanted || *named == All || is_implied && *permission == Permission::Allow) && host.contains(address)
}

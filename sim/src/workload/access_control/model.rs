//! The reference model of the passwords, ACLs and quotas that a node may enforce, and of Kafka's StandardAuthorizer.
//!
//! Invariant: each fact (password, ACL or quota) is added once and removed at most once, so a delayed request cannot
//! undo a later one. The model shares no code with the core's evaluation of ACLs.

use kauri_core::security::ADMIN;
use kauri_protocol::{
    acl::{Operation, Pattern, Permission, Resource},
    sasl::scram::Hash,
};

use crate::time::Instant;

/// The host patterns of ACLs, and whether each matches the client's address.
pub(super) const HOSTS: [(&str, bool); 5] =
    [("*", true), ("10.1.2.3", true), ("10.1.0.0/16", true), ("10.1.2.4", false), ("10.2.0.0/15", false)];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) permission: Permission,
    /// `*` is every user.
    pub(super) user: String,
    pub(super) host: &'static str,
    pub(super) operation: Operation,
    pub(super) resource: Resource,
    pub(super) pattern: Pattern,
    pub(super) name: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fact {
    Acl(Rule),
    /// A user has one credential, whose password may change.
    Password {
        user: String,
        hash: Hash,
        password: u64,
    },
    /// The user has a producer_byte_rate.
    Quota {
        user: String,
    },
}

/// One command of the administrator. It is repeated until it is known to be committed.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) adds: Option<Fact>,
    pub(super) removes: Option<Fact>,
}

/// Three-valued logic, ordered so that `min` is "and", and `max` is "or".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Certainty {
    No,
    Maybe,
    Yes,
}

/// A request's target node and send time. The node authorized it at some point between that time and the response.
#[derive(Clone, Copy, Debug)]
pub(super) struct SentRequest {
    pub(super) node: usize,
    pub(super) at: Instant,
}

struct Entry {
    fact: Fact,
    /// The numbers of the changes that added and removed the fact.
    added: usize,
    removed: Option<usize>,
    /// Never remove this fact: an unanswered request may still arrive and add it again.
    is_permanent: bool,
}

pub(super) struct Model {
    entries: Vec<Entry>,
    changes: usize,
    /// For each node and change: since when the node must enforce it.
    enforced: Vec<Vec<Instant>>,
}

impl Certainty {
    fn not(self) -> Self {
        match self {
            Self::No => Self::Yes,
            Self::Maybe => Self::Maybe,
            Self::Yes => Self::No,
        }
    }

    pub(super) fn permits(self, observed: bool) -> bool {
        self != if observed { Self::No } else { Self::Yes }
    }
}

impl Rule {
    fn applies(&self, user: &str, operation: Operation, resource: Resource, name: &str) -> bool {
        let has_name = match self.pattern {
            Pattern::Literal => self.name == name || self.name == "*",
            Pattern::Prefixed => name.starts_with(self.name),
        };
        let implied_by: &[Operation] = match (self.permission, operation) {
            (Permission::Allow, Operation::Describe) => {
                &[Operation::Read, Operation::Write, Operation::Delete, Operation::Alter]
            }
            (Permission::Allow, Operation::DescribeConfigs) => &[Operation::AlterConfigs],
            _ => &[],
        };
        self.resource == resource
            && has_name
            && (self.user == user || self.user == "*")
            && HOSTS.contains(&(self.host, true))
            && ([operation, Operation::All].contains(&self.operation) || implied_by.contains(&self.operation))
    }
}

impl Model {
    pub(super) fn new(nodes: usize) -> Self {
        Self { entries: Vec::new(), changes: 0, enforced: vec![Vec::new(); nodes] }
    }

    /// Starts a change, which any node may enforce from now on. All earlier changes must be committed.
    pub(super) fn begin(&mut self, change: &Change) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| Some(&entry.fact) == change.removes.as_ref()) {
            entry.removed = Some(self.changes);
        }
        if let Some(fact) = change.adds.clone() {
            self.entries.push(Entry { fact, added: self.changes, removed: None, is_permanent: false });
        }
        self.changes += 1;
    }

    /// Records that a request for the last change has an unknown outcome.
    pub(super) fn mark_unknown(&mut self) {
        if let Some(entry) = self.entries.last_mut().filter(|entry| entry.added + 1 == self.changes) {
            entry.is_permanent = true;
        }
    }

    /// From now on this node must enforce all changes so far.
    pub(super) fn acknowledge(&mut self, node: usize, now: Instant) {
        self.enforced[node].resize(self.changes, now);
    }

    /// All facts that were ever added, oldest first.
    pub(super) fn facts(&self) -> impl DoubleEndedIterator<Item = &Fact> {
        self.entries.iter().map(|entry| &entry.fact)
    }

    pub(super) fn removable(&self) -> impl Iterator<Item = &Fact> {
        self.entries.iter().filter(|entry| entry.removed.is_none() && !entry.is_permanent).map(|entry| &entry.fact)
    }

    pub(super) fn allows(
        &self,
        sent: SentRequest,
        user: &str,
        operation: Operation,
        resource: Resource,
        name: &str,
    ) -> Certainty {
        if user == ADMIN {
            return Certainty::Yes;
        }
        let has = |permission| {
            self.any(sent, |fact| {
                matches!(fact, Fact::Acl(rule) if rule.permission == permission && rule.applies(user, operation, resource, name))
            })
        };
        has(Permission::Allow).min(has(Permission::Deny).not())
    }

    /// Whether one of the wanted facts is in force.
    pub(super) fn any(&self, sent: SentRequest, is_wanted: impl Fn(&Fact) -> bool) -> Certainty {
        let wanted = self.entries.iter().filter(|entry| is_wanted(&entry.fact));
        wanted.map(|entry| self.certainty(sent, entry)).max().unwrap_or(Certainty::No)
    }

    /// Whether quotas are certainly unchanged since `sent`. Any quota change refills all of a node's token buckets.
    pub(super) fn has_steady_quotas(&self, sent: SentRequest) -> bool {
        let mut quotas = self.entries.iter().filter(|entry| matches!(entry.fact, Fact::Quota { .. }));
        quotas.all(|entry| self.certainty(sent, entry) != Certainty::Maybe)
    }

    fn certainty(&self, sent: SentRequest, entry: &Entry) -> Certainty {
        let is_enforced = |change: usize| self.enforced[sent.node].get(change).is_some_and(|since| *since <= sent.at);
        match entry.removed {
            Some(change) if is_enforced(change) => Certainty::No,
            None if is_enforced(entry.added) => Certainty::Yes,
            _ => Certainty::Maybe,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(permission: Permission, operation: Operation, name: &'static str) -> Option<Fact> {
        let (resource, pattern) = (Resource::Topic, Pattern::Prefixed);
        Some(Fact::Acl(Rule { permission, user: "*".to_owned(), host: "*", operation, resource, pattern, name }))
    }

    #[test]
    fn a_change_is_certain_on_the_nodes_that_acknowledged_it_before_the_request() {
        let may = |model: &Model, node, at, operation| {
            model.allows(SentRequest { node, at: Instant(at) }, "bob", operation, Resource::Topic, "orders")
        };
        let mut model = Model::new(2);
        assert_eq!(may(&model, 0, 0, Operation::Read), Certainty::No);
        model.begin(&Change { adds: rule(Permission::Allow, Operation::Read, "order"), removes: None });
        model.acknowledge(0, Instant(5));
        assert_eq!(may(&model, 0, 4, Operation::Read), Certainty::Maybe);
        assert_eq!(may(&model, 1, 6, Operation::Read), Certainty::Maybe);
        assert_eq!(may(&model, 0, 6, Operation::Read), Certainty::Yes);
        model.begin(&Change { adds: rule(Permission::Deny, Operation::Read, "o"), removes: None });
        model.acknowledge(0, Instant(7));
        assert_eq!(may(&model, 0, 8, Operation::Read), Certainty::No);
        assert_eq!(may(&model, 0, 8, Operation::Describe), Certainty::Yes, "denying Read does not deny Describe");
    }
}

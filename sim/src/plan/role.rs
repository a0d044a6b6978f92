//! Faults that name nodes by their roles, as in `crash nodes=leader:orders-0`.
//!
//! Such a fault is an ordinary one in which placeholders stand for nodes, so every kind of fault has roles without code
//! of its own. Invariant: a placeholder is never printed or injected.

use std::{fmt, str::FromStr};

use kauri_core::coordinator::{group::GROUPS_TOPIC, transaction::TRANSACTIONS_TOPIC};

use super::{
    DiskFault, Fault, LineError, MessageAction, Operation, OutOfRange, Plan,
    fault::Verbatim,
    line::{Field, Pairs, Value},
};
use crate::{time::Span, world::node::COORDINATOR_PARTITIONS};

/// The keys whose values are nodes, or lists of nodes or paths.
const KEYS: [&str; 7] = ["node", "nodes", "ways", "a", "b", "from", "to"];
const ROLES: [&str; 6] = ["leader:TOPIC-INDEX", "follower:TOPIC-INDEX", "controller", "any", "other", "others"];

/// A Raft group, written `metadata` or `TOPIC-INDEX`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupName {
    Metadata,
    Partition { topic: String, index: i32 },
}

/// A node that is chosen when a fault begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// The running replica that leads in the highest term.
    Leader(GroupName),
    /// A random running replica that does not lead.
    Follower(GroupName),
    /// A random node.
    Any,
    /// A random node that the fault does not name otherwise.
    Other,
    /// Each node that the fault does not name otherwise.
    Others,
}

/// A fault with at least one role. A role that occurs several times is the same node each time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ByRole {
    roles: Vec<Role>,
    fault: Box<Fault>,
}

impl GroupName {
    pub(super) fn is_in(&self, plan: &Plan) -> bool {
        let Self::Partition { topic, index } = self else { return true };
        let is_internal = [GROUPS_TOPIC, TRANSACTIONS_TOPIC].contains(&topic.as_str());
        is_internal && (0..COORDINATOR_PARTITIONS).contains(index)
            || crate::workload::partition(plan, topic, *index).is_some()
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Metadata => f.write_str("metadata"),
            Self::Partition { topic, index } => write!(f, "{topic}-{index}"),
        }
    }
}

impl FromStr for GroupName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text).ok_or("expected TOPIC-INDEX such as orders-0, or metadata")
    }
}

impl Value for GroupName {
    fn parse(text: &str) -> Option<Self> {
        // Version 0.1.0 wrote `TOPIC/INDEX`. A topic's name may have hyphens, but no slash.
        match text.split_once('/').or_else(|| text.rsplit_once('-')) {
            Some((topic, index)) => Some(Self::Partition { topic: topic.to_owned(), index: index.parse().ok()? }),
            None => (text == "metadata").then_some(Self::Metadata),
        }
    }

    fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }

    fn words() -> Vec<&'static str> {
        vec!["metadata", "TOPIC-INDEX"]
    }
}

impl Role {
    fn parse(text: &str) -> Option<Self> {
        match text.split_once(':').unwrap_or((text, "")) {
            ("leader", group) => GroupName::parse(group).map(Self::Leader),
            ("follower", group) => GroupName::parse(group).map(Self::Follower),
            ("controller", "") => Some(Self::Leader(GroupName::Metadata)),
            ("any", "") => Some(Self::Any),
            ("other", "") => Some(Self::Other),
            ("others", "") => Some(Self::Others),
            _ => None,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader(GroupName::Metadata) => f.write_str("controller"),
            Self::Leader(group) => write!(f, "leader:{group}"),
            Self::Follower(group) => write!(f, "follower:{group}"),
            Self::Any => f.write_str("any"),
            Self::Other => f.write_str("other"),
            Self::Others => f.write_str("others"),
        }
    }
}

/// Converts between the index of a role and its placeholder, in both directions.
fn placeholder(index: usize) -> usize {
    usize::MAX - index
}

/// Rewrites each site in a `key=value` pair. Other pairs stay as they are.
fn map_sites<E>(pair: &str, mut map: impl FnMut(&str) -> Result<String, E>) -> Result<String, E> {
    let Some((key, value)) = pair.split_once('=').filter(|(key, _)| KEYS.contains(key)) else {
        return Ok(pair.to_owned());
    };
    let mut mapped = format!("{key}=");
    for part in value.split_inclusive([',', '>']) {
        let site = part.trim_end_matches([',', '>']);
        mapped += &map(site)?;
        mapped += &part[site.len()..];
    }
    Ok(mapped)
}

/// Reads a fault from its keyword and its pairs, with or without roles.
pub(super) fn parse_fault(word: &str, pairs: &[&str]) -> Result<Fault, LineError> {
    let known = [Fault::NAMES, DiskFault::NAMES, Operation::NAMES].concat();
    if !known.contains(&word) {
        return Err(LineError::unknown(word, known));
    }
    // Number the roles in a fixed order, so that the order of the pairs does not matter.
    let mut pairs = pairs.to_vec();
    pairs.sort_unstable();
    let mut roles = Vec::new();
    let mut numbered = |site: &str| {
        if site.bytes().all(|byte| byte.is_ascii_digit()) {
            return Ok(site.to_owned());
        }
        let role = Role::parse(site).ok_or_else(|| LineError::unknown(site, ["a number"].into_iter().chain(ROLES)))?;
        let index = roles.iter().position(|known| *known == role).unwrap_or(roles.len());
        if index == roles.len() {
            roles.push(role);
        }
        Ok(placeholder(index).to_string())
    };
    let pairs = pairs.iter().map(|pair| map_sites(pair, &mut numbered)).collect::<Result<Vec<_>, LineError>>()?;
    let fault: Fault = Pairs::split(word, &pairs.iter().map(String::as_str).collect::<Vec<_>>())?.parse()?;
    match fault {
        Fault::Message { action: MessageAction::Delay, lasting, .. } if lasting == Span::ZERO => {
            Err(LineError::Refused("action=delay needs a time, such as for=1s"))
        }
        _ if roles.is_empty() => Ok(fault),
        // Clients and the checks of a plan read the nodes of these before the run.
        Fault::ClockJump { .. } | Fault::LowDisk { .. } | Fault::StaysDown { .. } | Fault::Operator(_) => {
            Err(LineError::Refused("this fault needs the numbers of its nodes, not roles"))
        }
        _ => Ok(Fault::ByRole(ByRole { roles, fault: Box::new(fault) })),
    }
}

impl ByRole {
    /// It has no keyword of its own: [`parse_fault`] recognizes it by its roles.
    pub(super) const NAMES: &'static [&'static str] = &[];

    pub(super) fn name(&self) -> &'static str {
        self.fault.name()
    }

    pub fn roles(&self) -> &[Role] {
        &self.roles
    }

    /// The kind and the settings of the fault. Its nodes mean nothing.
    pub(crate) fn fault(&self) -> &Fault {
        &self.fault
    }

    /// The sites that the fault names by number.
    pub(crate) fn sites(&self) -> Vec<usize> {
        self.fault.sites().into_iter().filter(|site| placeholder(*site) >= self.roles.len()).collect()
    }

    /// The fault with each role replaced by a node. `nodes` is in the order of [`Self::roles`].
    pub(crate) fn with_nodes(&self, nodes: &[usize]) -> Fault {
        let node = |site| Some(nodes.get(placeholder(site)).copied().unwrap_or(site));
        self.fault.renumbered(&node).expect("no site was removed")
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = &GroupName> {
        self.roles.iter().filter_map(|role| match role {
            Role::Leader(group) | Role::Follower(group) => Some(group),
            Role::Any | Role::Other | Role::Others => None,
        })
    }

    pub(super) fn renumbered(&self, number: &dyn Fn(usize) -> Option<usize>) -> Option<Self> {
        let number = |site| if placeholder(site) < self.roles.len() { Some(site) } else { number(site) };
        Some(Self { roles: self.roles.clone(), fault: Box::new(self.fault.renumbered(&number)?) })
    }
}

impl Field for ByRole {
    fn read(pairs: &mut Pairs<'_>, _: &'static str) -> Result<Self, LineError> {
        unreachable!("{} is no keyword of a fault with roles", pairs.word)
    }

    fn write(&self, _: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = |site: &str| {
            let role = site.parse().ok().and_then(|site| self.roles.get(placeholder(site)));
            Ok::<_, fmt::Error>(role.map_or_else(|| site.to_owned(), Role::to_string))
        };
        let text = Verbatim(&self.fault).to_string();
        text.split(' ').skip(1).try_for_each(|pair| write!(f, " {}", map_sites(pair, named)?))
    }

    fn check_limits(&self, key: &str) -> Result<(), OutOfRange> {
        self.fault.check_limits(key)
    }
}

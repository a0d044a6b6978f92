//! Finds the nodes that have the roles of a fault, at the moment when it begins.
//!
//! Invariant: if a role is vacant, nothing is injected, and the trace says so. Random choices depend only on the seed,
//! the time and the candidates, so removing one fault does not change them for others.

use std::collections::BTreeMap;

use kauri_core::ids::GroupId;

use crate::{
    plan::{ByRole, Fault, GroupName, Role},
    report::trace::{Event, Kind},
    rng::Rng,
    world::{
        World,
        core::{Core, GroupView},
    },
};

/// Links faults with roles to the faults that were injected for them, so that reports show each only once.
#[derive(Debug, Default)]
pub(crate) struct ResolvedRoles {
    /// For the entry of each injected fault, the entry with the roles.
    origins: BTreeMap<usize, usize>,
    /// For each entry with roles whose end is not traced yet, the injected faults.
    active: BTreeMap<usize, Vec<Fault>>,
}

impl ResolvedRoles {
    /// Whether this entry was injected for a fault with roles.
    pub(crate) fn is_derived(&self, entry: usize) -> bool {
        self.origins.contains_key(&entry)
    }
}

impl<C: Core> World<C> {
    /// The Raft group with this name, if a running node knows it.
    pub fn group(&self, name: &GroupName) -> Option<GroupId> {
        let GroupName::Partition { topic, index } = name else { return Some(GroupId::METADATA) };
        let mut known = self.nodes.iter().filter_map(|node| node.process.as_ref()).flat_map(|it| it.core.partitions());
        known.find(|known| known.0 == *topic && known.1 == *index).map(|(_, _, group)| group)
    }

    /// The running replicas of a group, with their nodes.
    fn replicas(&self, name: &GroupName) -> Vec<(usize, GroupView)> {
        let group = self.group(name);
        let replica = |node| self.view(node)?.groups.into_iter().find(|replica| Some(replica.group) == group);
        (0..self.nodes.len()).filter_map(|node| Some((node, replica(node)?))).collect()
    }

    /// The running node that leads a group in the highest term.
    pub fn leader(&self, name: &GroupName) -> Option<usize> {
        let leaders = self.replicas(name).into_iter().filter(|(_, replica)| replica.is_leader);
        leaders.max_by_key(|(_, replica)| replica.term).map(|(node, _)| node)
    }

    pub(crate) fn inject_by_role(&mut self, entry: usize, fault: &ByRole) {
        let resolved = self.resolve(fault);
        self.trace_fault_began(entry, resolved.as_deref().unwrap_or_default());
        let faults = match resolved {
            Ok(faults) => faults,
            Err(vacant) => return self.note(None, || format!("skipped: no node is {vacant}")),
        };
        self.resolved_roles.active.insert(entry, faults.clone());
        for fault in faults {
            self.resolved_roles.origins.insert(self.plan.faults.len(), entry);
            self.inject(fault);
        }
    }

    pub(super) fn trace_fault_began(&mut self, entry: usize, injected: &[Fault]) {
        let fault = &self.plan.faults[entry].fault;
        let event = || Event::FaultBegan { entry, fault: fault.clone(), injected: injected.to_vec() };
        self.trace.event(self.schedule.now(), Kind::Fault, event);
    }

    pub(super) fn trace_fault_over(&mut self, ended: usize) {
        let entry = self.resolved_roles.origins.get(&ended).copied().unwrap_or(ended);
        let fault = self.plan.faults[entry].fault.clone();
        let injected = match fault {
            // Its faults last equally long, so the first one that ends stands for all.
            Fault::ByRole(_) => self.resolved_roles.active.remove(&entry),
            _ => Some(vec![fault.clone()]),
        };
        if let Some(injected) = injected {
            self.trace.event(self.schedule.now(), Kind::Fault, || Event::FaultOver { entry, fault, injected });
        }
    }

    /// The faults to inject, or the first vacant role.
    fn resolve<'a>(&self, fault: &'a ByRole) -> Result<Vec<Fault>, &'a Role> {
        let roles = fault.roles();
        let mut rng = Rng::new(self.plan.seed, "roles", 0, self.now().0 as usize);
        let (mut nodes, mut named) = (vec![0; roles.len()], fault.sites());
        let unnamed = |named: &[usize]| (0..self.nodes.len()).filter(|node| !named.contains(node)).collect::<Vec<_>>();
        // `other` and `others` depend on the rest, so they come last.
        let mut order: Vec<usize> = (0..roles.len()).collect();
        order.sort_by_key(|position| (roles[*position] == Role::Others, roles[*position] == Role::Other));
        let mut faults = Vec::new();
        for position in order {
            let candidates: Vec<usize> = match &roles[position] {
                Role::Leader(group) => self.leader(group).into_iter().collect(),
                Role::Follower(group) => {
                    let followers = self.replicas(group).into_iter().filter(|(_, replica)| !replica.is_leader);
                    followers.map(|(node, _)| node).collect()
                }
                Role::Any => unnamed(&[]),
                Role::Other | Role::Others => unnamed(&named),
            };
            if candidates.is_empty() {
                return Err(&roles[position]);
            }
            let chosen = if roles[position] == Role::Others { candidates } else { vec![*rng.pick(&candidates)] };
            faults.clear();
            for node in chosen {
                nodes[position] = node;
                named.push(node);
                faults.push(fault.with_nodes(&nodes));
            }
        }
        Ok(faults)
    }
}

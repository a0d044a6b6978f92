//! Disasters: most disks are lost, and an operator recovers from the rest as in `docs/operations/recover.md`.
//!
//! All machines lose power at once, and the code of `kauri recover` runs on the surviving disks. The survivors restart,
//! then the other nodes with empty disks. Data directories with abandoned replicas are wiped one at a time, once all
//! other replicas are in sync. Invariant: only the simulator's own parsers decide which records must survive. The check
//! `recovered_keeps_best_copy` verifies the result.

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::{
    disaster_recovery::{self, Directory, Plan, plan::Verdict},
    ids::{GroupId, ReplicaId},
    io::{DiskAction, FileName},
    log::identity::Identity,
};

use crate::{
    check::{self, refilled},
    failure::Failure,
    fault::{budget::DurableBytes, effect::FaultEffect},
    history::Value,
    plan::{CrashKind, Fault},
    time::{Instant, Span},
    workload,
    world::{
        Event, World,
        core::{Core, Depth, Members, NodeView},
        disk::Disk,
        network::Site,
        node::node_id,
    },
};

/// The operator's polling interval.
const POLL_INTERVAL: Span = Span::milliseconds(500);
/// The delay from the disaster until the surviving nodes start. The other nodes start later.
const SURVIVORS_START: Span = Span::seconds(1);
const OTHERS_START: Span = Span::seconds(3);

/// The recovery steps that remain after a disaster.
#[derive(Debug, Default)]
pub(crate) struct DisasterRecovery {
    pub(crate) has_happened: bool,
    /// Per node, the readable replicas that recovery abandoned.
    given_up: BTreeMap<usize, BTreeSet<(GroupId, ReplicaId)>>,
}

impl<C: Core> World<C> {
    pub(crate) fn disaster(&mut self, entry: usize) -> Result<(), Failure> {
        let Fault::Disaster { left } = self.plan.faults[entry].fault.clone() else {
            unreachable!("only a Disaster fault schedules this event")
        };
        let now = self.schedule.now();
        if let Some(group) = self.group_without_copy(&left) {
            self.note(None, || format!("the disaster waits: nothing of {group} would be left"));
            if now + POLL_INTERVAL < Instant::default() + self.plan.chaos {
                self.schedule.after(POLL_INTERVAL, Event::Disaster { entry });
            }
            return Ok(());
        }
        self.fault_effects.add(FaultEffect::Disaster);
        self.disaster_recovery.has_happened = true;
        let survivors = self.lose_disks(&left);
        // Check the history so far separately, because some of its records are now lost.
        check::history(&self.history, false)?;
        self.history.restart_from(&survivors);
        self.inside.disaster();
        self.recover(&left).map_err(|explanation| Failure::new("recover", explanation).at(now))?;
        for node in 0..self.nodes.len() {
            let up = now + if left.contains(&node) { SURVIVORS_START } else { OTHERS_START };
            self.nodes[node].off_until = up;
            self.schedule.at(up, Event::Boot { node });
        }
        self.replace_clients();
        self.schedule.after(POLL_INTERVAL, Event::DisasterRecovery);
        Ok(())
    }

    /// Names a group, if any, that the surviving nodes `left` do not know, or for which they hold no complete voter.
    fn group_without_copy(&self, left: &[usize]) -> Option<String> {
        let processes = || left.iter().filter_map(|node| self.nodes[*node].process.as_ref());
        let votes = |found: &Members| found.voters.contains(&found.replica).then_some(found.group);
        let held: BTreeSet<GroupId> =
            processes().flat_map(|process| process.core.members()).filter_map(|found| votes(&found)).collect();
        let known: BTreeMap<_, _> = processes()
            .flat_map(|process| process.core.partitions())
            .filter_map(|(topic, index, group)| Some((workload::partition(&self.plan, &topic, index)?, group)))
            .collect();
        let unknown = self.plan.partitions() as usize - known.len();
        if unknown > 0 || processes().count() < left.len() {
            return Some("some partitions".to_owned());
        }
        let disks: Vec<Disk> = left.iter().map(|node| self.nodes[*node].queue.disk().durable_state()).collect();
        let durable_bytes = DurableBytes::read(disks.iter().collect());
        let survives = |group: &GroupId| {
            held.contains(group) && (0..disks.len()).any(|position| durable_bytes.has_whole_group(position, *group))
        };
        let groups = std::iter::once(GroupId::METADATA).chain(known.into_values());
        groups.into_iter().find(|group| !survives(group)).map(|group| format!("group {group}"))
    }

    /// Powers off all machines and wipes all disks except `left`. Returns the surviving records.
    fn lose_disks(&mut self, left: &[usize]) -> BTreeSet<Value> {
        for node in &mut self.nodes {
            if let Some(process) = &node.process {
                process.core.view(Depth::Shallow, &mut node.view);
            }
        }
        // Ignore unsynced data: it may or may not survive, and was never acknowledged.
        let disks: Vec<Disk> = self.nodes.iter().map(|node| node.queue.disk().durable_state()).collect();
        let durable_bytes = DurableBytes::read(disks.iter().collect());
        let views: Vec<&NodeView> = self.nodes.iter().map(|node| &node.view).collect();
        let survivors = left.iter().flat_map(|node| durable_bytes.committed_records(*node, &views)).collect();
        for index in 0..self.nodes.len() {
            self.crash(index, CrashKind::Power, OTHERS_START);
            // Drop responses in flight: the history restarts here, and they could refer to lost records.
            self.network.drop_in_flight(Site(index));
            if !left.contains(&index) {
                self.empty_disk(index);
            }
        }
        self.deliver();
        survivors
    }

    fn empty_disk(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.queue.disk_mut().replace_by(None);
        self.lost.extend(node.view.groups.iter().map(|group| (group.group, group.replica)));
    }

    /// Runs `kauri recover --yes` in-process on the nodes in `left`. It must succeed, as their disks are undamaged.
    fn recover(&mut self, left: &[usize]) -> Result<(), String> {
        let logger = self.logger.new(slog::o!("recover" => true));
        let wall = self.nodes[left[0]].clock.read(self.schedule.now()).wall;
        let identity = |node: usize| {
            let bytes = self.nodes[node].queue.disk().content(FileName::Identity).ok_or("it has no identity")?;
            Identity::decode(&bytes).map_err(|exit| exit.to_string())
        };
        let identities = left.iter().map(|node| identity(*node)).collect::<Result<Vec<_>, _>>()?;
        let nodes = &mut self.nodes;
        let mut disks = |number: usize, action: DiskAction| {
            let disk = nodes[left[number]].queue.disk_mut();
            let through = disk.sequence();
            disk.perform(action, through)
        };
        let directories: Vec<Directory> = (0..)
            .zip(identities)
            .map(|(number, identity)| Directory::read(identity, number, &mut disks, &logger))
            .collect();
        let plan = Plan::new(&directories).map_err(|conflict| conflict.to_string())?;
        let done = disaster_recovery::carry_out(&plan, &directories, &mut disks, &mut |_, _| Ok(None), wall, &logger)
            .map_err(|(number, exit)| format!("node {}: {exit}", node_id(left[number])))?;
        for directory in &plan.directories {
            let damage = directory.cut.as_ref().map(|cut| &cut.reason);
            if let Some(exit) = directory.unreadable.as_ref().or(damage) {
                return Err(format!("the directory of node {} cannot be read: {exit}", directory.node));
            }
        }
        for (group, outcome) in &done {
            outcome.as_ref().map_err(|reason| format!("group {group} is not recovered: {reason}"))?;
        }
        // Cut the power to verify that recovery synced its changes.
        for node in left {
            self.nodes[*node].end(CrashKind::Power, &mut self.fault_effects);
        }
        for group in &plan.groups {
            let verdict = match &group.verdict {
                Verdict::Healthy => "is healthy".to_owned(),
                Verdict::NoCopy => "has no copy".to_owned(),
                Verdict::SoleVoter(sole) => {
                    format!("continues on node {} from entry {}", node_id(left[sole.directory]), sole.end.0)
                }
            };
            self.note(None, || format!("recover: group {} {verdict}", group.group));
            match &group.verdict {
                Verdict::Healthy => {}
                Verdict::NoCopy => return Err(format!("nothing is left of group {}", group.group)),
                Verdict::SoleVoter(sole) => {
                    for member in &group.members {
                        if let Some(copy) = &member.copy
                            && sole.given_up.contains(&copy.directory)
                        {
                            let given_up = self.disaster_recovery.given_up.entry(left[copy.directory]).or_default();
                            given_up.insert((group.group, member.replica));
                        }
                    }
                }
            }
        }
        if !plan.absent.is_empty() {
            return Err(format!("no copy of groups {:?} is found", plan.absent));
        }
        Ok(())
    }

    /// Wipes the next data directory with abandoned replicas, once all other replicas are in sync.
    pub(crate) fn disaster_recovery(&mut self) {
        let Some(node) = self.disaster_recovery.given_up.keys().next().copied() else { return };
        match self.is_everything_else_in_sync() {
            Err(why) => {
                self.note(None, || format!("copies on node {} were given up, and it waits: {why}", node_id(node)));
            }
            Ok(()) => {
                self.note(Some(node), || {
                    "its directory is emptied, because it holds copies that were given up".to_owned()
                });
                self.disaster_recovery.given_up.remove(&node);
                self.crash(node, CrashKind::Power, POLL_INTERVAL);
                self.empty_disk(node);
                self.deliver();
            }
        }
        self.schedule.after(POLL_INTERVAL, Event::DisasterRecovery);
    }

    /// Whether every group has all its replicas, except the abandoned ones.
    fn is_everything_else_in_sync(&self) -> Result<(), String> {
        let mut missing = BTreeMap::from([(GroupId::METADATA, self.nodes.len())]);
        for process in self.nodes.iter().filter_map(|node| node.process.as_ref()) {
            for (name, _, group) in process.core.partitions() {
                let topic = self.plan.workload.topics.iter().find(|topic| topic.name == name);
                missing.insert(group, topic.map_or(0, |topic| topic.replicas as usize));
            }
        }
        let is_given_up = |member: &Members| {
            self.disaster_recovery.given_up.values().any(|given_up| given_up.contains(&(member.group, member.replica)))
        };
        let mut nodes = Vec::new();
        for node in &self.nodes {
            let mut members = node.process.as_ref().map(|process| process.core.members()).unwrap_or_default();
            for member in &members {
                missing.entry(member.group).and_modify(|missing| *missing = missing.saturating_sub(1));
            }
            members.retain(|member| !is_given_up(member));
            nodes.push(members);
        }
        // A group with learners may have only two voters, so wiping a data directory could cost it its majority.
        if let Some(member) =
            nodes.iter().flatten().find(|member| !member.learners.is_empty() && member.group != GroupId::METADATA)
        {
            return Err(format!("group {} has learners", member.group));
        }
        let mut wanted = self.partition_replicas();
        for (group, _) in self.disaster_recovery.given_up.values().flatten() {
            wanted.entry(*group).and_modify(|replicas| *replicas -= 1);
        }
        match missing.into_iter().find(|(_, missing)| *missing > 0) {
            Some((group, missing)) => Err(format!("group {group} lacks {missing} replicas")),
            None => refilled::check(&nodes, &self.lost, &wanted).map_err(|failure| failure.explanation),
        }
    }
}

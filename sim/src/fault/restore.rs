//! A restore from backup: disks are copied one after the other while the cluster runs. Then all machines stop, the
//! copies replace the disks, and the nodes start one after the other. Nobody runs `kauri recover`.
//!
//! Invariant: only records acknowledged between the first copy and the stop may be lost; the usual history checks cover
//! the rest. A restored replica may hold a diverged log that will be discarded, so it is compared with others only once
//! it has applied new entries, and at the end.

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::ids::{GroupId, LogIndex, ReplicaId};

use crate::{
    check::{self, inside::InternalChecks},
    failure::Failure,
    fault::effect::FaultEffect,
    history::Value,
    plan::{CrashKind, Fault},
    time::Span,
    world::{
        Event, World,
        core::{Core, Depth, GroupView, NodeView},
        disk::Disk,
        network::Site,
        node::node_id,
    },
};

/// The delay from the stop to the first start.
pub(crate) const DOWN: Span = Span::seconds(3);

#[derive(Debug, Default)]
pub(crate) struct Restore {
    copies: Vec<Disk>,
    /// The records acknowledged before the first copy was taken.
    survivors: BTreeSet<Value>,
    has_happened: bool,
    /// Groups in which a leader has served since the restore. Until then, any replica's log may prevail.
    decided: BTreeSet<GroupId>,
    /// Each replica's last index when it was first seen after its group had a serving leader.
    ends: BTreeMap<(GroupId, ReplicaId), LogIndex>,
}

impl Restore {
    pub(crate) fn has_happened(&self) -> bool {
        self.has_happened
    }

    /// `view` without the replicas that have applied no new entry since the restore. `None` before a restore.
    pub(crate) fn without_restored(&mut self, view: &NodeView) -> Option<NodeView> {
        let mut view = self.has_happened.then(|| view.clone())?;
        self.decided.extend(view.groups.iter().filter(|replica| replica.serves).map(|leader| leader.group));
        for replica in view.groups.iter().filter(|replica| self.decided.contains(&replica.group)) {
            self.ends.entry((replica.group, replica.replica)).or_insert(replica.last);
        }
        view.groups.retain(|replica| self.has_progressed(replica));
        Some(view)
    }

    fn has_progressed(&self, replica: &GroupView) -> bool {
        replica.serves || self.ends.get(&(replica.group, replica.replica)).is_some_and(|end| replica.applied > *end)
    }
}

impl<C: Core> World<C> {
    /// Backs up the next disk or, once all are backed up, restores the backups.
    pub(crate) fn advance_restore(&mut self, entry: usize) -> Result<(), Failure> {
        let Fault::Restore { copied, apart, started, late } = self.plan.faults[entry].fault.clone() else {
            unreachable!("only a Restore fault schedules this event")
        };
        if self.restore.copies.is_empty() {
            self.restore.survivors = self.history.acknowledged().map(|(send, _)| send.value).collect();
        }
        if let Some(&node) = copied.get(self.restore.copies.len()) {
            self.note(Some(node), || "its disk is copied".to_owned());
            self.restore.copies.push(self.nodes[node].queue.disk().durable_state());
            self.schedule.after(apart, Event::Restore { entry });
            return Ok(());
        }
        self.note(None, || "all machines stop, and the copies replace their disks".to_owned());
        self.fault_effects.add(FaultEffect::Restore);
        for node in 0..self.nodes.len() {
            let position = started.iter().position(|started| *started == node).unwrap_or_default();
            let up = self.schedule.now() + DOWN + late * position as u64;
            self.crash(node, CrashKind::Power, DOWN);
            // Drop responses in flight, which could refer to lost records.
            self.network.drop_in_flight(Site(node));
            self.nodes[node].off_until = up;
            self.schedule.at(up, Event::Boot { node });
        }
        for (node, copy) in copied.into_iter().zip(std::mem::take(&mut self.restore.copies)) {
            self.nodes[node].queue.disk_mut().replace_by(Some(copy));
        }
        self.deliver();
        check::history(&self.history, false)?;
        self.history.restart_from(&self.restore.survivors);
        // Terms and indexes may repeat, so reset the checks. A fault that explains alarms may still last.
        let no_false_alarm = std::mem::take(&mut self.inside.no_false_alarm);
        self.inside = InternalChecks::new(self.nodes.len());
        self.inside.no_false_alarm = no_false_alarm;
        (self.restore.has_happened, self.disaster_recovery.has_happened) = (true, true);
        self.replace_clients();
        Ok(())
    }

    /// Checks that after a restore every replica has applied new entries or matches its leader's state.
    pub(crate) fn have_one_history(&self) -> Result<(), Failure> {
        let mut replicas = Vec::new();
        for (node, process) in self.nodes.iter().filter_map(|node| Some((node.index, node.process.as_ref()?))) {
            let mut view = NodeView::default();
            process.core.view(Depth::Deep, &mut view);
            replicas.extend(view.groups.into_iter().map(|replica| (node, replica)));
        }
        let state = |replica: &GroupView| (replica.group, replica.applied, replica.state_hash);
        let led: BTreeSet<_> = replicas.iter().filter(|(_, it)| it.serves).map(|(_, leader)| state(leader)).collect();
        match replicas.iter().find(|(_, it)| !self.restore.has_progressed(it) && !led.contains(&state(it))) {
            None => Ok(()),
            Some((node, GroupView { group, applied, .. })) => Err(Failure::new(
                "one_history",
                format!(
                    "group {group} stays at index {applied} on node {}, in a state that its leader does not have",
                    node_id(*node)
                ),
            )),
        }
    }

    /// Checks that a node reports diverged logs only if more data was lost than Raft tolerates.
    pub(crate) fn check_given_up(&self, node: usize) -> Result<(), Failure> {
        match self.nodes[node].view.diverged.first() {
            Some(group) if !self.disaster_recovery.has_happened && !self.copies.is_over_budget() => {
                let explanation = format!(
                    "node {} has found two histories of group {group}, and no disk was restored",
                    node_id(node)
                );
                Err(Failure::new("one_history", explanation).at(self.schedule.now()))
            }
            Some(_) | None => Ok(()),
        }
    }
}

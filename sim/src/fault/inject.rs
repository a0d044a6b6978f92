//! Injects a plan's faults at their scheduled times, and reverts them when they end.
//!
//! Invariant: each fault reverts only its own effect; where several overlap, the most severe applies. Only a node that
//! stays down outlasts the chaos.

use kauri_core::{config::NodeConfig, io::Input};

use crate::{
    check::inside::no_false_alarm::Cause,
    fault::effect::FaultEffect,
    plan::{CrashKind, Fault},
    rng::Chance,
    time::Span,
    world::{
        Event, World,
        core::Core,
        network::Site,
        node::{ArmedCrash, NEVER, host_name},
    },
};

/// The downtime of a restart with a different build.
const UPGRADE: Span = Span::milliseconds(300);

/// The build name of the nodes affected by the poison fault at index `entry`.
fn poisoned(entry: usize) -> String {
    format!("poisoned by {entry}")
}

impl<C: Core> World<C> {
    pub(crate) fn fault_begins(&mut self, entry: usize) {
        let fault = self.plan.faults[entry].fault.clone();
        // A fault with roles is traced once, when its nodes are known.
        if !matches!(fault, Fault::ByRole(_)) && !self.resolved_roles.is_derived(entry) {
            self.trace_fault_began(entry, std::slice::from_ref(&fault));
        }
        self.digest.numbers([4, entry as u64]);
        self.inside.no_false_alarm.injected(Cause::AnyFault);
        let lasting = match fault {
            Fault::Crash { nodes, kind, down } => {
                let running = nodes.iter().filter(|node| self.nodes[**node].process.is_some()).count();
                let effect = match kind {
                    CrashKind::Process => FaultEffect::Kill,
                    CrashKind::Power => FaultEffect::PowerOff,
                };
                self.fault_effects.add_if(running > 0, effect);
                self.fault_effects.add_if(running > 1 && running == self.nodes.len(), FaultEffect::CrashAll);
                for node in nodes {
                    self.crash(node, kind, down);
                }
                self.deliver();
                None
            }
            Fault::Aimed { node, moment, count, kind, cuts, down, within } => {
                let until = self.schedule.now() + within;
                let terms = self.terms(node);
                self.nodes[node].armed_crash =
                    Some(ArmedCrash { moment, left: count, kind, cuts, down, until, terms, vote_in_flight: false });
                None
            }
            Fault::StaysDown { node } => {
                self.fault_effects.add(FaultEffect::Kill);
                self.nodes[node].off_until = NEVER;
                self.crash(node, CrashKind::Process, Span::ZERO);
                self.deliver();
                None
            }
            Fault::Shutdown { node, down } => {
                if self.nodes[node].process.is_some() {
                    self.nodes[node].stopping = Some(down);
                    self.input(node, Input::Shutdown);
                }
                None
            }
            Fault::Rehost { node, host, down } => {
                self.fault_effects.add_if(self.nodes[node].process.is_some(), FaultEffect::PowerOff);
                self.nodes[node].configuration.host = Some(host_name(host));
                self.crash(node, CrashKind::Power, down);
                self.deliver();
                None
            }
            Fault::Pause { node, lasting } => {
                self.fault_effects.add_if(self.nodes[node].process.is_some(), FaultEffect::Pause);
                self.nodes[node].paused_until = self.nodes[node].paused_until.max(self.schedule.now() + lasting);
                None
            }
            Fault::SlowNode { node, factor, lasting } => {
                self.nodes[node].slow_factor = self.nodes[node].slow_factor.max(factor);
                Some(lasting)
            }
            Fault::SlowDisk { node, factor, lasting } => {
                let factor = factor.max(self.slowness_of_disk(node));
                self.nodes[node].queue.slow_down(factor);
                Some(lasting)
            }
            Fault::DiskStall { node, lasting } => {
                self.nodes[node].queue.stall(self.schedule.now() + lasting);
                None
            }
            Fault::Disk { node, fault } => self.disk_fault_begins(entry, node, fault),
            Fault::Cut { ways, lasting } => {
                for (from, to) in ways {
                    self.network.cut(Site(from), Site(to));
                }
                Some(lasting)
            }
            Fault::Clog { ways, lasting } => {
                // Unclog the paths one at a time, to reorder the delayed traffic.
                let step = Span(lasting.0 / (ways.len() as u64 + 1));
                for (way, (from, to)) in ways.into_iter().enumerate() {
                    self.network.clog(Site(from), Site(to));
                    self.schedule.after(step * (way as u64 + 1), Event::Unclog { entry, way });
                }
                None
            }
            Fault::Loss { ways, loss, lasting } => {
                for (from, to) in ways {
                    let loss = loss.max(self.loss_between(from, to));
                    self.network.lose(Site(from), Site(to), loss);
                }
                Some(lasting)
            }
            Fault::Message { count, within, .. } => {
                self.messages.arm(entry, count, self.schedule.now() + within);
                None
            }
            Fault::ByRole(by_role) => {
                self.inject_by_role(entry, &by_role);
                None
            }
            Fault::Reset { a, b } => {
                self.network.reset(Site(a), Site(b), &mut self.schedule, &mut self.fault_effects);
                None
            }
            Fault::Poison { nodes, number, lasting } => {
                self.inside.no_false_alarm.injected(Cause::PoisonedBuild);
                for node in nodes {
                    let configuration = &mut self.nodes[node].configuration;
                    configuration.build = poisoned(entry);
                    configuration.poison = Some(number.to_be_bytes().to_vec().into());
                    self.crash(node, CrashKind::Process, UPGRADE);
                }
                self.deliver();
                Some(lasting)
            }
            // Each disk space report checks whether this fault is active.
            Fault::LowDisk { lasting, .. } => {
                self.inside.no_false_alarm.injected(Cause::FullDisk);
                Some(lasting)
            }
            // Each request to the store does the same.
            Fault::Store { lasting, .. } => Some(lasting),
            // The operator is a client, and reads the plan itself.
            Fault::Operator(_) => None,
            Fault::Restore { .. } => {
                self.schedule.after(Span::ZERO, Event::Restore { entry });
                None
            }
            Fault::Disaster { .. } => {
                self.schedule.after(Span::ZERO, Event::Disaster { entry });
                None
            }
            Fault::ClockJump { node, milliseconds } => {
                self.nodes[node].clock.jump(milliseconds);
                self.fault_effects.add(FaultEffect::ClockJump);
                None
            }
        };
        if let Some(lasting) = lasting {
            self.active_faults.insert(entry);
            self.schedule.after(lasting, Event::FaultEnds { entry });
        }
    }

    /// Starts the nodes that the plan has kept down beyond the chaos.
    pub(crate) fn end_staying_down(&mut self) {
        for node in self.plan.staying_down() {
            self.nodes[node].off_until = self.schedule.now();
            self.schedule.after(Span::ZERO, Event::Boot { node });
        }
    }

    /// The active faults that must be ended explicitly.
    pub(crate) fn active_faults(&self) -> impl Iterator<Item = &Fault> {
        self.active_faults.iter().map(|entry| &self.plan.faults[*entry].fault)
    }

    fn slowness_of_node(&self, of: usize) -> u64 {
        let factor = |fault: &Fault| match fault {
            Fault::SlowNode { node, factor, .. } if *node == of => Some(*factor),
            _ => None,
        };
        self.active_faults().filter_map(factor).max().unwrap_or(1)
    }

    fn slowness_of_disk(&self, of: usize) -> u64 {
        let factor = |fault: &Fault| match fault {
            Fault::SlowDisk { node, factor, .. } if *node == of => Some(*factor),
            _ => None,
        };
        self.active_faults().filter_map(factor).max().unwrap_or(1)
    }

    fn loss_between(&self, from: usize, to: usize) -> Chance {
        let loss = |fault: &Fault| match fault {
            Fault::Loss { ways, loss, .. } if ways.contains(&(from, to)) => Some(*loss),
            _ => None,
        };
        self.active_faults().filter_map(loss).max().unwrap_or(self.plan.network.quality.loss)
    }

    pub(crate) fn fault_ends(&mut self, entry: usize) {
        let fault = self.plan.faults[entry].fault.clone();
        self.trace_fault_over(entry);
        self.active_faults.remove(&entry);
        match fault {
            Fault::SlowNode { node, .. } => self.nodes[node].slow_factor = self.slowness_of_node(node),
            Fault::SlowDisk { node, .. } => {
                let factor = self.slowness_of_disk(node);
                self.nodes[node].queue.slow_down(factor);
            }
            Fault::Disk { node, fault } => self.disk_fault_ends(entry, node, &fault),
            Fault::Cut { ways, .. } => {
                for (from, to) in ways {
                    self.network.heal(Site(from), Site(to), &mut self.schedule, &mut self.fault_effects);
                }
                self.deliver();
            }
            Fault::Loss { ways, .. } => {
                for (from, to) in ways {
                    let loss = self.loss_between(from, to);
                    self.network.lose(Site(from), Site(to), loss);
                }
            }
            Fault::Poison { nodes, .. } => {
                for node in nodes {
                    let configuration = &mut self.nodes[node].configuration;
                    // A later poison fault may have replaced this one.
                    if configuration.build != poisoned(entry) {
                        continue;
                    }
                    configuration.build = NodeConfig::BUILD.to_owned();
                    configuration.poison = None;
                    self.crash(node, CrashKind::Process, UPGRADE);
                }
                self.deliver();
            }
            Fault::LowDisk { .. } | Fault::Store { .. } => {}
            Fault::Crash { .. }
            | Fault::Operator(_)
            | Fault::Aimed { .. }
            | Fault::StaysDown { .. }
            | Fault::Shutdown { .. }
            | Fault::Rehost { .. }
            | Fault::Pause { .. }
            | Fault::DiskStall { .. }
            | Fault::Clog { .. }
            | Fault::Reset { .. }
            | Fault::Message { .. }
            | Fault::ByRole(_)
            | Fault::Disaster { .. }
            | Fault::Restore { .. }
            | Fault::ClockJump { .. } => unreachable!("one-shot disk faults have no end event"),
        }
    }

    pub(crate) fn unclog(&mut self, entry: usize, way: usize) {
        let Fault::Clog { ways, .. } = &self.plan.faults[entry].fault else {
            unreachable!("only a Clog fault schedules an Unclog event")
        };
        let (from, to) = ways[way];
        self.network.unclog(Site(from), Site(to), &mut self.schedule, &mut self.fault_effects);
        self.deliver();
    }
}

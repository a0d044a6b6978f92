//! Starts node processes, runs their event loop turns, and handles their exits.
//!
//! Invariant: a core is driven as the real driver drives it: inputs in arrival order, one poll if they require it, then
//! every effect. Disk operations are handled separately.

use kauri_core::{
    coverage,
    ids::{OperationId, RequestId},
    io::{Effects, Exit, Input, KEEPALIVE, Notice, Urgency},
    limits::{KEEPALIVE_AFTER, PING_INTERVAL},
    security::Verification,
};

use super::{Event, World};
use crate::{
    check::{disk_audit::truncates_only_excess, inside::image_restores_state, leaders_are_known::announces_only_led},
    client,
    failure::Failure,
    fault::effect::FaultEffect,
    panic,
    plan::{Checks, CrashKind},
    report::trace::{self, Kind},
    time::{Instant, Span},
    world::{
        core::{Core, Depth},
        network::{Port, Site},
        node::node_id,
        security,
    },
};

/// The delay from an input's arrival to the turn of an idle process.
const WAKE_UP: Span = Span::microseconds(20);
/// The supervisor's restart delay after a process exits.
const RESTART: Span = Span::seconds(1);
/// The intervals between shallow and between deep inspections of a node.
const SHALLOW_CHECK_INTERVAL: Span = Span::milliseconds(40);
const DEEP_CHECK_INTERVAL: Span = Span::seconds(2);

impl<C: Core> World<C> {
    pub(super) fn boot(&mut self, node: usize) {
        if self.nodes[node].process.is_some() {
            return;
        }
        let now = self.schedule.now();
        if now < self.nodes[node].off_until {
            return;
        }
        self.install_build(node);
        let configuration = self.nodes[node].configure(now);
        let start = self.nodes[node].starts;
        self.trace.event(now, Kind::Process, || trace::Event::Started { node, start });
        self.digest.numbers([1, node as u64, u64::from(start)]);
        let logger = self.logger.new(slog::o!("node" => node_id(node).0, "start" => start));
        let logger = self.inside.no_false_alarm.listen(node, logger);
        self.nodes[node].start(C::start(configuration, logger), now);
        self.inside.node_started(node);
        self.elasticity.node_started(node);
        self.network.listen(Site(node), &mut self.schedule);
        self.schedule_turn(node, now);
        self.deliver();
    }

    /// Crashes a running node, and restarts it after `down`.
    pub(crate) fn crash(&mut self, node: usize, kind: CrashKind, down: Span) {
        if self.nodes[node].process.is_none() {
            return;
        }
        self.trace.event(self.schedule.now(), Kind::Process, || trace::Event::Crashed { node, kind, down });
        self.digest.numbers([2, node as u64, kind as u64]);
        match kind {
            CrashKind::Process => {
                self.fault_effects.add(FaultEffect::ProcessCrash);
                self.network.kill_process(Site(node), &mut self.schedule, &mut self.fault_effects);
            }
            CrashKind::Power => {
                self.fault_effects.add(FaultEffect::PowerLoss);
                self.network.power_off(Site(node));
            }
        }
        self.end_process(node, kind, down);
    }

    /// Ends a node's process, and schedules a restart after `down`.
    fn end_process(&mut self, node: usize, kind: CrashKind, down: Span) {
        self.nodes[node].end(kind, &mut self.fault_effects);
        self.schedule.clear(self.turn_alarms[node]);
        self.schedule.after(down, Event::Boot { node });
    }

    /// Cleans up a process that has exited, and schedules a restart after `down`.
    pub(crate) fn kill_exited(&mut self, node: usize, down: Span) {
        self.network.kill_process(Site(node), &mut self.schedule, &mut self.fault_effects);
        self.end_process(node, CrashKind::Process, down);
    }

    /// Makes sure that a turn comes at `at` or before.
    fn schedule_turn(&mut self, node: usize, at: Instant) {
        let paused_until = self.nodes[node].paused_until;
        let Some(process) = &self.nodes[node].process else { return };
        self.schedule.set_by(self.turn_alarms[node], at.max(process.busy_until).max(paused_until));
    }

    pub(crate) fn input(&mut self, node: usize, input: Input) {
        let Some(process) = &mut self.nodes[node].process else { return };
        process.inbox.push_back(input);
        self.schedule_turn(node, self.schedule.now() + WAKE_UP);
    }

    pub(super) fn verified(&mut self, index: usize, start: u32, request: RequestId) {
        let node = &mut self.nodes[index];
        let Some(process) = node.process.as_mut().filter(|_| node.starts == start) else { return };
        let result = process.verified.remove(&request).expect("a verification ends once");
        self.input(index, Input::Verified { request, result });
    }

    pub(super) fn job_done(&mut self, index: usize, start: u32, job: OperationId) -> Result<(), Failure> {
        let node = &mut self.nodes[index];
        let Some(process) = node.process.as_mut().filter(|_| node.starts == start) else { return Ok(()) };
        let job = process.jobs.remove(&job).expect("a job ends once");
        match panic::catch(|| job.run()) {
            Ok(input) => self.input(index, input),
            Err(message) => {
                self.on_unexpected_exit(index, Failure::new("panic", format!("node {}: {message}", node_id(index))))?;
            }
        }
        Ok(())
    }

    /// Fails the run. If only clients judge, restarts the process instead: to them it has just crashed.
    fn on_unexpected_exit(&mut self, index: usize, failure: Failure) -> Result<(), Failure> {
        let now = self.schedule.now();
        if self.plan.checks == Checks::All {
            return Err(failure.at(now));
        }
        self.trace.event(now, Kind::Process, || trace::Event::Exited { node: index, why: failure.to_string() });
        self.kill_exited(index, RESTART);
        self.deliver();
        Ok(())
    }

    pub(super) fn turn(&mut self, index: usize) -> Result<(), Failure> {
        let now = self.schedule.now();
        let node = &mut self.nodes[index];
        let waiting = node.process.as_ref().expect("only a running process has turns").inbox.len();
        if now < node.paused_until {
            // A pause began after this turn was scheduled.
            let until = node.paused_until;
            self.schedule_turn(index, until);
            return Ok(());
        }
        let taken = node.turn_inputs(waiting);
        let inputs = node.process.iter().flat_map(|process| process.inbox.iter().take(taken));
        // A keepalive is not even decoded.
        let keepalives = inputs.filter(|input| matches!(input, Input::LinkFrame { frame, .. } if frame.is_empty()));
        let cost = node.turn_cost(taken - keepalives.count());
        self.fault_effects.add_if(waiting > 100, FaultEffect::Backlog);
        self.fault_effects.add_if(node.slow_factor > 1, FaultEffect::SlowNode);
        let process = node.process.as_mut().expect("the node is running");
        process.busy_until = now + cost;
        self.turns += 1;
        let clocks = node.clock.read(now);
        let effects = &mut self.effects;
        let digest = &mut self.digest;
        digest.numbers([3, index as u64, taken as u64]);
        let start = node.starts;
        let fatal = process.fatal;
        let mut saw_fatal_error = false;
        let is_due = process.deadline.is_some_and(|at| at <= clocks.monotonic);
        let mut urgency = if is_due { Urgency::Now } else { Urgency::CanWait };
        // The checks and the jobs reach points too.
        coverage::take_recent();
        let result = panic::catch(|| {
            for input in process.inbox.drain(..taken) {
                if fatal.is_some() {
                    saw_fatal_error |= matches!(&input, Input::Disk { operation, .. } if Some(*operation) == fatal);
                }
                super::digest::add_input(digest, &input);
                urgency = urgency.max(process.core.handle(clocks, input));
            }
            if urgency == Urgency::Now {
                process.core.poll(clocks, effects);
            }
            process.core.next_deadline()
        });
        match result {
            Ok(deadline) => process.deadline = deadline,
            Err(message) => {
                self.effects = Effects::default();
                return self
                    .on_unexpected_exit(index, Failure::new("panic", format!("node {}: {message}", node_id(index))));
            }
        }
        let (left, deadline, points) = (process.inbox.len(), process.deadline, coverage::take_recent());
        let checks = self.plan.checks;
        if urgency == Urgency::Now {
            if let Some(image) = process.core.image() {
                self.trace.names.learn_groups(index, image);
            }
            let is_idle_turn = taken == 0 && effects.is_empty();
            checks
                .inside(self.inside.rests_when_idle.turn(index, now, is_idle_turn))
                .map_err(|failure| failure.at(now))?;
            checks.inside(self.follow_moves(index)).map_err(|failure| failure.at(now))?;
            self.carry_out(index)?;
            checks.inside(self.audit_switch(index))?;
            self.watch_replicas(index);
        }
        if saw_fatal_error {
            checks.inside(self.check_exited(index, start))?;
        }
        self.schedule_keepalives(index, start, cost);
        self.reached(index, points);
        if left > 0 {
            self.schedule_turn(index, now + cost);
        }
        if let Some(deadline) = deadline {
            let at = self.nodes[index].clock.when(deadline);
            self.schedule_turn(index, at);
        }
        let since = now.since(self.nodes[index].viewed_at);
        if self.nodes[index].process.is_some() && since >= SHALLOW_CHECK_INTERVAL {
            self.nodes[index].viewed_at = now;
            let deep = now.0 / DEEP_CHECK_INTERVAL.0 != (now.0 - since.0) / DEEP_CHECK_INTERVAL.0;
            checks.inside(self.observe(index, if deep { Depth::Deep } else { Depth::Shallow }))?;
            checks.inside(self.check_rollout(index)).map_err(|failure| failure.at(now))?;
        }
        Ok(())
    }

    fn schedule_keepalives(&mut self, node: usize, start: u32, turn: Span) {
        let mut after = Span(KEEPALIVE_AFTER.as_nanos() as u64);
        while after < turn {
            self.schedule.after(after, Event::Keepalive { node, start });
            after += Span(PING_INTERVAL.as_nanos() as u64);
        }
    }

    pub(super) fn send_keepalives(&mut self, index: usize, start: u32) {
        let node = &self.nodes[index];
        let is_running = node.starts == start && node.paused_until <= self.schedule.now();
        let Some(process) = node.process.as_ref().filter(|_| is_running) else { return };
        for link in &process.keepalive_links {
            self.network.send(process.links[link], vec![KEEPALIVE.into()], &mut self.schedule, &mut self.fault_effects);
        }
    }

    pub(super) fn observe(&mut self, index: usize, depth: Depth) -> Result<(), Failure> {
        let node = &mut self.nodes[index];
        let Some(process) = &node.process else { return Ok(()) };
        let before = std::mem::take(&mut node.view.states_received);
        let held = std::mem::take(&mut node.view.held);
        let repaired = std::mem::take(&mut node.view.entries_repaired);
        let diverged = node.view.diverged.len();
        process.core.view(depth, &mut node.view);
        (repaired..node.view.entries_repaired).for_each(|_| self.fault_effects.add(FaultEffect::EntryRepaired));
        (held..node.view.held).for_each(|_| self.fault_effects.add(FaultEffect::Held));
        (diverged..node.view.diverged.len()).for_each(|_| self.fault_effects.add(FaultEffect::Diverged));
        (before..node.view.states_received).for_each(|_| self.fault_effects.add(FaultEffect::StateTransfer));
        if self.plan.elastic.is_some() {
            self.elasticity.moves.observe(index, &node.view).map_err(|failure| failure.at(self.schedule.now()))?;
        }
        let now = self.schedule.now();
        if let Some(leaders) = process.core.leaders() {
            announces_only_led(index, &node.view, leaders).map_err(|failure| failure.at(now))?;
        }
        self.inside.markers_are_written.observe(index, now, &node.view).map_err(|failure| failure.at(now))?;
        let is_damaged = self.copies.is_node_damaged(index) || self.copies.is_over_budget();
        let checked_view = self.restore.without_restored(&node.view);
        self.inside
            .observe(index, checked_view.as_ref().unwrap_or(&node.view), is_damaged)
            .map_err(|failure| failure.at(now))?;
        if depth == Depth::Deep {
            self.check_deep_state(index).map_err(|failure| failure.at(now))?;
        }
        self.check_given_up(index)
    }

    fn check_deep_state(&self, index: usize) -> Result<(), Failure> {
        let is_harmed = |node: &usize| !self.is_undamaged(*node) || self.nodes[*node].has_torn_segment;
        let harmed = Vec::from_iter((0..self.nodes.len()).filter(is_harmed));
        self.inside.no_false_alarm.check(&harmed)?;
        if let Some(process) = &self.nodes[index].process {
            self.store.check.check(index, &process.core, self.store.objects())?;
        }
        // Replicas have equal states, so the nodes take turns.
        let has_turn = self.now().0 / DEEP_CHECK_INTERVAL.0 % self.nodes.len() as u64 == index as u64;
        let process = self.nodes[index].process.as_ref().filter(|_| has_turn);
        process.map_or(Ok(()), |process| image_restores_state::check(index, &process.core.states()))
    }

    fn carry_out(&mut self, index: usize) -> Result<(), Failure> {
        let mut effects = std::mem::take(&mut self.effects);
        let now = self.schedule.now();
        if let Some(exit) = effects.exit.take() {
            self.effects = Effects::default();
            return self.exited(index, &exit);
        }
        self.plan.checks.inside(self.check_references_before(index, &effects.disk))?;
        if effects.notices.contains(&Notice::Recovered) {
            self.plan.checks.inside(self.check_references(index))?;
        }
        let node = &mut self.nodes[index];
        if !effects.wal.is_empty() || !effects.disk.is_empty() {
            for operation in effects.wal.iter().chain(&effects.disk) {
                super::digest::add_operation(&mut self.digest, operation);
            }
            self.plan.checks.inside(truncates_only_excess(index, node.queue.disk(), &effects.disk))?;
            let writes_wal = !effects.wal.is_empty();
            node.queue.submit(effects.wal.drain(..), effects.disk.drain(..));
            if writes_wal {
                self.plan.checks.inside(self.check_level_saved(index))?;
                self.watch_votes(index);
            }
            self.start_operations(index);
            if self.nodes[index].process.is_none() {
                // Starting a disk operation triggered an armed crash, so drop the remaining effects.
                return Ok(());
            }
        }
        // Simulated sockets have no pre-authentication limits to lift.
        effects.client_logins.clear();
        // A hint for the page cache changes no result.
        effects.served.clear();
        for Verification { request, proof } in effects.verifications.drain(..) {
            let node = &mut self.nodes[index];
            node.process.as_mut().expect("the node is running").verified.insert(request, security::verify(&proof));
            self.schedule.after(node.verification_time(), Event::Verified { node: index, start: node.starts, request });
        }
        for job in effects.jobs.drain(..) {
            let node = &mut self.nodes[index];
            self.schedule.after(node.job_time(), Event::JobDone { node: index, start: node.starts, job: job.id });
            node.process.as_mut().expect("the node is running").jobs.insert(job.id, job);
        }
        for operation in effects.store.drain(..) {
            self.start_store_request(index, operation)?;
        }
        for dial in effects.peer_dials.drain(..) {
            let host = dial.address.rsplit_once(':').map_or(dial.address.as_str(), |(host, _)| host);
            let peer = client::node_of(host).filter(|peer| *peer < self.nodes.len());
            // An unknown host is a bug in the simulator's configuration, not in the cluster.
            let peer = peer.expect("nodes dial the addresses they were configured with");
            // TLS requires the certificate of the named node. Only a node that joins may accept any.
            if dial.node.map_or(self.nodes[index].configuration.join.is_empty(), |named| named != node_id(peer)) {
                let explanation = format!("node {id} expects {:?} at {}", dial.node, dial.address, id = node_id(index));
                self.plan.checks.inside(Err(Failure::new("dials_name_their_node", explanation).at(now)))?;
            }
            let socket = self.network.dial(Site(index), Site(peer), Port::Peers, &mut self.schedule);
            self.nodes[index].process.as_mut().expect("the node is running").add_link(dial.link, socket);
        }
        self.plan.checks.inside(self.check_acknowledged(index, &effects.peer_sends))?;
        if self.plan.configuration.intruder {
            let checks = self.plan.checks;
            checks.inside(self.check_forgeries(index, &effects.peer_closes))?;
        }
        self.watch_sends(&effects.peer_sends);
        let process = self.nodes[index].process.as_mut().expect("the node is running");
        for send in effects.peer_sends.drain(..) {
            if let Some(socket) = process.links.get(&send.link) {
                if send.keeps_alive {
                    process.keepalive_links.insert(send.link);
                }
                self.network.send(*socket, send.slices, &mut self.schedule, &mut self.fault_effects);
            }
        }
        for send in effects.client_sends.drain(..) {
            if let Some(socket) = process.connections.get(&send.connection) {
                self.network.send(*socket, send.slices, &mut self.schedule, &mut self.fault_effects);
            }
        }
        for (connection, bytes) in effects.client_credits.drain(..) {
            if let Some(socket) = process.connections.get(&connection) {
                self.network.credit(*socket, bytes, &mut self.schedule);
            }
        }
        for (connection, bytes) in effects.client_recalls.drain(..) {
            if let Some(socket) = process.connections.get(&connection) {
                self.network.recall(*socket, bytes);
            }
        }
        let mut ended = Vec::new();
        for connection in effects.client_closes.drain(..) {
            if let Some(socket) = process.connections.get(&connection) {
                self.network.finish(*socket, &mut self.schedule, &mut self.fault_effects);
                ended.extend(process.forget(*socket));
            }
        }
        for connection in effects.client_aborts.drain(..) {
            if let Some(socket) = process.connections.get(&connection).copied() {
                self.network.close(socket, &mut self.schedule, &mut self.fault_effects);
                ended.extend(process.forget(socket));
            }
        }
        for link in effects.peer_closes.drain(..) {
            if let Some(socket) = process.links.get(&link).copied() {
                self.network.close(socket, &mut self.schedule, &mut self.fault_effects);
                ended.extend(process.forget(socket));
            }
        }
        for notice in effects.notices.drain(..) {
            let what = match notice {
                Notice::IncarnationBegan => {
                    self.incarnation_began(index)?;
                    "begins a new incarnation"
                }
                Notice::Recovered => "recovered",
                Notice::Serving => {
                    self.nodes[index].disk_exit = None;
                    "serving"
                }
            };
            self.trace.event(now, Kind::Process, || trace::Event::Reached { node: index, what });
        }
        self.effects = effects;
        // A driver reports each connection's end exactly once, even if the core closed it.
        for input in ended {
            self.input(index, input);
        }
        self.deliver();
        Ok(())
    }

    fn exited(&mut self, index: usize, exit: &Exit) -> Result<(), Failure> {
        let now = self.schedule.now();
        self.trace.event(now, Kind::Process, || trace::Event::Exited { node: index, why: exit.to_string() });
        if self.exits_as_removed(index, exit) || self.exits_as_outdated(index, exit) {
            return Ok(());
        }
        match exit {
            Exit::Stopped if self.nodes[index].stopping.is_some() => {
                let down = self.nodes[index].stopping.take().unwrap_or(RESTART);
                self.fault_effects.add(FaultEffect::Shutdown);
                // Treat this like a kill: the core must have synced its data before a clean exit.
                self.kill_exited(index, down);
                Ok(())
            }
            exit if self.may_exit(index, exit) => {
                self.network.kill_process(Site(index), &mut self.schedule, &mut self.fault_effects);
                self.nodes[index].end(CrashKind::Process, &mut self.fault_effects);
                let down = self.disk_failed(index, exit);
                self.schedule.after(down, Event::Boot { node: index });
                Ok(())
            }
            // No injected fault explains any other exit.
            Exit::Stopped
            | Exit::DiskFailed { .. }
            | Exit::Damaged { .. }
            | Exit::Refused(_)
            | Exit::Removed(_)
            | Exit::Restart(_) => self.on_unexpected_exit(
                index,
                Failure::new("unexpected_exit", format!("node {} ended by itself: {exit}", node_id(index))),
            ),
        }
    }
}

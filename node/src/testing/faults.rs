//! Pauses a node's core, cuts it off from its peers, and shows its traffic to an [`Interceptor`].
//!
//! Invariant: like TCP, a cut buffers link traffic and delivers it in order on healing, so open links have no gaps.

use std::{
    io,
    panic::RefUnwindSafe,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
};

use kauri_core::{
    config::NodeConfig,
    io::{Effects, Input, Urgency},
    shard::Shard,
    time::{Monotonic, Now},
};

use crate::driver::{Core, Node, NodeSetup};

/// Sees what passes between the nodes and their drivers, and may delay or drop it. It runs on the cores' threads.
pub trait Interceptor: RefUnwindSafe + Send + Sync {
    /// Returns the input if the node is to handle it now.
    fn input(&self, node: i32, input: Input) -> Option<Input>;

    /// The delayed inputs that the node is to handle in this turn.
    fn released(&self, node: i32) -> Vec<Input>;

    fn effects(&self, node: i32, effects: &mut Effects);
}

/// Starts a node that obeys the switches, and shows its traffic to the interceptor.
///
/// # Errors
/// As [`Node::start`].
pub fn start_faulty(
    setup: NodeSetup,
    config: NodeConfig,
    switches: Arc<Switches>,
    interceptor: Option<Arc<dyn Interceptor>>,
) -> io::Result<Node> {
    let logger = setup.logger.clone();
    Node::start(setup, move || {
        let core = Intercepted { node: config.node.0, core: Shard::new(config, logger), interceptor };
        Faulty::new(core, switches)
    })
}

/// A core behind an optional [`Interceptor`].
struct Intercepted<C> {
    core: C,
    node: i32,
    interceptor: Option<Arc<dyn Interceptor>>,
}

impl<C: Core> Core for Intercepted<C> {
    fn handle(&mut self, now: Now, input: Input) -> Urgency {
        let Some(interceptor) = &self.interceptor else { return self.core.handle(now, input) };
        interceptor.input(self.node, input).map_or(Urgency::Now, |input| self.core.handle(now, input))
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        let Some(interceptor) = &self.interceptor else { return self.core.poll(now, effects) };
        for input in interceptor.released(self.node) {
            self.core.handle(now, input);
        }
        self.core.poll(now, effects);
        interceptor.effects(self.node, effects);
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        self.core.next_deadline()
    }
}

/// The faults injected into one run of a node. The test cluster sets them, and the core's thread applies them.
#[derive(Debug, Default)]
pub struct Switches {
    faults: Mutex<Faults>,
    changed: Condvar,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    pub is_paused: bool,
    pub is_cut_off: bool,
    /// The core ignores all further inputs, including queued ones.
    pub is_killed: bool,
}

impl Switches {
    pub fn set(&self, change: impl FnOnce(&mut Faults)) {
        change(&mut self.lock());
        self.changed.notify_all();
    }

    pub fn faults(&self) -> Faults {
        *self.lock()
    }

    fn wait_while_paused(&self) -> Faults {
        let waited = self.changed.wait_while(self.lock(), |faults| faults.is_paused && !faults.is_killed);
        *waited.unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A core that obeys [`Switches`].
struct Faulty<C> {
    core: C,
    switches: Arc<Switches>,
    held_inputs: Vec<Input>,
    /// The effects on peer links that are held back while the node is cut off.
    held_effects: Effects,
}

impl<C: Core> Faulty<C> {
    fn new(core: C, switches: Arc<Switches>) -> Self {
        Self { core, switches, held_inputs: Vec::new(), held_effects: Effects::default() }
    }
}

impl<C: Core> Core for Faulty<C> {
    fn handle(&mut self, now: Now, input: Input) -> Urgency {
        let faults = self.switches.wait_while_paused();
        let is_from_network = matches!(
            input,
            Input::LinkUp { .. }
                | Input::LinkAccepted { .. }
                | Input::LinkFrame { .. }
                | Input::LinkWritten { .. }
                | Input::LinkDown { .. }
        );
        if faults.is_killed {
            Urgency::CanWait
        } else if is_from_network && (faults.is_cut_off || !self.held_inputs.is_empty()) {
            self.held_inputs.push(input);
            if faults.is_cut_off { Urgency::CanWait } else { Urgency::Now }
        } else {
            self.core.handle(now, input)
        }
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        let faults = self.switches.wait_while_paused();
        if faults.is_killed {
            return;
        }
        if !faults.is_cut_off {
            for input in self.held_inputs.drain(..) {
                self.core.handle(now, input);
            }
        }
        self.core.poll(now, effects);
        // A pause stands for that of a whole process, although it stops only the core's thread.
        for send in &mut effects.peer_sends {
            send.keeps_alive = false;
        }
        move_link_effects(effects, &mut self.held_effects);
        if !faults.is_cut_off {
            move_link_effects(&mut self.held_effects, effects);
        }
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        self.core.next_deadline()
    }
}

fn move_link_effects(from: &mut Effects, to: &mut Effects) {
    to.peer_dials.append(&mut from.peer_dials);
    to.peer_sends.append(&mut from.peer_sends);
    to.peer_closes.append(&mut from.peer_closes);
}

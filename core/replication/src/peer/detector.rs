//! Failure detection for each pair of nodes: it marks each peer up or down from received frames and lost connections.
//!
//! Both nodes of a pair send a frame at least each [`limits::PING_INTERVAL`]. A frame carries its sender's timestamp
//! (the *ping*) and echoes the newest ping heard from the receiver. An echo proves both directions: our ping got there,
//! and its echo came back. A pair is up only while such proofs are fresh.
//!
//! An echo waits for a turn of each node, so under load it is late long before either falls silent. A peer whose frames
//! or keepalives still arrive therefore gets more time for it.
//!
//! Invariants: a node acts on its own observation only (nothing one peer says about another enters here), and Raft's
//! safety never depends on whether a peer counts as up. A wrong decision costs only an election.
//!
//! Does not send anything, knows no link and no group.

use std::{collections::BTreeMap, time::Duration};

use kauri_base::{
    ids::{BootNumber, NodeId},
    limits,
    time::{Monotonic, Timeouts, earliest},
};

/// False alarms double a peer's failure timeout. It is halved again each time the peer stays up for this long.
const PEER_TIMEOUT_DECAY: Duration = Duration::from_secs(30);
/// A longer gap between event loop turns means that this node was paused, and is not counted as peer silence.
const PEER_OWN_PAUSE: Duration = Duration::from_millis(200);
/// A peer whose frames still arrive may take this many timeouts for an echo. Only a one-way failure is noticed later.
const LATE_ECHO_FACTOR: u32 = 4;

#[cfg(test)]
mod tests;

/// The sender's monotonic clock in nanoseconds. The receiver treats it as opaque and only echoes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ping(pub u64);

/// The newest ping that a frame's sender has received from its addressee.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Echo {
    /// The boot number of the process that sent the ping; another process has another clock.
    pub boot: BootNumber,
    pub ping: Ping,
    /// The time between receiving the ping and sending this echo.
    pub hold: Duration,
}

/// The failure detection fields of a received frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceivedPing {
    pub boot: BootNumber,
    pub ping: Ping,
    pub echo: Option<Echo>,
}

/// The failure detection fields of an outgoing frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    pub ping: Ping,
    pub echo: Option<Echo>,
}

/// A failure of an incoming or outgoing link to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkChange {
    /// An established link is gone.
    Lost,
    /// An attempt to connect failed.
    DialFailed,
}

/// A change in the liveness of a peer, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LivenessChange {
    Up(NodeId),
    Down(NodeId),
}

/// Tracks which peers of this node are up.
#[derive(Debug)]
pub struct Detector {
    boot: BootNumber,
    timeouts: Timeouts,
    pairs: BTreeMap<NodeId, Pair>,
    last_turn: Option<Monotonic>,
    changes: Vec<LivenessChange>,
}

#[derive(Debug)]
struct Pair {
    timeouts: Timeouts,
    state: State,
    boot: Option<BootNumber>,
    /// The newest ping of the peer's present process, and when it came.
    heard: Option<(Ping, Monotonic)>,
    /// The newest ping of ours that went out, and the newest that was echoed.
    sent: Option<Ping>,
    echoed: Option<Ping>,
    /// The last time both directions were known to work. Before the first echo, the time when tracking began.
    confirmed_at: Monotonic,
    /// When the peer's last frame arrived, plus the time for which this node has been paused since.
    silent_since: Monotonic,
    /// Set after a connection was lost, until an echo shows that the peer is still reachable.
    reconnect: Option<Reconnect>,
    /// How often false alarms have doubled the timeout. The count decays over time, measured from `stable_since`.
    doublings: u32,
    stable_since: Monotonic,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// No echo has arrived yet, and the timeout has not expired.
    Starting,
    Up,
    Down {
        since: Monotonic,
        cause: Cause,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// No fresh echo, or a lost connection: may turn out to be a false alarm.
    Silence,
    /// The peer was never seen, or has restarted. This cannot be a false alarm.
    NewProcess,
}

#[derive(Clone, Copy, Debug)]
struct Reconnect {
    lost: Monotonic,
    deadline: Monotonic,
}

impl Detector {
    /// `boot` is our own boot number.
    pub fn new(boot: BootNumber) -> Self {
        Self { boot, timeouts: Timeouts::DEFAULT, pairs: BTreeMap::new(), last_turn: None, changes: Vec::new() }
    }

    /// Replaces the default timeouts. Call before [`Self::set_peers`].
    pub fn set_timeouts(&mut self, timeouts: Timeouts) {
        assert!(self.pairs.is_empty(), "timeouts are set before any peer is tracked");
        self.timeouts = timeouts;
    }

    /// Tracks exactly these peers from now on. Any others are forgotten, without being reported as down.
    pub fn set_peers(&mut self, now: Monotonic, peers: impl IntoIterator<Item = NodeId>) {
        self.observe(now);
        let mut before = std::mem::take(&mut self.pairs);
        let new = || Pair::new(now, self.timeouts);
        self.pairs = peers.into_iter().map(|node| (node, before.remove(&node).unwrap_or_else(new))).collect();
        self.changes.retain(|liveness| match liveness {
            LivenessChange::Up(node) | LivenessChange::Down(node) => self.pairs.contains_key(node),
        });
    }

    /// The ping and echo for the next frame to a peer. Call it only for frames that are sent in this turn.
    pub fn stamp(&mut self, now: Monotonic, node: NodeId) -> Stamp {
        let ping = Ping(now.0);
        let Some(pair) = self.pairs.get_mut(&node) else { return Stamp { ping, echo: None } };
        pair.sent = Some(ping);
        let echo =
            pair.boot.zip(pair.heard).map(|(boot, (ping, heard_at))| Echo { boot, ping, hold: now.since(heard_at) });
        Stamp { ping, echo }
    }

    /// Records a peer's boot number. A higher one means a restart and marks the peer down; a lower one is ignored.
    pub fn handle_boot(&mut self, now: Monotonic, node: NodeId, boot: BootNumber) {
        self.observe(now);
        let Some(pair) = self.pairs.get_mut(&node) else { return };
        if pair.boot.is_some_and(|known| boot > known) {
            if pair.state == State::Up {
                self.changes.push(LivenessChange::Down(node));
            }
            pair.restarted(now);
        }
        pair.boot = pair.boot.max(Some(boot));
    }

    /// Records a new process of a peer whose boot number cannot be compared with earlier ones.
    pub fn handle_replacement(&mut self, now: Monotonic, node: NodeId, boot: BootNumber) {
        self.observe(now);
        let Some(pair) = self.pairs.get_mut(&node) else { return };
        if pair.state == State::Up {
            self.changes.push(LivenessChange::Down(node));
        }
        pair.restarted(now);
        pair.boot = Some(boot);
    }

    /// A frame of this peer arrived. Frames of an earlier process of the peer change nothing.
    pub fn handle_frame(&mut self, now: Monotonic, node: NodeId, heard: &ReceivedPing) {
        self.handle_boot(now, node, heard.boot);
        let Some(pair) = self.pairs.get_mut(&node) else { return };
        if pair.boot != Some(heard.boot) {
            return;
        }
        if pair.heard.is_none_or(|(newest, _)| heard.ping > newest) {
            pair.heard = Some((heard.ping, now));
            pair.silent_since = now;
        }
        if let Some(echo) = heard.echo.filter(|echo| echo.boot == self.boot)
            && pair.prove(now, &echo)
        {
            self.changes.push(LivenessChange::Up(node));
        }
    }

    /// A keepalive of this peer arrived. It ends a silence, but is no echo: a peer whose core hangs still goes down.
    pub fn handle_keepalive(&mut self, now: Monotonic, node: NodeId) {
        self.observe(now);
        if let Some(pair) = self.pairs.get_mut(&node) {
            pair.silent_since = now;
        }
    }

    /// A link with this peer changed.
    pub fn handle_link(&mut self, now: Monotonic, node: NodeId, change: LinkChange) {
        self.observe(now);
        let Some(pair) = self.pairs.get_mut(&node) else { return };
        match (pair.state, change, pair.reconnect) {
            (State::Up, LinkChange::Lost, None) => {
                pair.reconnect =
                    Some(Reconnect { lost: now, deadline: now + pair.doubled(limits::PEER_RECONNECT_AFTER) });
            }
            // A failed redial means that the process is gone. A peer with recent false alarms gets the full timeout.
            (State::Up, LinkChange::DialFailed, Some(reconnect)) if pair.doublings == 0 => {
                pair.reconnect = Some(Reconnect { deadline: now, ..reconnect });
            }
            (State::Up, LinkChange::Lost, Some(_))
            | (State::Up, LinkChange::DialFailed, Some(_) | None)
            | (State::Starting | State::Down { .. }, LinkChange::Lost | LinkChange::DialFailed, _) => {}
        }
    }

    /// The liveness changes since the last call, in order.
    pub fn poll(&mut self, now: Monotonic) -> impl Iterator<Item = LivenessChange> + '_ {
        self.pass(now);
        for (node, pair) in &mut self.pairs {
            if pair.deadline().is_some_and(|deadline| deadline <= now) {
                pair.mark_down(now);
                self.changes.push(LivenessChange::Down(*node));
            }
        }
        self.changes.drain(..)
    }

    /// Shows that this node is not paused; call it in turns with no other call. Returns whether a deadline moved.
    pub fn pass(&mut self, now: Monotonic) -> bool {
        let mut moved = self.observe(now);
        for pair in self.pairs.values_mut() {
            moved |= pair.decay(now);
        }
        moved
    }

    /// Whether liveness changes wait for the next poll.
    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    pub fn next_deadline(&self) -> Option<Monotonic> {
        self.pairs.values().fold(None, |next, pair| earliest(next, pair.deadline()))
    }

    /// Whether both directions of the pair work, as far as we know.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.pairs.get(&node).is_some_and(|pair| pair.state == State::Up)
    }

    /// Whether the peer was declared down. A new peer is neither up nor down.
    pub fn is_down(&self, node: NodeId) -> bool {
        self.pairs.get(&node).is_some_and(|pair| matches!(pair.state, State::Down { .. }))
    }

    /// The boot number of the peer's newest known process.
    pub fn boot_of(&self, node: NodeId) -> Option<BootNumber> {
        self.pairs.get(&node).and_then(|pair| pair.boot)
    }

    /// Extends all deadlines by the time that this node itself was paused, because silence during a pause proves
    /// nothing. Only the excess over [`PEER_OWN_PAUSE`] counts, or an overloaded node would never detect a dead
    /// peer. Returns whether there was a pause.
    fn observe(&mut self, now: Monotonic) -> bool {
        let since = self.last_turn.map_or(Duration::ZERO, |last| now.since(last));
        let pause = since.saturating_sub(PEER_OWN_PAUSE);
        if !pause.is_zero() {
            for pair in self.pairs.values_mut() {
                pair.extend_deadlines(now, pause);
            }
        }
        self.last_turn = self.last_turn.max(Some(now));
        !pause.is_zero()
    }
}

impl Pair {
    fn new(now: Monotonic, timeouts: Timeouts) -> Self {
        Self {
            timeouts,
            state: State::Starting,
            boot: None,
            heard: None,
            sent: None,
            echoed: None,
            confirmed_at: now,
            silent_since: now,
            reconnect: None,
            doublings: 0,
            stable_since: now,
        }
    }

    /// Resets the state after the peer has restarted.
    fn restarted(&mut self, now: Monotonic) {
        self.state = match self.state {
            State::Starting => State::Starting,
            State::Up | State::Down { .. } => State::Down { since: now, cause: Cause::NewProcess },
        };
        self.heard = None;
        self.reconnect = None;
    }

    /// Handles the echo of one of our pings. Returns true if the peer came up.
    fn prove(&mut self, now: Monotonic, echo: &Echo) -> bool {
        // Ignore the echo of a ping that we never sent, and an echo that is no newer than the last one.
        if self.sent.is_none_or(|sent| echo.ping > sent) || self.echoed.is_some_and(|echoed| echo.ping <= echoed) {
            return false;
        }
        self.echoed = Some(echo.ping);
        // Use the frame's send time, not its arrival time: it may have been buffered during a network partition. Cap
        // the peer's delay before echoing at one ping interval, because a longer delay means that later pings were
        // lost.
        let pinged = Monotonic(echo.ping.0);
        self.confirmed_at = self.confirmed_at.max(pinged + echo.hold.min(limits::PING_INTERVAL)).min(now);
        if self.reconnect.is_some_and(|reconnect| pinged >= reconnect.lost) {
            self.reconnect = None;
        }
        // A late echo keeps a peer up, and brings none up: it may have waited in a cut, during which its sender died.
        if now.since(self.confirmed_at) >= self.limit() {
            return false;
        }
        match self.state {
            State::Up => false,
            State::Starting => {
                self.mark_up(now);
                true
            }
            // Only a ping sent after the peer was declared down can bring it up.
            State::Down { since, .. } if pinged < since => false,
            State::Down { since, cause } => {
                // The same process is back within an election timeout, so this was a false alarm.
                let election = self.timeouts.election;
                if cause == Cause::Silence && now.since(since) < election && self.limit() < election {
                    self.doublings += 1;
                }
                self.mark_up(now);
                true
            }
        }
    }

    fn mark_up(&mut self, now: Monotonic) {
        self.state = State::Up;
        self.reconnect = None;
        self.stable_since = now;
    }

    fn mark_down(&mut self, now: Monotonic) {
        let cause = match self.state {
            State::Starting => Cause::NewProcess,
            State::Up | State::Down { .. } => Cause::Silence,
        };
        self.state = State::Down { since: now, cause };
        self.reconnect = None;
    }

    /// When the peer will be declared down unless an echo arrives. `None` if it is already down.
    fn deadline(&self) -> Option<Monotonic> {
        match self.state {
            State::Starting => Some(self.confirmed_at + self.limit()),
            State::Up => {
                let silent = self.silent_since.max(self.confirmed_at) + self.limit();
                let late = self.confirmed_at + self.late_limit();
                earliest(Some(silent.min(late)), self.reconnect.map(|reconnect| reconnect.deadline))
            }
            State::Down { .. } => None,
        }
    }

    fn limit(&self) -> Duration {
        self.doubled(self.timeouts.peer_down)
    }

    fn late_limit(&self) -> Duration {
        (self.timeouts.peer_down * LATE_ECHO_FACTOR).clamp(self.limit(), self.timeouts.election)
    }

    fn doubled(&self, limit: Duration) -> Duration {
        limit.saturating_mul(1 << self.doublings).min(self.timeouts.election)
    }

    /// Halves the timeout for each period without an alarm. Returns whether it shrank.
    fn decay(&mut self, now: Monotonic) -> bool {
        let before = self.doublings;
        while self.doublings > 0 && self.state == State::Up && now.since(self.stable_since) >= PEER_TIMEOUT_DECAY {
            self.doublings -= 1;
            self.stable_since = self.stable_since + PEER_TIMEOUT_DECAY;
        }
        self.doublings != before
    }

    fn extend_deadlines(&mut self, now: Monotonic, pause: Duration) {
        self.confirmed_at = (self.confirmed_at + pause).min(now);
        self.silent_since = (self.silent_since + pause).min(now);
        if let Some(reconnect) = &mut self.reconnect {
            reconnect.deadline = reconnect.deadline + pause;
        }
    }
}

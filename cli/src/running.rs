//! Nodes that run in this process until they are asked to stop.
//!
//! Invariant: the process always exits. A node that does not stop in time is abandoned, and a second signal ends the
//! wait. Two signals in quick succession count as one, because some supervisors signal both a process and its group.

use std::{collections::BTreeSet, io, net::TcpListener, sync::mpsc, thread::Builder, time::Duration};

use futures_util::future::{LocalBoxFuture, OptionFuture};
use kauri::driver::{Node, NodeEnd, NodeState, allow_many_files, random_seed};
use kauri_console::Switch;
use kauri_core::{config::Endpoint, ids::NodeId, io::Exit};
use slog::{Logger, error, info};
use tokio::{
    runtime,
    signal::unix::{Signal, SignalKind, signal},
    sync::{mpsc::Receiver, watch},
    task::JoinSet,
    time::{Instant, timeout},
};

use super::{
    failure::{CommandError, ExitStatus, Failure},
    restarts::Restarts,
};

/// How long a graceful shutdown may take.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// A signal that follows another within this time is the same request.
pub(super) const SIGNAL_DEBOUNCE: Duration = Duration::from_secs(1);
/// How long to wait for the threads of stopped nodes. A thread may hang in disk I/O.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Running {
    nodes: Vec<(NodeId, Node)>,
    /// The nodes that the console has killed, and may start again.
    killed: BTreeSet<NodeId>,
    logger: Logger,
    /// Receives the nodes that the cluster removes. If `None`, a removal ends the process.
    removed: Option<mpsc::Sender<NodeId>>,
    /// If set, the process runs for as long as any node does.
    restarts: Option<Restarts>,
}

/// What `kauri dev` adds to its nodes.
pub(super) struct Switches<'a> {
    /// The console's requests to kill and start nodes.
    pub(super) requests: Receiver<Switch>,
    pub(super) nodes: &'a mut dyn Switchable,
    /// It runs once all nodes serve, and they stop when it ends. Signals are its business meanwhile.
    pub(super) command: Option<LocalBoxFuture<'a, ()>>,
}

pub(super) trait Switchable {
    fn apply_switch(&mut self, running: &mut Running, switch: Switch);

    /// The nodes are about to be shut down.
    fn prepare_stop(&mut self, running: &mut Running);
}

enum Event {
    Switch(Switch),
    Signal,
    CommandEnded,
    Ended(NodeId, NodeEnd),
    Restarted(NodeId, Box<Node>),
}

/// Why a shutdown was aborted.
#[derive(Debug, thiserror::Error)]
enum StopError {
    #[error("the nodes did not stop within {seconds} s and were aborted; nothing that was acknowledged is lost")]
    NotStopped { seconds: u64 },
    #[error("a second signal aborted the shutdown; nothing that was acknowledged is lost")]
    SecondSignal,
}

impl CommandError for StopError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }
}

impl Running {
    pub(crate) fn new(logger: Logger) -> Self {
        allow_many_files(&logger);
        Self { nodes: Vec::new(), killed: BTreeSet::new(), logger, removed: None, restarts: None }
    }

    /// Keeps the process running when the cluster removes a node. The receiver yields the removed nodes.
    pub(crate) fn watch_removals(&mut self) -> mpsc::Receiver<NodeId> {
        let (sender, receiver) = mpsc::channel();
        self.removed = Some(sender);
        receiver
    }

    pub(super) fn set_restarts(&mut self, restarts: Restarts) {
        self.restarts = Some(restarts);
    }

    pub(super) fn add(&mut self, node: NodeId, started: Node) {
        self.killed.remove(&node);
        self.nodes.push((node, started));
    }

    /// Ends a node as a crash would, and waits until its ports and its data directory are free.
    pub(super) fn kill(&mut self, node: NodeId) {
        self.killed.insert(node);
        self.nodes.extract_if(.., |(id, _)| *id == node).for_each(|(_, node)| node.kill());
    }

    /// Runs until a signal arrives or a node ends, then stops all nodes. Calls `when_serving` with the serving nodes
    /// once all are serving or removed. If that takes long, calls `when_slow` with the nodes that are still starting.
    pub(super) fn run(
        mut self,
        mut switches: Option<Switches<'_>>,
        when_serving: impl FnOnce(&[NodeId]) -> Result<(), Failure>,
        when_slow: impl FnOnce(&[NodeId]),
    ) -> Result<(), Failure> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::System)?;
        let mut signals = runtime.block_on(async { Signals::new() }).map_err(Failure::System)?;
        let mut event = runtime.block_on(self.until_serving(&mut signals, when_serving, when_slow));
        let watched = loop {
            match event {
                Ok(None) => {}
                // Outside of the runtime, because a node owns runtimes of its own.
                Ok(Some(Event::Switch(switch))) => {
                    switches.as_mut().expect("a switch event has a handler").nodes.apply_switch(&mut self, switch);
                }
                Ok(Some(Event::CommandEnded)) => break Ok(()),
                Ok(Some(Event::Signal)) => {
                    info!(self.logger, "asked to stop");
                    break Ok(());
                }
                Ok(Some(Event::Ended(node, end))) => {
                    error!(self.logger, "a node ended"; "node" => node.0, "reason" => %end);
                    if let Err(failure) = self.on_end(node, end) {
                        break Err(failure);
                    }
                }
                Ok(Some(Event::Restarted(node, started))) => self.add(node, *started),
                Err(failure) => break Err(failure),
            }
            event = Ok(Some(runtime.block_on(self.next_event_or_switch(&mut signals, switches.as_mut()))));
        };
        self.restarts = None;
        if let Some(Switches { nodes, command, .. }) = switches {
            drop(command);
            nodes.prepare_stop(&mut self);
        }
        let result = watched.and(runtime.block_on(self.stop(&mut signals)));
        // The runtime has only watcher tasks, so there is nothing to wait for.
        runtime.shutdown_background();
        match &result {
            // After a second signal, exit without waiting for the threads.
            Err(failure) if matches!(failure.downcast_ref(), Some(StopError::SecondSignal)) => {}
            Ok(()) | Err(_) => self.join(),
        }
        result
    }

    /// Fails unless the other nodes go on without this one.
    fn on_end(&mut self, node: NodeId, end: NodeEnd) -> Result<(), Failure> {
        let Some(restarts) = self.restarts.as_mut().filter(|_| self.nodes.len() > 1) else {
            return Err(self.failure(node, end));
        };
        let position = self.nodes.iter().position(|(id, _)| *id == node).expect("only a running node ends");
        let (_, ended) = self.nodes.remove(position);
        restarts.on_end(node, ended, &end)
    }

    async fn next_restart(&self) -> Event {
        let Some(restarts) = &self.restarts else { return std::future::pending().await };
        let (node, started) = restarts.next().await;
        Event::Restarted(node, Box::new(started))
    }

    /// Returns the event that came before all nodes served, if there was one.
    async fn until_serving(
        &self,
        signals: &mut Signals,
        when_serving: impl FnOnce(&[NodeId]) -> Result<(), Failure>,
        when_slow: impl FnOnce(&[NodeId]),
    ) -> Result<Option<Event>, Failure> {
        const SLOW: Duration = Duration::from_secs(10);
        let mut ends = self.ends();
        let all_serve = async {
            for (_, node) in &self.nodes {
                // This fails only if the node has ended.
                drop(node.state().wait_for(|state| state.serving).await);
            }
            let has_failed = |(_, node): &(NodeId, Node)| match &node.state().borrow().end {
                Some(NodeEnd::Exit(exit)) => !matches!(exit, Exit::Removed(_)),
                end => end.is_some(),
            };
            if self.nodes.iter().any(has_failed) || self.alive(|state| state.serving).is_empty() {
                // `ends` reports why, but its tasks may not have run yet.
                std::future::pending::<()>().await;
            }
        };
        let mut all_serve = std::pin::pin!(all_serve);
        let mut when_slow = Some(when_slow);
        loop {
            tokio::select! {
                biased;
                event = next_event(signals, &mut ends, false) => return Ok(Some(event)),
                event = self.next_restart() => return Ok(Some(event)),
                () = &mut all_serve => return when_serving(&self.alive(|state| state.serving)).map(|()| None),
                () = tokio::time::sleep(SLOW), if when_slow.is_some() => {
                    if let Some(when_slow) = when_slow.take() {
                        when_slow(&self.alive(|state| !state.serving));
                    }
                }
            }
        }
    }

    async fn next_event_or_switch(&self, signals: &mut Signals, switches: Option<&mut Switches<'_>>) -> Event {
        let mut ends = self.ends();
        let has_killed = !self.killed.is_empty();
        let Some(Switches { requests, command, .. }) = switches else {
            return tokio::select! {
                event = next_event(signals, &mut ends, has_killed) => event,
                event = self.next_restart() => event,
            };
        };
        loop {
            let event = tokio::select! {
                event = next_event(signals, &mut ends, has_killed) => event,
                Some(switch) = requests.recv() => Event::Switch(switch),
                Some(()) = OptionFuture::from(command.as_mut()) => Event::CommandEnded,
            };
            if command.is_none() || !matches!(event, Event::Signal) {
                return event;
            }
        }
    }

    /// The running nodes whose state matches.
    fn alive(&self, is_wanted: impl Fn(&NodeState) -> bool) -> Vec<NodeId> {
        let states = self.nodes.iter().map(|(id, node)| (*id, node.state().borrow().clone()));
        states.filter(|(_, state)| state.end.is_none() && is_wanted(state)).map(|(id, _)| id).collect()
    }

    /// Ends all nodes that did not end by themselves.
    async fn stop(&self, signals: &mut Signals) -> Result<(), Failure> {
        self.nodes.iter().for_each(|(_, node)| node.shut_down());
        let mut ends = self.ends();
        let all_ended = async {
            let mut result = Ok(());
            while let Some(ended) = ends.join_next().await {
                let (node, end) = ended.expect("watching a node does not panic");
                if end != NodeEnd::Exit(Exit::Stopped) {
                    result = result.and(Err(self.failure(node, end)));
                }
            }
            result
        };
        let aborted = tokio::select! {
            result = timeout(STOP_TIMEOUT, all_ended) => match result {
                Ok(result) => return result,
                Err(_elapsed) => StopError::NotStopped { seconds: STOP_TIMEOUT.as_secs() }.into(),
            },
            () = second_signal(async || signals.next().await) => StopError::SecondSignal.into(),
        };
        self.nodes.iter().for_each(|(_, node)| node.abandon());
        Err(aborted)
    }

    fn ends(&self) -> JoinSet<(NodeId, NodeEnd)> {
        let watch = |(id, node): &(NodeId, Node)| end_of(*id, node.state(), self.removed.clone());
        self.nodes.iter().map(watch).collect()
    }

    fn failure(&self, node: NodeId, end: NodeEnd) -> Failure {
        Failure::NodeEnded { node: (self.nodes.len() > 1 || self.restarts.is_some()).then_some(node.0), end }
    }

    /// Waits a bounded time for the threads of the nodes.
    fn join(self) {
        let (done, is_done) = mpsc::channel();
        let join = move || {
            self.nodes.into_iter().for_each(|(_, node)| node.join());
            let _ = done.send(());
        };
        if Builder::new().name("join".to_owned()).spawn(join).is_ok() {
            let _ = is_done.recv_timeout(JOIN_TIMEOUT);
        }
    }
}

async fn end_of(
    node: NodeId,
    mut state: watch::Receiver<NodeState>,
    removed: Option<mpsc::Sender<NodeId>>,
) -> (NodeId, NodeEnd) {
    let end = match state.wait_for(|state| state.end.is_some()).await {
        Ok(state) => state.end.clone(),
        Err(_) => None,
    };
    match (end, removed) {
        (Some(NodeEnd::Exit(Exit::Removed(_))), Some(removed)) => {
            let _ = removed.send(node);
            (node, NodeEnd::Exit(Exit::Stopped))
        }
        (end, _) => (node, end.unwrap_or(NodeEnd::Abandoned)),
    }
}

/// Waits for a signal that arrives at least [`SIGNAL_DEBOUNCE`] after the call.
async fn second_signal(mut next: impl AsyncFnMut()) {
    let before = Instant::now();
    loop {
        next().await;
        if before.elapsed() >= SIGNAL_DEBOUNCE {
            return;
        }
    }
}

async fn next_event(signals: &mut Signals, ends: &mut JoinSet<(NodeId, NodeEnd)>, has_killed: bool) -> Event {
    loop {
        tokio::select! {
            () = signals.next() => return Event::Signal,
            Some(ended) = ends.join_next() => {
                let (node, end) = ended.expect("watching a node does not panic");
                // No signal has arrived, so `Stopped` means that the node was removed. Any other nodes keep running.
                if end != NodeEnd::Exit(Exit::Stopped) || ends.is_empty() && !has_killed {
                    return Event::Ended(node, end);
                }
            }
        }
    }
}

/// Ctrl-C and SIGTERM.
pub(super) struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

/// If a node requested a restart, executes this program again with the same arguments and process id. Otherwise, or if
/// that fails, returns the failure.
pub(super) fn restart_if_asked(failure: Failure) -> Failure {
    if let Failure::NodeEnded { end: NodeEnd::Exit(Exit::Restart(_)), .. } = failure {
        // If this fails, the returned error tells the operator to restart the node.
        drop(kauri::os::restart());
    }
    failure
}

/// Binds a listener, or says which flag to change.
pub(crate) fn listen(flag: &'static str, endpoint: &Endpoint) -> Result<TcpListener, Failure> {
    TcpListener::bind((endpoint.host.as_str(), endpoint.port)).map_err(|error| Failure::Listen {
        flag,
        endpoint: endpoint.clone(),
        error,
    })
}

pub(crate) fn seed() -> Result<u64, Failure> {
    random_seed().map_err(Failure::System)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{future::pending, task::Poll};

    #[tokio::test(start_paused = true)]
    async fn signals_in_quick_succession_count_as_one() {
        let (sender, mut signals) = tokio::sync::mpsc::unbounded_channel();
        let next = async || match signals.recv().await {
            Some(()) => {}
            None => pending().await,
        };
        let mut another = std::pin::pin!(second_signal(next));
        sender.send(()).unwrap();
        assert_eq!(poll_once(another.as_mut()).await, Poll::Pending);
        tokio::time::advance(Duration::from_millis(5)).await;
        sender.send(()).unwrap();
        assert_eq!(poll_once(another.as_mut()).await, Poll::Pending, "a process and its group were signalled");
        tokio::time::advance(SIGNAL_DEBOUNCE).await;
        assert_eq!(poll_once(another.as_mut()).await, Poll::Pending, "no second signal has arrived");
        sender.send(()).unwrap();
        assert_eq!(poll_once(another.as_mut()).await, Poll::Ready(()));
    }

    /// Polls a future once.
    async fn poll_once<T>(mut future: std::pin::Pin<&mut impl Future<Output = T>>) -> Poll<T> {
        std::future::poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await
    }
}

//! Starts the nodes of a server again that end beside their neighbours, as a supervisor would a process.
//!
//! Invariant: a node that is down has one thread, which waits for its old threads and then opens its directory. So a
//! disk that hangs holds up neither the other nodes nor a signal.

use std::{collections::BTreeMap, sync::Arc, thread, time::Duration};

use kauri::driver::{Neighbours, Node, NodeEnd};
use kauri_core::{ids::NodeId, io::Exit};
use slog::{Logger, error, warn};
use tokio::{
    sync::{Mutex, mpsc},
    time::Instant,
};

use crate::failure::Failure;

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

pub(crate) type StartNode = dyn Fn(NodeId) -> Result<Node, Failure> + Send + Sync;

pub(crate) struct Restarts {
    start: Arc<StartNode>,
    neighbours: Neighbours,
    logger: Logger,
    last: BTreeMap<NodeId, Attempt>,
    sender: mpsc::UnboundedSender<(NodeId, Node)>,
    started: Mutex<mpsc::UnboundedReceiver<(NodeId, Node)>>,
}

struct Attempt {
    at: Instant,
    pause: Duration,
}

/// The name of a node's threads, and in `/readyz`.
pub(crate) fn name_of(node: NodeId) -> String {
    format!("node-{node}")
}

impl Restarts {
    pub(crate) fn new(start: Arc<StartNode>, neighbours: Neighbours, logger: Logger) -> Self {
        let (sender, started) = mpsc::unbounded_channel();
        Self { start, neighbours, logger, last: BTreeMap::new(), sender, started: Mutex::new(started) }
    }

    pub(crate) fn on_end(&mut self, id: NodeId, node: Node, end: &NodeEnd) -> Result<(), Failure> {
        if let NodeEnd::Exit(Exit::Removed(_)) = end {
            warn!(self.logger, "a node was removed from the cluster, and stays down"; "node" => id.0);
            self.neighbours.forget(&name_of(id));
            return spawn(move || node.join());
        }
        self.start_later(id, Some(node))
    }

    /// Tries to start the node until that succeeds, with growing pauses.
    #[expect(clippy::disallowed_methods, reason = "the thread has nothing else to do")]
    pub(crate) fn start_later(&mut self, id: NodeId, ended: Option<Node>) -> Result<(), Failure> {
        let recent = self.last.get(&id).filter(|last| last.at.elapsed() < 2 * PAUSE_MAX);
        let mut pause = recent.map_or(PAUSE_MIN, |last| PAUSE_MAX.min(2 * last.pause));
        self.last.insert(id, Attempt { at: Instant::now(), pause });
        let start = Arc::clone(&self.start);
        let sender = self.sender.clone();
        let logger = self.logger.clone();
        spawn(move || {
            ended.into_iter().for_each(Node::join);
            loop {
                warn!(logger, "a node is down, and will be started again"; "node" => id.0, "in_seconds" => pause.as_secs());
                thread::sleep(pause);
                if sender.is_closed() {
                    return;
                }
                match start(id) {
                    // This fails only if the process is about to exit.
                    Ok(node) => return drop(sender.send((id, node))),
                    Err(failure) => error!(logger, "a node cannot start"; "node" => id.0, "reason" => %failure),
                }
                pause = PAUSE_MAX.min(2 * pause);
            }
        })
    }

    /// Waits until a node has started again.
    pub(crate) async fn next(&self) -> (NodeId, Node) {
        self.started.lock().await.recv().await.expect("this value holds a sender")
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    thread::Builder::new().name("restart".to_owned()).spawn(work).map(drop).map_err(Failure::System)
}

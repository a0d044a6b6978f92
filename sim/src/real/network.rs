//! A proxy between real processes that delays, blocks or resets their connections.
//!
//! Each direction between two sites is a simulated [`Path`], with its delays, losses, cuts and clogs. Invariant: bytes
//! arrive unchanged and in order. Bytes that a cut blocks arrive when it ends, unless an endpoint has timed out.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split},
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    time::sleep,
};

use super::clock::Clock;
use crate::{
    fault::effect::{FaultEffect, FaultEffects},
    plan::Plan,
    rng::Chance,
    time::Instant,
    world::network::Path,
};

const CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of chunks in flight per direction.
const CHUNKS_MAX: usize = 16;

pub(super) struct Network {
    clock: Clock,
    nodes: usize,
    sites: usize,
    ways: Vec<Direction>,
    fault_effects: Mutex<FaultEffects>,
    base_loss: Chance,
}

/// One direction between two sites.
struct Direction {
    path: Mutex<Path>,
    /// Whether the path is neither cut nor clogged.
    open: watch::Sender<bool>,
    resets: watch::Sender<u32>,
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Closed,
    Reset,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Network {
    pub(super) fn new(plan: &Plan, clock: Clock) -> Self {
        let sites = plan.sites();
        let pairs = (0..sites).flat_map(|from| (0..sites).map(move |to| (from, to)));
        let way = |(from, to)| Direction {
            path: Mutex::new(Path::new(plan.seed, from, to, plan.quality(from, to))),
            open: watch::Sender::new(true),
            resets: watch::Sender::new(0),
        };
        Self {
            clock,
            nodes: plan.nodes.len(),
            sites,
            ways: pairs.map(way).collect(),
            fault_effects: Mutex::default(),
            base_loss: plan.network.quality.loss,
        }
    }

    pub(super) fn fault_effects(&self) -> FaultEffects {
        lock(&self.fault_effects).clone()
    }

    /// The site of a client.
    pub(super) fn client(&self, client: usize) -> usize {
        self.nodes + client
    }

    fn way(&self, from: usize, to: usize) -> &Direction {
        &self.ways[from * self.sites + to]
    }

    /// Modifies the path from one site to another.
    pub(super) fn change(&self, (from, to): (usize, usize), change: impl FnOnce(&mut Path)) {
        let way = self.way(from, to);
        let mut path = lock(&way.path);
        change(&mut path);
        way.open.send_replace(path.is_open());
    }

    /// Whether both paths between two sites are free of faults.
    pub(super) fn is_fault_free(&self, a: usize, b: usize) -> bool {
        [(a, b), (b, a)].into_iter().all(|(from, to)| {
            let path = lock(&self.way(from, to).path);
            path.is_open() && path.loses(self.base_loss)
        })
    }

    pub(super) fn reset_loss(&self, way: (usize, usize)) {
        self.change(way, |path| path.lose(self.base_loss));
    }

    /// Resets all connections between two sites.
    pub(super) fn reset(&self, a: usize, b: usize) {
        for (from, to) in [(a, b), (b, a)] {
            self.way(from, to).resets.send_modify(|resets| *resets += 1);
        }
    }

    /// Proxies connections from site `from` to site `to`, which listens at `address`.
    pub(super) async fn accept(self: Arc<Self>, from: usize, to: usize, listener: TcpListener, address: SocketAddr) {
        loop {
            let Ok((mut local, _)) = listener.accept().await else {
                // Too many open files. The dialling node will retry.
                tokio::task::yield_now().await;
                continue;
            };
            let network = Arc::clone(&self);
            tokio::spawn(async move {
                // If the target is down, the dialler sees its connection close.
                let Ok(server) = TcpStream::connect(address).await else { return };
                if network.join(from, to, &mut local, server).await == End::Reset {
                    // If this fails, the peer sees a normal close instead of a reset.
                    drop(local.set_zero_linger());
                }
            });
        }
    }

    /// Forwards bytes both ways until either end closes or the connection is reset, then closes the far end.
    pub(super) async fn join(
        &self,
        from: usize,
        to: usize,
        local: impl AsyncRead + AsyncWrite + Unpin,
        mut server: TcpStream,
    ) -> End {
        let mut resets = self.way(from, to).resets.subscribe();
        // Disable Nagle's algorithm, as the nodes do.
        if server.set_nodelay(true).is_err() {
            return End::Closed;
        }
        let (local_reads, local_writes) = split(local);
        let (server_reads, server_writes) = server.split();
        let end = tokio::select! {
            // No client or node uses half-closed connections.
            _ = self.forward(self.way(from, to), local_reads, server_writes) => End::Closed,
            _ = self.forward(self.way(to, from), server_reads, local_writes) => End::Closed,
            _ = resets.changed() => End::Reset,
        };
        if end == End::Reset {
            lock(&self.fault_effects).add(FaultEffect::Reset);
            drop(server.set_zero_linger());
        }
        end
    }

    async fn forward(
        &self,
        way: &Direction,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> std::io::Result<()> {
        let (queue, mut queued) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
        let read = async move {
            loop {
                let mut chunk = vec![0; CHUNK_BYTES];
                let count = from.read(&mut chunk).await?;
                if count == 0 {
                    return Ok(());
                }
                chunk.truncate(count);
                let arrival = lock(&way.path).arrival(self.clock.now(), count, &mut lock(&self.fault_effects));
                if queue.send((arrival, chunk)).await.is_err() {
                    return Ok(());
                }
            }
        };
        let write = async {
            let mut open = way.open.subscribe();
            while let Some((arrival, chunk)) = queued.recv().await {
                sleep(self.clock.until(arrival)).await;
                if !*open.borrow_and_update() {
                    let is_cut = lock(&way.path).is_cut();
                    lock(&self.fault_effects).add(if is_cut { FaultEffect::Partition } else { FaultEffect::Clog });
                    // The sender lives as long as the network does.
                    drop(open.wait_for(|open| *open).await);
                }
                to.write_all(&chunk).await?;
            }
            to.shutdown().await
        };
        tokio::try_join!(read, write).map(|((), ())| ())
    }
}

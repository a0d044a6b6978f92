//! A running node: starts its threads, reports its state, and stops it.
//!
//! Invariant: a node ends for one reason, reported once in [`NodeState::end`]; after [`Node::join`] no thread, socket
//! or file of it is left, so that its data directory may be opened again.

use std::{
    collections::BTreeMap,
    io,
    net::TcpListener,
    os::fd::OwnedFd,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, atomic::Ordering::Relaxed, mpsc},
    thread::JoinHandle,
    time::Duration,
};

use kauri_core::{
    config::{NodeConfig, SecurityProtocol},
    io::{Exit, Input},
    resources::Resources,
    shard::Shard,
};
use slog::{Logger, info};
use tokio::{
    runtime::{Builder, Runtime},
    sync::watch,
};

use super::{
    clients,
    core::Core,
    core_thread::{self, AbortOnDrop, Drivers},
    crypto::Crypto,
    data_directory::DataDirectory,
    disk::Disk,
    disk_space,
    disk_threads::{self, Counts, DiskThreads},
    event::{Event, Events, send_input},
    job_threads::JobThreads,
    keepalives::Keepalives,
    links,
    monitor::{self, Monitor, Neighbours},
    shard_load::{self, BusyTime},
    slots::ConnectionSlots,
    store::StoreTasks,
    thread,
};
use crate::{security::NodeSecurity, store::Store};

/// Peer links have their own thread, so that heartbeats do not wait behind thousands of clients.
const LINK_THREADS: usize = 1;
/// Two, so that reads go on while an upload is signed.
const STORE_THREADS: usize = 2;
/// Extra threads per runtime worker for blocking work: DNS lookups and PBKDF2.
const BLOCKING_THREADS: usize = 2;
/// Large, because all clients of a failed node connect at once. The kernel caps it at net.core.somaxconn.
const LISTEN_BACKLOG: u32 = 65_535;
/// How long clients of a stopped node get to read their remaining responses.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(1500);

/// The resources of a node. The caller opens them, so that its errors can name the responsible flag.
pub struct NodeSetup {
    /// Names the threads.
    pub name: String,
    pub data_directory: DataDirectory,
    /// In the order of the core's configuration, and with the same protocols.
    pub client_listeners: Vec<(TcpListener, SecurityProtocol)>,
    pub peer_listener: TcpListener,
    /// The listener for metrics and health checks.
    pub metrics_listener: Option<TcpListener>,
    /// The nodes that its `/readyz` covers too.
    pub neighbours: Neighbours,
    /// Present if the core's configuration has security.
    pub security: Option<NodeSecurity>,
    /// Present if the core's configuration has `remote_storage`.
    pub store: Option<Store>,
    /// The same limits as in the core's configuration.
    pub resources: Resources,
    pub logger: Logger,
}

/// The lifecycle state of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeState {
    /// Recovery is complete, and the node handles peers and clients.
    pub recovered: bool,
    /// Clients are served.
    pub serving: bool,
    pub end: Option<NodeEnd>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeEnd {
    #[error("{0}")]
    Exit(Exit),
    #[error("thread {thread} panicked; see the panic message above")]
    Panicked { thread: String },
    #[error("the node was aborted before it had stopped")]
    Abandoned,
}

pub struct Node {
    events: Events,
    state: watch::Receiver<NodeState>,
    clients_runtime: Runtime,
    links_runtime: Runtime,
    crypto_runtime: Option<Runtime>,
    store_runtime: Option<Runtime>,
    slots: ConnectionSlots,
    threads: Vec<JoinHandle<()>>,
    disk: Arc<Counts>,
    logger: Logger,
}

impl Node {
    /// Starts a node around a [`Shard`]. Unlike [`Node::start`] it is not generic, so the driver's loop is compiled in
    /// this crate, and is optimised even if the caller is not.
    #[inline(never)]
    pub fn start_shard(setup: NodeSetup, config: NodeConfig) -> io::Result<Self> {
        let logger = setup.logger.clone();
        Self::start(setup, move || Shard::new(config, logger))
    }

    /// Starts a node around the core that `new_core` makes. Fails if the system is out of threads or descriptors.
    pub fn start<C: Core>(setup: NodeSetup, new_core: impl FnOnce() -> C + Send + 'static) -> io::Result<Self> {
        let NodeSetup {
            name,
            data_directory,
            client_listeners,
            peer_listener,
            metrics_listener,
            neighbours,
            security,
            store,
            resources,
            logger,
        } = setup;
        let (events, queue) = mpsc::channel();
        let (state, watched) = watch::channel(NodeState::default());
        let path = data_directory.path().to_owned();
        let disk = Arc::new(Disk::new(data_directory)?);
        let DiskThreads { queues: disk, mut threads, counts } =
            disk_threads::start(&name, resources.io_threads, &disk, &events, &logger)?;
        let runtime = |threads: usize, of: &str| {
            let mut builder = Builder::new_multi_thread();
            builder
                .worker_threads(threads)
                .max_blocking_threads(BLOCKING_THREADS * threads)
                .thread_name(format!("{name}-{of}"));
            builder.enable_io().enable_time().build()
        };
        let clients_runtime = runtime(resources.network_threads, "clients")?;
        let links_runtime = runtime(LINK_THREADS, "links")?;
        let crypto_runtime = security.as_ref().map(|_| runtime(resources.crypto_threads, "crypto")).transpose()?;
        let crypto = security
            .zip(crypto_runtime.as_ref())
            .map(|(security, runtime)| Crypto::start(security, runtime.handle().clone(), logger.clone()));
        // A directory limits its blocking threads itself.
        let store_runtime = || {
            Builder::new_multi_thread()
                .worker_threads(STORE_THREADS)
                .thread_name(format!("{name}-store"))
                .enable_all()
                .build()
        };
        let store_runtime = store.as_ref().map(|_| store_runtime()).transpose()?;
        let slots = ConnectionSlots::new(resources.machine);
        let busy = BusyTime::default();
        neighbours.add(&name, &events);
        let mut listeners = vec![{
            let _entered = links_runtime.enter();
            links_runtime.spawn(links::accept(listen(peer_listener)?, crypto.clone(), events.clone(), logger.clone()))
        }];
        let keepalives = Keepalives::new();
        listeners.push(links_runtime.spawn(keepalives.clone().run()));
        {
            let _entered = clients_runtime.enter();
            let sockets = client_listeners.into_iter().map(|(socket, protocol)| Ok((listen(socket)?, protocol)));
            let clients = clients::accept(
                sockets.collect::<io::Result<_>>()?,
                slots.clone(),
                crypto.clone(),
                events.clone(),
                logger.clone(),
            );
            listeners.push(clients_runtime.spawn(clients));
            listeners.push(clients_runtime.spawn(disk_space::report(path, watched.clone(), events.clone())));
            listeners.push(clients_runtime.spawn(shard_load::report(busy.clone(), events.clone())));
            if let Some(listener) = metrics_listener {
                let tokens = crypto.as_ref().and_then(|crypto| crypto.security.metrics_tokens());
                let monitor = Monitor::new(events.clone(), neighbours, tokens, logger.clone());
                listeners.push(clients_runtime.spawn(monitor::serve(listen(listener)?, monitor)));
            }
        }
        let drivers = Drivers {
            events: events.clone(),
            disk,
            jobs: JobThreads::new(&name),
            busy,
            store: store.zip(store_runtime.as_ref()).map(|(store, it)| StoreTasks::new(store, it.handle().clone())),
            links_runtime: links_runtime.handle().clone(),
            crypto,
            state: state.clone(),
            clients: BTreeMap::new(),
            links: BTreeMap::new(),
            keepalives,
            logger: logger.clone(),
            _listeners: listeners.iter().map(|task| AbortOnDrop(task.abort_handle())).collect(),
        };
        let thread_name = format!("{name}-core");
        threads.push(thread::spawn(thread_name.clone(), events.clone(), move || {
            let run = AssertUnwindSafe(|| core_thread::run(new_core(), queue, drivers));
            let end = catch_unwind(run).unwrap_or(NodeEnd::Panicked { thread: thread_name });
            state.send_modify(|state| state.end = Some(end));
        })?);
        Ok(Self {
            events,
            state: watched,
            clients_runtime,
            links_runtime,
            crypto_runtime,
            store_runtime,
            slots,
            threads,
            disk: counts,
            logger,
        })
    }

    /// A receiver that follows the node's state.
    pub fn state(&self) -> watch::Receiver<NodeState> {
        self.state.clone()
    }

    /// Requests a graceful shutdown. [`NodeState::end`] is set when it completes.
    pub fn shut_down(&self) {
        send_input(&self.events, Input::Shutdown);
    }

    /// Ends the node without asking the core. To its peers and its disk this is a crash.
    pub fn abandon(&self) {
        drop(self.events.send(Event::Abandon));
    }

    /// Abandons the node, and waits until nothing of it is left. Clients lose the responses that were not written yet.
    /// To be called outside asynchronous code.
    pub fn kill(self) {
        self.abandon();
        drop((self.crypto_runtime, self.store_runtime, self.clients_runtime, self.links_runtime));
        for thread in self.threads {
            // Ignore a thread's panic: it was already reported.
            drop(thread.join());
        }
    }

    /// Waits until an ended node has released its threads, sockets and files. Must not be called from async code.
    pub fn join(self) {
        self.crypto_runtime
            .into_iter()
            .chain(self.store_runtime)
            .for_each(|runtime| runtime.shutdown_timeout(FLUSH_TIMEOUT));
        self.clients_runtime.block_on(self.slots.wait_until_free(FLUSH_TIMEOUT));
        self.clients_runtime.shutdown_timeout(FLUSH_TIMEOUT);
        self.links_runtime.shutdown_timeout(FLUSH_TIMEOUT);
        for thread in self.threads {
            // Ignore a thread's panic: it was already reported.
            drop(thread.join());
        }
        let Counts { wal_writes, wal_syncs, other_syncs } = &*self.disk;
        info!(self.logger, "the disk was used"; "wal_writes" => wal_writes.load(Relaxed),
            "wal_syncs" => wal_syncs.load(Relaxed), "other_syncs" => other_syncs.load(Relaxed));
    }
}

/// Gives the socket a queue for many clients. To be called within the runtime that is to watch it.
pub fn listen(listener: TcpListener) -> io::Result<tokio::net::TcpListener> {
    listener.set_nonblocking(true)?;
    tokio::net::TcpSocket::from_std_stream(OwnedFd::from(listener).into()).listen(LISTEN_BACKLOG)
}

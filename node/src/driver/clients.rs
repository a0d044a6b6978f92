//! Client connections: accepts them, splits their bytes into frames, and writes the core's responses.
//!
//! Invariant: a socket is read only as far as the core has given credit. A close by the core first writes all queued
//! bytes; an abort ends the connection at once.
//!
//! Does not parse frames, except that the splitter allows larger frames for Produce requests.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use bytes::Bytes;
use kauri_core::{
    config::SecurityProtocol,
    ids::ConnectionId,
    io::Input,
    limits,
    security::{Mode, Transport},
    session::ReadCredit,
};
use kauri_protocol::frame::{FrameError, FrameLimits, FrameSplitter};
use slog::{Logger, debug, info, o};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    runtime::Handle,
    sync::{Notify, mpsc},
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    crypto::{Crypto, Handshakes},
    event::{Event, Events, SendOnDrop, send_input},
    slots::{ConnectionSlot, ConnectionSlots},
    socket::{self, Attached, SharedSocket},
};
use crate::security::{Accepted, Socket};

/// A connection that is idle for this long is closed (Kafka's connections.max.idle.ms).
const IDLE: Duration = Duration::from_secs(600);
/// The longest pause within a partly received frame.
const FRAME_PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long a connection keeps its read buffer between frames.
const BUFFER_KEPT: Duration = Duration::from_secs(1);
/// How long an ended connection is still read, so that the client sees our last bytes and not a reset.
const LINGER: Duration = Duration::from_secs(1);
/// Bytes that are read and discarded while a connection lingers.
const LINGER_BYTES_MAX: usize = 1 << 20;
/// The limit on concurrent handshakes. High, because a failed node's clients arrive at once, often from one address.
const HANDSHAKES_MAX: usize = 1024;

/// The core thread's handle to a connection. Dropping it ends the connection once everything sent was written.
pub(crate) struct Client {
    /// `None` once the core has closed the connection.
    sends: Option<mpsc::UnboundedSender<Vec<Bytes>>>,
    fast_path: Arc<SharedSocket>,
    grants: Arc<CreditGrants>,
    aborted: Arc<Notify>,
    /// Whether the client has logged in or needs no login.
    is_known: Arc<AtomicBool>,
}

/// Changes of credit, in bytes, that the connection's task has not seen yet.
#[derive(Default)]
struct CreditGrants {
    added: AtomicUsize,
    recalled: AtomicUsize,
    on_add: Notify,
    on_recall: Notify,
}

impl Client {
    /// Returns how many bytes the socket took at once, at most `bytes_max`. The connection's task reports the rest.
    pub(crate) fn send(&self, slices: Vec<Bytes>, bytes_max: usize) -> usize {
        let Some(sends) = &self.sends else { return 0 };
        let (written, rest) = self.fast_path.write(slices, bytes_max);
        if !rest.is_empty() {
            // This fails only for a closed connection, which its task reports to the core.
            drop(sends.send(rest));
        }
        written
    }

    pub(crate) fn credit(&self, bytes: usize) {
        self.grants.added.fetch_add(bytes, SeqCst);
        self.grants.on_add.notify_one();
    }

    pub(crate) fn recall(&self, bytes: usize) {
        self.grants.recalled.fetch_add(bytes, SeqCst);
        self.grants.on_recall.notify_one();
    }

    pub(crate) fn logged_in(&self) {
        self.is_known.store(true, SeqCst);
    }

    /// Ends the connection once everything sent was written.
    pub(crate) fn close(&mut self) {
        self.sends = None;
    }

    /// Ends the connection at once, dropping unwritten bytes.
    pub(crate) fn abort(&self) {
        self.aborted.notify_one();
    }
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error("the client closed the connection")]
    Closed,
    #[error("everything was answered and the core closed the connection")]
    ClosedByCore,
    #[error("the core aborted the connection")]
    Aborted,
    #[error("nothing arrived for {} s", IDLE.as_secs())]
    Idle,
    #[error("a frame stopped arriving")]
    Stalled,
    #[error("it sent too much before it logged in")]
    TooMuchBeforeLogin,
    #[error("its certificate has expired")]
    Expired,
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Socket(#[from] io::Error),
}

/// State that all connections of a listener share.
struct Listener {
    /// The listener's position in the configuration.
    position: usize,
    protocol: SecurityProtocol,
    events: Events,
    /// Counts the connections of all listeners, because the core takes a lower id for an older connection.
    connections: Arc<AtomicU64>,
    requires_login: bool,
    runtime: Handle,
    logger: Logger,
}

/// Accepts connections on all listeners until it is aborted.
pub(crate) async fn accept(
    sockets: Vec<(TcpListener, SecurityProtocol)>,
    slots: ConnectionSlots,
    crypto: Option<Arc<Crypto>>,
    events: Events,
    logger: Logger,
) {
    let is_enforced = crypto.as_ref().is_some_and(|crypto| crypto.security.mode == Mode::On);
    // Divide the limit among the TLS listeners, so that a flood on one cannot abort handshakes on another.
    let handshakes_max = HANDSHAKES_MAX / sockets.iter().filter(|(_, protocol)| protocol.has_tls()).count().max(1);
    let (connections, mut tasks) = (Arc::default(), JoinSet::new());
    for (position, (socket, protocol)) in sockets.into_iter().enumerate() {
        let listener = Listener {
            position,
            protocol,
            events: events.clone(),
            connections: Arc::clone(&connections),
            requires_login: is_enforced && protocol.has_sasl(),
            runtime: Handle::current(),
            logger: logger.clone(),
        };
        let handshakes = protocol.has_tls().then(|| {
            Handshakes::new(crypto.clone().expect("a listener with TLS has a cluster key"), "client", handshakes_max)
        });
        tasks.spawn(accept_on(socket, Arc::new(listener), handshakes, slots.clone()));
    }
    // Holds the tasks, so that aborting this one aborts them too.
    while tasks.join_next().await.is_some() {}
}

async fn accept_on(
    listener: TcpListener,
    shared: Arc<Listener>,
    mut handshakes: Option<Handshakes>,
    slots: ConnectionSlots,
) {
    let protocol = shared.protocol;
    loop {
        let (stream, address) = socket::accept(&listener, &shared.logger).await;
        let Some(handshakes) = &mut handshakes else {
            shared.adopt(Accepted::plaintext(stream), address, slots.take().await);
            continue;
        };
        // A handshake takes no connection slot, because the core cannot yet close it to make room.
        let (shared, slots) = (Arc::clone(&shared), slots.clone());
        let adopt = move |accepted| {
            if let Some(slot) = slots.try_take() {
                shared.adopt(accepted, address, slot);
            }
        };
        handshakes
            .start(address.ip(), async move |security| security.accept_client(stream, protocol).await, adopt)
            .await;
    }
}

impl Listener {
    fn adopt(self: &Arc<Self>, accepted: Accepted, address: SocketAddr, slot: ConnectionSlot) {
        let listener = Arc::clone(self);
        self.runtime.spawn(async move {
            let (_place, connection) = (slot, ConnectionId(listener.connections.fetch_add(1, Relaxed) + 1));
            let logger = listener.logger.new(o!("connection" => connection.0, "client" => address.to_string()));
            serve(accepted, connection, address.ip(), &listener, &logger).await;
        });
    }
}

async fn serve(accepted: Accepted, connection: ConnectionId, address: IpAddr, listener: &Listener, logger: &Logger) {
    let (Accepted { socket, transport, until }, events) = (accepted, &listener.events);
    let (grants, fast_path) = (Arc::<CreditGrants>::default(), Arc::<SharedSocket>::default());
    let (sends, mut outgoing) = mpsc::unbounded_channel();
    let aborted = Arc::new(Notify::new());
    let is_known =
        Arc::new(AtomicBool::new(!listener.requires_login || matches!(transport, Transport::Tls { user: Some(_) })));
    let client = Client {
        sends: Some(sends),
        fast_path: Arc::clone(&fast_path),
        grants: Arc::clone(&grants),
        aborted: Arc::clone(&aborted),
        is_known: Arc::clone(&is_known),
    };
    drop(events.send(Event::ClientConnected { connection, listener: listener.position, address, transport, client }));
    let _on_close = SendOnDrop::new(events.clone(), Input::ClientClosed { connection });
    let socket = fast_path.attach(socket);
    let mut writer = &socket;
    let write = socket::write_all(&mut writer, &mut outgoing, IDLE, |bytes| {
        fast_path.task_wrote(bytes);
        send_input(events, Input::ClientWritten { connection, bytes });
    });
    let write = async {
        let written = write.await;
        if written.is_err() {
            // A client that closes with a response unread resets the connection. Its last requests can still be read.
            sleep(LINGER).await;
        }
        written
    };
    let valid_for = until.map(super::clock::time_until);
    let end = tokio::select! {
        read = read_frames(&socket, connection, events, &grants, &is_known) => read.err().unwrap_or(End::Closed),
        () = sleep(valid_for.unwrap_or_default()), if valid_for.is_some() => End::Expired,
        written = write => written.map_or_else(End::Socket, |()| End::ClosedByCore),
        () = aborted.notified() => End::Aborted,
    };
    let mut socket = socket.into_socket();
    match end {
        // These are routine, or the core has logged the reason.
        End::Closed | End::ClosedByCore | End::Aborted | End::Idle | End::Socket(_) => {
            debug!(logger, "closed"; "reason" => %end);
        }
        End::Stalled | End::TooMuchBeforeLogin | End::Expired | End::Frame(_) => {
            info!(logger, "a client's connection is closed"; "reason" => %end);
        }
    }
    match end {
        End::ClosedByCore => {
            if !is_known.load(SeqCst) {
                // Give the client time to close first. kafka-python drops a response that arrives together with the end
                // of the stream, and would lose the reason why its login failed.
                drop(timeout(LINGER, socket.tcp().peek(&mut [0])).await);
            }
            linger(&mut socket).await;
        }
        // Also discard the kernel's send buffer.
        End::Aborted => drop(socket.tcp().set_zero_linger()),
        End::Closed
        | End::Idle
        | End::Stalled
        | End::TooMuchBeforeLogin
        | End::Expired
        | End::Frame(_)
        | End::Socket(_) => {}
    }
}

/// Reads frames until the client closes the connection or an error occurs.
async fn read_frames(
    socket: &Attached<'_>,
    connection: ConnectionId,
    events: &Events,
    grants: &CreditGrants,
    is_known: &AtomicBool,
) -> Result<(), End> {
    const UNVERIFIED: FrameLimits = FrameLimits::Fixed { bytes_max: limits::LOGIN_BYTES_MAX };
    const KNOWN: FrameLimits = FrameLimits::ByApi {
        produce_bytes_max: limits::PRODUCE_FRAME_BYTES_MAX,
        other_bytes_max: limits::SMALL_FRAME_BYTES_MAX,
    };
    let (mut frames, mut login_bytes_left) = (FrameSplitter::new(UNVERIFIED), limits::LOGIN_BYTES_MAX);
    let mut credit = ReadCredit::default();
    // When the connection last received bytes, or credit that it was waiting for.
    let mut progressed = Instant::now();
    loop {
        frames.set_limits(if is_known.load(SeqCst) { KNOWN } else { UNVERIFIED });
        while let Some(frame) = frames.next_frame()? {
            credit.deliver(frame.len());
            send_input(events, Input::ClientFrame { connection, frame });
        }
        // Read `recalled` before `added`, so that a recall sees all credit that was granted before it.
        let recalled = grants.recalled.swap(0, SeqCst);
        credit.add(grants.added.swap(0, SeqCst));
        for report in [credit.recall(recalled, &frames), credit.exhausted(&frames)].into_iter().flatten() {
            send_input(events, Input::ClientCredit { connection, report });
        }
        let allowed = if is_known.load(SeqCst) { usize::MAX } else { login_bytes_left };
        if allowed == 0 {
            return Err(End::TooMuchBeforeLogin);
        }
        let capacity = credit.room(&frames).min(allowed);
        if capacity == 0 {
            timeout(IDLE, grants.on_add.notified()).await.map_err(|_elapsed| End::Idle)?;
            progressed = Instant::now();
            continue;
        }
        let count = tokio::select! {
            biased;
            count = read(socket, &mut frames, capacity, progressed) => count?,
            () = grants.on_recall.notified() => continue,
        };
        if count == 0 {
            return Ok(());
        }
        frames.commit(count);
        (login_bytes_left, progressed) = (login_bytes_left.saturating_sub(count), Instant::now());
    }
}

/// Reads up to `capacity` bytes into the splitter. Dropping the future loses none.
async fn read(
    mut socket: &Attached<'_>,
    frames: &mut FrameSplitter,
    capacity: usize,
    since: Instant,
) -> Result<usize, End> {
    let is_idle = frames.is_idle();
    let wait_max = if is_idle { BUFFER_KEPT } else { FRAME_PAUSE_MAX };
    if let Ok(count) = timeout_at(since + wait_max, socket.read(frames.spare_up_to(capacity))).await {
        return Ok(count?);
    }
    if !is_idle {
        return Err(End::Stalled);
    }
    // Many connections are idle for long, so they release their buffers.
    frames.release_if_idle();
    let read = async {
        socket.readable().await?;
        socket.read(frames.spare_up_to(capacity)).await
    };
    Ok(timeout_at(since + IDLE, read).await.map_err(|_elapsed| End::Idle)??)
}

/// Closes our side and briefly drains the client's input. Closing a socket with unread bytes sends a reset, which could
/// discard our last error response.
async fn linger(socket: &mut Socket) {
    let mut sink = [0; 1024];
    let drain = async {
        socket.stream().shutdown().await?;
        let stream = socket.tcp();
        let mut drained = match stream.try_read(&mut sink) {
            Ok(count) if count > 0 => count,
            Ok(_) | Err(_) => return Ok(()),
        };
        while drained < LINGER_BYTES_MAX {
            stream.readable().await?;
            match stream.try_read(&mut sink) {
                Ok(0) => break,
                Ok(count) => drained += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
        io::Result::Ok(())
    };
    drop(timeout(LINGER, drain).await);
}

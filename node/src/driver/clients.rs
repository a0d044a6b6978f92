//! Client connections: accepts them, cuts their bytes into frames, writes what the core answers.
//!
//! Invariant: a socket is read only while its window has credit and the node's budget has room, so what clients send
//! never occupies more memory than the node granted; and a connection that the core closes ends after everything sent
//! before was written, and one that it aborts at once. When memory is scarce, whoever holds it without making use of it
//! is closed, and not whoever waits for it.
//!
//! Does not look into frames, except that the splitter allows large ones to those that carry records.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use bytes::Bytes;
use kauri_core::{
    ids::{ConnectionId, UserId},
    io::Input,
    limits,
    security::{Mode, Transport},
};
use kauri_protocol::frame::{FrameError, FrameLimits, FrameSplitter};
use slog::{Logger, debug, info, o};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    runtime::Handle,
    sync::{Notify, mpsc, watch},
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    crypto::{Crypto, Handshakes},
    event::{Event, Events, Farewell, tell},
    places::{Place, Places},
    socket::{self, Reader},
    window::{ALLOWANCE_BYTES, BUDGET_BYTES, Budget, Window},
};
use crate::security::{Accepted, Socket};

/// A connection on which nothing arrives for this long, and nothing is answered, is closed (Kafka's
/// connections.max.idle.ms).
const IDLE: Duration = Duration::from_secs(600);
/// A frame that has begun must go on within this time.
const FRAME_PAUSE_MAX: Duration = Duration::from_secs(30);
/// A frame beyond the window's allowance must go on at this pace. What arrives faster buys time, but never more than
/// [`FRAME_PAUSE_MAX`].
const FRAME_BYTES_PER_MILLISECOND_MIN: usize = 64;
/// The same while other connections wait for memory.
const SCARCE_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Then the pace grows with what the frame occupies: so many milliseconds must suffice for as much again. Frames below
/// 1 MiB need not be faster than ever.
const SCARCE_DOUBLING_MILLISECONDS: usize = 16 << 10;
/// How long a connection waits for memory, as the last resort: two that hold parts of large frames may wait for each
/// other.
const STARVED_AFTER: Duration = Duration::from_secs(30);
/// How long a connection keeps its read buffer between frames.
const BUFFER_KEPT: Duration = Duration::from_secs(1);
/// How long an ended connection is still read, so that the client sees our last bytes and not a reset.
const LINGER: Duration = Duration::from_secs(1);
/// What is read meanwhile at most.
const LINGER_BYTES_MAX: usize = 1 << 20;
/// Handshakes at a time. The clients of a node that has died come at once, and often from one address.
const HANDSHAKES_MAX: usize = 1024;

/// What the core's thread holds of a connection. Dropping it ends the connection once everything sent was written.
pub(crate) struct Client {
    /// Gone when the core wants the end.
    sends: Option<mpsc::UnboundedSender<Vec<Bytes>>>,
    window: Arc<Window>,
    aborted: Arc<Notify>,
    /// It has logged in, or need not.
    is_known: Arc<AtomicBool>,
}

impl Client {
    pub(crate) fn send(&self, slices: Vec<Bytes>) {
        if let Some(sends) = &self.sends {
            // The other end is gone when the connection is; its farewell is under way.
            drop(sends.send(slices));
        }
    }

    pub(crate) fn credit(&self, bytes: usize) {
        self.window.credit(bytes);
    }

    pub(crate) fn logged_in(&self, user: UserId) {
        self.window.count_for(user);
        self.is_known.store(true, SeqCst);
    }

    /// Ends the connection once everything sent was written.
    pub(crate) fn close(&mut self) {
        self.sends = None;
    }

    /// Ends the connection at once. What was sent and not written is dropped.
    pub(crate) fn abort(&self) {
        self.aborted.notify_one();
    }
}

/// Why a connection ended. Said at debug level: clients come and go.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error("the client closed the connection")]
    Closed,
    #[error("everything was answered and the core closed the connection")]
    Answered,
    #[error("the core aborted the connection")]
    Aborted,
    #[error("nothing arrived for {} s", IDLE.as_secs())]
    Idle,
    #[error("a frame stopped arriving, or arrived too slowly")]
    Stalled,
    #[error("no memory became free for a frame")]
    Starved,
    #[error("it sent too much before it logged in")]
    Stranger,
    #[error("its certificate has expired")]
    Expired,
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Socket(#[from] io::Error),
}

/// What all connections of a listener share.
struct Listener {
    events: Events,
    budget: Arc<Budget>,
    connections: AtomicU64,
    requires_login: bool,
    runtime: Handle,
    logger: Logger,
}

/// Accepts connections until it is aborted.
pub(crate) async fn accept(
    listener: TcpListener,
    places: Places,
    crypto: Option<Arc<Crypto>>,
    events: Events,
    logger: Logger,
) {
    let requires_login = crypto.as_ref().is_some_and(|crypto| crypto.security.mode == Mode::On);
    let (budget, connections) = (Arc::new(Budget::new(BUDGET_BYTES)), AtomicU64::new(0));
    let shared = Arc::new(Listener { events, budget, connections, requires_login, runtime: Handle::current(), logger });
    let mut handshakes = crypto.map(|crypto| Handshakes::new(crypto, "client", HANDSHAKES_MAX));
    loop {
        let (stream, address) = socket::accept(&listener, &shared.logger).await;
        let Some(handshakes) = &mut handshakes else {
            shared.adopt(Accepted::plaintext(stream), address, places.take().await);
            continue;
        };
        // The core cannot close what it has not heard of, so a handshake must not hold one of its places.
        let (shared, places) = (Arc::clone(&shared), places.clone());
        let adopt = move |accepted| {
            if let Some(place) = places.try_take() {
                shared.adopt(accepted, address, place);
            }
        };
        handshakes.start(address.ip(), async move |security| security.accept_client(stream).await, adopt).await;
    }
}

impl Listener {
    fn adopt(self: &Arc<Self>, accepted: Accepted, address: SocketAddr, place: Place) {
        let listener = Arc::clone(self);
        self.runtime.spawn(async move {
            let (_place, connection) = (place, ConnectionId(listener.connections.fetch_add(1, Relaxed) + 1));
            let logger = listener.logger.new(o!("connection" => connection.0, "client" => address.to_string()));
            serve(accepted, connection, address.ip(), &listener, &logger).await;
        });
    }
}

async fn serve(accepted: Accepted, connection: ConnectionId, address: IpAddr, listener: &Listener, logger: &Logger) {
    let (Accepted { mut socket, transport, until }, events) = (accepted, &listener.events);
    let window = Arc::new(Window::new(Arc::clone(&listener.budget)));
    if let Transport::Tls { user: Some(user) } = &transport {
        window.count_for(UserId::of(user));
    }
    let (sends, mut outgoing) = mpsc::unbounded_channel();
    let aborted = Arc::new(Notify::new());
    let is_known =
        Arc::new(AtomicBool::new(!listener.requires_login || matches!(transport, Transport::Tls { user: Some(_) })));
    let client = Client {
        sends: Some(sends),
        window: Arc::clone(&window),
        aborted: Arc::clone(&aborted),
        is_known: Arc::clone(&is_known),
    };
    drop(events.send(Event::ClientConnected { connection, address, transport, client }));
    let _farewell = Farewell::new(events.clone(), Input::ClientClosed { connection });
    let (mut reader, mut writer) = socket.split();
    let write = socket::write_all(&mut writer, &mut outgoing, IDLE, |bytes| {
        tell(events, Input::ClientWritten { connection, bytes });
    });
    let valid_for = until.map(super::clock::time_until);
    let end = tokio::select! {
        read = read_frames(&mut reader, connection, events, &window, &is_known) => read.err().unwrap_or(End::Closed),
        () = sleep(valid_for.unwrap_or_default()), if valid_for.is_some() => End::Expired,
        written = write => written.map_or_else(End::Socket, |()| End::Answered),
        () = aborted.notified() => End::Aborted,
    };
    drop((reader, writer));
    match end {
        // The core has said why.
        End::Closed | End::Answered | End::Aborted | End::Idle | End::Socket(_) => {
            debug!(logger, "closed"; "reason" => %end);
        }
        End::Stalled | End::Starved | End::Stranger | End::Expired | End::Frame(_) => {
            info!(logger, "a client's connection is closed"; "reason" => %end);
        }
    }
    match end {
        End::Answered => {
            if !is_known.load(SeqCst) {
                // kafka-python drops a response that arrives together with the end of the stream, and with it the reason why
                // its login failed. So the client may close first.
                drop(timeout(LINGER, socket.tcp().peek(&mut [0])).await);
            }
            linger(&mut socket).await;
        }
        // What the system holds for a client that does not read is dropped as well.
        End::Aborted => drop(socket.tcp().set_zero_linger()),
        End::Closed
        | End::Idle
        | End::Stalled
        | End::Starved
        | End::Stranger
        | End::Expired
        | End::Frame(_)
        | End::Socket(_) => {}
    }
}

/// Reads frames until the client closes the connection, or there is a reason not to.
async fn read_frames(
    socket: &mut Reader<'_>,
    connection: ConnectionId,
    events: &Events,
    window: &Window,
    is_known: &AtomicBool,
) -> Result<(), End> {
    const STRANGER: FrameLimits = FrameLimits::Fixed { bytes_max: limits::LOGIN_BYTES_MAX };
    const KNOWN: FrameLimits = FrameLimits::ByApi {
        produce_bytes_max: limits::PRODUCE_FRAME_BYTES_MAX,
        other_bytes_max: limits::SMALL_FRAME_BYTES_MAX,
    };
    let (mut frames, mut stranger_bytes) = (FrameSplitter::new(STRANGER), limits::LOGIN_BYTES_MAX);
    let mut pace = Pace::new();
    let mut scarcity = window.scarcity();
    loop {
        loop {
            window.open().await;
            frames.set_limits(if is_known.load(SeqCst) { KNOWN } else { STRANGER });
            let Some(frame) = frames.next_frame()? else { break };
            window.deliver(frame.len());
            tell(events, Input::ClientFrame { connection, frame });
            pace = Pace::new();
        }
        let idle = frames.is_idle();
        if idle {
            wait_for_first_byte(socket, &mut frames).await?;
        }
        let spare = frames.spare();
        let wanted = if is_known.load(SeqCst) { spare.len() } else { spare.len().min(stranger_bytes) };
        if wanted == 0 {
            return Err(End::Stranger);
        }
        let waiting = Instant::now();
        let room = timeout(STARVED_AFTER, window.room(wanted)).await.map_err(|_elapsed| End::Starved)?;
        pace.paused(waiting.elapsed());
        let count = if idle {
            // A socket may call itself readable and have nothing: between frames that is no stall.
            timeout(IDLE, socket.read(&mut spare[..room])).await.map_err(|_elapsed| End::Idle)??
        } else {
            read_on(socket, &mut spare[..room], &mut pace, &mut scarcity).await?
        };
        if count == 0 {
            return Ok(());
        }
        window.hold(count);
        stranger_bytes = stranger_bytes.saturating_sub(count);
        if idle {
            pace = Pace::new();
        }
        pace.received(count, is_scarce(&scarcity));
        frames.commit(count);
    }
}

fn is_scarce(scarcity: &watch::Receiver<usize>) -> bool {
    *scarcity.borrow() > 0
}

/// Reads more of a frame, as long as its pace allows to wait for that. Memory may become scarce meanwhile.
async fn read_on(
    socket: &mut (impl AsyncRead + Unpin),
    spare: &mut [u8],
    pace: &mut Pace,
    scarcity: &mut watch::Receiver<usize>,
) -> Result<usize, End> {
    loop {
        if *scarcity.borrow_and_update() > 0 {
            pace.hurry();
        }
        tokio::select! {
            // Bytes that are there already count, however late it is.
            biased;
            read = timeout_at(pace.deadline(), socket.read(spare)) => return Ok(read.map_err(|_elapsed| End::Stalled)??),
            changed = scarcity.changed(), if pace.is_large() => {
                changed.expect("the window holds the budget, which announces changes");
            }
        }
    }
}

/// Between frames a connection may be idle for long, and many are: the read buffer is given back meanwhile.
async fn wait_for_first_byte(socket: &mut Reader<'_>, frames: &mut FrameSplitter) -> Result<(), End> {
    match timeout(BUFFER_KEPT, socket.readable()).await {
        Ok(ready) => Ok(ready?),
        Err(_elapsed) => {
            frames.release_if_idle();
            Ok(timeout(IDLE, socket.readable()).await.map_err(|_elapsed| End::Idle)??)
        }
    }
}

/// Closes our side and, if the client is still sending, reads on for a while: closing a socket with unread bytes
/// resets the connection, and a reset overtakes the answer that says what was wrong.
async fn linger(socket: &mut Socket) {
    let mut sink = [0; 1024];
    let drain = async {
        socket.split().1.shutdown().await?;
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
    // Whether it worked or not, the connection is over.
    drop(timeout(LINGER, drain).await);
}

/// How fast the frame that has begun must go on arriving.
#[derive(Clone, Copy, Debug)]
struct Pace {
    /// When the next bytes must have arrived.
    due: Instant,
    bytes: usize,
}

impl Pace {
    fn new() -> Self {
        Self { due: Instant::now() + FRAME_PAUSE_MAX, bytes: 0 }
    }

    /// Whether the frame occupies memory that others may wait for. Below that a slow connection costs next to nothing,
    /// and only has to go on.
    fn is_large(&self) -> bool {
        self.bytes > ALLOWANCE_BYTES
    }

    /// Bytes buy time, but it cannot be saved up: a fast head pays for no slow rest.
    fn received(&mut self, bytes: usize, scarce: bool) {
        let now = Instant::now();
        self.bytes += bytes;
        if !self.is_large() {
            self.due = now + FRAME_PAUSE_MAX;
            return;
        }
        let (pause_max, bytes_per_millisecond) = if scarce {
            (SCARCE_PAUSE_MAX, FRAME_BYTES_PER_MILLISECOND_MIN.max(self.bytes / SCARCE_DOUBLING_MILLISECONDS))
        } else {
            (FRAME_PAUSE_MAX, FRAME_BYTES_PER_MILLISECOND_MIN)
        };
        let bought = Duration::from_nanos((bytes * 1_000_000 / bytes_per_millisecond) as u64);
        self.due = (self.due + bought).min(now + pause_max);
    }

    /// Others wait for memory.
    fn hurry(&mut self) {
        if self.is_large() {
            self.due = self.due.min(Instant::now() + SCARCE_PAUSE_MAX);
        }
    }

    /// We did not read for so long; that is not the client's fault.
    fn paused(&mut self, pause: Duration) {
        self.due += pause;
    }

    fn deadline(&self) -> Instant {
        self.due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How long a frame may pause now.
    fn patience(pace: &Pace) -> Duration {
        pace.deadline().saturating_duration_since(Instant::now())
    }

    #[tokio::test(start_paused = true)]
    async fn a_frame_must_go_on_arriving_and_a_large_one_at_some_pace() {
        let mut pace = Pace::new();
        assert_eq!(patience(&pace), FRAME_PAUSE_MAX);
        tokio::time::advance(Duration::from_secs(29)).await;
        pace.received(ALLOWANCE_BYTES, false);
        assert_eq!(patience(&pace), FRAME_PAUSE_MAX, "a byte now and then is enough for small frames");
        tokio::time::advance(Duration::from_secs(20)).await;
        pace.received(640_000, false);
        assert_eq!(patience(&pace), Duration::from_secs(20), "640 kB are worth 10 s");
        pace.paused(Duration::from_secs(5));
        assert_eq!(patience(&pace), Duration::from_secs(25), "waiting for us does not count");
    }

    #[tokio::test(start_paused = true)]
    async fn a_fast_head_buys_no_time_for_a_slow_rest() {
        let mut pace = Pace::new();
        pace.received(60_000_000, false);
        assert_eq!(patience(&pace), FRAME_PAUSE_MAX);
        for _ in 0..2 {
            tokio::time::advance(Duration::from_secs(10)).await;
            pace.received(1, false);
        }
        let left = patience(&pace);
        assert!(left < Duration::from_millis(10_001), "single bytes bought {left:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_holds_much_must_be_fast_while_others_wait() {
        let mut pace = Pace::new();
        pace.received(ALLOWANCE_BYTES, true);
        pace.hurry();
        assert_eq!(patience(&pace), FRAME_PAUSE_MAX, "the allowance is nobody else's");
        pace.received(900_000, false);
        pace.hurry();
        assert_eq!(patience(&pace), SCARCE_PAUSE_MAX);
        tokio::time::advance(Duration::from_secs(1)).await;
        pace.received(64_000, true);
        assert_eq!(patience(&pace), SCARCE_PAUSE_MAX, "64 kB/s are fast enough below 1 MiB");
        pace.received(64 << 20, true);
        for _ in 0..6 {
            tokio::time::advance(Duration::from_secs(1)).await;
            pace.received(64_000, true);
        }
        assert_eq!(patience(&pace), Duration::ZERO, "64 kB/s are slow for 64 MiB");
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_holder_is_closed_before_whoever_waits_for_its_memory() {
        let budget = Arc::new(Budget::new(1000));
        let (holder, waiter) = (Window::new(Arc::clone(&budget)), Window::new(budget));
        for window in [&holder, &waiter] {
            assert!(window.room(ALLOWANCE_BYTES).await >= ALLOWANCE_BYTES);
            window.hold(ALLOWANCE_BYTES);
        }
        assert_eq!(holder.room(1000).await, 1000);
        holder.hold(1000);
        let mut pace = Pace::new();
        pace.received(ALLOWANCE_BYTES + 1000, false);

        let (mut socket, client) = tokio::io::duplex(64);
        let begun = Instant::now();
        let hold = async {
            let mut spare = [0; 64];
            let end = read_on(&mut socket, &mut spare, &mut pace, &mut holder.scarcity()).await;
            assert!(matches!(end, Err(End::Stalled)));
            drop(holder);
            begun.elapsed()
        };
        let wait = async {
            // It sits in its read already when memory becomes scarce.
            tokio::time::advance(Duration::from_secs(10)).await;
            timeout(STARVED_AFTER, waiter.room(500)).await.expect("whoever waits gets the memory")
        };
        let (held_for, room) = tokio::join!(hold, wait);
        assert_eq!(held_for, Duration::from_secs(10) + SCARCE_PAUSE_MAX);
        assert_eq!(room, 500);
        drop(client);
    }
}

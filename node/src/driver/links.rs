//! Links between nodes: dials and accepts them, splits their bytes into frames, and writes the core's frames.
//!
//! Invariant: a link is always read, and the core's windows limit how much a peer sends. Only a peer that ignores them
//! reaches [`QUEUED_BYTES_MAX`], which pauses reading until the core catches up.
//!
//! Does not parse frames. With a cluster key, the handshake admits only peers that have it. The first frame of a link
//! is limited to the size of a hello, which the core validates.

use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use kauri_core::{
    ids::LinkId,
    io::{Input, KEEPALIVE, PeerDial},
    limits,
    security::Mode,
};
use kauri_protocol::frame::{FrameError, FrameLimits, FrameSplitter};
use slog::{Logger, debug, o};
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpStream},
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    task::AbortHandle,
    time::timeout,
};

use super::{
    crypto::{Crypto, Handshakes},
    event::{Event, Events, SendOnDrop, send_input},
    keepalives::Keepalives,
    socket::{self, Attached, FAST_WRITE_BYTES_MAX, SharedSocket},
};
use crate::security::Socket;

/// Concurrent accepted links, far more than the peers of a cluster need.
const ACCEPTED_MAX: usize = 256;
/// The timeout of a dial. The core decides when to retry.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a write may stall. The core closes unresponsive links much earlier.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes of one link that wait for the core's thread.
const QUEUED_BYTES_MAX: usize = 2 * limits::PEER_FRAME_BYTES_MAX;
/// A shorter frame counts as this long, because its event needs memory too.
const QUEUED_FRAME_BYTES_MIN: usize = 128;

const _: () = assert!(QUEUED_BYTES_MAX > limits::PEER_FRAME_BYTES_MAX + limits::PEER_WINDOW_BYTES);

/// The core thread's handle to a link. Dropping it closes the link at once.
pub(crate) struct Link {
    writer: Arc<LinkWriter>,
    has_keepalives: bool,
    task: AbortHandle,
}

/// The sending half of a link.
pub(super) struct LinkWriter {
    sends: mpsc::UnboundedSender<Vec<Bytes>>,
    fast_path: SharedSocket,
}

impl LinkWriter {
    fn new(sends: mpsc::UnboundedSender<Vec<Bytes>>) -> Arc<Self> {
        Arc::new(Self { sends, fast_path: SharedSocket::default() })
    }

    /// Sends none while the link has unwritten bytes, because it could land in the middle of a frame.
    pub(super) fn send_keepalive(&self) {
        if self.fast_path.queue_if_idle(KEEPALIVE.len()) {
            drop(self.sends.send(vec![Bytes::from_static(KEEPALIVE)]));
        }
    }
}

impl Link {
    pub(crate) fn keep_alive(&mut self, keepalives: &Keepalives) {
        if !self.has_keepalives {
            self.has_keepalives = true;
            keepalives.add(&self.writer);
        }
    }

    /// Returns how many bytes the socket took at once. The link's task reports the rest.
    pub(crate) fn send(&self, slices: Vec<Bytes>) -> usize {
        let (written, rest) = self.writer.fast_path.write(slices, FAST_WRITE_BYTES_MAX);
        if !rest.is_empty() {
            // This fails only for a closed link, which its task reports to the core.
            drop(self.writer.sends.send(rest));
        }
        written
    }

    /// Starts to dial. The core learns the outcome as `LinkUp` or `LinkDown`.
    pub(crate) fn dial(
        dial: PeerDial,
        crypto: Option<Arc<Crypto>>,
        events: Events,
        runtime: &Handle,
        logger: &Logger,
    ) -> Self {
        let id = dial.link;
        let logger =
            logger.new(o!("link" => id.0, "peer" => dial.node.map(|node| node.0), "address" => dial.address.clone()));
        let (sends, outgoing) = mpsc::unbounded_channel();
        let writer = LinkWriter::new(sends);
        let shared = Arc::clone(&writer);
        // Created outside the task, so that `LinkDown` is sent even if the task is aborted before its first poll.
        let on_close = SendOnDrop::new(events.clone(), Input::LinkDown { link: id });
        let task = runtime.spawn(async move {
            let _on_close = on_close;
            let connect = timeout(DIAL_TIMEOUT, connect(&dial, crypto.as_deref())).await;
            match connect.unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into())) {
                Ok(stream) => {
                    send_input(&events, Input::LinkUp { link: id });
                    serve(stream, id, outgoing, &shared, &events, &logger).await;
                }
                Err(error) => debug!(logger, "could not be dialled"; "error" => %error),
            }
        });
        Self { writer, has_keepalives: false, task: task.abort_handle() }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A frame on its way to the core, with the part of the link's queue it occupies.
pub(crate) struct LinkFrame {
    pub(crate) link: LinkId,
    pub(crate) frame: Bytes,
    pub(crate) _permit: OwnedSemaphorePermit,
}

#[derive(Debug, thiserror::Error)]
enum CloseReason {
    #[error("the peer closed the link")]
    Closed,
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Socket(#[from] io::Error),
}

/// Connects with TLS if this node has a cluster key. During a migration to TLS, the peer may not have a key yet.
async fn connect(dial: &PeerDial, crypto: Option<&Crypto>) -> io::Result<Socket> {
    let open = async || {
        let stream = TcpStream::connect(&dial.address).await?;
        stream.set_nodelay(true).map(|()| stream)
    };
    let Some(crypto) = crypto else { return open().await.map(Socket::Plaintext) };
    match crypto.security.connect_peer(open().await?, dial.node).await {
        Err(_) if crypto.security.mode == Mode::Migrate => {
            let stream = open().await?;
            crypto.plaintext_links.fetch_add(1, Relaxed);
            Ok(Socket::Plaintext(stream))
        }
        result => result.inspect_err(|error| crypto.report("dialled peer", &dial.address, error)),
    }
}

/// Accepts links until the runtime ends.
pub(crate) async fn accept(listener: TcpListener, crypto: Option<Arc<Crypto>>, events: Events, logger: Logger) {
    let slots = Arc::new(Semaphore::new(ACCEPTED_MAX));
    let mut handshakes = crypto.map(|crypto| (Handshakes::new(Arc::clone(&crypto), "peer", ACCEPTED_MAX), crypto));
    for id in (LinkId::FIRST_ACCEPTED.0..).map(LinkId) {
        let (stream, address) = socket::accept(&listener, &logger).await;
        let logger = logger.new(o!("link" => id.0, "address" => address.to_string()));
        let (events, slots, runtime) = (events.clone(), Arc::clone(&slots), Handle::current());
        let Some((handshakes, crypto)) = &mut handshakes else {
            let slot = slots.acquire_owned().await.expect("the semaphore is never closed");
            adopt(Socket::Plaintext(stream), id, slot, &events, &runtime, logger);
            continue;
        };
        let crypto = Arc::clone(crypto);
        let adopt = move |socket| {
            crypto.plaintext_links.fetch_add(matches!(socket, Socket::Plaintext(_)).into(), Relaxed);
            if let Ok(slot) = slots.try_acquire_owned() {
                adopt(socket, id, slot, &events, &runtime, logger);
            }
        };
        handshakes.start(address.ip(), async move |security| security.accept_peer(stream).await, adopt).await;
    }
}

fn adopt(socket: Socket, id: LinkId, slot: OwnedSemaphorePermit, events: &Events, runtime: &Handle, logger: Logger) {
    let (sends, outgoing) = mpsc::unbounded_channel();
    let writer = LinkWriter::new(sends);
    let shared = Arc::clone(&writer);
    let (known, is_known) = oneshot::channel::<SendOnDrop>();
    let task = runtime.spawn({
        let events = events.clone();
        async move {
            let _slot = slot;
            // The core must receive `LinkAccepted` before the first frame.
            let Ok(_on_close) = is_known.await else { return };
            serve(socket, id, outgoing, &shared, &events, &logger).await;
        }
    });
    let link = Link { writer, has_keepalives: false, task: task.abort_handle() };
    drop(events.send(Event::LinkAccepted { id, link }));
    drop(known.send(SendOnDrop::new(events.clone(), Input::LinkDown { link: id })));
}

async fn serve(
    socket: Socket,
    id: LinkId,
    mut outgoing: mpsc::UnboundedReceiver<Vec<Bytes>>,
    link: &LinkWriter,
    events: &Events,
    logger: &Logger,
) {
    let socket = link.fast_path.attach(socket);
    let mut writer = &socket;
    let write = socket::write_all(&mut writer, &mut outgoing, WRITE_TIMEOUT, |bytes| {
        link.fast_path.task_wrote(bytes);
        send_input(events, Input::LinkWritten { link: id, bytes });
    });
    let end = tokio::select! {
        read = read_frames(&socket, id, events) => read.err().unwrap_or(CloseReason::Closed),
        written = write => written.map_or_else(CloseReason::Socket, |()| CloseReason::Closed),
    };
    debug!(logger, "closed"; "reason" => %end);
}

async fn read_frames(mut socket: &Attached<'_>, link: LinkId, events: &Events) -> Result<(), CloseReason> {
    const PEER: FrameLimits = FrameLimits::Fixed { bytes_max: limits::PEER_FRAME_BYTES_MAX };
    const UNVERIFIED: FrameLimits = FrameLimits::Fixed { bytes_max: limits::PEER_HELLO_BYTES_MAX };
    // The small limit for the first frame also applies to dialled links, where no large frame is expected.
    let mut frames = FrameSplitter::new(UNVERIFIED);
    let queue = Arc::new(Semaphore::new(QUEUED_BYTES_MAX));
    loop {
        while let Some(frame) = frames.next_frame()? {
            let bytes =
                u32::try_from(frame.len().max(QUEUED_FRAME_BYTES_MIN)).expect("the frame size limit fits into u32");
            let permit = Arc::clone(&queue).acquire_many_owned(bytes).await.expect("the queue is never closed");
            drop(events.send(Event::LinkFrame(LinkFrame { link, frame, _permit: permit })));
            frames.set_limits(PEER);
        }
        let count = socket.read(frames.spare()).await?;
        if count == 0 {
            return Ok(());
        }
        frames.commit(count);
        // Tokio would let a busy link read for 32 MB, while the pings of the other links wait.
        if count >= FAST_WRITE_BYTES_MAX {
            tokio::task::yield_now().await;
        }
    }
}

//! Connections: one task each, which connects, reads frames and writes frames.
//!
//! Invariant: frames are written whole and in order, unless the connection ends. Unless this side closes it, a
//! connection ends with one [`Input::Closed`], [`Input::Oversized`], [`Input::Unreachable`] or [`Input::Rejected`].

use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use ::tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    sync::{Notify, mpsc},
    task::JoinHandle,
    time::timeout,
};
use bytes::{Buf, Bytes};
use kauri_protocol::frame::{FrameError, FrameLimits, FrameSplitter};

use super::tls::{Connector, rejection};
use crate::{
    io::{ConnectionId, Dial, Effects, Input, Send},
    security::{AccessError, Tls},
};

/// How many frames may wait for the state machine.
pub(super) const INPUTS_MAX: usize = 64;
/// A driver that needs backpressure is not polled while this many bytes are unwritten.
const UNSENT_BYTES_MAX: usize = 16 << 20;
/// A broker that reads nothing for this long loses its connection. Requests without a response have no other timeout.
const WRITE_MAX: Duration = Duration::from_secs(30);
/// How long closing waits for unwritten bytes.
const FINISH_MAX: Duration = Duration::from_secs(5);
/// The limit of slices per vectored write.
const SLICES_MAX: usize = 64;

#[derive(Debug)]
struct Socket {
    frames: mpsc::UnboundedSender<Vec<Bytes>>,
    task: JoinHandle<()>,
    /// The queued, unwritten bytes of this connection.
    unsent: Arc<AtomicUsize>,
}

#[derive(Debug)]
pub(super) struct Sockets {
    sockets: BTreeMap<ConnectionId, Socket>,
    inputs: mpsc::Sender<Input>,
    /// The queued, unwritten bytes of all connections.
    unsent: Arc<AtomicUsize>,
    /// Notified when the unwritten bytes fall below the limit.
    wake: Arc<Notify>,
    tls: Option<Result<Connector, AccessError>>,
}

impl Sockets {
    pub(super) fn new(inputs: mpsc::Sender<Input>, wake: Arc<Notify>, tls: Option<&Tls>) -> Self {
        Self { sockets: BTreeMap::new(), inputs, unsent: Arc::default(), wake, tls: tls.map(Connector::new) }
    }

    /// Whether the unwritten bytes are below the limit.
    pub(super) fn have_room(&self) -> bool {
        self.unsent.load(Ordering::Acquire) < UNSENT_BYTES_MAX
    }

    pub(super) fn apply(&mut self, effects: &mut Effects) {
        for dial in effects.dials.drain(..) {
            self.dial(dial);
        }
        for Send { connection, slices } in effects.sends.drain(..) {
            // The connection may have ended, which a separate input reports.
            if let Some(socket) = self.sockets.get(&connection) {
                let bytes = slices.iter().map(Bytes::len).sum();
                // Add to the total first, so that it never underflows.
                self.unsent.fetch_add(bytes, Ordering::AcqRel);
                socket.unsent.fetch_add(bytes, Ordering::AcqRel);
                if socket.frames.send(slices).is_err() {
                    let never_written = socket.unsent.swap(0, Ordering::AcqRel);
                    self.unsent.fetch_sub(never_written, Ordering::AcqRel);
                    self.forget(connection);
                }
            }
        }
        for connection in effects.closes.drain(..) {
            self.forget(connection);
        }
    }

    /// Closes the connection, if it is still open.
    pub(super) fn forget(&mut self, connection: ConnectionId) {
        if let Some(socket) = self.sockets.remove(&connection) {
            socket.task.abort();
        }
    }

    fn dial(&mut self, dial: Dial) {
        let (frames, to_write) = mpsc::unbounded_channel();
        let unsent = Arc::new(AtomicUsize::new(0));
        let account =
            UnsentBytes { socket: Arc::clone(&unsent), all: Arc::clone(&self.unsent), wake: Arc::clone(&self.wake) };
        let connection = dial.connection;
        let task = ::tokio::spawn(run(dial, self.tls.clone(), self.inputs.clone(), account, to_write));
        self.sockets.insert(connection, Socket { frames, task, unsent });
    }

    /// Closes all connections after writing their queued frames.
    pub(super) async fn finish(mut self) {
        let sockets = std::mem::take(&mut self.sockets);
        let unfinished = sockets.into_values().filter_map(|socket| {
            if socket.unsent.load(Ordering::Acquire) == 0 {
                socket.task.abort();
                return None;
            }
            // Without a sender the writer ends after the last frame.
            Some(socket.task)
        });
        let all = async {
            for task in unfinished.collect::<Vec<_>>() {
                // A task that fails has nothing more to write.
                let _ = task.await;
            }
        };
        // Give up on a broker that does not read.
        let _ = timeout(FINISH_MAX, all).await;
    }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        for socket in self.sockets.values() {
            socket.task.abort();
        }
    }
}

/// Counts one connection's unwritten bytes, and subtracts the remainder from the total when it is dropped.
#[derive(Debug)]
struct UnsentBytes {
    socket: Arc<AtomicUsize>,
    all: Arc<AtomicUsize>,
    wake: Arc<Notify>,
}

impl UnsentBytes {
    fn written(&self, bytes: usize) {
        self.socket.fetch_sub(bytes, Ordering::AcqRel);
        self.subtract(bytes);
    }

    fn subtract(&self, bytes: usize) {
        let before = self.all.fetch_sub(bytes, Ordering::AcqRel);
        if before >= UNSENT_BYTES_MAX && before - bytes < UNSENT_BYTES_MAX {
            self.wake.notify_one();
        }
    }
}

impl Drop for UnsentBytes {
    fn drop(&mut self) {
        self.subtract(self.socket.swap(0, Ordering::AcqRel));
    }
}

/// Runs one connection. `account` must be dropped after `frames`, or a frame queued in between stays counted.
async fn run(
    dial: Dial,
    tls: Option<Result<Connector, AccessError>>,
    inputs: mpsc::Sender<Input>,
    account: UnsentBytes,
    frames: mpsc::UnboundedReceiver<Vec<Bytes>>,
) {
    let connection = dial.connection;
    let served = async {
        let tls = tls.transpose()?;
        let stream = match TcpStream::connect((dial.host.as_str(), dial.port)).await {
            Ok(stream) => stream,
            Err(error) => return Ok(Input::Unreachable(connection, error.to_string())),
        };
        if stream.set_nodelay(true).is_err() {
            return Ok(Input::Closed(connection));
        }
        match tls {
            None => serve(&dial, stream.into_split(), &inputs, &account, frames).await,
            Some(tls) => {
                let halves = ::tokio::io::split(tls.connect(&dial.host, stream).await?);
                serve(&dial, halves, &inputs, &account, frames).await
            }
        }
    };
    let end = served.await.unwrap_or_else(|error| Input::Rejected(connection, error));
    // The client may be gone.
    let _ = inputs.send(end).await;
}

/// Reads and writes until either direction ends, and returns the last input. Only a TLS rejection is an error.
async fn serve(
    dial: &Dial,
    (reader, writer): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    inputs: &mpsc::Sender<Input>,
    account: &UnsentBytes,
    frames: mpsc::UnboundedReceiver<Vec<Bytes>>,
) -> Result<Input, AccessError> {
    let closed = Input::Closed(dial.connection);
    if inputs.send(Input::Connected(dial.connection)).await.is_err() {
        return Ok(closed);
    }
    let ended = ::tokio::select! {
        ended = read(dial, reader, inputs) => ended,
        ended = write(writer, frames, account) => ended,
    };
    let Err(error) = ended else { return Ok(closed) };
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(FrameError::TooLong { .. }) => Ok(Input::Oversized(dial.connection)),
        _ => rejection(&error).map_or(Ok(closed), Err),
    }
}

async fn read(dial: &Dial, mut reader: impl AsyncRead + Unpin, inputs: &mpsc::Sender<Input>) -> io::Result<()> {
    let mut splitter = FrameSplitter::new(FrameLimits::Fixed { bytes_max: dial.frame_bytes_max });
    loop {
        let count = reader.read(splitter.spare()).await?;
        if count == 0 {
            return Ok(());
        }
        splitter.commit(count);
        while let Some(frame) = splitter.next_frame().map_err(io::Error::other)? {
            if inputs.send(Input::Frame(dial.connection, frame)).await.is_err() {
                return Ok(());
            }
        }
    }
}

async fn write(
    mut writer: impl AsyncWrite + Unpin,
    mut frames: mpsc::UnboundedReceiver<Vec<Bytes>>,
    account: &UnsentBytes,
) -> io::Result<()> {
    let mut waiting: Vec<Bytes> = Vec::new();
    while let Some(slices) = frames.recv().await {
        waiting.extend(slices);
        while waiting.len() < SLICES_MAX
            && let Ok(slices) = frames.try_recv()
        {
            waiting.extend(slices);
        }
        let mut first = 0;
        while first < waiting.len() {
            let slices: Vec<IoSlice<'_>> =
                waiting[first..].iter().take(SLICES_MAX).map(|slice| IoSlice::new(slice)).collect();
            let written = timeout(WRITE_MAX, writer.write_vectored(&slices)).await??;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            // Flush the TLS buffer first, because this task may be aborted once the bytes count as written.
            timeout(WRITE_MAX, writer.flush()).await??;
            account.written(written);
            let mut left = written;
            while first < waiting.len() && left >= waiting[first].len() {
                left -= waiting[first].len();
                first += 1;
            }
            if left > 0 {
                waiting[first].advance(left);
            }
        }
        waiting.clear();
    }
    Ok(())
}

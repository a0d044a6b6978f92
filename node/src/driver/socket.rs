//! Reads from a socket and writes slices to it, with or without TLS.
//!
//! Invariant: without TLS no byte is copied between the core's slices and the system call, and the order of slices is
//! the order of bytes on the wire.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf, Bytes};
use slog::{Logger, warn};
use tokio::{
    io::{AsyncBufRead, AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::mpsc::UnboundedReceiver,
    time::{sleep, timeout},
};

use crate::security::Socket;

/// Slices per system call. A fetch response has two per partition; each connection holds an array of this size.
const SLICES_MAX: usize = 128;

/// The largest message that the core's thread writes itself. Beyond this, waking the socket's task is cheaper.
pub(crate) const FAST_WRITE_BYTES_MAX: usize = 64 << 10;

/// The backoff after a failed accept, such as for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The next connection. An IPv4 client of a dual-stack listener gets its IPv4 address.
pub(crate) async fn accept(listener: &TcpListener, logger: &Logger) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok((stream, address)) => {
                // This fails only if the connection is already closed, which the first read will report.
                drop(stream.set_nodelay(true));
                return (stream, SocketAddr::new(address.ip().to_canonical(), address.port()));
            }
            Err(error) => {
                warn!(logger, "a connection could not be accepted"; "error" => %error);
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

impl Socket {
    pub(crate) fn tcp(&self) -> &TcpStream {
        match self {
            Self::Plaintext(stream) => stream,
            Self::Tls(stream) => stream.get_ref().0.get_ref(),
        }
    }

    pub(crate) fn stream(&mut self) -> Pin<&mut dyn Stream> {
        match self {
            Self::Plaintext(stream) => Pin::new(stream),
            Self::Tls(stream) => Pin::new(stream),
        }
    }
}

/// Both directions of a [`Socket`].
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A socket that its task shares with the core's thread. That thread writes small messages itself while the task has
/// nothing queued, which saves waking the task, and being woken by its report.
#[derive(Default)]
pub(crate) struct SharedSocket {
    /// `None` before and after the task serves the socket.
    socket: Mutex<Option<Socket>>,
    /// Bytes that were left to the task and are not written yet.
    queued: AtomicUsize,
}

/// Closes the shared socket when its task ends or is aborted.
pub(crate) struct Attached<'a>(&'a SharedSocket);

impl SharedSocket {
    pub(crate) fn attach(&self, socket: Socket) -> Attached<'_> {
        *self.lock() = Some(socket);
        Attached(self)
    }

    /// Writes a message of at most `bytes_max` without blocking. Returns how many bytes were written, and the rest, which the caller
    /// must hand to the task.
    pub(crate) fn write(&self, slices: Vec<Bytes>, bytes_max: usize) -> (usize, Vec<Bytes>) {
        let bytes: usize = slices.iter().map(Bytes::len).sum();
        let mut written = 0;
        // Counted before the write, so that `queue_if_idle` puts nothing into a message that is partly written.
        let was_idle = self.queued.fetch_add(bytes, SeqCst) == 0;
        if bytes <= bytes_max
            && was_idle
            && let Ok(socket) = self.socket.try_lock()
            // Encrypting is the task's work.
            && let Some(Socket::Plaintext(stream)) = &*socket
        {
            let slices: Vec<_> = slices.iter().map(|slice| IoSlice::new(slice)).collect();
            // On an error the task retries the write, and handles the error.
            written = stream.try_write_vectored(&slices).unwrap_or(0);
        }
        self.queued.fetch_sub(written, SeqCst);
        let mut rest = slices.into();
        consume(&mut rest, written);
        (written, rest.into())
    }

    /// Whether everything is written. If so, the caller must hand a message of `bytes` to the task.
    pub(crate) fn queue_if_idle(&self, bytes: usize) -> bool {
        self.queued.compare_exchange(0, bytes, SeqCst, SeqCst).is_ok()
    }

    pub(crate) fn task_wrote(&self, bytes: usize) {
        self.queued.fetch_sub(bytes, SeqCst);
    }

    fn lock(&self) -> MutexGuard<'_, Option<Socket>> {
        // A panic ends the node anyway.
        self.socket.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Attached<'_> {
    /// Ends the sharing.
    pub(crate) fn into_socket(self) -> Socket {
        self.0.lock().take().expect("the socket stays attached while its guard lives")
    }

    fn with<T>(&self, work: impl FnOnce(&mut Socket) -> T) -> T {
        work(self.0.lock().as_mut().expect("the socket stays attached while its guard lives"))
    }

    /// Waits for bytes or the end, and needs no buffer meanwhile.
    pub(crate) async fn readable(&self) -> io::Result<()> {
        poll_fn(|context| {
            self.with(|socket| match socket {
                Socket::Plaintext(stream) => stream.poll_read_ready(context),
                Socket::Tls(stream) => Pin::new(stream).poll_fill_buf(context).map_ok(drop),
            })
        })
        .await
    }
}

impl Drop for Attached<'_> {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}

impl AsyncRead for &Attached<'_> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.with(|socket| socket.stream().poll_read(context, buffer))
    }
}

impl AsyncWrite for &Attached<'_> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.with(|socket| socket.stream().poll_write_vectored(context, slices))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|socket| socket.stream().poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|socket| socket.stream().poll_shutdown(context))
    }
}

/// Writes the slices from `sends` until the channel is closed and empty, and calls `written` with the size of each
/// write. Fails if a write stalls for `wait_max`.
pub(crate) async fn write_all(
    socket: &mut (impl AsyncWrite + Unpin),
    sends: &mut UnboundedReceiver<Vec<Bytes>>,
    wait_max: Duration,
    mut written: impl FnMut(usize),
) -> io::Result<()> {
    let mut queue: VecDeque<Bytes> = VecDeque::new();
    loop {
        if queue.is_empty() {
            let Some(slices) = sends.recv().await else { return Ok(()) };
            enqueue(&mut queue, slices);
        }
        while queue.len() < SLICES_MAX
            && let Ok(slices) = sends.try_recv()
        {
            enqueue(&mut queue, slices);
        }
        if queue.is_empty() {
            continue;
        }
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let mut count = 0;
        for (slot, bytes) in slices.iter_mut().zip(&queue) {
            *slot = IoSlice::new(bytes);
            count += 1;
        }
        let bytes = match timeout(wait_max, socket.write_vectored(&slices[..count])).await {
            Ok(result) => result?,
            Err(_elapsed) => return Err(io::ErrorKind::TimedOut.into()),
        };
        if bytes == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        consume(&mut queue, bytes);
        written(bytes);
        if queue.is_empty() {
            // TLS buffers the bytes that the socket did not accept.
            timeout(wait_max, socket.flush()).await??;
        }
    }
}

fn enqueue(queue: &mut VecDeque<Bytes>, slices: Vec<Bytes>) {
    queue.extend(slices.into_iter().filter(|slice| !slice.is_empty()));
}

fn consume(queue: &mut VecDeque<Bytes>, mut bytes: usize) {
    while bytes > 0 {
        let front = queue.front_mut().expect("a socket writes at most the queued bytes");
        if front.len() > bytes {
            front.advance(bytes);
            return;
        }
        bytes -= front.len();
        queue.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncReadExt, sync::mpsc};

    use super::*;

    #[tokio::test]
    async fn bytes_arrive_in_order_through_a_socket_that_takes_a_few_at_a_time() {
        let (mut ours, mut theirs) = tokio::io::duplex(7);
        let (sender, mut sends) = mpsc::unbounded_channel();
        let mut expected = Vec::new();
        for number in 0..300u32 {
            let slice = Bytes::from(number.to_string());
            expected.extend_from_slice(&slice);
            sender.send(vec![slice.slice(..1), Bytes::new(), slice.slice(1..)]).unwrap();
        }
        drop(sender);
        let mut reported = 0;
        let mut received = Vec::new();
        let writer = async {
            write_all(&mut ours, &mut sends, Duration::from_secs(10), |bytes| reported += bytes).await.unwrap();
            drop(ours);
        };
        let (_, read) = tokio::join!(writer, theirs.read_to_end(&mut received));
        read.unwrap();
        assert_eq!(received, expected);
        assert_eq!(reported, expected.len(), "every byte the socket took was reported");
    }

    #[tokio::test]
    async fn the_fast_path_never_overtakes_queued_writes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        socket.writable().await.unwrap();
        let shared = SharedSocket::default();
        let message = || vec![Bytes::from_static(b"ping")];
        assert_eq!(shared.write(message(), 4), (0, message()), "there is no socket yet");
        let attached = shared.attach(Socket::Plaintext(socket));
        assert_eq!(shared.write(message(), 4), (0, message()));
        shared.task_wrote(8);
        assert_eq!(shared.write(message(), 4), (4, vec![]));
        drop(attached);
        assert_eq!(shared.write(message(), 4), (0, message()));
        let mut received = String::new();
        listener.accept().await.unwrap().0.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "ping", "the socket closed with its task");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_write_times_out() {
        let (mut ours, _theirs) = tokio::io::duplex(4);
        let (sender, mut sends) = mpsc::unbounded_channel();
        sender.send(vec![Bytes::from_static(b"more than fits")]).unwrap();
        let error = write_all(&mut ours, &mut sends, Duration::from_secs(60), |_| ()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}

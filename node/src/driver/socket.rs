//! Reads from a socket and writes slices to it, with or without TLS.
//!
//! Invariant: without TLS no byte is copied between the core's slices and the system call, and the order of slices is
//! the order of bytes on the wire.

use std::{
    collections::VecDeque,
    io::{self, IoSlice, Write as _},
    net::{SocketAddr, TcpStream},
    os::fd::AsFd,
    pin::Pin,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf, Bytes};
use slog::{Logger, warn};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf},
    net::tcp,
    sync::mpsc::UnboundedReceiver,
    time::{sleep, timeout},
};

use crate::security::Socket;

/// Slices per system call. A fetch response has two per partition; each connection holds an array of this size.
const SLICES_MAX: usize = 128;

/// The largest message that the core's thread writes itself. Beyond this, waking the socket's task is cheaper.
const SHORTCUT_BYTES_MAX: usize = 16 << 10;

/// The backoff after a failed accept, such as for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The next connection. An IPv4 client of a dual-stack listener gets its IPv4 address.
pub(crate) async fn accept(listener: &tokio::net::TcpListener, logger: &Logger) -> (tokio::net::TcpStream, SocketAddr) {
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

/// The reading half of a [`Socket`].
pub(crate) enum Reader<'a> {
    Plaintext(tcp::ReadHalf<'a>),
    /// Has a one-byte buffer, because the only way to tell that a TLS stream is readable is to decrypt a byte.
    Tls(BufReader<Box<dyn AsyncRead + Send + Unpin + 'a>>),
}

impl Socket {
    pub(crate) fn tcp(&self) -> &tokio::net::TcpStream {
        match self {
            Self::Plaintext(stream) => stream,
            Self::Tls(stream) => stream.get_ref().0.get_ref(),
        }
    }

    pub(crate) fn split(&mut self) -> (Reader<'_>, Box<dyn AsyncWrite + Send + Unpin + '_>) {
        match self {
            Self::Plaintext(stream) => {
                let (reader, writer) = stream.split();
                (Reader::Plaintext(reader), Box::new(writer))
            }
            Self::Tls(stream) => {
                let (reader, writer) = tokio::io::split(stream);
                (Reader::Tls(BufReader::with_capacity(1, Box::new(reader))), Box::new(writer))
            }
        }
    }
}

impl Reader<'_> {
    /// Waits for bytes or the end, and needs no buffer meanwhile.
    pub(crate) async fn readable(&mut self) -> io::Result<()> {
        match self {
            Self::Plaintext(reader) => reader.readable().await,
            Self::Tls(reader) => reader.fill_buf().await.map(drop),
        }
    }
}

impl AsyncRead for Reader<'_> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plaintext(reader) => Pin::new(reader).poll_read(context, buffer),
            Self::Tls(reader) => Pin::new(reader).poll_read(context, buffer),
        }
    }
}

/// Lets one other thread write small messages to a non-blocking socket while the socket's task has nothing queued.
#[derive(Default)]
pub(crate) struct Shortcut {
    socket: OnceLock<Weak<TcpStream>>,
    /// Bytes that were left to the task and are not written yet.
    queued: AtomicUsize,
}

impl Shortcut {
    /// Enables the shortcut with a duplicate of the descriptor, until the result is dropped.
    pub(crate) fn attach(&self, socket: &impl AsFd) -> io::Result<Arc<TcpStream>> {
        let socket = Arc::new(TcpStream::from(socket.as_fd().try_clone_to_owned()?));
        self.socket.set(Arc::downgrade(&socket)).expect("a shortcut has one socket");
        Ok(socket)
    }

    /// Returns how many bytes were written, and the rest, which the caller must hand to the task.
    pub(crate) fn write(&self, slices: Vec<Bytes>) -> (usize, Vec<Bytes>) {
        let bytes: usize = slices.iter().map(Bytes::len).sum();
        let mut written = 0;
        if bytes <= SHORTCUT_BYTES_MAX
            && self.queued.load(SeqCst) == 0
            && let Some(socket) = self.socket.get().and_then(Weak::upgrade)
        {
            let slices: Vec<_> = slices.iter().map(|slice| IoSlice::new(slice)).collect();
            // On an error the task retries the write, and handles the error.
            written = (&*socket).write_vectored(&slices).unwrap_or(0);
        }
        self.queued.fetch_add(bytes - written, SeqCst);
        let mut rest = slices.into();
        consume(&mut rest, written);
        (written, rest.into())
    }

    pub(crate) fn task_wrote(&self, bytes: usize) {
        self.queued.fetch_sub(bytes, SeqCst);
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
        let front = queue.front_mut().expect("a socket takes no more than it was offered");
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

    #[test]
    fn the_shortcut_never_overtakes_what_the_task_has_queued() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let shortcut = Shortcut::default();
        let message = || vec![Bytes::from_static(b"ping")];
        assert_eq!(shortcut.write(message()), (0, message()), "there is no socket yet");
        let attached = shortcut.attach(&socket).unwrap();
        assert_eq!(shortcut.write(message()), (0, message()));
        shortcut.task_wrote(8);
        assert_eq!(shortcut.write(message()), (4, vec![]));
        drop(attached);
        assert_eq!(shortcut.write(message()), (0, message()));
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

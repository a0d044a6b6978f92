//! A TCP proxy that makes transactional requests arrive late.
//!
//! It occasionally holds such a request and closes the client's connection, so the client retries on a new one. The
//! held copy reaches the node later on the old connection, when the next transaction may be open (KAFKA-17754).

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{Arc, Mutex, mpsc},
    thread,
    time::Duration,
};

use kauri_protocol::messages::*;

/// The proxy delays one in this many transactional requests of each API.
const HELD_ONE_IN: usize = 8;
const DELAYS_MS: [u64; 4] = [200, 350, 500, 800];
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Count {
    seen: usize,
    /// The number of delayed requests that a node has responded to.
    late: usize,
}

type Counts = Arc<Mutex<BTreeMap<&'static str, Count>>>;

/// A proxy that listens on one port per node. Its threads run until the process exits.
pub(super) struct Proxy {
    listeners: Vec<TcpListener>,
    counts: Counts,
}

impl Proxy {
    pub(super) fn bind(nodes: usize) -> Self {
        let listeners = (0..nodes).map(|_| TcpListener::bind("127.0.0.1:0").expect("a port is free")).collect();
        Self { listeners, counts: Counts::default() }
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.listeners.iter().map(|listener| listener.local_addr().expect("the socket is bound").to_string()).collect()
    }

    /// Begins to forward each port to the address of its node.
    pub(super) fn serve(&self, nodes: impl Iterator<Item = String>) {
        for (listener, node) in self.listeners.iter().zip(nodes) {
            let (listener, counts) = (listener.try_clone().expect("a descriptor can be cloned"), self.counts.clone());
            thread::spawn(move || {
                for client in listener.incoming().flatten() {
                    let (node, counts) = (node.clone(), counts.clone());
                    // An error closes the connection: its client or its node has left.
                    thread::spawn(move || drop(forward(&client, &node, &counts)));
                }
            });
        }
    }

    /// Prints how many requests were delivered late, and fails if none was.
    pub(super) fn report(&self) {
        let counts = self.counts.lock().expect("no thread panics");
        let late: usize = counts.values().map(|count| count.late).sum();
        let by_api: Vec<String> = counts.iter().map(|(api, count)| format!("{} {api}", count.late)).collect();
        println!("{late} requests were delivered late: {}", by_api.join(", "));
        assert!(late > 0, "the proxy delivered no request late");
    }
}

/// Serves one connection until either side closes it, or until a request has been delivered late.
fn forward(client: &TcpStream, node: &str, counts: &Counts) -> io::Result<()> {
    let node = &TcpStream::connect(node)?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let (responded, responses) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || {
            let mut client = client;
            while let Ok(response) = read_frame(node) {
                // Ignore a closed client connection: the connection to the node must stay open to deliver a delayed
                // request.
                drop(client.write_all(&response));
                drop(responded.send(response[4..8].to_vec()));
            }
            drop(client.shutdown(Shutdown::Both));
        });
        let result = forward_requests(client, node, counts, &responses);
        drop(node.shutdown(Shutdown::Both));
        result
    })
}

/// `responses` has the correlation id of each response.
fn forward_requests(
    client: &TcpStream,
    mut node: &TcpStream,
    counts: &Counts,
    responses: &mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let lock = || counts.lock().expect("no thread panics");
    loop {
        let request = read_frame(client)?;
        responses.try_iter().for_each(drop);
        let held = transactional_api(&request).and_then(|api| {
            let mut counts = lock();
            let count = counts.entry(api).or_default();
            count.seen += 1;
            count.seen.is_multiple_of(HELD_ONE_IN).then_some((api, count.seen / HELD_ONE_IN))
        });
        let Some((api, number)) = held else {
            node.write_all(&request)?;
            continue;
        };
        client.shutdown(Shutdown::Both)?;
        thread::sleep(Duration::from_millis(DELAYS_MS[number % DELAYS_MS.len()]));
        node.write_all(&request)?;
        if std::iter::from_fn(|| responses.recv_timeout(RESPONSE_TIMEOUT).ok()).any(|id| id == request[8..12]) {
            lock().entry(api).or_default().late += 1;
        }
        return Ok(());
    }
}

/// A frame, with its size in front.
fn read_frame(mut from: &TcpStream) -> io::Result<Vec<u8>> {
    let mut size = [0; 4];
    from.read_exact(&mut size)?;
    let mut frame = size.to_vec();
    frame.resize(4 + u32::from_be_bytes(size) as usize, 0);
    from.read_exact(&mut frame[4..])?;
    Ok(frame)
}

/// The API of a request that acts on a transaction.
fn transactional_api(request: &[u8]) -> Option<&'static str> {
    let i16_at = |at: usize| Some(i16::from_be_bytes(request.get(at..at + 2)?.try_into().ok()?));
    let (key, version) = (i16_at(4)?, i16_at(6)?);
    let apis = [
        ProduceRequest::API,
        AddPartitionsToTxnRequest::API,
        AddOffsetsToTxnRequest::API,
        TxnOffsetCommitRequest::API,
        EndTxnRequest::API,
    ];
    let api = apis.into_iter().find(|api| api.key as i16 == key)?;
    // Each of these requests begins with the transactional id, which is null in a plain Produce. It follows the client
    // id, and in flexible versions an empty list of tagged fields.
    let body = 14 + usize::try_from(i16_at(12)?).unwrap_or(0);
    let has_id = if api.is_flexible(version) { *request.get(body + 1)? != 0 } else { i16_at(body)? >= 0 };
    has_id.then_some(api.name)
}

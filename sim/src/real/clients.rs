//! The clients of a plan, each with real connections.
//!
//! One thread polls them all, as the simulated world does, and tasks carry their bytes. Invariant: each socket ends
//! with exactly one `Down` input.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    },
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::{
    ApiKey,
    frame::{FrameError, FrameLimits, FrameSplitter},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    net::TcpStream,
    runtime::Handle,
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    time::timeout,
};

use super::{clock::Clock, names::Names, network::Network};
use crate::{
    client::{Client, ClientEffects, ClientInput, ClientSocket},
    history::History,
    time::{Instant, Span},
};

/// The minimum interval between polls of a client without input.
const POLL: Span = Span::microseconds(200);
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The buffer size between a client and its network path.
const PIPE_BYTES: usize = 256 << 10;
const FRAMES: FrameLimits = FrameLimits::Fixed { bytes_max: 128 << 20 };

type SiteInput = (usize, ClientInput);

pub(super) struct Clients {
    sites: Vec<Site>,
    clock: Clock,
    network: Arc<Network>,
    names: Names,
    runtime: Handle,
    history: History,
    effects: ClientEffects,
    receiver: Receiver<SiteInput>,
    sender: Sender<SiteInput>,
}

struct Site {
    client: Box<dyn Client>,
    sockets: BTreeMap<ClientSocket, UnboundedSender<Vec<Bytes>>>,
    polled: Instant,
}

impl Clients {
    pub(super) fn new(
        clients: Vec<Box<dyn Client>>,
        clock: Clock,
        network: Arc<Network>,
        names: Names,
        runtime: Handle,
    ) -> Self {
        let (sender, receiver) = channel();
        let site = |client| Site { client, sockets: BTreeMap::new(), polled: Instant::default() };
        let sites = clients.into_iter().map(site).collect();
        let (history, effects) = (History::default(), ClientEffects::default());
        Self { sites, clock, network, names, runtime, history, effects, receiver, sender }
    }

    pub(super) fn history(&self) -> &History {
        &self.history
    }

    pub(super) fn history_mut(&mut self) -> &mut History {
        &mut self.history
    }

    pub(super) fn have_healed(&self) -> bool {
        self.sites.iter().all(|site| site.client.has_healed(&self.history))
    }

    /// Describes what each unfinished client is waiting for.
    pub(super) fn wait_for(&self) -> Vec<String> {
        let waiting = self.sites.iter().filter(|site| !site.client.has_healed(&self.history));
        waiting.map(|site| site.client.waits_for(&self.history)).collect()
    }

    /// Tells all clients that the chaos is over.
    pub(super) fn heal(&mut self) {
        for site in 0..self.sites.len() {
            self.deliver(site, ClientInput::Heal);
        }
    }

    pub(super) fn run_until(&mut self, until: Instant) {
        loop {
            let mut next = until;
            for site in 0..self.sites.len() {
                let due = |site: &Site| Some(site.client.next_deadline()?.max(site.polled + POLL));
                if due(&self.sites[site]).is_some_and(|due| due <= self.clock.now()) {
                    self.poll(site);
                }
                next = due(&self.sites[site]).map_or(next, |due| due.min(next));
            }
            if self.clock.now() >= until {
                return;
            }
            match self.receiver.recv_timeout(self.clock.until(next)) {
                Ok((site, input)) => self.deliver(site, input),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => unreachable!("Clients keeps a sender alive"),
            }
        }
    }

    fn deliver(&mut self, site: usize, input: ClientInput) {
        let Site { client, sockets, .. } = &mut self.sites[site];
        if let ClientInput::Down { socket } = &input {
            sockets.remove(socket);
        }
        client.handle(self.clock.now(), input, &mut self.history);
        self.poll(site);
    }

    fn poll(&mut self, index: usize) {
        let mut effects = std::mem::take(&mut self.effects);
        let site = &mut self.sites[index];
        site.polled = self.clock.now();
        site.client.poll(site.polled, &mut effects, &mut self.history);
        for (socket, name) in effects.dials.drain(..) {
            let (sends, outgoing) = unbounded_channel();
            assert!(site.sockets.insert(socket, sends).is_none(), "a client never reuses a socket id");
            let connection = Connection {
                site: index,
                socket,
                names: self.names.clone(),
                network: Arc::clone(&self.network),
                sender: self.sender.clone(),
                in_flight: Mutex::default(),
            };
            self.runtime.spawn(connection.run(name, outgoing));
        }
        for (socket, slices) in effects.sends.drain(..) {
            if let Some(sends) = site.sockets.get(&socket) {
                // This fails only on a closed connection, and the client will get `Down`.
                drop(sends.send(slices));
            }
        }
        for socket in effects.closes.drain(..) {
            site.sockets.remove(&socket);
        }
        self.effects = effects;
    }
}

/// One connection of one client.
struct Connection {
    site: usize,
    socket: ClientSocket,
    names: Names,
    network: Arc<Network>,
    sender: Sender<SiteInput>,
    /// The API key and version of each request that awaits a response, in order.
    in_flight: Mutex<VecDeque<(ApiKey, i16)>>,
}

impl Connection {
    fn say(&self, input: ClientInput) {
        // The receiver is gone once the run is over.
        drop(self.sender.send((self.site, input)));
    }

    async fn run(self, name: String, outgoing: UnboundedReceiver<Vec<Bytes>>) {
        self.serve(&name, outgoing).await;
        self.say(ClientInput::Down { socket: self.socket });
    }

    async fn serve(&self, name: &str, outgoing: UnboundedReceiver<Vec<Bytes>>) {
        let Some((node, address)) = self.names.address(name) else { return };
        let Ok(Ok(server)) = timeout(DIAL_TIMEOUT, TcpStream::connect(address)).await else { return };
        let (own, local) = duplex(PIPE_BYTES);
        let (reads, writes) = split(own);
        self.say(ClientInput::Connected { socket: self.socket });
        let from = self.network.client(self.site);
        tokio::select! {
            _ = self.network.join(from, node, local, server) => {}
            () = self.read(reads) => {}
            () = self.write(writes, outgoing) => {}
        }
    }

    async fn read(&self, mut from: ReadHalf<DuplexStream>) {
        let mut frames = FrameSplitter::new(FRAMES);
        while let Ok(count @ 1..) = from.read(frames.spare()).await {
            frames.commit(count);
            while let Ok(Some(frame)) = frames.next_frame() {
                let request = self.in_flight.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
                let frame = match request {
                    Some((api, version)) => self.names.rewrite(frame, api, version),
                    None => frame,
                };
                self.say(ClientInput::Frame { socket: self.socket, frame });
            }
        }
    }

    /// Ends when the client closes the connection.
    async fn write(&self, mut to: WriteHalf<DuplexStream>, mut outgoing: UnboundedReceiver<Vec<Bytes>>) {
        // `None` after a malformed frame, because later frame boundaries are unknown.
        let mut requests = Some(FrameSplitter::new(FRAMES));
        while let Some(slices) = outgoing.recv().await {
            for slice in slices {
                if requests.as_mut().is_some_and(|requests| self.note_requests(requests, &slice).is_err()) {
                    requests = None;
                }
                if to.write_all(&slice).await.is_err() {
                    return;
                }
            }
        }
    }

    /// Records each request's API key and version, which its response does not contain.
    fn note_requests(&self, requests: &mut FrameSplitter, bytes: &[u8]) -> Result<(), FrameError> {
        let mut frames = Vec::new();
        requests.push(bytes, &mut frames)?;
        let request = frames.iter().filter_map(|frame| {
            let number = |at: usize| Some(i16::from_be_bytes(frame.get(at..at + 2)?.try_into().ok()?));
            number(0).and_then(|key| ApiKey::try_from(key).ok()).zip(number(2))
        });
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner).extend(request);
        Ok(())
    }
}

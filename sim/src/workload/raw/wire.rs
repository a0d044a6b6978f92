//! One client's connections and their requests in flight.
//!
//! Invariant: every request ends exactly once, with a response or as lost. A lost request may have been executed.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kauri_protocol::{Message, Reader, RequestMessage, ResponseHeader, Str, api::ApiKey, header::request_frame};

use crate::{
    client::{ClientEffects, ClientInput, ClientSocket, host},
    time::{Instant, Span},
};

const DEDICATED: usize = 1 << 20;

/// The result of a request. `context` is the context that the client attached to it.
#[derive(Debug)]
pub(crate) enum RequestResult<T> {
    /// The response body.
    Response { context: T, version: i16, body: Reader },
    /// The connection closed before the response arrived.
    Lost { context: T },
}

#[derive(Debug)]
pub(crate) struct Wire<T> {
    name: Str,
    pub(crate) timeout: Span,
    next_socket: u64,
    next_correlation: i32,
    /// The connections, keyed by node index. Single-request connections use keys from `DEDICATED` up.
    connections: BTreeMap<usize, Connection<T>>,
    /// If set, the next request gets its own connection and this correlation id.
    next_dedicated: Option<i32>,
    dials: Vec<(ClientSocket, String)>,
    sends: Vec<(ClientSocket, Vec<Bytes>)>,
    closes: Vec<ClientSocket>,
}

#[derive(Debug)]
struct Connection<T> {
    socket: ClientSocket,
    is_up: bool,
    unsent: Vec<Bytes>,
    pending: VecDeque<Pending<T>>,
}

#[derive(Debug)]
struct Pending<T> {
    correlation: i32,
    api: ApiKey,
    version: i16,
    deadline: Instant,
    context: T,
}

impl<T> Wire<T> {
    pub(crate) fn new(name: &str, timeout: Span) -> Self {
        Self {
            name: Str::from(name.to_owned()),
            timeout,
            next_socket: 0,
            next_correlation: 0,
            connections: BTreeMap::new(),
            next_dedicated: None,
            dials: Vec::new(),
            sends: Vec::new(),
            closes: Vec::new(),
        }
    }

    /// Numbers the sockets from `first`, for a client that has other connections too.
    pub(crate) fn with_sockets_from(mut self, first: ClientSocket) -> Self {
        self.next_socket = first.0;
        self
    }

    /// The next request gets a connection of its own, which is closed after the response.
    pub(crate) fn use_dedicated_connection(&mut self, correlation: i32) {
        self.next_dedicated = Some(correlation);
    }

    pub(crate) fn last_correlation(&self) -> i32 {
        self.next_correlation - 1
    }

    /// Sends a request to a node, over a new connection if there is none.
    pub(crate) fn request<M: RequestMessage>(
        &mut self,
        now: Instant,
        node: usize,
        request: &M,
        version: i16,
        context: T,
    ) {
        let key = if self.next_dedicated.is_some() { DEDICATED + self.next_socket as usize } else { node };
        let connection = self.connections.entry(key).or_insert_with(|| {
            let socket = ClientSocket(self.next_socket);
            self.next_socket += 1;
            self.dials.push((socket, host(node)));
            Connection { socket, is_up: false, unsent: Vec::new(), pending: VecDeque::new() }
        });
        let correlation = self.next_dedicated.take().unwrap_or(self.next_correlation);
        self.next_correlation += 1;
        let frame = request_frame(request, version, correlation, Some(self.name.clone()))
            .expect("a request uses only fields that its version has");
        if connection.is_up {
            self.sends.push((connection.socket, frame));
        } else {
            connection.unsent.extend(frame);
        }
        let deadline = now + self.timeout;
        connection.pending.push_back(Pending { correlation, api: M::API.key, version, deadline, context });
    }

    /// Handles an input and collects the requests that it completes. Fails on a protocol violation.
    pub(crate) fn handle(&mut self, input: ClientInput, results: &mut Vec<RequestResult<T>>) -> Result<(), String> {
        match input {
            ClientInput::Connected { socket } => {
                if let Some((_, connection)) = self.find(socket) {
                    connection.is_up = true;
                    let unsent = std::mem::take(&mut connection.unsent);
                    self.sends.push((socket, unsent));
                }
                Ok(())
            }
            ClientInput::Frame { socket, frame } => {
                let Some((key, connection)) = self.find(socket) else { return Ok(()) };
                let pending = connection.pending.pop_front().ok_or("a response arrived without a request")?;
                let mut body = Reader::new(frame);
                let header = ResponseHeader::decode(&mut body, pending.api, pending.version)
                    .map_err(|error| format!("the header of a response to {} is malformed: {error}", pending.api))?;
                if header.correlation_id != pending.correlation {
                    return Err(format!(
                        "request {} got the response with correlation id {}",
                        pending.correlation, header.correlation_id
                    ));
                }
                results.push(RequestResult::Response { context: pending.context, version: pending.version, body });
                if key >= DEDICATED {
                    self.closes.push(socket);
                    self.drop_connection(key, results);
                }
                Ok(())
            }
            ClientInput::Down { socket } => {
                if let Some((node, _)) = self.find(socket) {
                    self.drop_connection(node, results);
                }
                Ok(())
            }
            ClientInput::Heal => Ok(()),
        }
    }

    /// Closes connections whose oldest request has timed out.
    pub(crate) fn expire_requests(&mut self, now: Instant, results: &mut Vec<RequestResult<T>>) {
        let overdue: Vec<usize> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.pending.front().is_some_and(|pending| pending.deadline <= now))
            .map(|(node, _)| *node)
            .collect();
        for node in overdue {
            self.closes.push(self.connections[&node].socket);
            self.drop_connection(node, results);
        }
    }

    /// Closes every connection, as a process that ends does.
    pub(crate) fn close_all(&mut self, results: &mut Vec<RequestResult<T>>) {
        let nodes: Vec<usize> = self.connections.keys().copied().collect();
        for node in nodes {
            self.closes.push(self.connections[&node].socket);
            self.drop_connection(node, results);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.connections.values().filter_map(|connection| Some(connection.pending.front()?.deadline)).min()
    }

    pub(crate) fn poll(&mut self, effects: &mut ClientEffects) {
        effects.dials.append(&mut self.dials);
        effects.sends.append(&mut self.sends);
        effects.closes.append(&mut self.closes);
    }

    fn drop_connection(&mut self, node: usize, results: &mut Vec<RequestResult<T>>) {
        let connection = self.connections.remove(&node).expect("only an open connection is dropped");
        results.extend(connection.pending.into_iter().map(|pending| RequestResult::Lost { context: pending.context }));
    }

    fn find(&mut self, socket: ClientSocket) -> Option<(usize, &mut Connection<T>)> {
        self.connections
            .iter_mut()
            .find(|(_, connection)| connection.socket == socket)
            .map(|(node, connection)| (*node, connection))
    }
}

/// Decodes a whole response body.
pub(crate) fn read<M: Message>(body: &mut Reader, version: i16) -> Result<M, String> {
    let response =
        M::decode(body, version).map_err(|error| format!("a response to {} is malformed: {error}", M::API.name))?;
    body.finish().map_err(|error| format!("a response to {} is malformed: {error}", M::API.name))?;
    Ok(response)
}

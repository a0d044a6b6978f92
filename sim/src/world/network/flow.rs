//! Bytes go from the sender's process through the buffers and over the path, and arrive as frames.
//!
//! Invariant: a stream's send and receive buffers share one size limit, and a receiver needs read credit to read.

use bytes::Bytes;

use super::{
    Arrival, Network, Socket, Wake,
    connection::{Connection, Content, End, Segment},
};
use crate::{
    fault::effect::{FaultEffect, FaultEffects},
    time::Span,
    world::schedule::Schedule,
};

const SEGMENT_BYTES_MAX: usize = 64 << 10;

impl Network {
    /// Puts bytes on a connection. Nothing happens if it is gone.
    pub fn send<E: From<Wake>>(
        &mut self,
        socket: Socket,
        slices: impl IntoIterator<Item = Bytes>,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        let Some(connection) = self.connection(socket) else { return };
        if connection.ends[socket.index()] != End::Open {
            return;
        }
        connection.streams[socket.index()].unsent.extend(slices.into_iter().filter(|slice| !slice.is_empty()));
        self.pump(socket, schedule, fault_effects);
    }

    /// Grants the receiver at `socket` credit for `bytes` more bytes of frames.
    pub fn credit<E: From<Wake>>(&mut self, socket: Socket, bytes: usize, schedule: &mut Schedule<E>) {
        let sender = socket.other();
        let Some(connection) = self.connection(sender) else { return };
        let stream = &mut connection.streams[sender.index()];
        if !stream.may_read() {
            schedule.after(Span::ZERO, Wake::Arrive(sender).into());
        }
        if let Some(credit) = &mut stream.credit {
            credit.add(bytes);
        }
    }

    /// Recalls read credit from the receiver at `socket`.
    pub fn recall(&mut self, socket: Socket, bytes: usize) {
        let Some(connection) = self.connection(socket).filter(|it| it.ends[socket.index()] == End::Open) else {
            return;
        };
        let (site, stream) = (connection.sites[socket.index()], &mut connection.streams[socket.other().index()]);
        let report = stream.credit.as_mut().and_then(|credit| credit.recall(bytes, &stream.splitter));
        self.arrivals.extend(report.map(|report| Arrival::Credit { site, socket, report }));
    }

    /// Moves bytes from the sending process into the buffers, as far as there is room.
    pub(super) fn pump<E: From<Wake>>(
        &mut self,
        socket: Socket,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        let buffer_bytes = self.limits.buffer_bytes;
        let Some(connection) = self.connection(socket) else { return };
        if connection.ends[socket.index()] != End::Open {
            return;
        }
        let site = connection.sites[socket.index()];
        let stream = &mut connection.streams[socket.index()];
        let mut accepted = Vec::with_capacity(stream.unsent.len().min(64));
        let mut bytes = 0;
        while let Some(next) = stream.unsent.front_mut() {
            let room = buffer_bytes.saturating_sub(stream.buffered + bytes);
            if room == 0 {
                fault_effects.add(FaultEffect::BufferFull);
                break;
            }
            let taken = if next.len() > room {
                next.split_to(room)
            } else {
                stream.unsent.pop_front().expect("bytes are unsent")
            };
            bytes += taken.len();
            accepted.push(taken);
        }
        if bytes > 0 {
            self.arrivals.push(Arrival::Written { site, socket, bytes });
            self.push_segments(socket, accepted, schedule, fault_effects);
        }
    }

    /// Packs slices into TCP segments, merging small slices and splitting large ones.
    pub(super) fn push_segments<E: From<Wake>>(
        &mut self,
        socket: Socket,
        slices: impl IntoIterator<Item = Bytes>,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        let Some(connection) = self.connections[socket.connection as usize].as_deref_mut() else { return };
        let index = socket.index();
        let (from, to) = (connection.sites[index], connection.sites[1 - index]);
        let path = &mut self.paths[from.0 * self.sites + to.0];
        let stream = &mut connection.streams[index];
        let now = schedule.now();
        let mut group: Vec<Bytes> = Vec::new();
        let mut group_bytes = 0;
        let mut flush = |group: &mut Vec<Bytes>, bytes: &mut usize| {
            let taken = std::mem::take(bytes);
            let arrives = path.arrival(now, taken, fault_effects).max(stream.last_arrival);
            stream.last_arrival = arrives;
            stream.buffered += taken;
            let cut = path.fragment(taken);
            let mut position = 0;
            let mut later = arrives;
            for slice in group.drain(..) {
                let end = position + slice.len();
                match cut {
                    Some(cut) if position < cut && cut < end => {
                        let first = slice.slice(..cut - position);
                        let rest = slice.slice(cut - position..);
                        stream.segments.push_back(Segment { arrives, content: Content::Bytes(first) });
                        later = path.arrival(now, 0, fault_effects).max(arrives) + Span::microseconds(50);
                        stream.segments.push_back(Segment { arrives: later, content: Content::Bytes(rest) });
                    }
                    Some(_) | None => {
                        stream.segments.push_back(Segment { arrives: later, content: Content::Bytes(slice) });
                    }
                }
                position = end;
            }
            stream.last_arrival = later;
            schedule.at(arrives, Wake::Arrive(socket).into());
            if later > arrives {
                schedule.at(later, Wake::Arrive(socket).into());
            }
        };
        for mut slice in slices {
            while !slice.is_empty() {
                let part = slice.split_to(slice.len().min(SEGMENT_BYTES_MAX - group_bytes));
                group_bytes += part.len();
                group.push(part);
                if group_bytes == SEGMENT_BYTES_MAX {
                    flush(&mut group, &mut group_bytes);
                }
            }
        }
        if group_bytes > 0 {
            flush(&mut group, &mut group_bytes);
        }
    }

    pub(super) fn push_end<E: From<Wake>>(&mut self, socket: Socket, schedule: &mut Schedule<E>) {
        self.push(socket, Content::End, schedule);
    }

    pub(super) fn push<E: From<Wake>>(&mut self, socket: Socket, content: Content, schedule: &mut Schedule<E>) {
        let Some(connection) = self.connections[socket.connection as usize].as_deref_mut() else { return };
        let index = socket.index();
        let (from, to) = (connection.sites[index], connection.sites[1 - index]);
        let delay = self.paths[from.0 * self.sites + to.0].delay();
        let stream = &mut connection.streams[index];
        let arrives = (schedule.now() + delay).max(stream.last_arrival);
        stream.last_arrival = arrives;
        stream.segments.push_back(Segment { arrives, content });
        schedule.at(arrives, Wake::Arrive(socket).into());
    }

    /// Delivers the TCP segments sent from `socket` whose arrival time has come.
    pub(super) fn arrive<E: From<Wake>>(
        &mut self,
        socket: Socket,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        let now = schedule.now();
        let Some(connection) = self.connections[socket.connection as usize].as_deref_mut() else { return };
        let Connection { sites, ends, streams } = connection;
        let (index, receiver) = (socket.index(), socket.other());
        let (from, to) = (sites[index], sites[1 - index]);
        let path = &self.paths[from.0 * self.sites + to.0];
        let back = &self.paths[to.0 * self.sites + from.0];
        let stream = &mut streams[index];
        if now < stream.held_until {
            return;
        }
        if !path.is_open() {
            if stream.is_due(now) {
                fault_effects.add(if path.is_cut() { FaultEffect::Partition } else { FaultEffect::Clog });
                self.arm_send_timeout(socket, schedule);
            }
            return;
        }
        match ends[1 - index] {
            End::Open | End::Connecting => {}
            End::Silent => {
                if stream.is_due(now) {
                    self.arm_send_timeout(socket, schedule);
                }
                return;
            }
            End::Closed => {
                // The receiving end is closed, so its machine responds with a reset.
                let sent_bytes = stream.bytes_in_flight() > 0;
                stream.segments.clear();
                if sent_bytes && ends[index] == End::Open {
                    self.push_end(receiver, schedule);
                }
                return;
            }
        }
        let mut arrived = 0;
        let ended = loop {
            match stream.next_frame() {
                Ok(Some(frame)) => {
                    self.arrivals.push(Arrival::Frame { site: to, socket: receiver, frame });
                    continue;
                }
                Ok(None) => {}
                // A framing error closes the connection, as in the real driver.
                Err(_) => break true,
            }
            if let Some(report) = stream.credit.as_mut().and_then(|credit| credit.exhausted(&stream.splitter)) {
                fault_effects.add(FaultEffect::CreditExhausted);
                self.arrivals.push(Arrival::Credit { site: to, socket: receiver, report });
            }
            if !stream.may_read() || !stream.is_due(now) {
                break false;
            }
            match stream.segments.pop_front().expect("a segment is due").content {
                Content::Open => {
                    ends[1 - index] = End::Open;
                    self.arrivals.push(Arrival::Connected { site: to, socket: receiver });
                }
                Content::Bytes(bytes) => {
                    arrived += bytes.len();
                    stream.read = bytes;
                }
                Content::End => break true,
            }
        };
        if back.is_cut() {
            stream.acknowledgements_held += arrived;
        } else {
            stream.buffered -= arrived.min(stream.buffered);
        }
        if ended {
            fault_effects.add_if(!stream.splitter.is_idle(), FaultEffect::TornFrame);
            fault_effects.add_if(ends[1 - index] == End::Connecting, FaultEffect::DialFailed);
            ends[1 - index] = End::Closed;
            self.arrivals.push(Arrival::Down { site: to, socket: receiver });
            // End the opposite stream too, if its receiver is still open.
            if ends[index] == End::Open {
                streams[1 - index].cut_after(0);
                self.push_end(receiver, schedule);
            }
            self.remove_if_closed(socket);
        } else if stream.acknowledgements_held > 0 {
            self.arm_send_timeout(socket, schedule);
        } else if arrived > 0 {
            self.pump(socket, schedule, fault_effects);
        }
    }

    fn arm_send_timeout<E: From<Wake>>(&mut self, socket: Socket, schedule: &mut Schedule<E>) {
        let (low, high) = self.limits.give_up;
        let connection = self.connections[socket.connection as usize].as_deref_mut().expect("the connection exists");
        let site = connection.sites[socket.index()];
        let stream = &mut connection.streams[socket.index()];
        if connection.ends[socket.index()] == End::Open && !stream.send_timeout_armed {
            stream.send_timeout_armed = true;
            let timeout = self.close_rngs[site.0].span(low, high);
            schedule.after(timeout, Wake::GiveUp(socket).into());
        }
    }

    pub(super) fn give_up<E: From<Wake>>(
        &mut self,
        socket: Socket,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        let now = schedule.now();
        let Some(connection) = self.connection(socket) else { return };
        let index = socket.index();
        connection.streams[index].send_timeout_armed = false;
        let [site, peer] = [connection.sites[index], connection.sites[1 - index]];
        let stream = &connection.streams[index];
        let overdue = stream.acknowledgements_held > 0 || (stream.is_due(now) && stream.may_read());
        let silent = connection.ends[1 - index] == End::Silent;
        if connection.ends[index] != End::Open || !overdue {
            return;
        }
        if !silent && !self.path(site, peer).is_cut() && !self.path(peer, site).is_cut() {
            return;
        }
        let connection = self.connection(socket).expect("the dialled connection exists");
        connection.ends[index] = End::Closed;
        // The other end notices only when it next sends.
        connection.streams[index].cut_after(0);
        fault_effects.add(FaultEffect::SendTimeout);
        self.arrivals.push(Arrival::Down { site, socket });
        self.remove_if_closed(socket);
    }
}

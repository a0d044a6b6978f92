//! The sections of a frame: hellos, Raft messages of groups, and opaque control messages.
//!
//! Entry payloads follow the encoded Raft message, so neither side copies them. Invariant: a decoded message has its
//! envelope's sender and receiver, and exactly the payloads that came with it. The group validates the rest.

use std::fmt;

use bytes::{BufMut, Bytes};
use kauri_base::{
    ids::{DirectoryId, GroupId, LinkId, LogIndex, ReplicaId, Term, Uuid, WriteNumber},
    limits,
};
use prost::{Message as _, encoding};
use raft::prelude::{Entry, Message, MessageType};

use crate::peer::frame::{Cursor, FrameBuilder, SECTION_HEADER_BYTES};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SectionKind {
    Hello,
    Raft,
    Control,
}

#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "most sections are Raft messages, and a box would allocate for each")]
pub enum Section {
    Hello(Hello),
    Raft(Envelope, Message),
    Control(ControlKind, Bytes),
}

/// The first section on every link. It identifies the dialling node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The sender's data directory.
    pub directory: DirectoryId,
    /// Random for each start. It tells processes apart that run on copies of one data directory.
    pub process: u64,
    /// The number that the dialling node gave this link. Later links of the same process have higher numbers.
    pub link: LinkId,
    /// An opaque hash of the settings that determine how the cluster forms.
    pub configuration: u64,
    /// `host:port` where peers reach the sender.
    pub address: String,
    /// The [hash](kauri_base::config::advertised_hash) of the addresses where clients reach the sender.
    pub advertised: u64,
    pub rack: Option<String>,
    /// The sender's data directory holds no cluster yet.
    pub empty: bool,
    /// The highest durable position of the receiver's WAL that the receiver has ever reported to the sender.
    pub seen: Option<WalPosition>,
}

/// A reported WAL position and its data directory. Positions of different directories cannot be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalPosition {
    pub directory: DirectoryId,
    pub durable: WriteNumber,
}

/// The group, sender and receiver of a Raft message. They are checked first, because raft-rs checks none of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope {
    pub group: GroupId,
    pub from: ReplicaId,
    pub to: ReplicaId,
}

/// A summary of a Raft message, for traces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageSummary {
    pub envelope: Envelope,
    pub message: MessageType,
    pub term: Term,
    /// The first and last entry of an append.
    pub entries: Option<(LogIndex, LogIndex)>,
    /// For an append, the index before its entries. For a response, the acknowledged or rejected index.
    pub index: LogIndex,
    pub is_refusal: bool,
}

impl MessageSummary {
    /// Whether the message is a heartbeat or a response to one.
    pub fn is_heartbeat(&self) -> bool {
        matches!(self.message, MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse)
    }
}

impl fmt::Display for MessageSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { envelope, message, term, entries, index, is_refusal } = self;
        write!(f, "{message:?} of group {} in term {term}, index {index}", envelope.group)?;
        if let Some((first, last)) = entries {
            write!(f, ", entries {first} to {last}")?;
        }
        if *is_refusal { f.write_str(", refused") } else { Ok(()) }
    }
}

/// The type of a control message. Each module that sends control messages defines its own type numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ControlKind(pub u16);

/// Why the body of a section is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SectionError {
    #[error("it ends too early")]
    Truncated,
    #[error("{0} bytes follow its end")]
    Trailing(usize),
    #[error("a text is not UTF-8")]
    Text,
    #[error("{0} is neither 0 nor 1")]
    Bool(u8),
    #[error("{0} entries are more than a message may have")]
    Entries(u32),
    #[error("a message of {0} bytes without payloads is longer than allowed")]
    Message(u32),
    #[error("the Raft message is no protocol buffer")]
    Encoding,
    #[error("it announces {announced} entries and has {present}")]
    EntryCount { announced: u32, present: u32 },
    #[error("an entry has a payload within the message")]
    PayloadInMessage,
    #[error("message and envelope name different replicas")]
    Envelope,
}

impl SectionKind {
    pub(super) fn number(self) -> u8 {
        match self {
            Self::Hello => 1,
            Self::Raft => 2,
            Self::Control => 3,
        }
    }

    pub(super) fn from_number(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Hello),
            2 => Some(Self::Raft),
            3 => Some(Self::Control),
            _ => None,
        }
    }
}

impl Section {
    /// Summarizes a Raft message; `None` for other sections.
    pub fn summary(&self) -> Option<MessageSummary> {
        let Self::Raft(envelope, message) = self else { return None };
        let ends = message.entries.first().zip(message.entries.last());
        Some(MessageSummary {
            envelope: *envelope,
            message: message.msg_type(),
            term: Term(message.term),
            entries: ends.map(|(first, last)| (LogIndex(first.index), LogIndex(last.index))),
            index: LogIndex(message.index),
            is_refusal: message.reject,
        })
    }

    /// The index that a successful append response acknowledges as durable.
    pub fn acknowledges(&self) -> Option<(Envelope, LogIndex)> {
        let Self::Raft(envelope, message) = self else { return None };
        let accepts = message.msg_type == MessageType::MsgAppendResponse as i32 && !message.reject;
        accepts.then_some((*envelope, LogIndex(message.index)))
    }

    pub(super) fn decode(kind: SectionKind, body: Bytes) -> Result<Self, SectionError> {
        let mut cursor = Cursor::new(body);
        let section = match kind {
            SectionKind::Hello => Self::Hello(Hello::decode(&mut cursor)?),
            SectionKind::Raft => {
                let (envelope, message) = decode_raft(&mut cursor)?;
                Self::Raft(envelope, message)
            }
            SectionKind::Control => {
                let kind = ControlKind(cursor.u16().ok_or(SectionError::Truncated)?);
                Self::Control(kind, rest(&mut cursor))
            }
        };
        match cursor.remaining() {
            0 => Ok(section),
            trailing => Err(SectionError::Trailing(trailing)),
        }
    }
}

fn rest(cursor: &mut Cursor) -> Bytes {
    let count = cursor.remaining();
    cursor.bytes(count).expect("the remaining bytes can always be read")
}

const UUID_BYTES: usize = 16;

impl ControlKind {
    /// Tells a node that its data directory was replaced. Other messages are delivered only after their sender has
    /// echoed a ping. This one is exempt, because its sender refuses the links that would carry the ping.
    pub const REPLACED: Self = Self(4);
}

impl Hello {
    pub fn encode(&self, frame: &mut FrameBuilder) {
        let rack = self.rack.as_ref();
        let length = UUID_BYTES
            + 8
            + 8
            + 8
            + (4 + self.address.len())
            + 8
            + (1 + rack.map_or(0, |rack| 4 + rack.len()))
            + 1
            + (1 + self.seen.map_or(0, |_| UUID_BYTES + 8));
        frame.section(SectionKind::Hello, length);
        let out = frame.reserve(length);
        let before = out.len();
        out.put_slice(&self.directory.0.0);
        out.put_u64(self.process);
        out.put_u64(self.link.0);
        out.put_u64(self.configuration);
        put_text(out, &self.address);
        out.put_u64(self.advertised);
        out.put_u8(u8::from(rack.is_some()));
        if let Some(rack) = rack {
            put_text(out, rack);
        }
        out.put_u8(u8::from(self.empty));
        out.put_u8(u8::from(self.seen.is_some()));
        if let Some(seen) = self.seen {
            out.put_slice(&seen.directory.0.0);
            out.put_u64(seen.durable.0);
        }
        assert_eq!(out.len() - before, length, "an encoded hello has its computed length");
    }

    fn decode(cursor: &mut Cursor) -> Result<Self, SectionError> {
        let truncated = SectionError::Truncated;
        Ok(Self {
            directory: DirectoryId(Uuid(cursor.array().ok_or(truncated)?)),
            process: cursor.u64().ok_or(truncated)?,
            link: LinkId(cursor.u64().ok_or(truncated)?),
            configuration: cursor.u64().ok_or(truncated)?,
            address: text(cursor)?,
            advertised: cursor.u64().ok_or(truncated)?,
            rack: if boolean(cursor)? { Some(text(cursor)?) } else { None },
            empty: boolean(cursor)?,
            seen: if boolean(cursor)? {
                let directory = DirectoryId(Uuid(cursor.array().ok_or(truncated)?));
                Some(WalPosition { directory, durable: WriteNumber(cursor.u64().ok_or(truncated)?) })
            } else {
                None
            },
        })
    }
}

fn put_text(out: &mut impl BufMut, text: &str) {
    out.put_u32(u32::try_from(text.len()).expect("an address or rack is far below 4 GiB"));
    out.put_slice(text.as_bytes());
}

fn text(cursor: &mut Cursor) -> Result<String, SectionError> {
    let length = cursor.u32().ok_or(SectionError::Truncated)?;
    let bytes = usize::try_from(length).ok().and_then(|length| cursor.bytes(length)).ok_or(SectionError::Truncated)?;
    String::from_utf8(bytes.to_vec()).map_err(|_| SectionError::Text)
}

fn boolean(cursor: &mut Cursor) -> Result<bool, SectionError> {
    match cursor.u8().ok_or(SectionError::Truncated)? {
        0 => Ok(false),
        1 => Ok(true),
        other => Err(SectionError::Bool(other)),
    }
}

/// The size of group, sender, receiver, message length and entry count.
const RAFT_FIXED_BYTES: usize = 8 + 8 + 8 + 4 + 4;

/// A Raft message taken apart, so that its size is known before anything is written.
#[derive(Debug)]
pub struct RaftSection {
    envelope: Envelope,
    /// The message without its entry payloads.
    message: Message,
    message_bytes: usize,
    payloads: Vec<Bytes>,
    payload_bytes: usize,
}

impl RaftSection {
    /// Separates a message from its payloads. `None` if it exceeds the frame size or the limit on entries.
    ///
    /// # Panics
    /// If message and envelope name different replicas.
    pub fn new(envelope: Envelope, mut message: Message) -> Option<Self> {
        assert!(
            (message.from, message.to) == (envelope.from.0, envelope.to.0),
            "the envelope of a message names its sender and receiver"
        );
        let payloads: Vec<Bytes> = message.entries.iter_mut().map(Entry::take_data).collect();
        let payload_bytes = payloads.iter().map(Bytes::len).sum();
        let section = Self { envelope, message_bytes: message.encoded_len(), message, payloads, payload_bytes };
        (section.payloads.len() <= limits::RAFT_MESSAGE_ENTRIES_MAX
            && section.message_bytes <= limits::RAFT_MESSAGE_STRIPPED_BYTES_MAX
            && section.bytes() <= SECTION_BYTES_MAX)
            .then_some(section)
    }

    /// Bytes of the section in a frame.
    pub fn bytes(&self) -> usize {
        SECTION_HEADER_BYTES + self.body_bytes()
    }

    /// Bytes of entries' data and of a snapshot's data.
    pub fn payload_bytes(&self) -> usize {
        self.payload_bytes + self.message.snapshot.as_ref().map_or(0, |snapshot| snapshot.data.len())
    }

    fn body_bytes(&self) -> usize {
        RAFT_FIXED_BYTES + 4 * self.payloads.len() + self.message_bytes + self.payload_bytes
    }

    pub fn encode(self, frame: &mut FrameBuilder) {
        frame.section(SectionKind::Raft, self.body_bytes());
        let out = frame.reserve(RAFT_FIXED_BYTES + 4 * self.payloads.len() + self.message_bytes);
        out.put_u64(self.envelope.group.0);
        out.put_u64(self.envelope.from.0);
        out.put_u64(self.envelope.to.0);
        out.put_u32(self.message_bytes as u32);
        out.put_u32(self.payloads.len() as u32);
        for payload in &self.payloads {
            out.put_u32(payload.len() as u32);
        }
        self.message.encode(out).expect("space for the message was reserved");
        for (payload, entry) in self.payloads.into_iter().zip(&self.message.entries) {
            frame.payload(payload, entry.data_crc);
        }
    }
}

/// Largest section of a frame.
pub(super) const SECTION_BYTES_MAX: usize = limits::PEER_FRAME_BYTES_MAX - super::frame::HEADER_BYTES;

/// The size of the section for a control message of `bytes` bytes.
pub(super) fn control_bytes(bytes: usize) -> usize {
    SECTION_HEADER_BYTES + 2 + bytes
}

/// Encodes the concatenated parts as one control message. Large parts are not copied.
pub(super) fn encode_control(kind: ControlKind, parts: impl IntoIterator<Item = Bytes>, frame: &mut FrameBuilder) {
    let parts: Vec<Bytes> = parts.into_iter().collect();
    frame.section(SectionKind::Control, 2 + parts.iter().map(Bytes::len).sum::<usize>());
    frame.reserve(2).put_u16(kind.0);
    parts.into_iter().for_each(|part| frame.payload(part, None));
}

fn decode_raft(cursor: &mut Cursor) -> Result<(Envelope, Message), SectionError> {
    let truncated = SectionError::Truncated;
    let envelope = Envelope {
        group: GroupId(cursor.u64().ok_or(truncated)?),
        from: ReplicaId(cursor.u64().ok_or(truncated)?),
        to: ReplicaId(cursor.u64().ok_or(truncated)?),
    };
    let message_bytes = cursor.u32().ok_or(truncated)?;
    let announced = cursor.u32().ok_or(truncated)?;
    if announced as usize > limits::RAFT_MESSAGE_ENTRIES_MAX {
        return Err(SectionError::Entries(announced));
    }
    if message_bytes as usize > limits::RAFT_MESSAGE_STRIPPED_BYTES_MAX {
        return Err(SectionError::Message(message_bytes));
    }
    let mut lengths = Cursor::new(cursor.bytes(4 * announced as usize).ok_or(truncated)?);
    let message = cursor.bytes(message_bytes as usize).ok_or(truncated)?;
    // Count the entries before decoding them: an entry can take two bytes on the wire but a hundred in memory.
    let present = count_entries(message.clone()).ok_or(SectionError::Encoding)?;
    if present != announced {
        return Err(SectionError::EntryCount { announced, present });
    }
    let mut message = Message::decode(message).map_err(|_| SectionError::Encoding)?;
    for entry in &mut message.entries {
        if !entry.data.is_empty() {
            return Err(SectionError::PayloadInMessage);
        }
        let length = lengths.u32().expect("the section has one length per entry");
        entry.data = cursor.bytes(length as usize).ok_or(truncated)?;
    }
    if (message.from, message.to) != (envelope.from.0, envelope.to.0) {
        return Err(SectionError::Envelope);
    }
    Ok((envelope, message))
}

/// How often field 7 (`entries`) occurs at the top level of an encoded message; `None` if it is malformed.
fn count_entries(mut message: Bytes) -> Option<u32> {
    const ENTRIES: u32 = 7;
    let mut count = 0;
    while !message.is_empty() {
        let (field, wire) = encoding::decode_key(&mut message).ok()?;
        encoding::skip_field(wire, field, &mut message, encoding::DecodeContext::default()).ok()?;
        count += u32::from(field == ENTRIES);
    }
    Some(count)
}

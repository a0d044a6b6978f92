//! The pipe between the services of a test and `kauri-sim services`, which runs their world.
//!
//! ```text
//! test                 kauri-sim
//!           <--------  the line of `greeting`
//! Setup     -------->
//!           <--------  Drawn        a test that only lists faults closes the pipe here
//! Start     -------->
//!           <--------  Step::Poll   repeated
//! Polled    -------->
//!           <--------  Step::End
//! Verdict   -------->
//!           <--------  Summary
//! ```
//!
//! Invariant: only one side runs at a time, so the operating system's scheduling cannot change a run.

mod encoding;
mod messages;

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read, Write},
    os::fd::OwnedFd,
};

use kauri_protocol::crc;

pub use self::{encoding::Encoding, messages::*};

/// The command of `kauri-sim` that uses this pipe as its standard input and output.
pub const COMMAND: &str = "services";
const LENGTH_BYTES: usize = size_of::<usize>();

/// Names the version and the format. The format is a checksum of its source, so that no change can go unnoticed.
pub fn greeting() -> String {
    let format = crc::of(concat!(include_str!("encoding.rs"), include_str!("messages.rs")).as_bytes());
    format!("kauri-sim {} with pipe format {format:08x}", env!("CARGO_PKG_VERSION"))
}

/// One end of the pipe.
pub struct Pipe {
    input: BufReader<File>,
    output: File,
    buffer: Vec<u8>,
}

impl Pipe {
    pub fn new(input: impl Into<OwnedFd>, output: impl Into<OwnedFd>) -> Self {
        Self { input: BufReader::new(input.into().into()), output: output.into().into(), buffer: Vec::new() }
    }

    pub fn send_greeting(&mut self) -> io::Result<()> {
        writeln!(self.output, "{}", greeting())
    }

    pub fn receive_greeting(&mut self) -> Option<String> {
        self.input.by_ref().lines().next()?.ok()
    }

    /// Sends a message, and waits for the other side's next one.
    pub fn exchange<T: Encoding>(&mut self, message: &impl Encoding) -> io::Result<T> {
        self.send(message)?;
        self.receive()
    }

    /// Writes the length and the message together, so that the other side wakes only once.
    pub fn send(&mut self, message: &impl Encoding) -> io::Result<()> {
        self.buffer.resize(LENGTH_BYTES, 0);
        message.encode(&mut self.buffer);
        let (length, body) = self.buffer.split_at_mut(LENGTH_BYTES);
        length.copy_from_slice(&body.len().to_le_bytes());
        self.output.write_all(&self.buffer)
    }

    pub fn receive<T: Encoding>(&mut self) -> io::Result<T> {
        let mut length = [0; LENGTH_BYTES];
        self.input.read_exact(&mut length)?;
        let mut body = vec![0; usize::from_le_bytes(length)];
        self.input.read_exact(&mut body)?;
        let mut rest = &body[..];
        T::decode(&mut rest).filter(|_| rest.is_empty()).ok_or_else(|| io::Error::other("malformed message"))
    }
}

//! A hash of every event of a run. Two runs of one plan must produce the same hash.
//!
//! Invariant: it covers all inputs and effects of every core, with payloads as their CRC-32C. It never covers
//! addresses, log lines or real time.

use std::hash::{Hash as _, Hasher};

use bytes::Bytes;
use kauri_core::io::{DiskAction, DiskOperation, Input};
use kauri_protocol::crc;

/// A running 64-bit hash. It is not cryptographic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest(u64);

impl Default for Digest {
    fn default() -> Self {
        Self(0x9e37_79b9_7f4a_7c15)
    }
}

impl Digest {
    pub fn number(&mut self, number: u64) {
        // The splitmix64 finalizer: every input bit affects every output bit.
        let mut mixed = self.0.rotate_left(23) ^ number;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.0 = mixed ^ (mixed >> 31);
    }

    pub fn numbers<const N: usize>(&mut self, numbers: [u64; N]) {
        for number in numbers {
            self.number(number);
        }
    }

    pub fn slices(&mut self, slices: &[Bytes]) {
        let mut crc = 0;
        let mut length = 0;
        for slice in slices {
            crc = crc::append(crc, slice);
            length += slice.len();
        }
        self.number(u64::from(crc) << 32 ^ length as u64);
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        self.number(u64::from(crc::of(bytes)) << 32 ^ bytes.len() as u64);
    }

    pub fn operation(&mut self, operation: &DiskOperation) {
        self.number(operation.id.number);
        match &operation.action {
            DiskAction::Create { file, size } => {
                file.hash(self);
                self.numbers([30, *size]);
            }
            DiskAction::Write { file, offset, slices } => {
                file.hash(self);
                self.numbers([31, *offset]);
                self.slices(slices);
            }
            DiskAction::Sync { file } => {
                file.hash(self);
                self.number(32);
            }
            DiskAction::SyncDirectory { directory } => {
                directory.hash(self);
                self.number(33);
            }
            DiskAction::Read { file, offset, length } => {
                file.hash(self);
                self.numbers([34, *offset, *length as u64]);
            }
            DiskAction::Truncate { file, length } => {
                file.hash(self);
                self.numbers([35, *length]);
            }
            DiskAction::Rename { from, to } => {
                from.hash(self);
                to.hash(self);
                self.number(36);
            }
            DiskAction::Previous(action) => {
                action.hash(self);
                self.number(39);
            }
            DiskAction::Remove { file } => {
                file.hash(self);
                self.number(37);
            }
            DiskAction::List { directory } => {
                directory.hash(self);
                self.number(38);
            }
        }
    }

    pub fn input(&mut self, input: &Input) {
        match input {
            Input::ClientConnected { connection, .. } => self.numbers([10, connection.0]),
            Input::ClientFrame { connection, frame } => {
                self.numbers([11, connection.0]);
                self.bytes(frame);
            }
            Input::ClientCredit { connection, .. } => self.numbers([40, connection.0]),
            Input::ClientWritten { connection, bytes } => self.numbers([12, connection.0, *bytes as u64]),
            Input::ClientClosed { connection } => self.numbers([13, connection.0]),
            Input::LinkUp { link } => self.numbers([14, link.0]),
            Input::LinkAccepted { link } => self.numbers([15, link.0]),
            Input::LinkFrame { link, frame } => {
                self.numbers([16, link.0]);
                self.bytes(frame);
            }
            Input::LinkWritten { link, bytes } => self.numbers([17, link.0, *bytes as u64]),
            Input::LinkDown { link } => self.numbers([18, link.0]),
            Input::Disk { operation, result } => self.numbers([19, operation.number, u64::from(result.is_ok())]),
            Input::Verified { request, .. } => self.numbers([21, request.connection.0, request.sequence]),
            Input::Shutdown => self.number(20),
            Input::JobDone { job, .. } => self.numbers([22, job.number]),
            Input::DiskSpace(space) => self.number(space.free_bytes),
        }
    }

    pub fn value(self) -> u64 {
        self.0
    }
}

/// Lets file and directory names be hashed without formatting them.
impl Hasher for Digest {
    fn write(&mut self, bytes: &[u8]) {
        self.bytes(bytes);
    }

    fn write_u64(&mut self, number: u64) {
        self.number(number);
    }

    fn write_isize(&mut self, number: isize) {
        self.number(number as u64);
    }

    fn finish(&self) -> u64 {
        self.value()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_depends_on_order_and_content() {
        let of = |numbers: &[u64]| {
            let mut digest = Digest::default();
            numbers.iter().for_each(|number| digest.number(*number));
            digest.value()
        };
        assert_eq!(of(&[1, 2]), of(&[1, 2]));
        assert_ne!(of(&[1, 2]), of(&[2, 1]));
        assert_ne!(of(&[0]), of(&[]));
        assert_ne!(of(&[0]), of(&[0, 0]));
    }

    #[test]
    fn the_hash_ignores_slice_boundaries() {
        let mut whole = Digest::default();
        whole.bytes(b"abcdef");
        let mut cut = Digest::default();
        cut.slices(&[Bytes::from_static(b"ab"), Bytes::new(), Bytes::from_static(b"cdef")]);
        assert_eq!(whole, cut);
    }
}

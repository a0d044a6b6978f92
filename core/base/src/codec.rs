//! The encoding of Kauri's own records: commands, images, identities and peer messages.
//!
//! A type gets its encoding ([`Codec`]) from [`record!`](crate::record). Irregular layouts are written by hand, with
//! [`Encode`] and [`Decoder`]. Invariant: a decoder never panics, and rejects a count that the remaining bytes cannot
//! hold. Kafka's formats are in kauri-protocol.

mod record;
mod types;

use std::fmt;

pub use self::record::smallest;
use crate::ids::Uuid;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("{needed} bytes are needed where {remaining} remain")]
    Truncated { needed: usize, remaining: usize },
    #[error("a count of {count} does not fit into the {remaining} bytes that remain")]
    Count { count: usize, remaining: usize },
    #[error("a text is not UTF-8")]
    Utf8,
    #[error("version {found} of {what} is not known; the newest known is {newest}")]
    Version { what: &'static str, found: u8, newest: u8 },
    #[error("{what} has no variant with tag {tag}")]
    Tag { what: &'static str, tag: u8 },
    #[error("{0} has a value it cannot have")]
    Value(&'static str),
    #[error("{0} bytes follow the end")]
    Trailing(usize),
}

/// The 64-bit FNV-1a hash, for comparing states and configurations. It is not cryptographic.
pub fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3))
}

/// A type with an encoding in Kauri's own formats.
pub trait Codec: Sized {
    /// No value encodes to fewer bytes. Decoding a list checks its count against this.
    const BYTES_MIN: usize;

    fn encode(&self, out: &mut Vec<u8>);

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError>;

    fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode(&mut out);
        out
    }

    /// Decodes one value. Trailing bytes are an error.
    fn from_bytes(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut from = Decoder::new(bytes);
        let value = Self::decode(&mut from)?;
        from.finish()?;
        Ok(value)
    }

    /// A version byte, then the value.
    fn to_versioned(&self, version: u8) -> Vec<u8> {
        let mut out = vec![version];
        self.encode(&mut out);
        out
    }

    /// The inverse of [`Codec::to_versioned`]. See [`Decoder::version`] for the arguments.
    fn from_versioned(bytes: &[u8], what: &'static str, newest: u8) -> Result<Self, CodecError> {
        let mut from = Decoder::new(bytes);
        from.version(what, newest)?;
        Self::from_bytes(from.rest)
    }
}

/// An enum whose tag can be stored apart from its fields, for example in the header of a Raft entry.
pub trait Tagged: Sized {
    fn tag(&self) -> u8;

    fn encode_fields(&self, out: &mut Vec<u8>);

    fn decode_fields(tag: u8, from: &mut Decoder<'_>) -> Result<Self, CodecError>;
}

/// Encodes the elements in the format of a `Vec`.
pub fn encode_list<'a, T: Codec + 'a>(elements: impl ExactSizeIterator<Item = &'a T>, out: &mut Vec<u8>) {
    out.put_count(elements.len());
    for element in elements {
        let start = out.len();
        element.encode(out);
        debug_assert!(out.len() - start >= T::BYTES_MIN, "an encoded element has at least BYTES_MIN bytes");
    }
}

/// Appends values to a growing buffer.
pub trait Encode {
    fn put(&mut self, bytes: &[u8]);

    fn put_u8(&mut self, value: u8) {
        self.put(&[value]);
    }

    fn put_bool(&mut self, value: bool) {
        self.put(&[u8::from(value)]);
    }

    fn put_u16(&mut self, value: u16) {
        self.put(&value.to_be_bytes());
    }

    fn put_i16(&mut self, value: i16) {
        self.put(&value.to_be_bytes());
    }

    fn put_u32(&mut self, value: u32) {
        self.put(&value.to_be_bytes());
    }

    fn put_i32(&mut self, value: i32) {
        self.put(&value.to_be_bytes());
    }

    fn put_u64(&mut self, value: u64) {
        self.put(&value.to_be_bytes());
    }

    fn put_i64(&mut self, value: i64) {
        self.put(&value.to_be_bytes());
    }

    /// A flag, then the value if there is one.
    fn put_option<T>(&mut self, value: Option<T>, encode: impl FnOnce(T, &mut Self))
    where
        Self: Sized,
    {
        self.put_bool(value.is_some());
        if let Some(value) = value {
            encode(value, self);
        }
    }

    fn put_uuid(&mut self, value: Uuid) {
        self.put(&value.0);
    }

    /// Writes the element count of a list in 32 bits.
    fn put_count(&mut self, count: usize) {
        self.put_u32(u32::try_from(count).expect("limits keep every list far below 2^32 elements"));
    }

    /// Writes a 16-bit length, then the text.
    fn put_text(&mut self, text: &str) {
        self.put_u16(u16::try_from(text.len()).expect("texts are checked against far smaller limits when they arrive"));
        self.put(text.as_bytes());
    }

    /// Writes a 32-bit length, then the bytes.
    fn put_counted(&mut self, bytes: &[u8]) {
        self.put_count(bytes.len());
        self.put(bytes);
    }
}

impl Encode for Vec<u8> {
    // Inlined, so that writing an integer does not call memcpy.
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// Reads what [`Encode`] wrote.
#[derive(Clone, Copy)]
pub struct Decoder<'a> {
    rest: &'a [u8],
}

impl fmt::Debug for Decoder<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Decoder({} bytes left)", self.rest.len())
    }
}

impl<'a> Decoder<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Reads a version byte; anything above `newest`, and zero, is an error.
    pub fn version(&mut self, what: &'static str, newest: u8) -> Result<u8, CodecError> {
        let found = self.u8()?;
        if found == 0 || found > newest {
            return Err(CodecError::Version { what, found, newest });
        }
        Ok(found)
    }

    pub fn read<T: Codec>(&mut self) -> Result<T, CodecError> {
        T::decode(self)
    }

    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    pub fn take(&mut self, count: usize) -> Result<&'a [u8], CodecError> {
        let Some((taken, rest)) = self.rest.split_at_checked(count) else {
            return Err(CodecError::Truncated { needed: count, remaining: self.rest.len() });
        };
        self.rest = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], CodecError> {
        Ok(self.take(N)?.try_into().expect("`take` returns exactly N bytes"))
    }

    pub fn u8(&mut self) -> Result<u8, CodecError> {
        Ok(u8::from_be_bytes(self.array()?))
    }

    /// Accepts only 0 and 1, so that each value has one encoding.
    pub fn bool(&mut self) -> Result<bool, CodecError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(CodecError::Value("a flag")),
        }
    }

    pub fn u16(&mut self) -> Result<u16, CodecError> {
        Ok(u16::from_be_bytes(self.array()?))
    }

    pub fn i16(&mut self) -> Result<i16, CodecError> {
        Ok(i16::from_be_bytes(self.array()?))
    }

    pub fn u32(&mut self) -> Result<u32, CodecError> {
        Ok(u32::from_be_bytes(self.array()?))
    }

    pub fn i32(&mut self) -> Result<i32, CodecError> {
        Ok(i32::from_be_bytes(self.array()?))
    }

    pub fn u64(&mut self) -> Result<u64, CodecError> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    pub fn i64(&mut self) -> Result<i64, CodecError> {
        Ok(i64::from_be_bytes(self.array()?))
    }

    pub fn option<T>(
        &mut self,
        decode: impl FnOnce(&mut Self) -> Result<T, CodecError>,
    ) -> Result<Option<T>, CodecError> {
        if self.bool()? { decode(self).map(Some) } else { Ok(None) }
    }

    pub fn uuid(&mut self) -> Result<Uuid, CodecError> {
        Ok(Uuid(self.array()?))
    }

    /// Reads a count of elements of at least `bytes_min` bytes each. Fails if the remaining input cannot hold them, so
    /// the caller may allocate that capacity.
    pub fn count(&mut self, bytes_min: usize) -> Result<usize, CodecError> {
        let count = self.u32()? as usize;
        let remaining = self.rest.len();
        if count.checked_mul(bytes_min.max(1)).is_none_or(|bytes| bytes > remaining) {
            return Err(CodecError::Count { count, remaining });
        }
        Ok(count)
    }

    pub fn text(&mut self) -> Result<&'a str, CodecError> {
        let length = usize::from(self.u16()?);
        std::str::from_utf8(self.take(length)?).map_err(|_| CodecError::Utf8)
    }

    pub fn counted(&mut self) -> Result<&'a [u8], CodecError> {
        let length = self.count(1)?;
        self.take(length)
    }

    /// A list: a count, then that many elements of at least `bytes_min` bytes.
    pub fn list<T>(
        &mut self,
        bytes_min: usize,
        mut element: impl FnMut(&mut Self) -> Result<T, CodecError>,
    ) -> Result<Vec<T>, CodecError> {
        let count = self.count(bytes_min)?;
        (0..count).map(|_| element(self)).collect()
    }

    /// Fails if any input remains.
    pub fn finish(self) -> Result<(), CodecError> {
        if self.rest.is_empty() { Ok(()) } else { Err(CodecError::Trailing(self.rest.len())) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() {
        let mut bytes = Vec::new();
        bytes.put_u8(7);
        bytes.put_bool(true);
        bytes.put_i16(-2);
        bytes.put_u32(3);
        bytes.put_i64(i64::MIN);
        bytes.put_uuid(Uuid([9; 16]));
        bytes.put_text("größe");
        bytes.put_counted(b"abc");
        let mut decoder = Decoder::new(&bytes);
        assert_eq!(decoder.u8(), Ok(7));
        assert_eq!(decoder.bool(), Ok(true));
        assert_eq!(decoder.i16(), Ok(-2));
        assert_eq!(decoder.u32(), Ok(3));
        assert_eq!(decoder.i64(), Ok(i64::MIN));
        assert_eq!(decoder.uuid(), Ok(Uuid([9; 16])));
        assert_eq!(decoder.text(), Ok("größe"));
        assert_eq!(decoder.counted(), Ok(&b"abc"[..]));
        assert_eq!(decoder.finish(), Ok(()));
    }

    #[test]
    fn a_count_beyond_the_input_is_refused() {
        let bytes = [0xff, 0xff, 0xff, 0xff, 1, 2, 3];
        let refused = CodecError::Count { count: u32::MAX as usize, remaining: 3 };
        assert_eq!(Decoder::new(&bytes).count(1), Err(refused));
        assert_eq!(Decoder::new(&bytes).count(0), Err(refused), "an element costs at least one byte");
        assert_eq!(Decoder::new(&bytes).counted(), Err(refused));
    }

    #[test]
    fn truncated_input_trailing_bytes_and_unknown_versions_are_refused() {
        assert_eq!(Decoder::new(&[0; 3]).u32(), Err(CodecError::Truncated { needed: 4, remaining: 3 }));
        assert_eq!(Decoder::new(&[0; 3]).finish(), Err(CodecError::Trailing(3)));
        assert_eq!(Decoder::new(&[2]).bool(), Err(CodecError::Value("a flag")));
        assert_eq!(Decoder::new(&[0, 1, 0xff]).text(), Err(CodecError::Utf8));
        let version = |byte| Decoder::new(&[byte]).version("a thing", 2);
        assert_eq!(version(2), Ok(2));
        assert_eq!(version(0), Err(CodecError::Version { what: "a thing", found: 0, newest: 2 }));
        assert_eq!(version(3), Err(CodecError::Version { what: "a thing", found: 3, newest: 2 }));
    }
}

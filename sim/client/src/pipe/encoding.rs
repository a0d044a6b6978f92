//! The bytes of the pipe's messages.
//!
//! Invariant: both sides are built from this same file, so the format has no versions.

use bytes::Bytes;

use super::messages::*;
use crate::{
    connection::{ClientEffects, ClientInput, ClientSocket},
    time::{Instant, Span},
};

/// A value that can cross the pipe.
pub trait Encoding: Sized {
    fn encode(&self, out: &mut Vec<u8>);
    /// Takes a value from the start of `input`. `None` if it is malformed.
    fn decode(input: &mut &[u8]) -> Option<Self>;
}

/// Encodes a struct as its fields, and an enum as the number of its variant and that variant's fields.
macro_rules! encoding {
    (struct $name:ident { $($field:tt),* }) => {
        impl Encoding for $name {
            fn encode(&self, out: &mut Vec<u8>) {
                $(self.$field.encode(out);)*
            }

            #[allow(clippy::init_numbered_fields, reason = "the rule also serves tuple structs")]
            fn decode(input: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Encoding::decode(input)?),* })
            }
        }
    };
    (enum $name:ident { $($number:literal => $variant:ident { $($field:ident),* }),* }) => {
        impl Encoding for $name {
            fn encode(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant { $($field),* } => {
                        out.push($number);
                        $($field.encode(out);)*
                    })*
                }
            }

            fn decode(input: &mut &[u8]) -> Option<Self> {
                match input.split_off_first()? {
                    $($number => Some(Self::$variant { $($field: Encoding::decode(input)?),* }),)*
                    _ => None,
                }
            }
        }
    };
}

encoding!(struct Instant { 0 });
encoding!(struct Span { 0 });
encoding!(struct ClientSocket { 0 });
encoding!(struct ClientEffects { dials, sends, closes });
encoding!(enum ClientInput { 0 => Connected { socket }, 1 => Frame { socket, frame }, 2 => Down { socket }, 3 => Heal {} });
encoding!(struct Setup { seed, duration, instances });
encoding!(struct Drawn { nodes, faults });
encoding!(struct ListedFault { at, description, target });
encoding!(enum Target { 0 => Cluster {}, 1 => Network {}, 2 => Instance { index, fault } });
encoding!(enum InstanceFault { 0 => Crash { requests, down }, 1 => Pause { lasting }, 2 => Outage { lasting } });
encoding!(struct Start { faults, machines, deadline, wants_page });
encoding!(enum Step { 0 => Poll { trace, machine, now, inputs }, 1 => End { trace, failure } });
encoding!(struct Polled { effects, deadline, notes, is_over });
encoding!(enum Verdict { 0 => Passed {}, 1 => Failed { at, explanation } });
encoding!(struct Summary { hash, page });

impl Encoding for bool {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        Some(*input.split_off_first()? != 0)
    }
}

impl Encoding for u64 {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.to_le_bytes());
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let (bytes, rest) = input.split_first_chunk()?;
        *input = rest;
        Some(Self::from_le_bytes(*bytes))
    }
}

impl Encoding for usize {
    fn encode(&self, out: &mut Vec<u8>) {
        (*self as u64).encode(out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        u64::decode(input)?.try_into().ok()
    }
}

impl Encoding for Bytes {
    fn encode(&self, out: &mut Vec<u8>) {
        encode_bytes(self, out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        decode_bytes(input).map(Self::from)
    }
}

impl Encoding for String {
    fn encode(&self, out: &mut Vec<u8>) {
        encode_bytes(self.as_bytes(), out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        Self::from_utf8(decode_bytes(input)?).ok()
    }
}

impl<T: Encoding> Encoding for Option<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        self.is_some().encode(out);
        if let Some(value) = self {
            value.encode(out);
        }
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        Some(if bool::decode(input)? { Some(T::decode(input)?) } else { None })
    }
}

impl<T: Encoding> Encoding for Vec<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        self.len().encode(out);
        self.iter().for_each(|item| item.encode(out));
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        (0..usize::decode(input)?).map(|_| T::decode(input)).collect()
    }
}

impl<A: Encoding, B: Encoding> Encoding for (A, B) {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
        self.1.encode(out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        Some((A::decode(input)?, B::decode(input)?))
    }
}

fn encode_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    bytes.len().encode(out);
    out.extend_from_slice(bytes);
}

fn decode_bytes(input: &mut &[u8]) -> Option<Vec<u8>> {
    let length = usize::decode(input)?;
    Some(input.split_off(..length)?.to_vec())
}

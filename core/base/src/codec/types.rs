//! The encodings of numbers, strings and collections. docs/design/formats.md lists them.
//!
//! Invariant: a collection grows only with the elements that were decoded, never by an announced count.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use kauri_protocol::records::{BatchHeader, HEADER_BYTES};

use super::{Codec, CodecError, Decoder, Encode};
use crate::ids::Uuid;

macro_rules! scalars {
    ($($type:ty: $bytes_min:literal, |$value:ident| $put:ident($argument:expr), |$from:ident| $decode:expr;)*) => {$(
        impl Codec for $type {
            const BYTES_MIN: usize = $bytes_min;

            fn encode(&self, out: &mut Vec<u8>) {
                let $value = self;
                out.$put($argument);
            }

            fn decode($from: &mut Decoder<'_>) -> Result<Self, CodecError> {
                $decode
            }
        }
    )*};
}

scalars! {
    bool: 1, |value| put_bool(*value), |from| from.bool();
    u8: 1, |value| put_u8(*value), |from| from.u8();
    u16: 2, |value| put_u16(*value), |from| from.u16();
    i16: 2, |value| put_i16(*value), |from| from.i16();
    u32: 4, |value| put_u32(*value), |from| from.u32();
    i32: 4, |value| put_i32(*value), |from| from.i32();
    u64: 8, |value| put_u64(*value), |from| from.u64();
    i64: 8, |value| put_i64(*value), |from| from.i64();
    Uuid: 16, |value| put_uuid(*value), |from| from.uuid();
    BatchHeader: 61, |header| put(&header.encode()), |from| {
        Self::parse(from.take(HEADER_BYTES)?).map_err(|_| CodecError::Value("the header of a batch"))
    };
    String: 2, |text| put_text(text), |from| from.text().map(Self::from);
    Box<str>: 2, |text| put_text(text), |from| from.text().map(Self::from);
    Arc<str>: 2, |text| put_text(text), |from| from.text().map(Self::from);
    // Copied, so that long-lived state does not keep a whole entry or frame in memory.
    Bytes: 4, |bytes| put_counted(bytes), |from| from.counted().map(Self::copy_from_slice);
}

macro_rules! pointers {
    ($($pointer:ident),*) => {$(
        impl<T: Codec> Codec for $pointer<T> {
            const BYTES_MIN: usize = T::BYTES_MIN;

            fn encode(&self, out: &mut Vec<u8>) {
                T::encode(self, out);
            }

            fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
                Ok(Self::new(T::decode(from)?))
            }
        }
    )*};
}

pointers!(Box, Arc);

// Plain loops: `collect` would instantiate iterator adapters, and a sort for sets and maps, for every element type.
macro_rules! lists {
    ($($list:ident<T $(: $bound:ident)?>::$add:ident),*) => {$(
        impl<T: Codec $(+ $bound)?> Codec for $list<T> {
            const BYTES_MIN: usize = 4;

            fn encode(&self, out: &mut Vec<u8>) {
                super::encode_list(self.iter(), out);
            }

            fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
                let mut list = Self::new();
                for _ in 0..from.count(T::BYTES_MIN)? {
                    list.$add(T::decode(from)?);
                }
                Ok(list)
            }
        }
    )*};
}

lists!(Vec<T>::push, VecDeque<T>::push_back, BTreeSet<T: Ord>::insert);

impl<K: Codec + Ord, V: Codec> Codec for BTreeMap<K, V> {
    const BYTES_MIN: usize = 4;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_count(self.len());
        for (key, value) in self {
            key.encode(out);
            value.encode(out);
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let mut map = Self::new();
        for _ in 0..from.count(K::BYTES_MIN + V::BYTES_MIN)? {
            map.insert(K::decode(from)?, V::decode(from)?);
        }
        Ok(map)
    }
}

impl<T: Codec> Codec for Option<T> {
    const BYTES_MIN: usize = 1;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_option(self.as_ref(), T::encode);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok(if from.bool()? { Some(T::decode(from)?) } else { None })
    }
}

impl<A: Codec, B: Codec> Codec for (A, B) {
    const BYTES_MIN: usize = A::BYTES_MIN + B::BYTES_MIN;

    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
        self.1.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok((A::decode(from)?, B::decode(from)?))
    }
}

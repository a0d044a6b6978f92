//! The codec for JSON.
//!
//! Invariant: what it writes is read back as the same numbers. serde_json alone writes NaN and infinity as `null`.

use std::marker::PhantomData;

use serde::{
    Serialize,
    de::DeserializeOwned,
    ser::{self, Error as _},
};

use super::{Codec, Subject};
use crate::BoxError;

/// How many levels of arrays and objects serde_json reads. It writes any number.
const DEPTH_MAX: usize = 127;

/// The codec that writes a `T` as JSON. Functions get the `T`. It refuses NaN and infinity, which JSON lacks, and
/// more than 127 levels of arrays and objects, which it could not read back.
#[derive(Debug)]
pub struct Json<T>(PhantomData<fn() -> T>);

impl<T: Serialize + DeserializeOwned + 'static> Codec for Json<T> {
    type Item = T;

    // Producers differ in spaces, escapes and the order of fields.
    const HAS_SPELLINGS: bool = true;

    fn standard() -> Option<Self> {
        Some(Self(PhantomData))
    }

    fn fields() -> Vec<String> {
        super::fields::of::<T>()
    }

    fn encode(&self, _: Subject<'_>, item: &T, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
        item.serialize(Finite)?;
        let start = bytes.len();
        serde_json::to_writer(&mut *bytes, item)?;
        if is_too_deep(&bytes[start..]) {
            return Err(
                format!("JSON with more than {DEPTH_MAX} levels of arrays and objects cannot be read back").into()
            );
        }
        Ok(())
    }

    fn decode(&self, _: Subject<'_>, bytes: &[u8]) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

/// Whether valid JSON exceeds [`DEPTH_MAX`].
fn is_too_deep(json: &[u8]) -> bool {
    // Counting is much faster than following the strings, and settles most values.
    if json.len() <= 2 * DEPTH_MAX || json.iter().filter(|byte| matches!(byte, b'[' | b'{')).count() <= DEPTH_MAX {
        return false;
    }
    let mut depth = 0;
    let mut is_in_string = false;
    let mut bytes = json.iter();
    while depth <= DEPTH_MAX
        && let Some(byte) = bytes.next()
    {
        match byte {
            b'\\' => {
                bytes.next();
            }
            b'"' => is_in_string = !is_in_string,
            b'[' | b'{' if !is_in_string => depth += 1,
            b']' | b'}' if !is_in_string => depth -= 1,
            _ => {}
        }
    }
    depth > DEPTH_MAX
}

/// Writes nothing, and fails for a float that is not finite.
struct Finite;

type Checked<T = ()> = serde_json::Result<T>;

macro_rules! accept {
    ($result:ty = $value:expr; $($method:ident($($parameter:ty),*))*) => {$(
        fn $method(self, $(_: $parameter),*) -> Checked<$result> {
            Ok($value)
        }
    )*};
}

macro_rules! descend {
    ($($method:ident($($parameter:ty),*))*) => {$(
        fn $method<T: Serialize + ?Sized>(self, $(_: $parameter,)* value: &T) -> Checked {
            value.serialize(self)
        }
    )*};
}

macro_rules! compounds {
    ($($name:ident { $($method:ident($($parameter:ty)?))* })*) => {$(
        impl ser::$name for Finite {
            type Ok = ();
            type Error = serde_json::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $parameter,)? value: &T) -> Checked {
                value.serialize(Self)
            })*

            accept!(() = (); end());
        }
    )*};
}

type Name = &'static str;

impl ser::Serializer for Finite {
    type Ok = ();
    type Error = serde_json::Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_f32(self, number: f32) -> Checked {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> Checked {
        if number.is_finite() { Ok(()) } else { Err(Self::Error::custom(format!("JSON has no number {number}"))) }
    }

    accept!(() = ();
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_none() serialize_unit() serialize_unit_struct(Name) serialize_unit_variant(Name, u32, Name));
    accept!(Self = Finite;
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(Name, usize) serialize_tuple_variant(Name, u32, Name, usize)
        serialize_struct(Name, usize) serialize_struct_variant(Name, u32, Name, usize));
    descend!(serialize_some() serialize_newtype_struct(Name) serialize_newtype_variant(Name, u32, Name));
}

compounds! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key() serialize_value() }
    SerializeStruct { serialize_field(Name) }
    SerializeStructVariant { serialize_field(Name) }
}

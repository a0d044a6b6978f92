//! The formats of keys and values.
//!
//! Invariant: only `Option` admits null. Text and numbers have the bytes of Kafka's serializers for Java.

use std::marker::PhantomData;

use kauri_client::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use crate::BoxError;

/// A format of keys or values. [`Topic`](crate::Topic) and [`Store`](crate::Store) name codecs, and functions get their
/// items.
///
/// | Codec | Item | Bytes |
/// |---|---|---|
/// | `String` | itself | UTF-8 |
/// | `Vec<u8>`, [`Bytes`] | itself | as they are |
/// | `u8` to `u128`, `i8` to `i128`, `f32`, `f64` | itself | big-endian |
/// | [`Json<T>`] | `T` | JSON, by serde |
/// | `Option<C>` | `Option<C::Item>` | those of `C`, or null |
/// | [`Windowed<C>`](crate::Windowed) | `Windowed<C::Item>` | end, start, and those of `C` |
///
/// Equal keys must have equal bytes, because partitions and stores compare bytes.
///
/// ```
/// use kauri_streams::{BoxError, Codec};
///
/// /// A number as decimal text.
/// struct Decimal;
///
/// impl Codec for Decimal {
///     type Item = u64;
///
///     fn encode(item: &u64, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
///         bytes.extend(item.to_string().bytes());
///         Ok(())
///     }
///
///     fn decode(bytes: &[u8]) -> Result<u64, BoxError> {
///         Ok(str::from_utf8(bytes)?.parse()?)
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(note = "for a type with serde's derives, name the codec `Json<{Self}>`")]
pub trait Codec: 'static {
    /// The decoded form, which the topology's functions take and return.
    type Item: 'static;

    /// Makes the item that stands for null. If there is none, null is malformed.
    const NULL: Option<fn() -> Self::Item> = None;

    /// Appends the item's bytes.
    ///
    /// # Errors
    /// Fails if the format cannot represent the item. That stops the application.
    fn encode(item: &Self::Item, bytes: &mut Vec<u8>) -> Result<(), BoxError>;

    /// Reads an item from a whole key or value that is not null.
    ///
    /// # Errors
    /// Fails if the bytes are malformed. For an input record, its [`Topic`](crate::Topic) decides what follows.
    fn decode(bytes: &[u8]) -> Result<Self::Item, BoxError>;

    /// Whether the item is written as null.
    fn is_null(_item: &Self::Item) -> bool {
        false
    }
}

pub(crate) fn encode<C: Codec>(item: &C::Item) -> Result<Option<Bytes>, BoxError> {
    if C::is_null(item) {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    C::encode(item, &mut bytes)?;
    Ok(Some(bytes.into()))
}

pub(crate) fn decode<C: Codec>(bytes: Option<&[u8]>) -> Result<C::Item, BoxError> {
    match (bytes, C::NULL) {
        (Some(bytes), _) => C::decode(bytes),
        (None, Some(null)) => Ok(null()),
        (None, None) => Err("it is null, and its type is no Option".into()),
    }
}

/// The codec that writes a `T` as JSON. It is only a name: functions get the `T`.
#[derive(Debug)]
pub struct Json<T>(PhantomData<fn() -> T>);

impl<T: Serialize + DeserializeOwned + 'static> Codec for Json<T> {
    type Item = T;

    fn encode(item: &T, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
        Ok(serde_json::to_writer(bytes, item)?)
    }

    fn decode(bytes: &[u8]) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

impl<C: Codec> Codec for Option<C> {
    type Item = Option<C::Item>;

    const NULL: Option<fn() -> Self::Item> = Some(|| None);

    fn encode(item: &Self::Item, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
        C::encode(item.as_ref().ok_or("null has no bytes")?, bytes)
    }

    fn decode(bytes: &[u8]) -> Result<Self::Item, BoxError> {
        C::decode(bytes).map(Some)
    }

    fn is_null(item: &Self::Item) -> bool {
        item.as_ref().is_none_or(C::is_null)
    }
}

macro_rules! codecs {
    ($($item:ty),* => $encode:expr, $decode:expr) => {$(
        impl Codec for $item {
            type Item = Self;

            fn encode(item: &Self, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
                bytes.extend_from_slice($encode(item).as_ref());
                Ok(())
            }

            fn decode(bytes: &[u8]) -> Result<Self, BoxError> {
                $decode(bytes)
            }
        }
    )*};
}

codecs!(String => Self::as_bytes, |bytes| Ok(str::from_utf8(bytes)?.to_owned()));
codecs!(Vec<u8> => Self::as_slice, |bytes| Ok(Self::from(bytes)));
codecs!(Bytes => std::convert::identity::<&[u8]>, |bytes| Ok(Self::copy_from_slice(bytes)));
codecs!(u8, u16, u32, u64, u128, i8, i16, i32, i64, i128, f32, f64 => |number: &Self| number.to_be_bytes(), |bytes| {
    exactly(bytes).map(Self::from_be_bytes)
});

fn exactly<const N: usize>(bytes: &[u8]) -> Result<[u8; N], BoxError> {
    bytes
        .try_into()
        .map_err(|_| format!("it has {} bytes, and a big-endian number of {N} was expected", bytes.len()).into())
}

/// Splits a big-endian `i64` from the front of an internal key or value.
pub(crate) fn split_i64(bytes: &[u8]) -> Result<(i64, &[u8]), BoxError> {
    let (number, rest) = bytes.split_first_chunk().ok_or("it is too short")?;
    Ok((i64::from_be_bytes(*number), rest))
}

//! The formats of keys and values.
//!
//! Invariant: only `Option` admits null. Text and numbers have the bytes of Kafka's serializers for Java.

mod fields;
mod json;
#[cfg(feature = "schemas")]
mod registered;

use std::panic::{AssertUnwindSafe, catch_unwind};

use kauri_client::{Bytes, Str};

pub use self::json::Json;
use crate::{BoxError, error::panic_text};

/// A format of keys or values. [`Topic`](crate::Topic) and [`Store`](crate::Store) name codecs, and functions get their
/// items.
///
/// | Codec | Item | Bytes |
/// |---|---|---|
/// | `String` | itself | UTF-8 |
/// | `Vec<u8>`, [`Bytes`] | itself | as they are |
/// | `u8` to `u128`, `i8` to `i128`, `f32`, `f64`, `bool` | itself | big-endian |
/// | [`Json<T>`] | `T` | JSON, by serde |
/// | `Avro<T>`, `JsonSchema<T>`, `Protobuf<T>` of `kauri-schema` | `T` | a registry's; needs the feature `schemas` |
/// | `Option<C>` | `Option<C::Item>` | those of `C`, or null |
/// | `(A, B)`, `(A, B, C)` | the tuple of their items | each part after its length, an `i32` that is -1 for null |
/// | [`Windowed<C>`](crate::Windowed) | `Windowed<C::Item>` | end, start, and those of `C` |
///
/// Equal keys must have equal bytes, because partitions and stores compare bytes.
///
/// A codec is a value, so it can have settings or a client; give it to [`Topic::values`](crate::Topic::values). It must
/// not block. If it has to wait, as for a schema, it returns [`Error::Retry`](crate::Error::Retry). With
/// [`Error::Config`](crate::Error::Config) it stops the application, and blames no record.
///
/// ```
/// use kauri_streams::{BoxError, Codec, Subject, Topic};
///
/// /// A number as text.
/// struct Digits { radix: u32 }
///
/// impl Codec for Digits {
///     type Item = u64;
///
///     fn encode(&self, _: Subject<'_>, item: &u64, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
///         bytes.extend(if self.radix == 16 { format!("{item:x}") } else { item.to_string() }.bytes());
///         Ok(())
///     }
///
///     fn decode(&self, _: Subject<'_>, bytes: &[u8]) -> Result<u64, BoxError> {
///         Ok(u64::from_str_radix(str::from_utf8(bytes)?, self.radix)?)
///     }
/// }
///
/// let colours = Topic::<String, Digits>::new("colours").values(Digits { radix: 16 });
/// ```
#[diagnostic::on_unimplemented(note = "for a type with serde's derives, name the codec `Json<{Self}>`")]
pub trait Codec: Sized + Send + Sync + 'static {
    /// The decoded form, which the topology's functions take and return.
    type Item: 'static;

    /// Makes the item that stands for null. If there is none, null is malformed.
    const NULL: Option<fn() -> Self::Item> = None;

    /// Whether other programs may write an item with other bytes, as JSON with spaces. A key's partition is then checked
    /// with the bytes that this codec writes for it. A codec that wraps another passes this on.
    const HAS_SPELLINGS: bool = false;

    /// Whether the bytes have the id of a schema, so that those of an item change with the schema. Such keys are refused
    /// for stores, repartitions and joins. A codec that wraps another passes this on.
    const HAS_SCHEMA_ID: bool = false;

    /// The codec that is used where only its type is named. Without one, each topic and store must be given a value.
    fn standard() -> Option<Self> {
        None
    }

    /// Appends the item's bytes.
    ///
    /// # Errors
    /// Fails if the format cannot represent the item. That stops the application.
    fn encode(&self, subject: Subject<'_>, item: &Self::Item, bytes: &mut Vec<u8>) -> Result<(), BoxError>;

    /// Reads an item from a whole key or value that is not null.
    ///
    /// # Errors
    /// Fails if the bytes are malformed. For an input record, its [`Topic`](crate::Topic) decides what follows.
    fn decode(&self, subject: Subject<'_>, bytes: &[u8]) -> Result<Self::Item, BoxError>;

    /// Whether the item is written as null.
    fn is_null(_item: &Self::Item) -> bool {
        false
    }

    /// Whether exactly the items between two bounds have bytes between theirs. Otherwise `range` refuses those bounds.
    /// `None` is an open end. With `is_in_tuple`, shorter bytes sort first.
    fn keeps_order(_bounds: [Option<&[u8]>; 2], _is_in_tuple: bool) -> bool {
        false
    }

    /// Names the parts of an item. If they change for a store, that is a new version of the topology, which keeps the
    /// state. So no instance of the old version writes an entry back without a new field. Default: none.
    fn fields() -> Vec<String> {
        Vec::new()
    }

    /// Names the format. An upgrade is refused if the name changes for a store. Default: the type's name, without its
    /// module and parameters.
    fn format() -> String {
        let name = std::any::type_name::<Self>().split('<').next().unwrap_or_default();
        name.rsplit("::").next().unwrap_or_default().to_owned()
    }
}

/// Where a codec's bytes are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Subject<'a> {
    /// For a store, its changelog topic.
    pub topic: &'a str,
    /// Whether the bytes are in the key, and not in the value.
    pub is_key: bool,
}

/// What a topology must know of a codec of keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyFormat {
    /// See [`Codec::format`].
    pub(crate) name: String,
    /// See [`Codec::HAS_SCHEMA_ID`].
    pub(crate) has_schema_id: bool,
}

impl KeyFormat {
    pub(crate) fn of<C: Codec>() -> Self {
        Self { name: C::format(), has_schema_id: C::HAS_SCHEMA_ID }
    }
}

/// A codec with its subject.
pub(crate) struct Coder<C: 'static> {
    given: Option<&'static C>,
    standard: Option<C>,
    topic: Str,
    is_key: bool,
}

impl<C: Codec> Coder<C> {
    pub(crate) fn new(given: Option<&'static C>, topic: &str, is_key: bool) -> Self {
        Self { given, standard: C::standard(), topic: topic.into(), is_key }
    }

    pub(crate) fn codec(&self) -> Result<&C, BoxError> {
        self.given.or(self.standard.as_ref()).ok_or_else(|| {
            let part = if self.is_key { "keys" } else { "values" };
            let format = C::format();
            let topic = &self.topic;
            format!("the codec {format} for {topic} has no value; give one with `{part}`, or implement Codec::standard")
                .into()
        })
    }

    pub(crate) fn append(&self, item: &C::Item, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
        self.codec()?.encode(self.subject(), item, bytes)
    }

    pub(crate) fn encode(&self, item: &C::Item) -> Result<Option<Bytes>, BoxError> {
        if C::is_null(item) {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        self.append(item, &mut bytes)?;
        Ok(Some(bytes.into()))
    }

    /// Bytes that make the codec panic are malformed.
    pub(crate) fn decode(&self, bytes: Option<&[u8]>) -> Result<C::Item, BoxError> {
        catch_unwind(AssertUnwindSafe(|| decode_nullable(self.codec()?, self.subject(), bytes)))
            .unwrap_or_else(|panic| Err(format!("its codec has panicked: {}", panic_text(&*panic)).into()))
    }

    fn subject(&self) -> Subject<'_> {
        Subject { topic: &self.topic, is_key: self.is_key }
    }
}

fn decode_nullable<C: Codec>(codec: &C, subject: Subject<'_>, bytes: Option<&[u8]>) -> Result<C::Item, BoxError> {
    match (bytes, C::NULL) {
        (Some(bytes), _) => codec.decode(subject, bytes),
        (None, Some(null)) => Ok(null()),
        (None, None) => Err("it is null, and its type is no Option".into()),
    }
}

/// As a value, it is `Some` of the inner codec.
impl<C: Codec> Codec for Option<C> {
    type Item = Option<C::Item>;

    const NULL: Option<fn() -> Self::Item> = Some(|| None);
    const HAS_SPELLINGS: bool = C::HAS_SPELLINGS;
    const HAS_SCHEMA_ID: bool = C::HAS_SCHEMA_ID;

    fn standard() -> Option<Self> {
        C::standard().map(Some)
    }

    fn encode(&self, subject: Subject<'_>, item: &Self::Item, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
        self.as_ref().ok_or("`None` is no codec")?.encode(subject, item.as_ref().ok_or("null has no bytes")?, bytes)
    }

    fn decode(&self, subject: Subject<'_>, bytes: &[u8]) -> Result<Self::Item, BoxError> {
        self.as_ref().ok_or("`None` is no codec")?.decode(subject, bytes).map(Some)
    }

    fn is_null(item: &Self::Item) -> bool {
        item.as_ref().is_none_or(C::is_null)
    }

    fn fields() -> Vec<String> {
        C::fields()
    }

    fn format() -> String {
        C::format()
    }
}

/// `$keeps_order` gets the top bit of each bound (a number's sign), or `None` for an open or empty bound.
macro_rules! codecs {
    ($($item:ty),* => $keeps_order:expr, $encode:expr, $decode:expr) => {$(
        impl Codec for $item {
            type Item = Self;

            fn standard() -> Option<Self> {
                Some(Self::default())
            }

            fn encode(&self, _: Subject<'_>, item: &Self, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
                bytes.extend_from_slice($encode(item).as_ref());
                Ok(())
            }

            fn decode(&self, _: Subject<'_>, bytes: &[u8]) -> Result<Self, BoxError> {
                $decode(bytes)
            }

            fn keeps_order(bounds: [Option<&[u8]>; 2], is_in_tuple: bool) -> bool {
                $keeps_order(bounds.map(|bound| bound?.first().map(|byte| *byte >= 0x80)), is_in_tuple)
            }
        }
    )*};
}

codecs!(String => text_keeps_order, Self::as_bytes, |bytes| Ok(str::from_utf8(bytes)?.to_owned()));
codecs!(Vec<u8> => text_keeps_order, Self::as_slice, |bytes| Ok(Self::from(bytes)));
codecs!(Bytes => text_keeps_order, std::convert::identity::<&[u8]>, |bytes| Ok(Self::copy_from_slice(bytes)));
codecs!(bool => |_, _| true, |it: &Self| [u8::from(*it)], |bytes: &[u8]| match bytes {
    [byte @ (0 | 1)] => Ok(*byte == 1),
    _ => Err("a bool is one byte, 0 or 1".into()),
});

macro_rules! number_codecs {
    ($($item:ty),* => $signs:pat) => {
        codecs!($($item),* => |signs: [Option<bool>; 2], _| matches!(signs, $signs),
            |number: &Self| number.to_be_bytes(), |bytes| exactly(bytes).map(Self::from_be_bytes));
    };
}

number_codecs!(u8, u16, u32, u64, u128 => [_, _]);
number_codecs!(i8, i16, i32, i64, i128 => [Some(false), Some(false)] | [Some(true), Some(true)]);
number_codecs!(f32, f64 => [Some(false), Some(false)]);

/// Empty text is the least in either order.
fn text_keeps_order(first_bits: [Option<bool>; 2], is_in_tuple: bool) -> bool {
    !is_in_tuple || first_bits == [None, None]
}

macro_rules! tuple_codec {
    ($($part:ident $index:tt),*) => {
        impl<$($part: Codec),*> Codec for ($($part,)*) {
            type Item = ($($part::Item,)*);

            const HAS_SPELLINGS: bool = $($part::HAS_SPELLINGS)||*;
            const HAS_SCHEMA_ID: bool = $($part::HAS_SCHEMA_ID)||*;

            fn standard() -> Option<Self> {
                Some(($($part::standard()?,)*))
            }

            fn encode(&self, subject: Subject<'_>, item: &Self::Item, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
                $(
                    let mut part = Vec::new();
                    let is_null = $part::is_null(&item.$index);
                    if !is_null {
                        self.$index.encode(subject, &item.$index, &mut part)?;
                    }
                    append_part(bytes, (!is_null).then_some(&part));
                )*
                Ok(())
            }

            fn decode(&self, subject: Subject<'_>, mut bytes: &[u8]) -> Result<Self::Item, BoxError> {
                let item = ($(decode_nullable(&self.$index, subject, take_part(&mut bytes)?)?,)*);
                if bytes.is_empty() { Ok(item) } else { Err("it is too long".into()) }
            }

            fn keeps_order(mut bounds: [Option<&[u8]>; 2], is_in_tuple: bool) -> bool {
                let mut is_prefix = true;
                !is_in_tuple && [$($part::keeps_order),*].iter().all(|keeps_order| {
                    let [from, to] = bounds.each_mut().map(|bound| take_part(bound.as_mut()?).ok()?);
                    if !is_prefix {
                        return keeps_order([from, None], true) && keeps_order([None, to], true);
                    }
                    is_prefix = from.is_some() && from == to;
                    is_prefix || keeps_order([from, to], true)
                })
            }

            fn fields() -> Vec<String> {
                [$($part::fields()),*].concat()
            }

            fn format() -> String {
                format!("({})", [$($part::format()),*].join(", "))
            }
        }
    };
}

tuple_codec!(A 0, B 1);
tuple_codec!(A 0, B 1, C 2);

/// Appends bytes or null after their length.
pub(crate) fn append_part(bytes: &mut Vec<u8>, part: Option<&[u8]>) {
    // A part that is too long for its length does not fit into a record either.
    bytes.extend(part.map_or(-1, |part| i32::try_from(part.len()).unwrap_or(i32::MAX)).to_be_bytes());
    bytes.extend_from_slice(part.unwrap_or_default());
}

/// Removes what [`append_part`] has written from the front.
pub(crate) fn take_part<'a>(bytes: &mut &'a [u8]) -> Result<Option<&'a [u8]>, BoxError> {
    let (length, rest) = bytes.split_first_chunk().ok_or("it is too short")?;
    let length = usize::try_from(i32::from_be_bytes(*length)).ok();
    let (part, rest) = rest.split_at_checked(length.unwrap_or(0)).ok_or("it is too short")?;
    *bytes = rest;
    Ok(length.map(|_| part))
}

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

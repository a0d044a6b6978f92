//! The [`record!`](crate::record) macro, which derives a type's encoding from its declaration.
//!
//! Invariant: the encoder and the decoder come from one list of fields, so they cannot disagree.

/// Declares structs and enums, and implements [`Codec`](crate::codec::Codec) for them.
///
/// - Fields are encoded in the order of their declaration, so **reordering them changes the format**.
/// - An enum variant is its one-byte tag, then its fields. The tag is not a discriminant: `as` and `Ord` ignore it.
///   Enums also implement [`Tagged`](crate::codec::Tagged).
/// - `where Self::check` names a `fn(&Self) -> Result<(), &'static str>` that every decoded value must pass.
/// - A tuple struct has one field, and a tuple variant one or two.
///
/// ```
/// use kauri_base::{codec::Codec, ids::NodeId, record};
///
/// record! {
///     enum Command {
///         Stop = 1,
///         Move { to: NodeId, is_urgent: bool } = 2,
///     }
/// }
///
/// assert_eq!(Command::Move { to: NodeId(7), is_urgent: true }.to_bytes(), [2, 0, 0, 0, 7, 1]);
/// ```
#[macro_export]
macro_rules! record {
    () => {};
    (
        $(#[$meta:meta])* $vis:vis struct $name:ident $(where $check:path)? {
            $($(#[$field_meta:meta])* $field_vis:vis $field:ident: $type:ty),* $(,)?
        }
        $($rest:tt)*
    ) => {
        $(#[$meta])* $vis struct $name { $($(#[$field_meta])* $field_vis $field: $type),* }
        $crate::record!(@struct $name { $($field: $type),* } $($check)?);
        $crate::record!($($rest)*);
    };
    ($(#[$meta:meta])* $vis:vis struct $name:ident($field_vis:vis $type:ty) $(where $check:path)?; $($rest:tt)*) => {
        $(#[$meta])* $vis struct $name($field_vis $type);
        $crate::record!(@struct $name { 0: $type } $($check)?);
        $crate::record!($($rest)*);
    };
    ($(#[$meta:meta])* $vis:vis struct $name:ident; $($rest:tt)*) => {
        $(#[$meta])* $vis struct $name;
        $crate::record!(@struct $name {});
        $crate::record!($($rest)*);
    };
    (
        $(#[$meta:meta])* $vis:vis enum $name:ident $(where $check:path)? {$(
            $(#[$variant_meta:meta])* $variant:ident
            $(($first:ty $(, $second:ty)?))?
            $({ $($(#[$field_meta:meta])* $field:ident: $type:ty),* $(,)? })?
            = $tag:tt,
        )*}
        $($rest:tt)*
    ) => {
        $(#[$meta])* $vis enum $name {$(
            $(#[$variant_meta])* $variant $(($first $(, $second)?))? $({ $($(#[$field_meta])* $field: $type),* })?,
        )*}

        const _: () = {
            use $crate::codec::{Codec, CodecError, Decoder, Tagged};

            impl Tagged for $name {
                fn tag(&self) -> u8 {
                    match self { $(Self::$variant { .. } => $tag,)* }
                }

                fn encode_fields(&self, _out: &mut Vec<u8>) {
                    match self {$(
                        Self::$variant
                        $(($crate::record!(@bind first $first) $(, $crate::record!(@bind second $second))?))?
                        $({ $($field),* })? => {
                            $(<$first as Codec>::encode(first, _out); $(<$second as Codec>::encode(second, _out);)?)?
                            $($(Codec::encode($field, _out);)*)?
                        }
                    )*}
                }

                #[deny(unreachable_patterns, reason = "each variant needs its own tag")]
                fn decode_fields(tag: u8, _from: &mut Decoder<'_>) -> Result<Self, CodecError> {
                    let value = match tag {
                        $($tag => Self::$variant
                            $((<$first as Codec>::decode(_from)? $(, <$second as Codec>::decode(_from)?)?))?
                            $({ $($field: Codec::decode(_from)?),* })?,
                        )*
                        _ => return Err(CodecError::Tag { what: stringify!($name), tag }),
                    };
                    $($check(&value).map_err(CodecError::Value)?;)?
                    Ok(value)
                }
            }

            impl Codec for $name {
                const BYTES_MIN: usize = 1 + $crate::codec::smallest(&[$(
                    0 $(+ <$first as Codec>::BYTES_MIN $(+ <$second as Codec>::BYTES_MIN)?)?
                    $($(+ <$type as Codec>::BYTES_MIN)*)?
                ),*]);

                fn encode(&self, out: &mut Vec<u8>) {
                    out.push(self.tag());
                    self.encode_fields(out);
                }

                fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
                    Self::decode_fields(from.u8()?, from)
                }
            }
        };
        $crate::record!($($rest)*);
    };
    (@struct $name:ident { $($field:tt: $type:ty),* } $($check:path)?) => {
        impl $crate::codec::Codec for $name {
            const BYTES_MIN: usize = 0 $(+ <$type as $crate::codec::Codec>::BYTES_MIN)*;

            fn encode(&self, _out: &mut Vec<u8>) {
                $($crate::codec::Codec::encode(&self.$field, _out);)*
            }

            fn decode(_from: &mut $crate::codec::Decoder<'_>) -> Result<Self, $crate::codec::CodecError> {
                let value = Self { $($field: $crate::codec::Codec::decode(_from)?),* };
                $($check(&value).map_err($crate::codec::CodecError::Value)?;)?
                Ok(value)
            }
        }
    };
    // Expands to the binding for a tuple field. `$type` is there only because `$(...)` needs a metavariable.
    (@bind $binding:ident $type:ty) => { $binding };
}

/// The minimum of a list, at compile time.
#[doc(hidden)]
pub const fn smallest(mut sizes: &[usize]) -> usize {
    let mut min = usize::MAX;
    while let [size, rest @ ..] = sizes {
        (min, sizes) = (if *size < min { *size } else { min }, rest);
    }
    min
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crate::codec::{Codec, CodecError};

    record! {
        #[derive(Debug, PartialEq)]
        struct Even(u8) where Self::check;

        #[derive(Debug, PartialEq)]
        enum Shape {
            Pair(Even, i16) = 7,
            Named { name: String, counts: BTreeMap<u8, Option<bool>> } = 2,
        }
    }

    impl Even {
        fn check(&self) -> Result<(), &'static str> {
            if self.0.is_multiple_of(2) { Ok(()) } else { Err("an even number") }
        }
    }

    #[test]
    fn fields_follow_the_tag_in_declaration_order() {
        let named = Shape::Named { name: "a".into(), counts: [(5, None), (6, Some(true))].into() };
        let shapes = vec![Shape::Pair(Even(4), -2), named];
        let golden = [&[0, 0, 0, 2][..], &[7, 4, 255, 254], &[2, 0, 1, b'a', 0, 0, 0, 2, 5, 0, 6, 1, 1]].concat();
        assert_eq!(shapes.to_bytes(), golden);
        assert_eq!(Codec::from_bytes(&golden), Ok(shapes));
        assert!((0..golden.len()).all(|end| Vec::<Shape>::from_bytes(&golden[..end]).is_err()));
    }

    #[test]
    fn unknown_tags_failed_checks_and_trailing_bytes_are_errors() {
        assert_eq!(Shape::from_bytes(&[0]), Err(CodecError::Tag { what: "Shape", tag: 0 }));
        assert_eq!(Shape::from_bytes(&[7, 3, 0, 0]), Err(CodecError::Value("an even number")));
        assert_eq!(Shape::from_bytes(&[7, 4, 0, 0, 0]), Err(CodecError::Trailing(1)));
    }

    #[test]
    fn the_shortest_variant_bounds_the_count_of_a_list() {
        let list = [0, 0, 0, 1, 7, 0, 0, 0];
        assert_eq!(Codec::from_bytes(&list), Ok(vec![Shape::Pair(Even(0), 0)]));
        assert_eq!(Vec::<Shape>::from_bytes(&list[..7]), Err(CodecError::Count { count: 1, remaining: 3 }));
    }
}

//! Bytes that need no allocation while they are short, as most keys and counters are.
//!
//! A map of separate allocations costs a cache miss for each comparison. Invariant: it compares as its slice does.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    hash::{Hash, Hasher},
    ops::Deref,
};

use kauri_client::Bytes;

const INLINE_BYTES: usize = 32;

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Short(Form);

#[derive(Clone, PartialEq, Eq)]
enum Form {
    /// The length, and the bytes with zeros after them.
    Inline(u8, [u8; INLINE_BYTES]),
    /// Only for more than [`INLINE_BYTES`].
    Shared(Bytes),
}

impl Short {
    pub(super) fn of(bytes: &[u8]) -> Self {
        let mut inline = [0; INLINE_BYTES];
        let Some(used) = inline.get_mut(..bytes.len()) else {
            return Self(Form::Shared(Bytes::copy_from_slice(bytes)));
        };
        used.copy_from_slice(bytes);
        Self(Form::Inline(bytes.len() as u8, inline))
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        match &self.0 {
            Form::Inline(..) => Bytes::copy_from_slice(self),
            Form::Shared(bytes) => bytes.clone(),
        }
    }
}

impl From<Bytes> for Short {
    fn from(bytes: Bytes) -> Self {
        if bytes.len() <= INLINE_BYTES { Self::of(&bytes) } else { Self(Form::Shared(bytes)) }
    }
}

impl Deref for Short {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Form::Inline(length, bytes) => &bytes[..usize::from(*length)],
            Form::Shared(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for Short {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Hash for Short {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (**self).hash(hasher);
    }
}

impl Ord for Short {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let words = |bytes: &[u8; INLINE_BYTES]| [0, 1].map(|index| u128::from_be_bytes(bytes.as_chunks().0[index]));
        match (&self.0, &other.0) {
            (Form::Inline(length, bytes), Form::Inline(other_length, other)) => {
                (words(bytes), length).cmp(&(words(other), other_length))
            }
            _ => (**self).cmp(&**other),
        }
    }
}

impl PartialOrd for Short {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn it_compares_as_its_slice(
        common in 0..40usize,
        ends in proptest::array::uniform2(proptest::collection::vec(0..2u8, 0..4)),
    ) {
        let [one, other] = ends.map(|end| [vec![0; common], end].concat());
        let short = Short::of(&one);
        let other_short = Short::from(Bytes::from(other.clone()));
        proptest::prop_assert_eq!((short.cmp(&other_short), short == other_short), (one.cmp(&other), one == other));
        proptest::prop_assert_eq!(short.to_bytes(), one);
    }
}

//! The typed keys and values of a store, and ranges of its keys.
//!
//! A stored value is a big-endian timestamp followed by the codec's bytes. A null value has no bytes, and the
//! complement of its timestamp.

use std::{
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use kauri_client::Bytes;

use crate::{
    BoxError, Codec, Error, Record, Result, Store,
    codec::{Coder, split_i64},
    record::Raw,
    task::State,
    topology::{EntryCheck, StoreId},
};

/// The limit of an encoded key. It leaves room for prefixes below the 65,535 bytes that a storage allows.
pub(crate) const KEY_BYTES_MAX: usize = 60_000;

/// The keys from `from` to before `to`. The default is all keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyRange {
    pub(crate) from: Vec<u8>,
    pub(crate) to: Option<Vec<u8>>,
}

impl KeyRange {
    pub(crate) fn between(from: impl Into<Vec<u8>>, to: impl Into<Vec<u8>>) -> Self {
        Self { from: from.into(), to: Some(to.into()) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.to.as_ref().is_some_and(|to| *to <= self.from)
    }

    /// The least key that is greater than `key`.
    pub(crate) fn after(key: &[u8]) -> Vec<u8> {
        [key, &[0]].concat()
    }

    /// The least key that is greater than all keys with this prefix.
    pub(crate) fn end_of_prefix(prefix: &[u8]) -> Vec<u8> {
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX).expect("a key prefix has a tag byte below 0xff");
        [&prefix[..last], &[prefix[last] + 1]].concat()
    }
}

/// Finds the bytes of the application's codecs in a stored key and value. `None` for an entry that has none.
pub(crate) type EntryLayout = for<'a> fn(&'a [u8], &'a [u8]) -> Option<Encoded<'a>>;

/// What [`Entries::encode_key`] and [`Entries::encode_value`] have written.
pub(crate) struct Encoded<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
}

/// The layout of a store whose operator adds nothing.
pub(crate) const PLAIN: EntryLayout = |key, value| Some(Encoded { key, value });

/// Encodes and decodes the entries of one store.
pub(crate) struct Entries<K: 'static, V: 'static> {
    pub(crate) store: Store<K, V>,
    pub(crate) key: Coder<K>,
    pub(crate) value: Coder<V>,
}

impl<K: Codec, V: Codec> Entries<K, V> {
    pub(crate) fn new(store: Store<K, V>, changelog: &str) -> Arc<Self> {
        let key = Coder::new(store.key_codec, changelog, true);
        let value = Coder::new(store.value_codec, changelog, false);
        Arc::new(Self { store, key, value })
    }

    pub(crate) fn name(&self) -> &'static str {
        self.store.name()
    }

    pub(crate) fn encode_key(&self, key: &K::Item) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.key.append(key, &mut bytes).map_err(|error| self.unwritable(error))?;
        self.check_length("a key", bytes.len(), KEY_BYTES_MAX)?;
        Ok(bytes)
    }

    pub(crate) fn encode_range(&self, keys: impl RangeBounds<K::Item>) -> Result<KeyRange> {
        let encode = |bound| match bound {
            Bound::Included(key) | Bound::Excluded(key) => self.encode_key(key).map(Some),
            Bound::Unbounded => Ok(None),
        };
        let from = encode(keys.start_bound())?;
        let to = encode(keys.end_bound())?;
        if from != to && !K::keeps_order([from.as_deref(), to.as_deref()], false) {
            return Err(Error::Config(format!(
                "store {} cannot read this range, because the bytes of {} have another order than its keys; filter \
                 `range(..)` instead, or for signed integers give two bounds of the same sign",
                self.name(),
                K::format()
            )));
        }
        // A `KeyRange` includes its start and excludes its end.
        let mut range = KeyRange { from: from.unwrap_or_default(), to };
        if let Bound::Excluded(_) = keys.start_bound() {
            range.from = KeyRange::after(&range.from);
        }
        if let Bound::Included(_) = keys.end_bound() {
            range.to = range.to.as_deref().map(KeyRange::after);
        }
        Ok(range)
    }

    pub(crate) fn encode_value(&self, value: &V::Item, timestamp: i64) -> Result<Bytes> {
        let is_null = V::is_null(value);
        let mut bytes = Vec::with_capacity(16);
        let stamp = if is_null { !timestamp } else { timestamp };
        bytes.extend(stamp.to_be_bytes());
        if !is_null {
            self.value.append(value, &mut bytes).map_err(|error| self.unwritable(error))?;
        }
        Ok(bytes.into_boxed_slice().into())
    }

    pub(crate) fn decode_key(&self, bytes: &[u8]) -> Result<K::Item> {
        self.key.decode(Some(bytes)).map_err(|error| self.unreadable(error))
    }

    /// The value and its timestamp.
    pub(crate) fn decode_value(&self, bytes: &[u8]) -> Result<(V::Item, i64)> {
        let (value, timestamp) = split_value(bytes).map_err(|error| self.unreadable(error))?;
        let value = self.value.decode(value).map_err(|error| self.unreadable(error))?;
        Ok((value, timestamp))
    }

    pub(crate) fn decode_entry(&self, key: &[u8], value: &[u8]) -> Result<(K::Item, V::Item)> {
        Ok((self.decode_key(key)?, self.decode_value(value)?.0))
    }

    /// A new value or a deletion, as the changelog has it.
    pub(crate) fn encode_write(&self, record: Record<K::Item, Option<V::Item>>) -> Result<Raw> {
        let key = self.encode_key(&record.key)?.into();
        let value = record.value.as_ref().map(|value| self.encode_value(value, record.timestamp)).transpose()?;
        Ok(record.map(|_, _| (Some(key), value)))
    }

    pub(crate) fn decode_write(&self, raw: &Raw) -> Result<Record<K::Item, Option<V::Item>>> {
        let value = raw.value.as_ref().map(|bytes| self.decode_value(bytes)).transpose()?;
        Ok(raw.derive(self.decode_key(raw.key.as_deref().unwrap_or_default())?, value.map(|(value, _)| value)))
    }

    /// Makes the function that tells whether these codecs read a stored entry, and would find it by its key.
    pub(crate) fn check(self: &Arc<Self>, layout: EntryLayout) -> EntryCheck {
        let entries = Arc::clone(self);
        Box::new(move |key, value| {
            let Some(Encoded { key, value }) = layout(key, value) else { return Ok(()) };
            let is_found = match entries.decode_key(key).and_then(|key| entries.encode_key(&key)) {
                Ok(again) => again == key,
                // The codec has refused the key. Other errors say nothing about its type.
                Err(Error::Upgrade(_) | Error::Function(_)) => false,
                Err(error) => return Err(error),
            };
            if !is_found {
                return Err(Error::Upgrade(format!(
                    "the store {} has keys of another type than its codec writes now, so they would not be found. Undo \
                     that, or give the store a new name, with which it starts empty",
                    entries.name()
                )));
            }
            entries.decode_value(value).map(drop)
        })
    }

    /// Like [`Self::check`], for a store that never looks an entry up by its key. A key need only be decodable.
    pub(crate) fn check_decoding(self: &Arc<Self>, layout: EntryLayout) -> EntryCheck {
        let entries = Arc::clone(self);
        Box::new(move |key, value| {
            let Some(Encoded { key, value }) = layout(key, value) else { return Ok(()) };
            entries.decode_entry(key, value).map(drop)
        })
    }

    /// No input record is at fault, so no rule for bad input applies to this error.
    pub(crate) fn unreadable(&self, error: impl Into<BoxError>) -> Error {
        let context = format!("store {} has an entry that does not fit its types", self.name());
        match Error::of_codec(error.into(), context) {
            Error::Function(reason) => Error::Upgrade(format!(
                "{reason}. Let the types read what earlier versions have stored, as with #[serde(default)] on a new \
                 field, or give the store a new name, with which it starts empty"
            )),
            other => other,
        }
    }

    pub(crate) fn check_length(&self, what: &str, length: usize, limit: usize) -> Result<()> {
        let problem = || self.unwritable(format!("{what} has {length} bytes, and the limit is {limit}").into());
        if length <= limit { Ok(()) } else { Err(problem()) }
    }

    fn unwritable(&self, error: BoxError) -> Error {
        Error::of_codec(error, format_args!("an entry of store {} cannot be encoded", self.name()))
    }
}

/// The codec's bytes or null, and the timestamp.
pub(crate) fn split_value(bytes: &[u8]) -> Result<(Option<&[u8]>, i64), BoxError> {
    let (stamp, rest) = split_i64(bytes)?;
    let is_null = stamp < 0;
    if is_null { Ok((None, !stamp)) } else { Ok((Some(rest), stamp)) }
}

/// A store as its operator uses it.
pub(crate) struct Typed<K: 'static, V: 'static> {
    pub(crate) id: StoreId,
    pub(crate) entries: Arc<Entries<K, V>>,
}

impl<K: Codec, V: Codec> Typed<K, V> {
    /// The value of an encoded key, and its timestamp.
    pub(crate) fn get(&self, state: &mut State, key: &[u8]) -> Result<Option<(V::Item, i64)>> {
        state.store(self.id).get(key)?.map(|bytes| self.decode_value(&bytes)).transpose()
    }

    pub(crate) fn put(&self, state: &mut State, key: Vec<u8>, value: &V::Item, timestamp: i64) -> Result<()> {
        self.put_encoded(state, key, self.encode_value(value, timestamp)?)
    }

    pub(crate) fn put_encoded(&self, state: &mut State, key: Vec<u8>, value: Bytes) -> Result<()> {
        self.check_length("it", key.len() + value.len(), self.store.entry_bytes_max)?;
        state.store(self.id).put(key, Some(value));
        Ok(())
    }

    pub(crate) fn delete(&self, state: &mut State, key: Vec<u8>) {
        state.store(self.id).put(key, None);
    }
}

impl<K, V> std::ops::Deref for Typed<K, V> {
    type Target = Entries<K, V>;

    fn deref(&self) -> &Entries<K, V> {
        &self.entries
    }
}

impl<K, V> Clone for Typed<K, V> {
    fn clone(&self) -> Self {
        Self { id: self.id, entries: Arc::clone(&self.entries) }
    }
}

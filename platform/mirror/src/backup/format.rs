//! The bytes of objects, pages and catalogs, as docs/reference/backup-format.md describes them.
//!
//! Invariant: no input panics, and memory grows only with the bytes that were really read.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_client::admin::{Acl, QuotaName, QuotaTarget};
use kauri_protocol::{
    acl::{Operation, Pattern, Permission, Resource},
    crc,
    messages::{alter_mirror::SourceConfig, cut::ShareProgress, export_users::StoredCredential},
    records::{BatchHeader, BatchView, Batches, HEADER_BYTES},
    wire::{Reader, Str, Uuid},
};

use super::{Catalog, PartitionCopy, TopicCopy, catalog::Part, names::DataName};
use crate::{Committed, Position, Security, Topic};

const MAGIC: &[u8; 8] = b"KAURIBAK";
const VERSION: u8 = 3;
const HEAD_BYTES: usize = MAGIC.len() + 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Object = 1,
    Page = 2,
    Catalog = 3,
    Announcement = 4,
}

/// Why something in a store cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Defect {
    #[error("is missing")]
    Missing,
    #[error("is damaged: {0}")]
    Damaged(&'static str),
    #[error(
        "has format version {0}, and this build knows only {VERSION}; use the `kauri` that wrote it, or another location"
    )]
    OtherVersion(u8),
}

const MALFORMED: Defect = Defect::Damaged("its content is malformed");

/// The first bytes of everything in a store. The body follows, and then [`seal`] ends it.
pub(super) fn head(kind: Kind) -> Vec<u8> {
    [&MAGIC[..], &[VERSION, kind as u8]].concat()
}

/// Appends the checksum, and also returns it.
pub(super) fn seal(mut bytes: Vec<u8>) -> (Bytes, u32) {
    let checksum = crc::of(&bytes);
    checksum.put(&mut bytes);
    (bytes.into(), checksum)
}

/// The body. The checksum comes first, so that a flipped bit is not taken for a newer version.
fn open(bytes: &Bytes, kind: Kind, expected: Option<u32>) -> Result<Bytes, Defect> {
    let sealed = bytes.split_last_chunk().filter(|(content, _)| content.len() >= HEAD_BYTES);
    let (content, checksum) = sealed.ok_or(Defect::Damaged("it is cut off"))?;
    let checksum = u32::from_be_bytes(*checksum);
    if crc::of(content) != checksum {
        return Err(Defect::Damaged("its checksum does not match"));
    }
    match content[..HEAD_BYTES].strip_prefix(MAGIC) {
        Some(&[version, _]) if version != VERSION => Err(Defect::OtherVersion(version)),
        Some(head) if head == [VERSION, kind as u8] && expected.is_none_or(|expected| expected == checksum) => {
            Ok(bytes.slice(HEAD_BYTES..content.len()))
        }
        _ => Err(Defect::Damaged("it has the content of something else")),
    }
}

fn encode(kind: Kind, value: &impl Field) -> (Bytes, u32) {
    let mut out = head(kind);
    value.put(&mut out);
    seal(out)
}

fn decode<T: Field>(body: Bytes) -> Result<T, Defect> {
    let mut from = Reader::new(body);
    T::take(&mut from).filter(|_| from.remaining() == 0).ok_or(MALFORMED)
}

/// The batches of an object. Its checksum covers theirs.
pub(super) fn decode_object(bytes: &Bytes, part: &Part) -> Result<Vec<BatchView>, Defect> {
    let mut walk = Batches::new(open(bytes, Kind::Object, Some(part.checksum))?);
    let batches = walk.by_ref().collect::<Result<Vec<_>, _>>().map_err(|_| MALFORMED)?;
    let has_expected_end = batches.last().is_some_and(|last| last.header().next_offset() == part.end);
    if has_expected_end && walk.remaining() == 0 { Ok(batches) } else { Err(MALFORMED) }
}

pub(super) fn encode_page(objects: Vec<Part>) -> (Bytes, u32) {
    encode(Kind::Page, &objects)
}

pub(super) fn decode_page(bytes: &Bytes, part: &Part) -> Result<Vec<Part>, Defect> {
    decode(open(bytes, Kind::Page, Some(part.checksum))?)
}

pub(super) fn encode_catalog(catalog: &Catalog) -> Bytes {
    encode(Kind::Catalog, catalog).0
}

pub(super) fn decode_catalog(bytes: &Bytes) -> Result<Catalog, Defect> {
    let catalog: Catalog = decode(open(bytes, Kind::Catalog, None)?)?;
    let is_consistent = |TopicCopy { topic, partitions }: &TopicCopy| {
        usize::try_from(topic.partitions) == Ok(partitions.len())
            && partitions.iter().all(|it| {
                [0, it.stable.log_start, it.stable.end, it.position.end].is_sorted()
                    && (0..=it.position.end).contains(&it.position.log_start)
            })
    };
    let is_sorted = catalog.topics.is_sorted_by(|one, next| one.topic.name < next.topic.name);
    if is_sorted && catalog.topics.iter().all(is_consistent) { Ok(catalog) } else { Err(MALFORMED) }
}

/// A value in a page or a catalog. Each takes at least one byte.
trait Field: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn take(from: &mut Reader) -> Option<Self>;
}

/// Structures, as their fields in this order.
macro_rules! structures {
    ($($name:ident { $($field:ident),* })*) => {$(
        impl Field for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn take(from: &mut Reader) -> Option<Self> {
                Some(Self { $($field: Field::take(from)?),* })
            }
        }
    )*};
}

structures! {
    Catalog { cluster_id, written_ms, pattern, topics, groups, group_configs, security, limits }
    TopicCopy { topic, partitions }
    Topic { name, cluster_id, id, partitions, leader_epoch, configs }
    SourceConfig { name, value, is_override }
    PartitionCopy { position, stable, tombstone_horizon, shares, pages, objects }
    ShareProgress { group, start_offset, ranges }
    Position { log_start, end, last_epoch, last_batch, synced_ms }
    Part { name, checksum, start, end, bytes, oldest_ms, newest_ms }
    DataName { run, number }
    Committed { offset, leader_epoch, metadata }
    Security { is_enabled, acls, quotas, users }
    Acl { principal, resource, name, pattern, operation, permission, host }
    QuotaTarget { user, client, address }
    StoredCredential { user, mechanism, iterations, salt, stored_key, server_key }
}

/// Values that are stored as another type, with the conversion to it and the one back, which may fail.
macro_rules! converted {
    ($($name:ty as $stored:ty: $to:expr, $back:expr;)*) => {$(
        impl Field for $name {
            fn put(&self, out: &mut Vec<u8>) {
                let to: fn(&Self) -> $stored = $to;
                to(self).put(out);
            }

            fn take(from: &mut Reader) -> Option<Self> {
                <$stored as Field>::take(from).and_then($back)
            }
        }
    )*};
}

converted! {
    i8 as [u8; 1]: |it| it.to_be_bytes(), |it| Some(Self::from_be_bytes(it));
    i32 as [u8; 4]: |it| it.to_be_bytes(), |it| Some(Self::from_be_bytes(it));
    u32 as [u8; 4]: |it| it.to_be_bytes(), |it| Some(Self::from_be_bytes(it));
    i64 as [u8; 8]: |it| it.to_be_bytes(), |it| Some(Self::from_be_bytes(it));
    u64 as [u8; 8]: |it| it.to_be_bytes(), |it| Some(Self::from_be_bytes(it));
    f64 as [u8; 8]: |it| it.to_be_bytes(), |it| Some(Self::from_be_bytes(it));
    Uuid as [u8; 16]: |it| it.0, |it| Some(Self(it));
    BatchHeader as [u8; HEADER_BYTES]: Self::encode, |it| Self::parse(&it).ok();
    bool as i8: |it| i8::from(*it), |it| matches!(it, 0 | 1).then_some(it == 1);
    Str as Bytes: |it| it.as_bytes().clone(), |it| Self::from_utf8(it).ok();
    Resource as i8: |it| *it as i8, Self::from_code;
    Pattern as i8: |it| *it as i8, Self::from_code;
    Operation as i8: |it| *it as i8, Self::from_code;
    Permission as i8: |it| *it as i8, Self::from_code;
    QuotaName as Option<Str>:
        |it| if let Self::Named(name) = it { Some(name.clone()) } else { None },
        |it| Some(it.map_or(Self::Default, Self::Named));
}

impl<const N: usize> Field for [u8; N] {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn take(from: &mut Reader) -> Option<Self> {
        from.bytes(N).ok()?[..].try_into().ok()
    }
}

impl Field for Bytes {
    fn put(&self, out: &mut Vec<u8>) {
        put_length(self.len(), out);
        out.extend_from_slice(self);
    }

    /// Copies, so that a name does not keep a whole catalog in memory.
    fn take(from: &mut Reader) -> Option<Self> {
        let length = u32::take(from)?.try_into().ok()?;
        Some(Self::copy_from_slice(&from.bytes(length).ok()?))
    }
}

impl<T: Field> Field for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn take(from: &mut Reader) -> Option<Self> {
        if bool::take(from)? { T::take(from).map(Some) } else { Some(None) }
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn take(from: &mut Reader) -> Option<Self> {
        Some((A::take(from)?, B::take(from)?))
    }
}

impl<T: Field> Field for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_length(self.len(), out);
        self.iter().for_each(|item| item.put(out));
    }

    fn take(from: &mut Reader) -> Option<Self> {
        take_list(from)
    }
}

impl<T: Field + Ord> Field for BTreeSet<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_length(self.len(), out);
        self.iter().for_each(|item| item.put(out));
    }

    fn take(from: &mut Reader) -> Option<Self> {
        take_list(from)
    }
}

impl<K: Field + Ord, V: Field> Field for BTreeMap<K, V> {
    fn put(&self, out: &mut Vec<u8>) {
        put_length(self.len(), out);
        for (key, value) in self {
            key.put(out);
            value.put(out);
        }
    }

    fn take(from: &mut Reader) -> Option<Self> {
        take_list::<(K, V), _>(from)
    }
}

fn put_length(length: usize, out: &mut Vec<u8>) {
    u32::try_from(length).expect("every length in a catalog fits into its length field").put(out);
}

/// Collecting into an `Option` reserves nothing for the count, which may be hostile.
fn take_list<T: Field, C: FromIterator<T>>(from: &mut Reader) -> Option<C> {
    (0..u32::take(from)?).map(|_| T::take(from)).collect()
}

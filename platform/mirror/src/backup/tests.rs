//! Tests of the formats, and of deletion and verification beside other runs. None needs a cluster.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    hint::black_box,
    pin::pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, future::LocalBoxFuture};
use kauri_client::{
    admin::{Acl, QuotaName, QuotaTarget},
    sans_io::{Monotonic, Now},
};
use kauri_protocol::{
    messages::{alter_mirror::SourceConfig, export_users::StoredCredential},
    records::{Attributes, BatchHeader, HEADER_BYTES, NO_PRODUCER},
    wire::{Str, Uuid},
};
use proptest::prelude::*;

use super::{
    catalog::Part,
    format::{self, Kind},
    names::{CatalogName, DataName, State},
    *,
};
use crate::{Committed, Position, Security, Topic};

const DAY_MS: i64 = 86_400_000;
const NOW_MS: i64 = 20_000 * DAY_MS;

/// An object with one empty batch at this offset.
fn object(offset: i64) -> (Part, Bytes) {
    let header = BatchHeader {
        base_offset: offset,
        batch_bytes: HEADER_BYTES,
        partition_leader_epoch: 1,
        checksum: 0,
        attributes: Attributes(0),
        last_offset_delta: 0,
        base_timestamp: 5,
        max_timestamp: 5,
        producer: NO_PRODUCER,
        record_count: 0,
    };
    let (bytes, checksum) = format::seal([&format::head(Kind::Object)[..], &header.encode()].concat());
    let name = DataName { run: 7, number: offset.unsigned_abs() };
    (Part { name, checksum, start: offset, end: offset + 1, bytes: 61, oldest_ms: 5, newest_ms: 5 }, bytes)
}

/// One topic of one partition, which has the objects at these offsets.
fn catalog(pattern: &str, name: &str, offsets: &[i64]) -> Catalog {
    let configs = vec![SourceConfig { name: "retention.ms".into(), value: "-1".into(), is_override: true }];
    let (name, id) = (name.into(), Uuid([1; 16]));
    let topic = Topic { name, cluster_id: "c".into(), id, partitions: 1, leader_epoch: 2, configs };
    let (part, bytes) = object(offsets[offsets.len() - 1]);
    let last_batch = Some(*format::decode_object(&bytes, &part).unwrap()[0].header());
    let position = Position { log_start: offsets[0], end: part.end, last_epoch: 1, last_batch, synced_ms: 9 };
    let objects = offsets.iter().map(|offset| object(*offset).0).collect();
    let topics = vec![TopicCopy {
        topic,
        partitions: vec![PartitionCopy { position, stable: position, objects, ..Default::default() }],
    }];
    Catalog { cluster_id: "c".into(), pattern: pattern.into(), topics, ..Catalog::default() }
}

fn full_catalog() -> Catalog {
    let committed = Committed { offset: 3, leader_epoch: 1, metadata: "m".into() };
    let target =
        QuotaTarget { user: Some(QuotaName::Named("bob".into())), client: Some(QuotaName::Default), address: None };
    let (user, salt, stored_key, server_key) = ("bob".into(), "s".into(), "k".into(), "v".into());
    let credential = StoredCredential { user, mechanism: 1, iterations: 4096, salt, stored_key, server_key };
    let security = Security {
        is_enabled: true,
        acls: [Acl::super_user("User:bob")].into(),
        quotas: [(target, [("producer_byte_rate".into(), 1.5)].into())].into(),
        users: [("bob".into(), vec![credential])].into(),
    };
    let groups = [("g".into(), [(("t".into(), 0), committed)].into())].into();
    Catalog { written_ms: NOW_MS, groups, security: Some(security), ..catalog(".*", "t", &[2, 3]) }
}

/// Gives changed bytes a valid checksum, as an attacker would.
fn resealed(bytes: &[u8]) -> (Bytes, u32) {
    format::seal(bytes[..bytes.len() - 4].to_vec())
}

#[test]
fn a_catalog_round_trips_and_its_bytes_do_not_change() {
    let bytes = format::encode_catalog(&full_catalog());
    assert_eq!(format::decode_catalog(&bytes), Ok(full_catalog()));
    // Change these only with the version of the format.
    assert_eq!((bytes.len(), resealed(&bytes).1), (609, 552_848_073));
}

#[test]
fn every_flipped_bit_and_every_cut_is_damage() {
    let (part, object) = object(4);
    let (page, checksum) = format::encode_page(vec![part]);
    let check = |bytes: Bytes, decode: &dyn Fn(&Bytes) -> Option<Defect>| {
        assert_eq!(decode(&bytes), None);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(decode(&flipped.into()), Some(Defect::Damaged(_))), "bit {bit}");
            assert!(matches!(decode(&bytes.slice(..bit / 8)), Some(Defect::Damaged(_))), "{} bytes", bit / 8);
        }
    };
    check(object, &|bytes| format::decode_object(bytes, &part).err());
    check(page, &|bytes| format::decode_page(bytes, &Part { checksum, ..part }).err());
    check(format::encode_catalog(&full_catalog()), &|bytes| format::decode_catalog(bytes).err());
}

#[test]
fn other_content_and_newer_versions_are_refused() {
    let other = Some(Defect::Damaged("it has the content of something else"));
    assert_eq!(format::decode_object(&object(1).1, &object(2).0).err(), other);
    assert_eq!(format::decode_catalog(&object(1).1).err(), other);
    let mut newer = format::encode_catalog(&full_catalog()).to_vec();
    newer[8] = 4;
    assert_eq!(format::decode_catalog(&resealed(&newer).0), Err(Defect::OtherVersion(4)));
}

proptest! {
    #[test]
    fn hostile_bytes_never_panic(changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..6)) {
        let (part, object) = object(4);
        for original in [format::encode_catalog(&full_catalog()), format::encode_page(vec![part]).0, object] {
            let mut bytes = original.to_vec();
            changes.iter().for_each(|(index, byte)| *index.get_mut(&mut bytes) = *byte);
            let (bytes, checksum) = resealed(&bytes);
            drop(format::decode_object(&bytes, &Part { checksum, ..part }));
            drop(format::decode_page(&bytes, &Part { checksum, ..part }));
            if let Ok(catalog) = format::decode_catalog(&bytes) {
                black_box((catalog.bytes(), catalog.covers(&catalog, &[])));
            }
        }
    }

    #[test]
    fn names_round_trip_and_sort_as_their_text(
        names in prop::array::uniform2((prop_oneof![0..2_i64, 0..NOW_MS], 0..20_u64, prop::option::of(0..NOW_MS))),
        number: u64,
    ) {
        let [one, other] = names.map(|(started_ms, id, written)| CatalogName {
            run: Run { started_ms, id },
            state: written.map_or(State::Complete, State::Checkpoint),
        });
        prop_assert_eq!(CatalogName::parse(&one.to_string()["catalogs/".len()..]), Some(one));
        prop_assert_eq!(one.cmp(&other), one.to_string().cmp(&other.to_string()));
        let data = DataName { run: one.run.id, number };
        prop_assert_eq!(DataName::parse(&format!("{data}.tmp")["data/".len()..]), Some(data));
    }
}

/// A store that never fails, and a clock that stands still.
#[derive(Default)]
struct Memory {
    files: RefCell<BTreeMap<String, Bytes>>,
    requests: Cell<usize>,
    /// What another process does before the request with this number.
    #[allow(clippy::type_complexity, reason = "it is used once")]
    concurrent_action: Cell<Option<(usize, fn(&Self))>>,
}

impl Memory {
    fn request<T: 'static>(
        &self,
        work: impl FnOnce(&mut BTreeMap<String, Bytes>) -> T,
    ) -> LocalBoxFuture<'_, Result<T, StoreError>> {
        let number = self.requests.replace(self.requests.get() + 1);
        if let Some((_, action)) = self.concurrent_action.get().filter(|(at, _)| *at == number) {
            action(self);
        }
        std::future::ready(Ok(work(&mut self.files.borrow_mut()))).boxed_local()
    }

    fn repository(&self) -> Repository<'_> {
        Repository::new(self, self, Duration::ZERO)
    }

    /// Stores a catalog with its objects.
    fn add(&self, name: CatalogName, catalog: &Catalog) {
        let mut files = self.files.borrow_mut();
        let objects = catalog.topics[0].partitions[0].objects.iter();
        files.extend(objects.map(|part| (part.name.to_string(), object(part.start).1)));
        files.insert(name.to_string(), format::encode_catalog(catalog));
    }

    fn announce(&self, run: Run) {
        self.files.borrow_mut().insert(run.announcement(), Bytes::new());
    }

    /// Completes a run with this catalog, and lets it delete what is older than a week.
    fn finish(&self, catalog: &Catalog) -> Expired {
        self.announce(run(0));
        self.add(run(0).catalog(), catalog);
        let options = CreateOptions { keep: Some(Duration::from_secs(7 * 86_400)), ..CreateOptions::default() };
        let hidden_of = async |names: Vec<Str>| Ok(names.into_iter().filter(|name| *name == "hidden").collect());
        done(self.repository().expire(run(0), catalog, &options, hidden_of, &|_| {})).unwrap()
    }

    fn objects(&self) -> Vec<u64> {
        self.files
            .borrow()
            .keys()
            .filter_map(|name| Some(DataName::parse(name.strip_prefix("data/")?)?.number))
            .collect()
    }
}

impl Store for Memory {
    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> LocalBoxFuture<'a, Result<(), StoreError>> {
        self.request(|files| drop(files.insert(name.to_owned(), bytes)))
    }

    fn get<'a>(&'a self, name: &'a str) -> LocalBoxFuture<'a, Result<Option<Bytes>, StoreError>> {
        self.request(|files| files.get(name).cloned())
    }

    fn list<'a>(&'a self, directory: &'a str) -> LocalBoxFuture<'a, Result<Vec<String>, StoreError>> {
        self.request(|files| {
            files.keys().filter_map(|name| Some(name.strip_prefix(directory)?[1..].to_owned())).collect()
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> LocalBoxFuture<'a, Result<(), StoreError>> {
        self.request(|files| drop(files.remove(name)))
    }
}

impl Clock for Memory {
    fn now(&self) -> Now {
        Now { monotonic: Monotonic(0), wall_ms: NOW_MS }
    }

    fn sleep(&self, _: Duration) -> LocalBoxFuture<'_, ()> {
        unreachable!("the store in memory never fails")
    }
}

fn done<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
    }
}

fn run(days_ago: i64) -> Run {
    Run { started_ms: NOW_MS - days_ago * DAY_MS, id: 1 }
}

#[test]
fn expiry_deletes_only_what_no_kept_backup_needs() {
    let store = Memory::default();
    store.files.borrow_mut().insert("data/notes.txt".to_owned(), Bytes::new());
    store.add(run(9).catalog(), &catalog(".*", "t", &[1, 2]));
    store.add(run(6).catalog(), &catalog(".*", "t", &[2, 3]));
    store.add(CatalogName { run: run(5), state: State::Checkpoint(NOW_MS) }, &catalog(".*", "t", &[3, 4]));
    assert_eq!(store.finish(&catalog(".*", "t", &[5])), Expired { backups: 1, objects: 2 });
    assert_eq!(store.objects(), [2, 3, 5]);
    assert!(store.files.borrow().contains_key("data/notes.txt"));
}

#[test]
fn a_narrower_run_keeps_the_last_backup_of_what_it_leaves_out() {
    let mut without_passwords = full_catalog();
    without_passwords.security.iter_mut().flat_map(|it| it.users.values_mut()).for_each(Vec::clear);
    for (older, own) in [
        (catalog(".*", "hidden", &[1]), catalog(".*", "u", &[5])),
        (Catalog { written_ms: 0, ..full_catalog() }, without_passwords),
        (catalog(".*", "t", &[1]), catalog("u", "u", &[5])),
        (Catalog { written_ms: 0, ..full_catalog() }, catalog(".*", "t", &[5])),
    ] {
        let store = Memory::default();
        [20, 10].into_iter().for_each(|age| store.add(run(age).catalog(), &older));
        store.finish(&own);
        assert_eq!(done(store.repository().backups()), Ok(vec![run(10), run(0)]));
    }
}

#[test]
fn another_run_prevents_deletion_until_it_is_abandoned() {
    let recent = Run { started_ms: NOW_MS - 1000, id: 2 };
    for (other, checkpoint_ms, deleted) in
        [(recent, 0, 0), (run(2), NOW_MS - 1000, 0), (run(2), NOW_MS - 2 * DAY_MS, 1)]
    {
        let store = Memory::default();
        store.announce(other);
        store.add(CatalogName { run: other, state: State::Checkpoint(checkpoint_ms) }, &catalog(".*", "t", &[1]));
        assert_eq!(store.finish(&catalog(".*", "t", &[5])).objects, deleted);
    }
}

#[test]
fn a_run_that_begins_at_any_moment_keeps_its_objects_and_those_of_the_catalog_that_it_read() {
    // It builds on the old catalog if that is still there, and has uploaded object 9.
    let begin = |store: &Memory| {
        store.announce(Run { started_ms: NOW_MS, id: 2 });
        let mut files = store.files.borrow_mut();
        let base = files.get(&run(9).catalog().to_string()).cloned();
        files.extend(base.map(|base| ("base".to_owned(), base)));
        files.insert(object(9).0.name.to_string(), object(9).1);
    };
    for moment in 0.. {
        let store = Memory { concurrent_action: Cell::new(Some((moment, begin))), ..Memory::default() };
        store.add(run(9).catalog(), &catalog(".*", "t", &[1]));
        store.finish(&catalog(".*", "t", &[5]));
        if store.requests.get() <= moment {
            return assert_eq!(store.objects(), [5]);
        }
        let has_base = store.files.borrow().contains_key("base");
        assert!(store.objects().ends_with(if has_base { &[1, 5, 9] } else { &[5, 9] }), "at request {moment}");
    }
}

#[test]
fn verification_reports_damage_and_not_a_backup_that_expires_meanwhile() {
    let expire = |store: &Memory| {
        let gone = [run(9).catalog().to_string(), object(1).0.name.to_string()];
        store.files.borrow_mut().retain(|name, _| !gone.contains(name));
    };
    for moment in 0..8 {
        let store = Memory { concurrent_action: Cell::new(Some((moment, expire))), ..Memory::default() };
        store.add(run(9).catalog(), &catalog(".*", "t", &[1, 2]));
        store.add(run(1).catalog(), &catalog(".*", "t", &[2, 3]));
        store.files.borrow_mut().remove(&object(3).0.name.to_string());
        let damage = done(store.repository().verify(vec![run(9), run(1)], &|_| {})).unwrap().damage;
        let found: Vec<_> = damage.iter().map(|it| (it.defect, it.content.as_str(), it.backups)).collect();
        assert_eq!(found, [(Defect::Missing, "offsets 3 to 3 of partition 0 of topic t", (run(1), run(1)))]);
    }
}

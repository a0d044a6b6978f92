//! The identity file is replaced atomically, counts boots, and refuses foreign data.

use bytes::Bytes;
use kauri_base::{
    ids::{BootNumber, ClusterId, DirectoryId, FeatureLevel, FileSequence, NodeId, Uuid},
    io::{Effects, Exit, FileName, OperationIds},
    rng::Rng,
    testing::{
        disk::{Crash, Disk},
        sample,
    },
};

use super::MODES;
use crate::{
    identity::{DirectoryState, Identity, IdentityKeeper, Move, PreviousIncarnation},
    wal::WalKey,
};

const NODE: NodeId = NodeId(3);

struct Crashed;

struct Start {
    keeper: IdentityKeeper,
    ids: OperationIds,
    operations_left: u64,
}

impl Start {
    fn new(node: NodeId, number: u64, operations_left: u64) -> Self {
        let keeper = IdentityKeeper::start(node, FeatureLevel::ARTIFICIAL, &mut Rng::new(1, node, "identity", number));
        Self { keeper, ids: OperationIds::default(), operations_left }
    }

    fn settle(&mut self, disk: &mut Disk) -> Result<Result<(), Crashed>, Exit> {
        loop {
            let mut effects = Effects::default();
            self.keeper.poll(&mut effects, &mut self.ids);
            let Some(operation) = effects.disk.pop() else { return Ok(Ok(())) };
            assert!(effects.is_empty(), "the identity keeper issues one disk operation at a time");
            if self.operations_left == 0 {
                return Ok(Err(Crashed));
            }
            self.operations_left -= 1;
            let result = disk.run(operation.action);
            assert!(self.keeper.handle(operation.id, &result)?);
        }
    }
}

fn started(disk: &mut Disk, number: u64) -> IdentityKeeper {
    let mut start = Start::new(NODE, number, u64::MAX);
    assert!(start.settle(disk).unwrap().is_ok());
    assert!(start.keeper.is_durable());
    start.keeper
}

#[test]
fn every_start_is_counted_and_the_directory_keeps_its_id() {
    let mut disk = Disk::default();
    let first = started(&mut disk, 1).identity().cloned().unwrap();
    assert_eq!((first.node, first.boot, first.cluster), (NODE, BootNumber(1), None));
    for boot in 2..5 {
        disk.crash(Crash::Nothing, &mut Rng::new(1, NODE, "power", 0));
        let again = started(&mut disk, boot).identity().cloned().unwrap();
        assert_eq!(again, Identity { boot: BootNumber(boot), ..first.clone() });
    }
}

#[test]
fn a_crash_at_every_operation_leaves_the_old_identity_or_the_new_one() {
    let cluster = ClusterId(Uuid([9; 16]));
    for mode in MODES {
        for seed in sample(0..20, 7) {
            for operations in 0..18 {
                let mut random = Rng::new(seed, NODE, "power", operations);
                let mut disk = Disk::default();
                let before = started(&mut disk, 1).identity().cloned().unwrap();
                let mut start = Start::new(NODE, 2, operations);
                let counted = start.settle(&mut disk).unwrap().is_ok();
                let formed = counted && {
                    start.keeper.set_cluster(cluster, Bytes::from_static(b"three nodes"));
                    assert!(!start.keeper.is_durable());
                    start.settle(&mut disk).unwrap().is_ok()
                };
                disk.crash(mode, &mut random);
                let after = started(&mut disk, 3).identity().cloned().unwrap();
                assert_eq!((after.directory, after.wal_key), (before.directory, before.wal_key));
                assert!(after.boot > before.boot);
                assert!(!counted || after.boot == BootNumber(3), "a persisted boot number survives a crash");
                assert!(!formed || after.cluster == Some(cluster));
                assert_eq!(after.cluster.is_some(), !after.formation.is_empty());
            }
        }
    }
}

#[test]
fn the_identity_is_hidden_until_the_boot_number_is_durable() {
    let mut disk = Disk::default();
    started(&mut disk, 1);
    for operations in 0.. {
        let mut disk = disk.clone();
        let mut start = Start::new(NODE, 2, operations);
        let is_over = start.settle(&mut disk).unwrap().is_ok();
        let is_known = start.keeper.identity().is_some();
        disk.crash(Crash::Nothing, &mut Rng::new(1, NODE, "power", 0));
        let next = started(&mut disk, 3).identity().cloned().unwrap();
        assert!(!is_known || next.boot == BootNumber(3), "after {operations} operations");
        if is_over {
            assert!(is_known);
            break;
        }
    }
}

#[test]
fn a_node_boots_on_a_full_disk() {
    let mut disk = Disk::default();
    started(&mut disk, 1);
    disk.capacity = Some(disk.used());
    for boot in 2..5 {
        assert_eq!(started(&mut disk, boot).identity().unwrap().boot, BootNumber(boot));
    }
}

#[test]
fn crashes_without_room_for_a_second_file_leave_an_intact_copy() {
    let mut disk = Disk::default();
    let mut boot = started(&mut disk, 1).identity().unwrap().boot;
    disk.delete(FileName::IdentityNew);
    disk.capacity = Some(disk.used());
    let mut random = Rng::new(1, NODE, "power", 0);
    for number in 2..1000 {
        let mut start = Start::new(NODE, number, random.below(12));
        let is_over = start.settle(&mut disk).unwrap().is_ok();
        assert!(!is_over || start.keeper.is_durable());
        if let Some(identity) = start.keeper.identity() {
            assert!(identity.boot > boot, "no boot number is used twice");
            boot = identity.boot;
        }
        let crash = if random.below(2) == 0 { Crash::Process } else { Crash::Torn };
        disk.crash(crash, &mut random);
    }
    assert!(boot > BootNumber(100));
}

/// The file holds everything twice.
#[test]
fn a_flipped_bit_in_one_copy_is_harmless() {
    let mut disk = Disk::default();
    let before = started(&mut disk, 1).identity().cloned().unwrap();
    for byte in (0..100).chain(4090..4200) {
        let mut disk = disk.clone();
        disk.flip_bit(FileName::Identity, byte, (byte % 8) as u8);
        let after = started(&mut disk, 2).identity().cloned().unwrap();
        assert_eq!(after, Identity { boot: BootNumber(2), ..before.clone() }, "byte {byte}");
    }
}

#[test]
fn every_state_of_a_directory_and_the_first_incarnation_are_stored() {
    use DirectoryState::{AcksLost, NeedsOperator, Sound, Suspect, Unexplained};
    let first = started(&mut Disk::default(), 1).identity().cloned().unwrap();
    let before = Some(PreviousIncarnation { directory: first.directory, wal_key: first.wal_key, boot: first.boot });
    for trust in [Sound, Suspect, Unexplained, AcksLost, NeedsOperator] {
        let identity = Identity { trust, before, boot: BootNumber(2), ..first.clone() };
        assert_eq!(Identity::decode(&identity.encode()).ok(), Some(identity));
    }
}

#[test]
fn damage_of_both_copies_is_noticed() {
    let mut disk = Disk::default();
    started(&mut disk, 1);
    for byte in 0..100 {
        let mut disk = disk.clone();
        disk.flip_bit(FileName::Identity, byte, 3);
        disk.flip_bit(FileName::Identity, 4096 + byte * 7, 5);
        match Start::new(NODE, 2, u64::MAX).settle(&mut disk) {
            Err(Exit::Damaged { file, .. }) => assert_eq!(file, "identity"),
            _ => panic!("damage at byte {byte} was not detected"),
        }
    }
}

#[test]
fn a_truncated_file_is_damage() {
    let mut disk = Disk::default();
    started(&mut disk, 1);
    let bytes = Bytes::copy_from_slice(disk.content(FileName::Identity));
    for length in 0..bytes.len() {
        assert!(matches!(Identity::decode(&bytes.slice(..length)), Err(Exit::Damaged { .. })), "{length} bytes");
    }
    assert!(Identity::decode(&[&bytes[..], b"x"].concat().into()).is_err());
}

#[test]
fn the_directory_of_another_node_is_refused_by_name() {
    let mut disk = Disk::default();
    started(&mut disk, 1);
    let Err(Exit::Refused(message)) = Start::new(NodeId(4), 2, u64::MAX).settle(&mut disk) else {
        panic!("node 4 took node 3's directory")
    };
    assert!(message.contains("belongs to node 3") && message.contains("says node 4"), "{message}");
}

#[test]
fn data_without_identity_is_refused() {
    let mut disk = Disk::default();
    disk.put(FileName::Wal(FileSequence(7)), vec![0; 4096]);
    let Err(Exit::Refused(message)) = Start::new(NODE, 1, u64::MAX).settle(&mut disk) else {
        panic!("a directory with a WAL but no identity file was accepted")
    };
    assert!(message.contains("wal/0000000000000007.wal"), "{message}");
}

fn golden(text: &str) -> Vec<u8> {
    text.split_whitespace().map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect()
}

#[test]
fn the_identity_matches_golden_bytes() {
    let identity = Identity {
        node: NodeId(3),
        directory: DirectoryId(Uuid(*b"directory id 16B")),
        boot: BootNumber(5),
        wal_key: WalKey(0x0102_0304_0506_0708),
        level: FeatureLevel::FIRST,
        has_wal: true,
        cluster: Some(ClusterId(Uuid(*b"cluster id, 16 B"))),
        formation: Bytes::from_static(b"formation"),
        has_previous_files: false,
        moving: None,
        trust: DirectoryState::Sound,
        is_needed: false,
        home: None,
        before: None,
    };
    let mut older = golden(include_str!("identity-v2.hex"));
    older.resize(4096, 0);
    assert!(matches!(Identity::decode(&older.repeat(2).into()), Err(Exit::Refused(_))), "an old file is not damage");

    let identity = Identity { has_previous_files: true, moving: Some(Move::Aside(BootNumber(7))), ..identity };
    let before = PreviousIncarnation {
        directory: DirectoryId(Uuid(*b"the one before..")),
        wal_key: WalKey(4),
        boot: BootNumber(2),
    };
    let identity = Identity { trust: DirectoryState::AcksLost, is_needed: true, before: Some(before), ..identity };
    let mut copy = golden(include_str!("identity-v15.hex"));
    copy.resize(4096, 0);
    let file = [&copy[..], &copy].concat();
    assert_eq!(identity.encode(), file, "the format of version 15 never changes");
    assert_eq!(Identity::decode(&file.into()).unwrap(), identity);

    let newer = Identity { level: FeatureLevel(FeatureLevel::ARTIFICIAL.0 + 1), ..identity };
    assert!(matches!(Identity::decode(&newer.encode()), Err(Exit::Refused(why)) if why.contains("a newer build")));
}

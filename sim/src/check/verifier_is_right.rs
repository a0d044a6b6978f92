//! The verifier of `kauri log verify` finds nothing in the WAL and the checkpoints of an unharmed disk, as a killed
//! process would leave them. In a copy with one flipped bit it finds damage.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_core::{
    io::FileName,
    log::{
        checkpoint::CheckpointDone,
        identity::Identity,
        offline::{
            checkpoint,
            wal::{WalFile, WalItemKind, damage, scan},
        },
    },
};

use crate::{
    failure::Failure,
    rng::Rng,
    world::{disk::Disk, node::node_id},
};

/// The size of the header of a WAL write.
const HEADER_BYTES: u64 = 128;

pub fn check(node: usize, disk: &Disk, rng: &mut Rng) -> Result<(), Failure> {
    verify(disk, rng)
        .map_err(|why| Failure::new("verifier_is_right", format!("on node {} the verifier {why}", node_id(node))))
}

fn verify(disk: &Disk, rng: &mut Rng) -> Result<(), String> {
    let Some(Ok(identity)) = disk.content(FileName::Identity).as_ref().map(Identity::decode) else { return Ok(()) };
    let key = identity.wal_key;
    let content = |file| disk.content(file).expect("a listed file exists");
    let (mut wal, mut done) = (Vec::<WalFile>::new(), BTreeMap::new());
    // Where the first payload of a write begins. Its header and directories come before that.
    let mut payloads = BTreeMap::new();
    for file in disk.names() {
        let FileName::Wal(sequence) = file else { continue };
        wal.push(scan(key, sequence, &content(file), |item| {
            if item.length > 0 {
                let first = payloads.entry(item.write).or_insert(item.offset);
                *first = item.offset.min(*first);
            }
            if item.kind == WalItemKind::CheckpointDone
                && let Ok(record) = CheckpointDone::decode(&item.payload)
            {
                done.insert(FileName::Checkpoint(record.number), record);
            }
        }));
    }
    wal.sort_by_key(|file| file.file);
    done.retain(|file, _| disk.names().any(|name| name == *file));
    let checkpoints: Vec<_> = done.iter().map(|(file, done)| checkpoint::check(key, done, &content(*file))).collect();
    let base = checkpoint::wal_base(&checkpoints);
    let of_wal = damage(&wal, base, checkpoints.last());
    if let Some(found) = checkpoints.iter().flat_map(|it| &it.findings).chain(&of_wal).next() {
        return Err(format!("says of {} at byte {}: {}", found.file.path(), found.offset, found.what));
    }
    let flipped = |file, at: u64| {
        let mut bytes = content(file).to_vec();
        bytes[usize::try_from(at).expect("simulated files fit into memory")] ^= 1;
        Bytes::from(bytes)
    };
    let missed = |file: FileName, at| Err(format!("misses a flipped bit at byte {at} of {}", file.path()));
    if let Some((file, done)) = done.last_key_value() {
        let at = rng.below(done.length);
        if checkpoint::check(key, done, &flipped(*file, at)).findings.is_empty() {
            return missed(*file, at);
        }
    }
    // Spare the last write, which may be torn.
    if let Some(newest) = wal.iter_mut().rfind(|file| !file.writes.is_empty()).filter(|file| file.writes.len() > 1) {
        let write = &newest.writes[rng.index(newest.writes.len() - 1)];
        let at = rng.range(write.offset, payloads.get(&write.number).unwrap_or(&(write.offset + HEADER_BYTES)) - 1);
        let file = FileName::Wal(newest.file);
        *newest = scan(key, newest.file, &flipped(file, at), |_| {});
        if damage(&wal, base, checkpoints.last()).is_empty() {
            return missed(file, at);
        }
    }
    Ok(())
}

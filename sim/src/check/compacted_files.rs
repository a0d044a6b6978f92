//! At the end of a run, compacted files are intact, and replicas that applied the same compaction hold the same bytes.
//!
//! A pass begins at the log start of its time, so batches before the present log start are not compared.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_core::{
    ids::{GroupId, Offset},
    io::FileName,
    log::segment::{CompactedCheck, Compaction},
};
use kauri_protocol::records::Batches;

use crate::{
    failure::Failure,
    world::{disk::Disk, node::node_id},
};

/// Checks the files on `disks`, given as pairs of node index and disk.
pub fn check<'a>(
    disks: impl Iterator<Item = (usize, &'a Disk)>,
    log_start: impl Fn(GroupId) -> Offset,
) -> Result<(), Failure> {
    let mut known: BTreeMap<(GroupId, Compaction), (usize, Bytes)> = BTreeMap::new();
    for (node, disk) in disks {
        let mut newest = BTreeMap::new();
        for file in disk.names() {
            if let FileName::Compacted { group, .. } = file {
                // Older files, including those of earlier replicas on this node, are awaiting deletion.
                newest.insert(group, file);
            }
        }
        for (group, file) in newest {
            let content = disk.content(file).expect("a listed file exists");
            let mut check = CompactedCheck::new(file, content.len() as u64);
            while let Some((at, length)) = check.wanted() {
                let at = usize::try_from(at).expect("simulated files fit into memory");
                check.take(content.get(at..at + length).unwrap_or_default());
            }
            // A file that is still being written has no trailer.
            let Some((compaction, bytes)) = check.compaction() else { continue };
            if let Some(finding) = check.finish().first() {
                let (path, at, what) = (finding.file.path(), finding.offset, &finding.what);
                return Err(Failure::new(
                    "compacted_files",
                    format!("node {}: {path} at byte {at}: {what}", node_id(node)),
                ));
            }
            let batches = content.slice(..usize::try_from(bytes).expect("simulated files fit into memory"));
            let start = log_start(group);
            let deleted = Batches::new(batches.clone())
                .map_while(Result::ok)
                .take_while(|it| it.header().next_offset() <= start.0);
            let batches = batches.slice(deleted.map(|batch| batch.bytes().len()).sum::<usize>()..);
            let (other, same) = known.entry((group, compaction)).or_insert_with(|| (node, batches.clone()));
            if *same != batches {
                let explanation = format!(
                    "of group {group}, compacted to {compaction:?}, {} bytes are left on node {other} and {} on node {node}, and they differ",
                    same.len(),
                    batches.len(),
                    other = node_id(*other),
                    node = node_id(node)
                );
                return Err(Failure::new("compacted_files", explanation));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kauri_core::{ids::ReplicaId, io::DiskAction};
    use kauri_protocol::records::{BatchBuilder, BatchView, Compression, Producer};

    use super::*;

    /// A disk with a compacted file that holds `batches`, built from the format reference.
    fn disk(replica: u64, until: i64, batches: &[u8]) -> Disk {
        let mut file = batches.to_vec();
        file.extend(crc32c::crc32c(batches).to_le_bytes());
        file.extend([0; 20]);
        let index_crc = crc32c::crc32c(&file[batches.len()..]);
        let trailer = file.len();
        file.extend(b"KCMP\x01\0\0\0");
        file.extend([65_536u32, 1].map(u32::to_le_bytes).concat());
        file.extend(
            [5, until.cast_unsigned(), 0, until.cast_unsigned(), batches.len() as u64, 0]
                .map(u64::to_le_bytes)
                .concat(),
        );
        file.extend(index_crc.to_le_bytes());
        let crc = crc32c::crc32c(&file[trailer..]);
        file.extend(crc.to_le_bytes());
        let name = FileName::Compacted { group: GroupId(5), replica: ReplicaId(replica), number: 1 };
        let mut disk = Disk::default();
        disk.perform(DiskAction::Write { file: name, offset: 0, slices: vec![file.into()] }, 0).unwrap();
        disk
    }

    fn verdict(disks: &[Disk]) -> Result<(), Failure> {
        check(disks.iter().enumerate(), |_| Offset(0))
    }

    #[test]
    fn replicas_that_keep_different_records_are_caught() {
        assert!(verdict(&[disk(1, 9, b"one"), disk(2, 9, b"one"), disk(3, 8, b"two")]).is_ok(), "a replica may lag");
        assert!(verdict(&[disk(1, 9, b"one"), disk(2, 9, b"two")]).is_err());
    }

    #[test]
    fn replicas_may_differ_only_before_the_log_start() {
        let batch = |offset| {
            let mut builder = BatchBuilder::new(Compression::None);
            builder.append(0, None, None, &[]).unwrap();
            let batch = BatchView::new(builder.build(Producer::default()).unwrap()).unwrap();
            batch.patched(offset, 0, None).to_bytes()
        };
        let disks = [disk(1, 9, &[batch(3), batch(4)].concat()), disk(2, 9, &batch(4))];
        assert!(check(disks.iter().enumerate(), |_| Offset(4)).is_ok());
        assert!(check(disks.iter().enumerate(), |_| Offset(3)).is_err());
    }

    #[test]
    fn unrepaired_damage_is_caught() {
        let mut damaged = disk(1, 9, b"one");
        let name = FileName::Compacted { group: GroupId(5), replica: ReplicaId(1), number: 1 };
        let slices = vec![Bytes::from_static(b"x")];
        damaged.perform(DiskAction::Write { file: name, offset: 1, slices }, 0).unwrap();
        assert!(verdict(&[damaged]).is_err());
    }
}

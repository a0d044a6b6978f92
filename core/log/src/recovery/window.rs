//! Buffered reads of WAL files. A failed read aborts startup, except for a few bad sectors that the caller detects.

use std::collections::BTreeSet;

use bytes::Bytes;
use kauri_base::{
    ids::{FileSequence, OperationId},
    io::{DiskResult, Effects, Exit, FileName, Issuer, OperationIds},
    limits::{SECTOR_BYTES, WAL_READ_BYTES},
};

use crate::{window, window::Fetched};

/// Unreadable WAL sectors after which recovery considers the device broken. Each failed read may take seconds.
const WAL_UNREADABLE_SECTORS_MAX: usize = 2048;

/// A [`window::Window`] over WAL files that tracks which of them have unreadable sectors.
#[derive(Debug)]
pub(super) struct Window {
    window: window::Window,
    /// Files with unreadable sectors.
    unreadable: BTreeSet<FileSequence>,
}

impl Default for Window {
    fn default() -> Self {
        let window = window::Window::new(Issuer::Recovery, limit!(WalRead, WAL_READ_BYTES))
            .with_rescue(SECTOR_BYTES, WAL_UNREADABLE_SECTORS_MAX);
        Self { window, unreadable: BTreeSet::new() }
    }
}

impl Window {
    /// The bytes of the range, fewer at the file's end, with zeros for bad sectors. `None` while a read is pending.
    pub(super) fn bytes(&mut self, file: FileSequence, offset: u64, length: usize) -> Option<Bytes> {
        match self.window.bytes(FileName::Wal(file), offset, length) {
            Fetched::Bytes(bytes) => {
                if self.window.unreadable(offset, bytes.len()).is_some() {
                    self.unreadable.insert(file);
                }
                Some(bytes)
            }
            Fetched::Wait => None,
            Fetched::Failed(error) => unreachable!("a failed WAL read ends start-up: {error}"),
        }
    }

    /// Like [`Window::bytes`], for callers that would mistake zeros for unwritten bytes.
    ///
    /// # Errors
    ///
    /// [`Exit::DiskFailed`] if some of the range cannot be read.
    pub(super) fn readable_bytes(
        &mut self,
        file: FileSequence,
        offset: u64,
        length: usize,
    ) -> Result<Option<Bytes>, Exit> {
        let Some(bytes) = self.bytes(file, offset, length) else { return Ok(None) };
        match self.window.unreadable(offset, bytes.len()) {
            Some(error) => Err(Exit::DiskFailed { operation: "read", file: FileName::Wal(file).path(), error }),
            None => Ok(Some(bytes)),
        }
    }

    pub(super) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        self.window.poll(effects, ids);
    }

    /// Whether the range that was just returned has unreadable sectors.
    pub(super) fn is_unreadable(&self, offset: u64, length: usize) -> bool {
        self.window.unreadable(offset, length).is_some()
    }

    pub(super) fn unreadable(&self) -> &BTreeSet<FileSequence> {
        &self.unreadable
    }

    /// False if the operation is not the window's.
    pub(super) fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        if !self.window.handle(operation, result) {
            return Ok(false);
        }
        match self.window.take_failure() {
            Some((file, error)) => Err(Exit::DiskFailed { operation: "read", file: file.path(), error }),
            None => Ok(true),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use kauri_base::io::{DiskAction, DiskError, DiskOutput};

    use super::*;

    const FILE: FileSequence = FileSequence(1);
    const FAILED: DiskResult = Err(DiskError::Io { errno: 5 });

    /// Completes reads with bytes of value 7, and fails those that touch `unreadable`.
    fn run(window: &mut Window, unreadable: Range<u64>, file_bytes: u64) -> Result<(), Exit> {
        let mut ids = OperationIds::default();
        loop {
            let mut effects = Effects::default();
            window.poll(&mut effects, &mut ids);
            let Some(operation) = effects.disk.pop() else { return Ok(()) };
            let DiskAction::Read { offset, length, .. } = operation.action else { panic!("expected a read") };
            let end = file_bytes.min(offset + length as u64);
            let result = if offset < unreadable.end && unreadable.start < end {
                FAILED
            } else {
                Ok(DiskOutput::Read(Bytes::from(vec![7; (end - offset) as usize])))
            };
            assert!(window.handle(operation.id, &result)?);
        }
    }

    #[test]
    fn sectors_around_a_bad_one_are_read() {
        let block = SECTOR_BYTES as u64;
        let mut window = Window::default();
        assert_eq!(window.bytes(FILE, 100, 50), None);
        run(&mut window, 3 * block..4 * block, 8 * block).unwrap();
        assert_eq!(window.bytes(FILE, 100, 50), Some(Bytes::from(vec![7; 50])));
        let around = window.bytes(FILE, 3 * block - 1, SECTOR_BYTES + 2).unwrap();
        let sevens = around.iter().filter(|byte| **byte == 7).count();
        assert_eq!((sevens, around[0], around[SECTOR_BYTES + 1]), (2, 7, 7), "the bad sector reads as zeros");
        assert_eq!(window.bytes(FILE, 8 * block - 10, 50).unwrap().len(), 10, "a read stops at the end of the file");

        let readable = window.readable_bytes(FILE, 3 * block - 100, 100);
        assert_eq!(readable, Ok(Some(Bytes::from(vec![7; 100]))));
        let unreadable = window.readable_bytes(FILE, 3 * block - 100, 101);
        assert!(matches!(unreadable, Err(Exit::DiskFailed { operation: "read", .. })), "{unreadable:?}");
    }

    #[test]
    fn too_many_bad_sectors_fail_the_read() {
        let mut window = Window::default();
        window.bytes(FILE, 0, 4 * WAL_UNREADABLE_SECTORS_MAX * SECTOR_BYTES);
        let failed = run(&mut window, 0..u64::MAX, 1 << 40);
        assert!(matches!(failed, Err(Exit::DiskFailed { operation: "read", .. })), "{failed:?}");
    }
}

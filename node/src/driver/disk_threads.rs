//! The threads that carry out disk operations: one for the WAL, one for large writes, a few for everything else.
//!
//! Invariant: the operations of [`kauri_core::io::Effects::wal`] are carried out strictly in the order they were
//! queued, each after the one before it ended. All others run in any order.

use std::{
    io,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    thread::JoinHandle,
};

use kauri_core::{
    ids::GroupId,
    io::{DiskAction, DiskOperation, Input},
};
use slog::{Logger, info};

use super::{
    disk::Disk,
    event::{Events, send_input},
    pacing::SLICE_BYTES_MIN,
    thread,
};

/// Counts of disk operations since the start.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) wal_writes: AtomicU64,
    pub(crate) wal_syncs: AtomicU64,
    /// Syncs of segments, checkpoints, directories and preallocated files.
    pub(crate) other_syncs: AtomicU64,
}

impl Counts {
    fn count_wal(&self, action: &DiskAction) {
        if matches!(action, DiskAction::Write { .. }) {
            self.wal_writes.fetch_add(1, Relaxed);
        } else if matches!(action, DiskAction::Sync { .. }) {
            self.wal_syncs.fetch_add(1, Relaxed);
        }
    }

    fn count_other(&self, action: &DiskAction) {
        if matches!(action, DiskAction::Sync { .. } | DiskAction::SyncDirectory { .. }) {
            self.other_syncs.fetch_add(1, Relaxed);
        }
    }
}

/// The queues of the disk threads. When this is dropped, the threads finish the queued operations and exit.
pub(crate) struct DiskQueues {
    pub(crate) wal: mpsc::Sender<Vec<DiskOperation>>,
    large_writes: mpsc::Sender<DiskOperation>,
    disk: mpsc::Sender<DiskOperation>,
    files: Arc<Disk>,
}

impl DiskQueues {
    /// See [`kauri_core::io::Effects::served`].
    pub(crate) fn served(&self, group: GroupId) {
        self.files.served(group);
    }

    /// Queues an operation that is not the WAL's. Large writes run one after the other: together they would delay the
    /// WAL's syncs, and leave no thread for reads.
    pub(crate) fn send(&self, operation: DiskOperation) -> Result<(), mpsc::SendError<DiskOperation>> {
        let is_large = matches!(&operation.action, DiskAction::Write { slices, .. }
            if slices.iter().map(|slice| slice.len() as u64).sum::<u64>() > SLICE_BYTES_MIN);
        if is_large { self.large_writes.send(operation) } else { self.disk.send(operation) }
    }
}

pub(crate) struct DiskThreads {
    pub(crate) queues: DiskQueues,
    pub(crate) threads: Vec<JoinHandle<()>>,
    pub(crate) counts: Arc<Counts>,
}

pub(crate) fn start(
    node: &str,
    io_threads: usize,
    disk: &Arc<Disk>,
    events: &Events,
    logger: &Logger,
) -> io::Result<DiskThreads> {
    let counts = Arc::new(Counts::default());
    let (wal, wal_operations) = mpsc::channel::<Vec<DiskOperation>>();
    let (other, operations) = mpsc::channel();
    let mut threads = Vec::new();
    threads.push({
        let (disk, events, counts) = (Arc::clone(disk), events.clone(), Arc::clone(&counts));
        let mut logger = Some(logger.clone());
        thread::spawn(format!("{node}-wal"), events.clone(), move || {
            let execute = |DiskOperation { id, action }| {
                counts.count_wal(&action);
                Input::Disk { operation: id, result: disk.execute_for_wal(action) }
            };
            for operations in wal_operations {
                // A write and its sync are reported together, so that the core's thread wakes once.
                let results: Vec<Input> = operations.into_iter().map(execute).collect();
                results.into_iter().for_each(|result| send_input(&events, result));
                if let Some(logger) = logger.take_if(|_| disk.refuses_direct_writes()) {
                    info!(logger, "the file system has no direct writes: all writes go through the page cache");
                }
            }
        })?
    });
    let (large_writes, writes) = mpsc::channel();
    threads.push({
        let (disk, events) = (Arc::clone(disk), events.clone());
        thread::spawn(format!("{node}-writes"), events.clone(), move || {
            writes.into_iter().for_each(|operation| execute(&disk, operation, &events));
        })?
    });
    let operations = Arc::new(Mutex::new(operations));
    for number in 0..io_threads {
        let (disk, events, operations) = (Arc::clone(disk), events.clone(), Arc::clone(&operations));
        let counts = Arc::clone(&counts);
        threads.push(thread::spawn(format!("{node}-disk-{number}"), events.clone(), move || {
            while let Some(operation) = next(&operations) {
                counts.count_other(&operation.action);
                execute(&disk, operation, &events);
            }
        })?);
    }
    Ok(DiskThreads { queues: DiskQueues { wal, large_writes, disk: other, files: Arc::clone(disk) }, threads, counts })
}

/// Waits for the next disk operation. The threads share one receiver, so any of them may get it.
fn next(operations: &Mutex<mpsc::Receiver<DiskOperation>>) -> Option<DiskOperation> {
    operations.lock().unwrap_or_else(PoisonError::into_inner).recv().ok()
}

fn execute(disk: &Disk, operation: DiskOperation, events: &Events) {
    let result = disk.execute(operation.action);
    send_input(events, Input::Disk { operation: operation.id, result });
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kauri_core::{
        ids::{FileSequence, OperationId},
        io::{DiskAction, DiskError, DiskOutput, FileName, Issuer},
    };

    use super::*;
    use crate::driver::{data_directory::DataDirectory, event::Event};

    fn results(events: &mpsc::Receiver<Event>, count: usize) -> Vec<(u64, Result<DiskOutput, DiskError>)> {
        let result = |event| match event {
            Event::Input(Input::Disk { operation, result }) => (operation.number, result),
            _ => panic!("disk threads report disk operations only"),
        };
        events.iter().take(count).map(result).collect()
    }

    #[test]
    fn the_wal_keeps_its_order() {
        let root = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::new(DataDirectory::open(root.path()).unwrap()).unwrap());
        let (events, reports) = mpsc::channel();
        let DiskThreads { queues, threads, counts } =
            start("node-1", 4, &disk, &events, &Logger::root(slog::Discard, slog::o!())).unwrap();

        // Each write overwrites the previous one, and a read sees the last.
        let file = FileName::Wal(FileSequence(1));
        for id in 0..200 {
            let slices = vec![Bytes::copy_from_slice(&u64::to_be_bytes(id))];
            let action = match id % 3 {
                2 => DiskAction::Read { file, offset: 0, length: 8 },
                _ => DiskAction::Write { file, offset: 0, slices },
            };
            let id = OperationId { number: id, issuer: Issuer::Wal };
            queues.wal.send(vec![DiskOperation { id, action }]).unwrap();
        }
        let mut written = 0;
        for (position, (id, result)) in results(&reports, 200).into_iter().enumerate() {
            assert_eq!(id, position as u64);
            match result.unwrap() {
                DiskOutput::Done => written = id,
                DiskOutput::Read(bytes) => assert_eq!(bytes, &written.to_be_bytes()[..]),
                DiskOutput::List(_) => panic!("the test submits no List operation"),
            }
        }

        drop(queues);
        threads.into_iter().for_each(|thread| thread.join().unwrap());
        assert_eq!(counts.wal_writes.load(Relaxed), 134, "reads are not counted");
        assert_eq!(counts.wal_syncs.load(Relaxed), 0, "nothing was synced");
    }

    #[test]
    fn every_operation_completes_once_even_if_it_fails() {
        let root = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::new(DataDirectory::open(root.path()).unwrap()).unwrap());
        let (events, reports) = mpsc::channel();
        let DiskThreads { queues, threads, .. } =
            start("node-1", 4, &disk, &events, &Logger::root(slog::Discard, slog::o!())).unwrap();
        for id in 0..50 {
            let file = FileName::Wal(FileSequence(id));
            let action = DiskAction::Read { file, offset: 0, length: 8 };
            queues.disk.send(DiskOperation { id: OperationId { number: id, issuer: Issuer::Wal }, action }).unwrap();
        }
        let mut completed = results(&reports, 50);
        completed.sort_by_key(|(id, _)| *id);
        for (expected, (id, result)) in completed.into_iter().enumerate() {
            assert_eq!(id, expected as u64);
            assert_eq!(result.unwrap_err(), DiskError::NotFound);
        }
        drop(queues);
        threads.into_iter().for_each(|thread| thread.join().unwrap());
    }
}

//! A hash of every event of a run. Two runs of one plan must produce the same hash.
//!
//! Invariant: it covers all inputs and effects of every core, with payloads as their CRC-32C. It never covers
//! addresses, log lines or real time.

use std::hash::Hash as _;

use kauri_core::io::{DiskAction, DiskOperation, Input};
pub use kauri_sim_client::digest::Digest;

pub(super) fn add_operation(digest: &mut Digest, operation: &DiskOperation) {
    digest.number(operation.id.number);
    match &operation.action {
        DiskAction::Create { file, size } => {
            file.hash(digest);
            digest.numbers([30, *size]);
        }
        DiskAction::Allocate { file, size } => {
            file.hash(digest);
            digest.numbers([41, *size]);
        }
        DiskAction::Write { file, offset, slices } => {
            file.hash(digest);
            digest.numbers([31, *offset]);
            digest.slices(slices);
        }
        DiskAction::Sync { file } => {
            file.hash(digest);
            digest.number(32);
        }
        DiskAction::SyncDirectory { directory } => {
            directory.hash(digest);
            digest.number(33);
        }
        DiskAction::Read { file, offset, length } => {
            file.hash(digest);
            digest.numbers([34, *offset, *length as u64]);
        }
        DiskAction::Truncate { file, length } => {
            file.hash(digest);
            digest.numbers([35, *length]);
        }
        DiskAction::Rename { from, to } => {
            from.hash(digest);
            to.hash(digest);
            digest.number(36);
        }
        DiskAction::Previous(action) => {
            action.hash(digest);
            digest.number(39);
        }
        DiskAction::Remove { file } => {
            file.hash(digest);
            digest.number(37);
        }
        DiskAction::List { directory } => {
            directory.hash(digest);
            digest.number(38);
        }
    }
}

pub(super) fn add_input(digest: &mut Digest, input: &Input) {
    match input {
        Input::ClientConnected { connection, .. } => digest.numbers([10, connection.0]),
        Input::ClientFrame { connection, frame } => {
            digest.numbers([11, connection.0]);
            digest.bytes(frame);
        }
        Input::ClientCredit { connection, .. } => digest.numbers([40, connection.0]),
        Input::ClientWritten { connection, bytes } => digest.numbers([12, connection.0, *bytes as u64]),
        Input::ClientClosed { connection } => digest.numbers([13, connection.0]),
        Input::LinkUp { link } => digest.numbers([14, link.0]),
        Input::LinkAccepted { link } => digest.numbers([15, link.0]),
        Input::LinkFrame { link, frame } => {
            digest.numbers([16, link.0]);
            digest.bytes(frame);
        }
        Input::LinkWritten { link, bytes } => digest.numbers([17, link.0, *bytes as u64]),
        Input::LinkDown { link } => digest.numbers([18, link.0]),
        Input::Disk { operation, result } => digest.numbers([19, operation.number, u64::from(result.is_ok())]),
        Input::Verified { request, .. } => digest.numbers([21, request.connection.0, request.sequence]),
        Input::Shutdown => digest.number(20),
        Input::JobDone { job, .. } => digest.numbers([22, job.number]),
        Input::Store { operation, result } => digest.numbers([23, operation.number, u64::from(result.is_ok())]),
        Input::ShardLoad(load) => digest.number(load.busy_percent.into()),
        Input::DiskSpace(space) => digest.number(space.free_bytes),
    }
}

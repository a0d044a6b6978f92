//! Without room for a new file, the log goes on in its last one, and a crash at any moment loses nothing durable.

use bytes::Bytes;
use kauri_base::{
    ids::{GroupId, LogIndex, ReplicaId},
    testing::sample,
};

use super::{
    MODES,
    crash::ended,
    machine::{End, FILE_BYTES, Machine, Process, random_bytes},
};
use crate::record::WalRecord;

/// A machine whose disk holds exactly its one WAL file.
fn full_machine(seed: u64) -> Machine {
    let mut machine = Machine::new(seed);
    machine.disk.capacity = Some(FILE_BYTES as usize);
    machine.start_and_check().unwrap();
    machine
}

/// Starts, and writes a record of two blocks, so that a crash can tear it.
fn run(machine: &mut Machine) -> Result<Process, End> {
    let mut process = machine.start_and_check()?;
    let build = random_bytes(&mut machine.random, 5000);
    let number = machine.append(&mut process, vec![record(build)]);
    while process.wal.durable() < number {
        machine.turn(&mut process)?;
        assert!(machine.complete_one(&mut process)?, "the file has room for the write");
    }
    Ok(process)
}

fn record(build: Bytes) -> WalRecord {
    WalRecord::Quarantine { group: GroupId(1), replica: ReplicaId(1), index: LogIndex(2), build }
}

/// The machine after a kill at each operation of a run, and after its end.
fn killed_everywhere(before: &Machine) -> Vec<Machine> {
    let mut machines = Vec::new();
    loop {
        let mut machine = before.clone();
        machine.operations_left = Some(machines.len() as u64);
        let has_finished = ended(run(&mut machine)).is_some();
        machine.operations_left = None;
        machines.push(machine);
        if has_finished {
            return machines;
        }
    }
}

#[test]
fn a_kill_and_a_power_cut_at_every_operation_lose_nothing() {
    for seed in sample(0..12, 4) {
        for killed in killed_everywhere(&full_machine(seed)).iter().flat_map(killed_everywhere) {
            for mode in MODES {
                let mut machine = killed.clone();
                machine.cut_power(mode);
                run(&mut machine).unwrap();
                machine.disk.capacity = None;
                machine.start_and_check().unwrap();
            }
        }
    }
}

#[test]
fn a_resumed_wal_is_full_until_it_has_its_next_file() {
    let mut machine = full_machine(1);
    let mut process = machine.start_and_check().unwrap();
    assert!(process.wal.is_full());
    machine.disk.capacity = None;
    machine.work(&mut process, 100).unwrap();
    machine.settle(&mut process).unwrap();
    assert!(!process.wal.is_full());
    machine.start_and_check().unwrap();
}

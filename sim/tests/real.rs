//! `kauri-sim real` leaves no process behind, however it is terminated.
#![cfg(target_os = "linux")]

use std::{
    fs,
    os::unix::{fs::PermissionsExt as _, process::ExitStatusExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};

/// A fake node that writes its process id to a file and sleeps. It is started as `NODE server --config FILE`.
const NODE: &str = "#!/bin/sh\necho $$ >\"$3.process\"\nexec sleep 600\n";
const NODES: usize = 3;

#[test]
fn nodes_end_with_the_run_even_if_they_are_stopped() {
    for signal in [Signal::TERM, Signal::KILL] {
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("real-{}", signal.as_raw()));
        if directory.exists() {
            fs::remove_dir_all(&directory).expect("the old test directory can be removed");
        }
        fs::create_dir_all(&directory).expect("the test directory can be created");
        let node = directory.join("node");
        fs::write(&node, NODE).expect("a file can be written");
        fs::set_permissions(&node, fs::Permissions::from_mode(0o755)).expect("the script can be made executable");
        let mut run = Command::new(env!("CARGO_BIN_EXE_kauri-sim"))
            .args(["real", "--seeds", "0..1", "--nodes", &NODES.to_string(), "--kauri"])
            .arg(&node)
            .env("TMPDIR", &directory)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("the simulator can be started");
        let nodes = until("all nodes run", || Some(processes(&directory)).filter(|nodes| nodes.len() == NODES));
        kill_process(nodes[0], Signal::STOP).expect("the node is running");
        kill_process(Pid::from_child(&run), signal).expect("the node is running");
        let status = run.wait().expect("a child can be waited for");
        assert_eq!(status.signal(), Some(signal.as_raw()), "the exit status has the signal");
        until("no node is left", || nodes.iter().all(|node| has_ended(*node)).then_some(()));
    }
}

/// The process ids that the fake nodes of all runs below `directory` have written.
fn processes(directory: &Path) -> Vec<Pid> {
    let files = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let pid_files =
        files(directory.to_owned()).flat_map(files).filter(|file| file.extension() == Some("process".as_ref()));
    pid_files.filter_map(|file| Pid::from_raw(fs::read_to_string(file).ok()?.trim().parse().ok()?)).collect()
}

/// Whether a process has exited. A zombie counts as exited.
fn has_ended(process: Pid) -> bool {
    let state = fs::read_to_string(format!("/proc/{}/stat", process.as_raw_nonzero()));
    state.map_or(true, |state| state.rsplit(") ").next().is_some_and(|state| state.starts_with(['Z', 'X'])))
}

/// Polls until the closure returns a value, for up to 30 seconds.
fn until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    for _ in 0..3_000 {
        if let Some(value) = poll() {
            return value;
        }
        thread::park_timeout(Duration::from_millis(10));
    }
    panic!("timed out waiting until {what}");
}

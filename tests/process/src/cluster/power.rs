//! Disks whose power can be cut: directories mounted by `powerfs`.
//!
//! Invariant: a disk is unmounted when its value is dropped, and also when this process ends without a drop.

use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::polling::until;

const MOUNT_TIMEOUT: Duration = Duration::from_secs(20);

/// The sync latency, typical of a good drive.
const SYNC_MILLISECONDS: &str = "2";

/// The unsynced data that survives a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    Nothing,
    /// All changes up to a random point.
    Prefix,
    /// Random sectors and directory entries.
    Torn,
}

impl Keep {
    pub const ALL: [Self; 3] = [Self::Nothing, Self::Prefix, Self::Torn];

    pub fn name(self) -> &'static str {
        match self {
            Self::Nothing => "nothing",
            Self::Prefix => "prefix",
            Self::Torn => "torn",
        }
    }
}

#[derive(Debug)]
pub struct PowerDisk {
    socket: PathBuf,
    process: Child,
}

impl PowerDisk {
    /// Creates `mountpoint` and mounts an empty disk there. A sibling directory holds the durable data.
    pub fn mount(mountpoint: &Path) -> Self {
        let backing = mountpoint.with_extension("durable");
        let socket = mountpoint.with_extension("power");
        fs::create_dir(&backing).expect("the temporary directory is writable");
        fs::create_dir(mountpoint).expect("the temporary directory is writable");
        let mut process = Command::new(binary())
            .arg("mount")
            .arg(&backing)
            .arg(mountpoint)
            .arg("--control")
            .arg(&socket)
            .args(["--sync-delay", SYNC_MILLISECONDS, "--while-input"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("{} cannot be started: {error}", binary().display()));
        until("a mounted disk", MOUNT_TIMEOUT, || {
            if let Some(status) = process.try_wait().expect("a child can be waited for") {
                panic!("powerfs cannot mount at {}, which needs root and /dev/fuse: {status}", mountpoint.display());
            }
            UnixStream::connect(&socket).ok()
        });
        Self { socket, process }
    }

    /// Cuts the power of several disks at once, each with its seed. All later I/O fails. Returns a report for each disk
    /// of how many changes were unsynced, and how many of them survived.
    pub fn switch_off(disks: &[(&Self, u64)], keep: Keep) -> Vec<String> {
        let pending: Vec<(&Self, UnixStream)> =
            disks.iter().map(|(disk, seed)| (*disk, disk.send(&format!("off {} {seed}", keep.name())))).collect();
        pending.into_iter().map(|(disk, stream)| disk.receive(stream)).collect()
    }

    pub fn switch_on(&self) {
        self.receive(self.send("on"));
    }

    fn send(&self, command: &str) -> UnixStream {
        let send = || {
            let mut stream = UnixStream::connect(&self.socket)?;
            writeln!(stream, "{command}")?;
            io::Result::Ok(stream)
        };
        send().unwrap_or_else(|error| panic!("cannot send a command to {}: {error}", self.socket.display()))
    }

    /// Reads a response, and returns the text after `ok`.
    fn receive(&self, stream: UnixStream) -> String {
        let mut response = String::new();
        let read = BufReader::new(stream).read_line(&mut response);
        read.unwrap_or_else(|error| panic!("{} does not respond: {error}", self.socket.display()));
        response.trim_end().strip_prefix("ok").unwrap_or_else(|| panic!("{response}")).trim_start().to_owned()
    }
}

impl Drop for PowerDisk {
    fn drop(&mut self) {
        // powerfs exits when its standard input closes.
        drop(self.process.stdin.take());
        drop(self.process.wait());
    }
}

/// The `powerfs` binary: the one named by KAURI_POWERFS, or else the one beside this program.
fn binary() -> PathBuf {
    match std::env::var_os("KAURI_POWERFS") {
        Some(path) => PathBuf::from(path),
        None => super::beside_this_program(
            "powerfs",
            "build it with `cargo build --release --manifest-path tests/process/powerfs/Cargo.toml` \
             and name it in KAURI_POWERFS",
        ),
    }
}

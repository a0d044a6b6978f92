//! The command of `kauri dev -- COMMAND`: its environment, its signals and its exit code.
//!
//! Invariant: the cluster serves until the command has ended, and no process of the command outlives it.

use std::{
    io::{self, IsTerminal},
    os::unix::process::ExitStatusExt,
    time::Duration,
};

use kauri::os::{EndSignal, ProcessTree, Streams};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::timeout,
};

use super::Addresses;
use crate::fault::{CONSOLE_VARIABLE, NO_CONSOLE};

/// The exit codes of shells and of `env`.
pub(super) const CLUSTER_FAILED: u8 = 125;
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;
const SIGNALLED: i32 = 128;
/// How long the children of a signalled command may still clean up after it has ended.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Runs the command to its end, and returns the exit code for `kauri`.
pub(super) async fn run(words: &[String], addresses: &Addresses) -> io::Result<u8> {
    let (program, arguments) = words.split_first().expect("there is a command");
    let mut children = signal(SignalKind::child())?;
    let mut interrupts = signal(SignalKind::interrupt())?;
    let mut terminations = signal(SignalKind::terminate())?;
    let mut hang_ups = signal(SignalKind::hangup())?;
    let bootstrap = addresses.bootstrap.join(",");
    // None of the user's own values may lead the command to a real cluster.
    let variables = [
        ("KAURI_BOOTSTRAP", Some(&*bootstrap)),
        ("KAURI_SDK_BOOTSTRAP", Some(&*bootstrap)),
        ("KAURI_REGISTRY", addresses.registry.as_deref()),
        (CONSOLE_VARIABLE, Some(addresses.console.as_deref().unwrap_or(NO_CONSOLE))),
        ("KAURI_CLUSTER_KEY", addresses.cluster_key.as_deref()),
        ("KAURI_PROFILE", None),
    ];
    let has_terminal = io::stdin().is_terminal();
    let streams = if has_terminal { Streams::Terminal } else { Streams::Inherited };
    let mut tree = match ProcessTree::start(program, arguments, &variables, streams) {
        Ok(tree) => tree,
        Err(error) => {
            eprintln!(
                "kauri: cannot start {program}: {error}; after --, give a program and its arguments as separate words"
            );
            return Ok(if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE });
        }
    };
    // A terminal sends Ctrl-C to the command too, and a second signal would cut its cleanup short.
    let mut skips_interrupt = has_terminal;
    let mut is_signalled = false;
    let status = loop {
        tree.reap_orphans();
        if let Some(status) = tree.exit_status()? {
            break status;
        }
        let signal = tokio::select! {
            _ = children.recv() => continue,
            _ = interrupts.recv() => EndSignal::Interrupt,
            _ = terminations.recv() => EndSignal::Terminate,
            _ = hang_ups.recv() => EndSignal::HangUp,
        };
        is_signalled = true;
        if signal != EndSignal::Interrupt || !std::mem::take(&mut skips_interrupt) {
            tree.ask_to_end(signal);
        }
    };
    // The end of the command may be noticed before the Ctrl-C that has caused it.
    if is_signalled || status.signal().is_some() {
        let cleanup = async {
            while tree.has_processes() {
                children.recv().await;
            }
        };
        timeout(GRACE_PERIOD, cleanup).await.ok();
    }
    Ok(status.code().unwrap_or_else(|| SIGNALLED + status.signal().unwrap_or(0)) as u8)
}

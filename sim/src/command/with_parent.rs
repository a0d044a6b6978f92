//! `kauri-sim with-parent PROCESS PROGRAM...`: becomes a program that the kernel kills when this process ends, its parent.
//!
//! However the parent ends, also by SIGKILL, nothing is left behind, not even what is stopped. Only a process itself can ask
//! for that (PR_SET_PDEATHSIG), and what it asked for still holds when it becomes another program. So whoever starts one does
//! it through this command, without unsafe code between fork and exec. It is not for people, and no help names it.

use std::{
    os::unix::process::CommandExt as _,
    path::Path,
    process::{self, Command},
};

use rustix::process::getppid;

use super::Failed;

pub(super) const NAME: &str = "with-parent";

/// How this process starts a program that ends with it. To be called on its main thread: the kernel takes the end of the
/// thread that starts a process for the end of the parent.
pub(super) fn command(program: &Path) -> Command {
    if !cfg!(target_os = "linux") {
        return Command::new(program);
    }
    // It is found there even if somebody has built another one meanwhile.
    let mut command = Command::new("/proc/self/exe");
    command.arg(NAME).arg(process::id().to_string()).arg(program);
    command
}

/// Becomes a program that ends with its parent process
#[derive(clap::Args)]
pub(super) struct Options {
    parent: i32,
    program: String,
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

pub(super) fn run(Options { parent, program, arguments }: Options) -> Result<(), Failed> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(|error| Failed::Usage(format!("the end of a parent cannot be heard of: {error}")))?;
    // It may have ended before anybody listened.
    if getppid().map(|parent| parent.as_raw_nonzero().get()) != Some(parent) {
        return Ok(());
    }
    let error = Command::new(&program).args(arguments).exec();
    Err(Failed::Usage(format!("{program} cannot be started: {error}")))
}

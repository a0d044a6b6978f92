//! `kauri-sim with-parent PROCESS PROGRAM...`: executes a program that the kernel kills when its parent exits.
//!
//! This works even if the parent gets SIGKILL or the child is stopped. Only the child can set PR_SET_PDEATHSIG, and the
//! setting survives exec. This hidden command sets it without unsafe code between fork and exec.

use std::{
    os::unix::process::CommandExt as _,
    path::Path,
    process::{self, Command},
};

use rustix::process::getppid;

use super::Failed;

pub(super) const NAME: &str = "with-parent";

/// A command whose process the kernel kills when the spawning thread exits, so spawn it on the main thread.
pub(super) fn command(program: &Path) -> Command {
    if !cfg!(target_os = "linux") {
        return Command::new(program);
    }
    // This path works even if the executable has been rebuilt.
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
    // The parent may have exited before the signal was set up.
    if getppid().map(|parent| parent.as_raw_nonzero().get()) != Some(parent) {
        return Ok(());
    }
    let error = Command::new(&program).args(arguments).exec();
    Err(Failed::Usage(format!("{program} cannot be started: {error}")))
}

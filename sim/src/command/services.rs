//! `kauri-sim services`: the hidden command that `kauri-sim-services` starts for each run.
//!
//! Invariant: it ends with the process that started it, and its standard output carries only the pipe.

use std::{
    io::{self, ErrorKind},
    os::fd::AsFd as _,
};

use kauri_sim_client::pipe::Pipe;

use super::Failed;

pub(super) fn run() -> Result<(), Failed> {
    match serve() {
        // A test that closes the pipe reports the reason itself.
        Err(error) if !matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe) => {
            Err(Failed::Usage(format!("cannot serve a test of kauri-sim-services: {error}")))
        }
        _ => Ok(()),
    }
}

fn serve() -> io::Result<()> {
    // A node in an endless loop would never notice the closed pipe.
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    let pipe = Pipe::new(io::stdin().as_fd().try_clone_to_owned()?, io::stdout().as_fd().try_clone_to_owned()?);
    kauri_sim::services::serve(pipe)
}

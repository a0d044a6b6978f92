//! `kauri-sim`: runs seeds, replays one, prints and runs plans.

use std::process::ExitCode;

mod command;

/// Runs are short and allocate a lot: a quarter of their time went into the allocator of the C library.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    command::run()
}

//! `kauri-sim`: runs seeds, replays one, prints and runs plans.

use std::process::ExitCode;

mod command;

/// Uses mimalloc, because simulations spent a quarter of their time in the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    command::run()
}

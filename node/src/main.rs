//! The `kauri` command.

#[cfg(feature = "mutants")]
mod planted;

use std::process::ExitCode;

use kauri_core::shard::Shard;

/// The C library's allocator returns large frames to the kernel, which must then clear fresh pages for the next ones.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    #[cfg(feature = "mutants")]
    if let Err(error) = planted::plant() {
        eprintln!("kauri: {error}");
        return ExitCode::from(2);
    }
    kauri::command::run(Shard::new)
}

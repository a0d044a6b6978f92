//! The `kauri` command.

use std::process::ExitCode;

/// The C library's allocator returns large frames to the kernel, which must then clear fresh pages for the next ones.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

ctor::declarative::ctor! {
    #[ctor]
    fn before_main() {
        kauri::os::keep_closed_output_unwritable();
    }
}

fn main() -> ExitCode {
    kauri_cli::run()
}

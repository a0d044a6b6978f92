//! The `kauri` command.

use std::process::ExitCode;

ctor::declarative::ctor! {
    #[ctor]
    fn before_main() {
        kauri::os::keep_closed_output_unwritable();
    }
}

fn main() -> ExitCode {
    kauri_cli::run()
}

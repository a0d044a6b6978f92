//! Printing that exits quietly on a broken pipe, as in `kauri-sim plan 1 | head`.

use std::{
    fmt,
    io::{ErrorKind, Write as _},
    process,
};

/// Like `println!`.
macro_rules! say {
    ($($argument:tt)*) => {
        $crate::command::print::line(format_args!($($argument)*))
    };
}

pub(super) use say;

pub(super) fn line(line: fmt::Arguments<'_>) {
    let printed = std::io::stdout().write_fmt(format_args!("{line}\n"));
    match printed {
        Ok(()) => {}
        // Exit as SIGPIPE would, so that an unfinished run does not look successful.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => process::exit(141),
        Err(error) => {
            eprintln!("kauri-sim: the output cannot be written: {error}");
            process::exit(2);
        }
    }
}

//! Tests of the libraries behind the commands, on nodes inside the test's process.
//!
//! None of them starts a child process, which would briefly inherit the sockets and file locks of the others. Such
//! tests are in `process`.

mod backup;
mod console;
mod mirror;

//! Tests that run nodes inside the test's process.
//!
//! None of them starts a child process, which would briefly inherit the sockets and file locks of the others. Such
//! tests are in cli/tests/process, and those that count the threads of the process are in `testing`.

mod commits;
mod driver;
mod settings;

//! Tests that run nodes inside the test's process.
//!
//! None of them starts a child process, which would briefly inherit the sockets and file locks of the others. Such
//! tests are in `process`, and those that count the threads of the process are in `testing`.

#[cfg(feature = "cli")]
mod backup;
mod commits;
#[cfg(feature = "cli")]
mod console;
mod driver;
#[cfg(feature = "cli")]
mod mirror;
mod settings;

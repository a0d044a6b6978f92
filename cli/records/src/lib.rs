//! The code of the `kauri` command that runs for each record or byte. Flags and failure messages are in kauri-cli.
//!
//! kauri-cli is not optimised, so that it compiles quickly. This crate is optimised, so keep it small.
//!
//! Invariant: the entry point of a loop is neither generic nor `async`, and is not inlined. Such functions are compiled
//! in their callers. An asynchronous loop is returned as a boxed future instead.
#![forbid(unsafe_code)]
#![allow(clippy::result_large_err, reason = "a command fails at most once")]

pub mod bench;
pub mod consume;
pub mod lines;
pub mod produce;
pub mod schema;
pub mod text;
pub mod wal;

/// The C library's allocator returns large frames to the kernel, which must then clear fresh pages for the next ones.
///
/// Every allocation of a node calls the functions that this attribute generates, so they must be in an optimised crate.
/// A program that has its own allocator cannot link this crate.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

//! Tests that run the simulator. They are one program, so that shared code is compiled and linked once.

mod every_boundary;
mod experiments;
mod history;
mod own;
mod own_workload;
mod page;
mod regressions;
mod request_memory;
mod scenarios;
mod world;

/// The allocator of `kauri-sim`, which saves a simulation a quarter of its time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

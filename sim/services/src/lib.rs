//! Runs your async service against a simulated Kauri cluster: in virtual time, under faults, from one seed.
//!
//! ```no_run
//! # async fn billing(_id: &str) -> kauri_client::Result<()> { Ok(()) }
//! use kauri_sim_services::Simulation;
//!
//! let orders = || (0..200).map(|number| format!("order {number}"));
//! Simulation::new()
//!     .topic("orders", 3)
//!     .input("orders", orders())
//!     .service("billing", 3, async |instance| billing(instance.name()).await)
//!     .check(|run| run.assert_exactly_once("invoices", orders()));
//! ```
//!
//! The service is the function that runs in production. It calls `kauri_client::connect`, and uses tokio's tasks,
//! timers and channels. Only a database or another system needs a model, which is an [`Outside`]. Start at
//! [`Simulation`]; the guide is `docs/guide/simulating-your-service.md` in Kauri's repository.
//!
//! The cluster runs in the program `kauri-sim`. If that is not installed, the test prints the command that installs it.
//!
//! Use this crate only as a dev-dependency, because it replaces five functions of the C library.
#![deny(unsafe_code)]

#[cfg(not(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64")))]
compile_error!("kauri-sim-services needs 64-bit Linux with glibc; on other systems run these tests in a container");

// The public API.
mod outside;
mod run;
mod simulation;

// The test's process starts one child process for each run, which starts `kauri-sim`.
mod child;
mod search;
mod simulator;

// The child process.
mod hang;
mod host;
mod journal;
mod machine;
mod observer;
mod process;
mod system;
mod watchdog;
mod world;

pub use self::{
    outside::{Outside, Unavailable},
    run::Run,
    search::Failure,
    simulation::{Instance, Simulation},
};

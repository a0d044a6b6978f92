//! Kauri's broker as a state machine.
//!
//! Owns every decision of the product: sessions, Kafka APIs, partitions, metadata, replication, the format of the
//! log. Does not own a clock, a socket, a file, a thread or OS randomness: those belong to a driver (the node or the
//! simulator), which talks to [`shard::Shard`] through [`io::Input`] and [`io::Effects`] only.
#![forbid(unsafe_code)]

/// A state that some simulation must reach: see `marks.rs`. Nothing in other builds.
macro_rules! sometimes {
    ($mark:ident) => {
        #[cfg(feature = "simulation")]
        $crate::marks::reach($crate::marks::Mark::$mark);
    };
}

/// True now and then in simulations that ask for it: see `marks.rs`. Never in other builds.
macro_rules! rare {
    ($site:ident) => {{
        #[cfg(feature = "simulation")]
        let is_taken = $crate::marks::is_taken($crate::marks::Rare::$site);
        #[cfg(not(feature = "simulation"))]
        let is_taken = false;
        is_taken
    }};
}

/// True if a simulation planted this bug: see `mutants.rs`. The constant `false` in other builds.
macro_rules! planted {
    ($bug:ident) => {{
        #[cfg(feature = "simulation")]
        let is_planted = $crate::mutants::Mutant::$bug.is_planted();
        #[cfg(not(feature = "simulation"))]
        let is_planted = false;
        is_planted
    }};
}

pub mod api;
pub mod broker;
pub mod codec;
pub mod command;
pub mod config;
pub mod coordinator;
pub mod ids;
pub mod io;
pub mod limits;
pub mod log;
#[cfg(feature = "simulation")]
pub mod marks;
pub mod metadata;
pub mod metrics;
#[cfg(feature = "simulation")]
pub mod mutants;
pub mod partition;
pub mod recover;
pub mod replication;
pub mod rng;
pub mod session;
pub mod shard;
mod startup;
#[cfg(test)]
mod tests;
pub mod time;

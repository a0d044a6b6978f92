//! Types shared by all layers of Kauri's broker: ids, time, limits, configuration, and a node's inputs and effects.
//!
//! Makes no decisions, and touches no clock, socket, file, thread or OS randomness.
#![forbid(unsafe_code)]

pub mod codec;
pub mod config;
pub mod fair_limits;
pub mod ids;
pub mod io;
pub mod limits;
#[cfg(feature = "simulation")]
pub mod marks;
pub mod metrics;
pub mod resources;
pub mod rng;
pub mod security;
#[doc(hidden)]
pub mod testing;
pub mod time;

/// A state that some simulation must reach: see [`marks`]. It expands to nothing in other builds.
#[cfg(feature = "simulation")]
#[macro_export]
macro_rules! sometimes {
    ($mark:ident) => {
        $crate::marks::reach($crate::marks::Mark::$mark);
    };
}

#[cfg(not(feature = "simulation"))]
#[macro_export]
macro_rules! sometimes {
    ($mark:ident) => {};
}

/// True now and then in simulations that ask for it: see [`marks`]. The constant `false` in other builds.
#[cfg(feature = "simulation")]
#[macro_export]
macro_rules! rare {
    ($site:ident) => {
        $crate::marks::is_taken($crate::marks::Rare::$site)
    };
}

#[cfg(not(feature = "simulation"))]
#[macro_export]
macro_rules! rare {
    ($site:ident) => {
        false
    };
}

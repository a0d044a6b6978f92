//! Types shared by all layers of Kauri's broker: ids, time, limits, configuration, and a node's inputs and effects.
//!
//! Makes no decisions, and touches no clock, socket, file, thread or OS randomness.
#![forbid(unsafe_code)]

pub mod codec;
pub mod config;
#[cfg(feature = "simulation")]
pub mod coverage;
pub mod fair_limits;
pub mod ids;
pub mod io;
pub mod limits;
pub mod metrics;
pub mod resources;
pub mod rng;
pub mod security;
#[doc(hidden)]
pub mod testing;
pub mod time;

/// A state that some simulation must reach: see [`coverage`]. It expands to nothing in other builds.
#[cfg(feature = "simulation")]
#[macro_export]
macro_rules! sometimes {
    ($point:ident) => {
        $crate::coverage::reach($crate::coverage::CoveragePoint::$point);
    };
}

#[cfg(not(feature = "simulation"))]
#[macro_export]
macro_rules! sometimes {
    ($point:ident) => {};
}

/// True now and then in simulations that ask for it: see [`coverage`]. The constant `false` in other builds.
#[cfg(feature = "simulation")]
#[macro_export]
macro_rules! rare {
    ($site:ident) => {
        $crate::coverage::is_taken($crate::coverage::Rare::$site)
    };
}

#[cfg(not(feature = "simulation"))]
#[macro_export]
macro_rules! rare {
    ($site:ident) => {
        false
    };
}

/// A size, or a small one in simulations that ask for it: see [`coverage`]. The constant itself in other builds.
#[cfg(feature = "simulation")]
#[macro_export]
macro_rules! limit {
    ($limit:ident, $real:expr) => {
        $crate::coverage::limit($crate::coverage::Limit::$limit, $real)
    };
}

#[cfg(not(feature = "simulation"))]
#[macro_export]
macro_rules! limit {
    ($limit:ident, $real:expr) => {
        $real
    };
}

/// Decodes a structure that was just encoded: see [`coverage::round_trip`]. It expands to nothing in other builds.
#[cfg(feature = "simulation")]
#[macro_export]
macro_rules! round_trip {
    (unchecked $value:expr, $bytes:expr, $decode:expr) => {
        if $crate::coverage::has_round_trips() {
            $crate::coverage::round_trip($value, $bytes, false, $decode);
        }
    };
    ($value:expr, $bytes:expr, $decode:expr) => {
        if $crate::coverage::has_round_trips() {
            $crate::coverage::round_trip($value, $bytes, true, $decode);
        }
    };
}

#[cfg(not(feature = "simulation"))]
#[macro_export]
macro_rules! round_trip {
    ($($any:tt)*) => {};
}

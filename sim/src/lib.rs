//! Deterministic simulation of complete Kauri clusters.
#![forbid(unsafe_code)]

pub mod check;
pub mod client;
pub mod cluster;
pub mod experiment;
pub mod failure;
pub mod fault;
pub mod history;
mod panic;
pub mod plan;
pub mod real;
pub mod report;
pub mod run;
pub mod services;
pub mod workload;
pub mod world;

pub use kauri_sim_client::{rng, time};

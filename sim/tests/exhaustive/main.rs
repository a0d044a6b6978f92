//! Tests that run thousands of simulations. `.ci/run` runs them with `cargo test --release --test exhaustive`.

mod every_boundary;
mod regressions;

//! Tests of topologies in the `TestDriver`.

mod batch;
mod chain;
mod failures;
mod operators;
mod time;

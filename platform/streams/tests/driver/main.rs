//! Tests of topologies in the `TestDriver`.

mod batch;
mod failures;
mod operators;
mod time;

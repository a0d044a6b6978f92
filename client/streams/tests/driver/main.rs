//! Tests of topologies in the `TestDriver`.

mod operators;
mod oracle;

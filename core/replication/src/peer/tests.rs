//! Tests of the peer layer on an in-memory network, with broken links, dead nodes and forged frames.

mod faults;
mod flow;
mod handshake;
mod world;

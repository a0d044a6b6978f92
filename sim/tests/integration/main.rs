//! Tests of the simulator through its public interface. They are one program, so that shared code is compiled and linked once.

mod history;
mod own;
mod real;
mod scenarios;
#[path = "../../template/simulation.rs"]
mod template;
mod world;

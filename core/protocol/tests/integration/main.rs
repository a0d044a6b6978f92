//! Tests of the codec's public interface. They are one program, so that shared code is compiled and linked once.

mod counting;
mod golden;
mod hostile_messages;
mod hostile_records;
mod records;
mod support;

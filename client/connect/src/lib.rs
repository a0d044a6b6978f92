//! Moves records between topics and other systems, by configuration alone.
#![forbid(unsafe_code)]

pub mod connector;
pub mod data;
mod error;
mod settings;

pub use self::{
    connector::{Class, Connectors, Partition, Rejected, Sink, Source, Written},
    data::{Data, Field, Record, Schema, Type, Value},
    error::{Error, Result},
    settings::{Setting, Settings},
};

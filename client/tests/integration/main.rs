//! The SDK against a model of brokers. These tests are one program, so that the model is compiled once.

mod admin;
mod cluster;
mod consumer;
mod group;
mod handles;
mod hostile;
mod producer;
mod producer_faults;
mod security;
mod support;
mod tokio;

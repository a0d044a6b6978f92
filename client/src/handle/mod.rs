//! The application API: a client, and the futures and streams that it returns.
//!
//! Each handle shares a state machine with a [driver](crate::driver). Invariant: nothing here uses a runtime, a timer
//! or a socket, so that the simulator polls the same futures as applications do.

pub(crate) mod builder;
pub(crate) mod client;
pub(crate) mod metrics;
pub(crate) mod producer;
pub(crate) mod queue;
mod reader;
pub(crate) mod record;
pub(crate) mod subscribe;
pub(crate) mod subscription;
pub(crate) mod transaction;

/// The future of a builder's `IntoFuture`.
type BoxFuture<T> = std::pin::Pin<Box<dyn Future<Output = T> + Send>>;

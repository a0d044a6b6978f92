//! Compiles and tests client/examples, and the Rust code blocks of the Markdown files that build.rs lists.
#![expect(dead_code, reason = "most `main` functions are only compiled")]

#[path = "../../../client/examples/bank.rs"]
mod bank;
#[path = "../../../client/examples/copy.rs"]
mod copy;
#[cfg(feature = "sqlite")]
#[path = "../../../client/examples/outbox.rs"]
mod outbox;
#[path = "../../../client/examples/queue.rs"]
mod queue;
#[path = "../../../client/examples/request_reply.rs"]
mod request_reply;
#[path = "../../../client/examples/shutdown.rs"]
mod shutdown;
#[path = "../../../client/examples/table.rs"]
mod table;
#[path = "../../../client/examples/worker.rs"]
mod worker;

include!(concat!(env!("OUT_DIR"), "/pages.rs"));

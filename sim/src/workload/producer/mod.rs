//! Idempotent producers that write to the topics of the plan.

pub(super) mod plain;
pub(super) mod sdk;

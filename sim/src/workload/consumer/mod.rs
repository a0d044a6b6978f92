//! Consumers without a group that read the topics of the plan.

pub(super) mod plain;
pub(super) mod sdk;

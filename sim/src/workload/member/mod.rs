//! Members of a consumer group. Plain members and those of the SDK form separate groups.

pub(super) mod plain;
pub(super) mod sdk;

//! The disk operations of one [`Step`](crate::log::segment::Step), whose results come in any order.

use std::{collections::BTreeMap, mem::take};

use crate::{
    ids::OperationId,
    io::{DiskAction, DiskOperation, DiskResult, Issuer, OperationIds},
};

#[derive(Debug, Default)]
pub(super) struct PendingStep {
    /// Ids grow, so this is the order of the actions.
    results: BTreeMap<OperationId, DiskResult>,
    operations: usize,
}

impl PendingStep {
    /// Returns the operations for the driver.
    pub(super) fn start(
        &mut self,
        ids: &mut OperationIds,
        issuer: Issuer,
        actions: Vec<DiskAction>,
    ) -> Vec<DiskOperation> {
        self.operations = actions.len();
        actions.into_iter().map(|action| DiskOperation { id: ids.next_id(issuer), action }).collect()
    }

    /// Returns all results once the last has come.
    pub(super) fn complete(&mut self, id: OperationId, result: DiskResult) -> Option<Vec<DiskResult>> {
        self.results.insert(id, result);
        (self.results.len() == self.operations).then(|| take(&mut self.results).into_values().collect())
    }
}

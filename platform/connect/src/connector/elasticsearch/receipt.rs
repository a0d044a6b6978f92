//! What the search sink remembers about a partition, to notice lost documents and refused records.
//!
//! A repeated record is refused if a later one has changed its document. That later record is then repeated too, and
//! succeeds. So a refusal that is still open at the end of the partition was caused by someone else.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{CONFLICT, Item};

/// Several, because the sink itself may delete the last one.
const WITNESSES_MAX: usize = 4;
/// One is enough for a warning.
const REFUSALS_MAX: usize = 32;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Receipt {
    /// Oldest first.
    witnesses: Vec<Witness>,
    refusals: BTreeSet<Refusal>,
}

/// A document that the sink has written, and that must have at least this version.
#[derive(Serialize, Deserialize)]
pub(super) struct Witness {
    pub(super) index: String,
    pub(super) id: String,
    pub(super) version: u64,
}

/// A document whose last record was refused for its version.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Refusal {
    index: String,
    id: String,
}

impl Receipt {
    pub(super) fn read(text: &str) -> Self {
        // 0.1.0 has stored only the witnesses, each as an array.
        let older = |_| serde_json::from_str(text).map(|witnesses| Self { witnesses, ..Self::default() });
        serde_json::from_str(text).or_else(older).unwrap_or_default()
    }

    pub(super) fn write(&self) -> String {
        json!(self).to_string()
    }

    /// The newest witness that these actions have not deleted.
    pub(super) fn witness(&self, items: &[Item]) -> Option<&Witness> {
        self.witnesses.iter().rfind(|witness| !items.iter().any(|item| item.is_delete && item.id == witness.id))
    }

    pub(super) fn forget_witnesses(&mut self) {
        self.witnesses.clear();
    }

    /// Takes the results of a bulk request, in their order.
    pub(super) fn add(&mut self, items: Vec<Item>) {
        for Item { status, index, id, version, result, is_delete, .. } in items {
            let is_stored = matches!(&*result, "created" | "updated");
            if is_stored || is_delete {
                self.witnesses.retain(|witness| witness.id != id);
            }
            let document = Refusal { index, id };
            if status == CONFLICT {
                self.refusals.insert(document);
                continue;
            }
            self.refusals.remove(&document);
            if is_stored {
                self.witnesses.push(Witness { index: document.index, id: document.id, version });
                self.witnesses.drain(..self.witnesses.len().saturating_sub(WITNESSES_MAX));
            }
        }
        while self.refusals.len() > REFUSALS_MAX {
            self.refusals.pop_last();
        }
    }

    /// Forgets the open refusals, and returns the index of one.
    pub(super) fn take_refusals(&mut self) -> Option<String> {
        std::mem::take(&mut self.refusals).pop_first().map(|refusal| refusal.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receipt_of_the_first_release_is_read() {
        let receipt = Receipt::read(r#"[["stock","a",3],["stock","b",7]]"#);
        assert_eq!(Receipt::read(&receipt.write()).witness(&[]).unwrap().version, 7);
    }
}

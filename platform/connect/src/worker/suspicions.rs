//! How a source's suspicions reach the sinks, and how their verdicts come back. The tasks may be on different workers.
//!
//! A source lists its suspicions in its status. A sink that has compared a table writes the verdict into its row
//! `comparisons/<sink>` of the offsets topic, with the ids that the table had before the comparison began.
//!
//! Invariant: a suspicion is a note until a comparison has found a difference.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Task;
use crate::{Suspicion, Verdict};

pub(super) const ROW_PREFIX: &str = "comparisons/";

/// The ids of a source's suspicions, by the topic of their table before transforms.
pub(super) type Ids = BTreeMap<String, BTreeSet<u64>>;

/// The row of one sink.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Outcome {
    /// The tables that differ, by their source.
    pub(super) different: BTreeMap<String, BTreeSet<String>>,
    /// By the source, and then as [`Ids`].
    #[serde(default)]
    pub(super) verdicts: BTreeMap<String, Verdicts>,
}

pub(super) type Verdicts = BTreeMap<String, BTreeMap<u64, Verdict>>;

/// The verdicts of all sinks on the suspicions of this source.
pub(super) fn verdicts(source: &Task) -> Verdicts {
    let rows = source.worker.0.offsets.rows();
    let outcomes = rows.keys().filter(|key| key.starts_with(ROW_PREFIX)).filter_map(|key| rows.get::<Outcome>(key));
    let mut all = Verdicts::new();
    for (topic, verdicts) in outcomes.filter_map(|mut it| it.verdicts.remove(&source.id.connector)).flatten() {
        let known = all.entry(topic).or_default();
        for (id, verdict) in verdicts {
            // The best copy shows what the topic has. Another may have been changed by hand.
            known.entry(id).and_modify(|best| *best = verdict.min(*best)).or_insert(verdict);
        }
    }
    all
}

/// The note or the warning for a suspicion.
pub(super) fn sentence(Suspicion { description, is_confirmed, .. }: &Suspicion) -> String {
    if *is_confirmed {
        format!(
            "{description}, and a copy was found to differ. To mend it, set snapshot.request to a new value, with the \
             table in snapshot.request.tables. If the copy has rows that are gone, add snapshot.request.truncate=true"
        )
    } else {
        format!(
            "{description}. No copy is known to differ. This note ends when a sink finds its copy equal, or when \
             warnings.clear gets a new value"
        )
    }
}

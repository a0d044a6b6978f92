//! Reads what a tier holds beyond the stale copies that `kauri recover` continues from.
//!
//! Invariant: a partition's batches come in their order, and end before the first lost or contradictory object.

use std::{cell::OnceCell, collections::BTreeMap, time::Duration};

use kauri::store::Store;
use kauri_core::ids::{GroupId, Offset};
use kauri_protocol::records::BatchView;

use super::{
    TierError,
    catalog::{Source, StoredPartition},
    log::{Item, Log, StoredBlock, blocks_after},
};
use crate::failure::Failure;

const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Tails {
    store: Store,
    tails: BTreeMap<GroupId, Tail>,
}

struct Tail {
    partition: StoredPartition,
    /// The exact end of the copy is known only once its entries are applied.
    blocks: OnceCell<Vec<StoredBlock>>,
}

/// Reads one partition after the other.
pub(crate) struct TailReader<'a> {
    tails: &'a Tails,
    current: Option<(GroupId, Log<'a>)>,
}

impl Tails {
    /// Lists these directories of partitions, which begin with the id of their tier.
    pub(crate) async fn open(location: &str, directories: BTreeMap<GroupId, &str>) -> Result<Self, Failure> {
        let store = Store::open(location)?;
        let source = Source { store: &store, timeout: TIMEOUT };
        // A wrong location must not pass for a tier without further records.
        if let Some((tier, _)) = directories.values().find_map(|directory| directory.split_once('/'))
            && source.list(tier).await?.directories.is_empty()
        {
            return Err(TierError::OtherTier(tier.to_owned()).into());
        }
        let mut tails = BTreeMap::new();
        for (group, directory) in directories {
            tails.insert(
                group,
                Tail { partition: source.described_partition(directory).await?, blocks: OnceCell::new() },
            );
        }
        Ok(Self { store, tails })
    }

    /// The offset after the last uploaded record of each partition.
    pub(crate) fn ends(&self) -> BTreeMap<GroupId, Offset> {
        self.tails.iter().map(|(group, tail)| (*group, tail.partition.end())).collect()
    }

    pub(crate) fn reader(&self) -> TailReader<'_> {
        TailReader { tails: self, current: None }
    }
}

impl TailReader<'_> {
    /// The batch that has this offset. After the first call for a partition, that is the next batch.
    pub(crate) async fn read(&mut self, group: GroupId, offset: Offset) -> Result<Option<BatchView>, Failure> {
        let Some(Tail { partition, blocks }) = self.tails.tails.get(&group) else { return Ok(None) };
        // A mirror's batches follow other rules, and its next run brings them back.
        if partition.bounds.is_some_and(|bounds| bounds.imported_end > offset.plus(1)) {
            return Ok(None);
        }
        let log = match &mut self.current {
            Some((current, log)) if *current == group => log,
            other => {
                let source = Source { store: &self.tails.store, timeout: TIMEOUT };
                let found = blocks_after(source, partition, offset.0).await?;
                let log = Log::new(source, partition, blocks.get_or_init(|| found), offset.0, -1);
                &mut other.insert((group, log)).1
            }
        };
        match log.read().await? {
            Item::Batch(batch) => Ok(Some(batch)),
            Item::Gap(_) | Item::Conflict(_) | Item::End => Ok(None),
        }
    }
}

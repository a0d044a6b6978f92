//! Reads what a tier holds beyond the stale copies that `kauri recover` continues from.
//!
//! Invariant: a partition's batches come in their order, and end before the first lost or contradictory object.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri::store::Store;
use kauri_core::{
    disaster_recovery::{PartitionName, Plan},
    ids::{GroupId, Offset},
};
use kauri_protocol::records::BatchView;

use super::{
    TierError,
    catalog::{Source, StoredPartition, StoredTopic},
    log::{Item, Log, StoredBlock, blocks_after},
};
use crate::failure::Failure;

const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Tails {
    store: Store,
    tails: BTreeMap<GroupId, Tail>,
    warnings: Vec<String>,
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
    /// Lists the objects of the partitions that the plan rebuilds.
    pub(crate) async fn open(location: &str, plan: &Plan) -> Result<Self, Failure> {
        let store = Store::open(location)?;
        let source = Source { store: &store, timeout: TIMEOUT };
        let tier = plan.tier.ok_or(TierError::NoTier)?.to_string();
        // A wrong location must not pass for a tier without further records.
        if source.list(&tier).await?.directories.is_empty() {
            return Err(TierError::OtherTier(tier).into());
        }
        let rebuilt = BTreeSet::from_iter(plan.sole_voters().map(|(group, _)| group));
        let mut tails = BTreeMap::new();
        let mut warnings = Vec::new();
        for topic in source.topics_of(&tier).await? {
            let known = |group: &GroupId| plan.name(*group).filter(|name| name.topic_id.0 == topic.id);
            let groups = topic.groups();
            if topic.deleted_at.is_none() && !groups.iter().all(|group| known(group).is_some()) {
                warnings.push(format!(
                    "these directories lack the topic {}, or some of its partitions. Once the nodes run: kauri restore \
                     {location} --tier --topic={} --as NEW",
                    topic.name(),
                    topic.id
                ));
            }
            warnings.extend(groups.iter().find_map(known).and_then(|name| other_configs(&topic, name)));
            for group in groups.into_iter().filter(|group| rebuilt.contains(group) && known(group).is_some()) {
                tails
                    .insert(group, Tail { partition: source.partition(&topic, group).await?, blocks: OnceCell::new() });
            }
        }
        Ok(Self { store, tails, warnings })
    }

    /// What the tier knows, and the recovered metadata does not.
    pub(crate) fn warnings(&self) -> &[String] {
        &self.warnings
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

/// An older, shorter retention would delete records.
fn other_configs(stored: &StoredTopic, known: &PartitionName) -> Option<String> {
    let own = BTreeMap::from_iter(known.configs.describe().map(|config| (config.name, config.value)));
    let differing =
        stored.description.as_ref()?.configs.iter().filter(|it| own.get(&*it.name).is_some_and(|own| *own != it.value));
    let flags = Vec::from_iter(differing.map(|it| format!("--set {}={}", it.name, it.value))).join(" ");
    (!flags.is_empty()).then(|| {
        format!(
            "the tier has other settings for {0} than these directories, whose retention applies as soon as the nodes \
             run. What that deletes can be restored until `kauri storage adopt`. To set them again: kauri topic \
             configure {0} {flags}",
            known.topic
        )
    })
}

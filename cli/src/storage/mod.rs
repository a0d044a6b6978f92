//! `kauri storage`: checks the objects of tiered storage against the manifests, adopts them, and gives lost ones up.
//!
//! Invariant: `verify` changes nothing, and reports damage only for offsets that a leader still keeps afterwards.

mod give_up;

use std::{collections::BTreeMap, ops::Range, time::Duration};

use clap::{Args, Subcommand};
use futures_util::{StreamExt, future::join_all, stream};
use kauri::store::Store;
use kauri_client::{Admin, Error, error::AdminError, sans_io::RawAdmin};
use kauri_core::{codec::Codec, ids::Offset, io::StoreError, log::segment::Row, metadata::tier::Tier};
use kauri_protocol::{
    error::ErrorCode,
    messages::{AdoptTierRequest, AdoptTierResponse, DescribeTierRequest, describe_tier::TieredPartition},
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    backup::tiers_in,
    cluster::{Cluster, block_on, failed},
    failure::{CommandError, ExitStatus, Failure},
    moves::{count, note, size},
    progress::ProgressLine,
    say,
};

const PARTITIONS_AT_ONCE: usize = 8;
const RETRY_FOR: Duration = Duration::from_secs(25);
/// The pause before a request is repeated doubles from the first to the last.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The user hears of a request that has failed four times.
const PAUSE_NOTED: Duration = PAUSE_MIN.saturating_mul(8);
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// Checks the objects of tiered storage, takes them over after a recovery, and gives lost ones up
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri storage verify\n  kauri storage adopt --yes")]
pub(super) struct StorageCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Verify(Verify),
    Adopt(Adopt),
    GiveUp(give_up::GiveUp),
}

/// Compares the objects that partitions need with those in remote storage
#[derive(Debug, Args)]
#[command(after_help = "It reads the store from this machine, so a bucket needs the provider's variables here.\n\n\
                        Examples:\n  \
                        kauri storage verify\n  \
                        kauri storage verify orders --read\n  \
                        kauri storage verify --location /mnt/tier --json\n\n\
                        Exits with 1 if an object is missing or damaged, or if a partition has no leader.")]
struct Verify {
    /// Only this topic
    topic: Option<String>,
    /// Read every object and check its checksums, not only its size
    #[arg(long)]
    read: bool,
    /// The store as this machine reaches it [default: the nodes' remote_storage]
    #[arg(long)]
    location: Option<String>,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Lets a recovered cluster upload and delete again, and takes that right from the cluster that it replaces
#[derive(Debug, Args)]
#[command(
    after_help = "Run it only if this cluster replaces the original for good, never in a drill: from then on its \
                        retention deletes objects that the original needs. It also replaces a claim that was deleted \
                        from the store.\n\n\
                        Examples:\n  kauri storage adopt\n  kauri storage adopt --yes\n\n\
                        Exits with 0 if it was done; with 1 if it failed; with 3 if it is refused, or --yes was not given."
)]
struct Adopt {
    /// Apply the change
    #[arg(long)]
    yes: bool,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// What the nodes that respond know about the tier.
#[derive(Default)]
struct Manifests {
    location: Option<String>,
    tier: Option<String>,
    /// By directory.
    partitions: BTreeMap<String, TieredPartition>,
}

/// The result for one partition.
#[derive(Default)]
struct Checked {
    objects: usize,
    bytes: u64,
    /// Uploads under way or without a row, and objects that wait for their deletion.
    unnamed_bytes: u64,
    /// Objects and pages, each with the offsets that cannot be read.
    damage: Vec<(Row, Range<Offset>, &'static str)>,
}

/// Why `kauri storage` fails.
#[derive(Debug, thiserror::Error)]
enum StorageError {
    #[error("remote storage cannot be read from this machine: {0}")]
    Store(#[from] StoreError),
    #[error("the cluster has no tiered storage; start all nodes with the same remote_storage")]
    NoTier,
    #[error(
        "the store lacks the cluster's claim; check the location and the mount. If the claim was deleted, \
         `kauri storage adopt --yes` writes a new one"
    )]
    NoClaim,
    #[error("{location} does not hold the cluster's tier {tier}; give --location the store as this machine reaches it")]
    TierNotHere { location: String, tier: String },
    #[error("a manifest cannot be read; use the `kauri` of the build that the nodes run")]
    TierFormat,
    #[error("partitions that were not checked: {0}; `kauri doctor` shows why they have no leader")]
    TierUnchecked(usize),
    #[error(
        "objects that are missing or damaged: {0}; put them back, also from the old location if the store has moved. \
         For those whose records no replica has, the last resort is `kauri storage give-up`, after which readers skip \
         their offsets"
    )]
    TierDamaged(usize),
    #[error("nothing was changed: {0}")]
    AdoptionRefused(String),
    #[error("nothing was changed; give --yes if this cluster replaces the original for good, and never in a drill")]
    NoConsentToAdopt,
}

impl CommandError for StorageError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::AdoptionRefused(_) | Self::NoConsentToAdopt => ExitStatus::Refused,
            Self::Store(_)
            | Self::NoTier
            | Self::NoClaim
            | Self::TierNotHere { .. }
            | Self::TierFormat
            | Self::TierUnchecked(_)
            | Self::TierDamaged(_) => ExitStatus::Failed,
        }
    }
}

impl StorageCommand {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            match self.action {
                Action::Verify(verify) => verify.run().await,
                Action::Adopt(adopt) => adopt.run().await,
                Action::GiveUp(give_up) => give_up.run().await,
            }
        })
    }
}

impl Verify {
    async fn run(self) -> Result<(), Failure> {
        let admin = self.cluster.admin()?;
        if let Some(topic) = &self.topic {
            self.cluster.topic(topic).await?;
        }
        let before = Manifests::fetch(&admin, self.topic.as_deref()).await?;
        let (tier, location) = before.tier.zip(self.location.or(before.location)).ok_or(StorageError::NoTier)?;
        let store = Store::open(&location)?;
        let directories = with_retries(RETRY_FOR, || store.list(&tier)).await.map_err(StorageError::Store)?.directories;
        if directories.is_empty() {
            return Err(StorageError::TierNotHere { location, tier }.into());
        }
        let (mut line, mut checked) = (ProgressLine::new(), Vec::new());
        let checks = before.partitions.values().map(|it| async { (it.clone(), check(&store, it, self.read).await) });
        let mut checks = stream::iter(checks).buffered(PARTITIONS_AT_ONCE);
        while let Some((partition, result)) = checks.next().await {
            checked.push((partition, result?));
            if before.partitions.len() > PARTITIONS_AT_ONCE || self.read {
                line.show(&format!("checked {} of {}", checked.len(), count(before.partitions.len(), "partition")));
            }
        }
        drop(line);
        // Retention, a deletion or a new upload may have removed objects in the meantime.
        let after = Manifests::fetch(&admin, self.topic.as_deref()).await?.partitions;
        let (mut text, mut damage, mut unchecked, mut all) =
            (String::new(), Vec::new(), Vec::new(), Checked::default());
        let mut given_up = Vec::new();
        for (partition, found) in checked {
            let Some(now) = after.get(&*partition.directory) else { continue };
            let (topic, index, now) =
                (&*partition.topic, partition.partition_index, if now.is_leader { now } else { &partition });
            if !partition.is_leader {
                text += &format!("{topic}-{index}: not checked, because it has no leader\n");
                unchecked.push(json!({ "topic": topic, "partition": index }));
                continue;
            }
            let rows = rows_of(now)?;
            let is_replaced = |row: &Row| rows.iter().any(|it| !it.is_page() && it.end == row.end && it != row);
            for (row, offsets, flaw) in found.damage.iter().filter(|it| is_needed(now, &it.1) && !is_replaced(&it.0)) {
                let (name, is_local) = (format!("{}/{}", partition.directory, row.name()), row.end.0 > now.local_start);
                let (first, last) = (offsets.start.0.max(now.kept_start), offsets.end.0 - 1);
                let local = if is_local {
                    "; the replicas still have its records, and upload them again before they drop them"
                } else {
                    ""
                };
                text += &format!("{topic}-{index}: offsets {first} to {last}: {name} is {flaw}{local}\n");
                damage.push(json!({
                    "topic": topic, "partition": index, "first_offset": first, "last_offset": last,
                    "name": name, "flaw": flaw, "is_local": is_local,
                }));
            }
            for gap in &now.gaps {
                let first = gap.start_offset.max(now.kept_start);
                let last = gap.end_offset - 1;
                text += &format!("{topic}-{index}: offsets {first} to {last} were given up\n");
                given_up
                    .push(json!({ "topic": topic, "partition": index, "first_offset": first, "last_offset": last }));
            }
            all.objects += found.objects;
            all.bytes += found.bytes;
            all.unnamed_bytes += found.unnamed_bytes;
        }
        let mut unknown = Vec::new();
        for directory in directories.iter().filter(|name| self.topic.is_none() && *name != Tier::CLAIMS) {
            let directory = format!("{tier}/{directory}");
            if !before.partitions.contains_key(&directory) && !after.contains_key(&directory) {
                let listed = with_retries(RETRY_FOR, || store.list(&directory)).await.map_err(StorageError::Store)?;
                let bytes = listed.objects.iter().map(|(_, bytes)| bytes).sum();
                text += &format!("{directory}: {} of no tiered partition of this cluster\n", size(bytes));
                unknown.push(json!({ "directory": directory, "bytes": bytes }));
            }
        }
        if !unknown.is_empty() {
            text += "those of a deleted topic go by themselves, by default after a day; until then `kauri restore --tier` \
                     brings it back. Others may be the only copy of records that a recovery has forgotten: restore \
                     them before you remove them\n";
        }
        let others = if self.topic.is_none() { other_tiers(&store, &tier).await } else { Vec::new() };
        for other in &others {
            text += &format!(
                "{other}: the tier of another cluster; if that is lost, `kauri restore {location}/{other} --tier` brings \
                 its topics back\n"
            );
        }
        let has_claim = directories.iter().any(|name| name == Tier::CLAIMS);
        let verdict = if has_claim && damage.is_empty() && unchecked.is_empty() { "sound" } else { "checked" };
        let (partitions, objects) =
            (count(before.partitions.len() - unchecked.len(), "partition"), count(all.objects, "object"));
        text += &format!(
            "{verdict}: {partitions}, {objects}, {}; {} that no manifest names\n",
            size(all.bytes),
            size(all.unnamed_bytes)
        );
        let json = json!({
            "location": location, "tier": tier, "objects": all.objects, "bytes": all.bytes, "unnamed_bytes": all.unnamed_bytes,
            "has_claim": has_claim, "damage": damage, "unchecked": unchecked, "unknown_directories": unknown,
            "other_tiers": others, "given_up": given_up,
        });
        say(&if self.json { format!("{json:#}\n") } else { text })?;
        match (damage.len(), unchecked.len()) {
            _ if !has_claim => Err(StorageError::NoClaim.into()),
            (0, 0) => Ok(()),
            (0, partitions) => Err(StorageError::TierUnchecked(partitions).into()),
            (objects, _) => Err(StorageError::TierDamaged(objects).into()),
        }
    }
}

impl Manifests {
    async fn fetch(admin: &Admin, topic: Option<&str>) -> Result<Self, Failure> {
        let nodes = admin.describe_cluster().await.map_err(Failure::Cluster)?.nodes;
        let ask = |node: &i32| admin.request_once(*node, DescribeTierRequest { topic: topic.map(Into::into) });
        let (mut found, mut responses) = (Self::default(), join_all(nodes.keys().map(ask)).await);
        // The partitions of a node that does not respond appear without a leader.
        if responses.iter().any(Result::is_ok) {
            responses.retain(Result::is_ok);
        }
        for response in responses {
            let response = response.and_then(|it| accepted(it.error_code, None).map(|()| it));
            let response = response.map_err(failed("the nodes do not describe their tier"))?;
            found.location = found.location.or(response.location.map(|it| it.to_string()));
            found.tier = found.tier.or(response.tier_id.map(|it| it.to_string()));
            for partition in response.partitions {
                let known =
                    found.partitions.entry(partition.directory.to_string()).or_insert_with(|| partition.clone());
                // A deposed leader has the older state.
                let age = |it: &TieredPartition| (it.is_leader, it.kept_start, it.local_start);
                if age(&partition) > age(known) {
                    *known = partition;
                }
            }
        }
        Ok(found)
    }
}

/// The other tiers in the location that have records. A login may be limited to its own, so a failure is no error.
async fn other_tiers(store: &Store, own: &str) -> Vec<String> {
    let mut others = Vec::new();
    for tier in
        tiers_in(with_retries(RETRY_FOR, || store.list("")).await.unwrap_or_default()).filter(|tier| tier != own)
    {
        let listed = with_retries(RETRY_FOR, || store.list(&tier)).await.unwrap_or_default();
        if listed.directories.iter().any(|name| Tier::group_in(name).is_some()) {
            others.push(tier);
        }
    }
    others
}

fn rows_of(partition: &TieredPartition) -> Result<Vec<Row>, StorageError> {
    if partition.is_leader {
        Vec::from_bytes(&partition.rows).map_err(|_| StorageError::TierFormat)
    } else {
        Ok(Vec::new())
    }
}

/// Repeats a request that may succeed later. Stores ask for that, as S3 does with 503 SlowDown.
pub(crate) async fn with_retries<T, F>(timeout: Duration, request: impl Fn() -> F) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let began = Instant::now();
    let mut pause = PAUSE_MIN;
    loop {
        match request().await {
            Err(error @ StoreError::Unavailable(_)) if began.elapsed() < timeout => {
                if pause == PAUSE_NOTED {
                    note(&format!("a request to the store is repeated: {error}"));
                }
                tokio::time::sleep(pause).await;
            }
            result => return result,
        }
        pause = PAUSE_MAX.min(2 * pause);
    }
}

async fn check(store: &Store, partition: &TieredPartition, reads_all: bool) -> Result<Checked, StorageError> {
    let mut sizes = BTreeMap::from_iter(with_retries(RETRY_FOR, || store.list(&partition.directory)).await?.objects);
    let (mut checked, mut rows) = (Checked::default(), rows_of(partition)?);
    while let Some(row) = rows.pop() {
        let name = format!("{}/{}", partition.directory, row.name());
        let all = row.offsets();
        if !is_needed(partition, &all) {
            continue;
        }
        let damage = match sizes.remove(&row.name()) {
            None => Some((all, "missing")),
            Some(bytes) if bytes != row.index_range().end => Some((all, "of the wrong size")),
            Some(_) if row.is_page() => {
                let objects = with_retries(RETRY_FOR, || store.get(&name, Store::WHOLE))
                    .await?
                    .and_then(|page| row.children(&page));
                rows.extend(objects.iter().flatten().filter(|object| object.end.0 > partition.kept_start));
                objects.is_none().then_some((all, "damaged"))
            }
            Some(_) if reads_all => {
                damaged_offsets(store, partition, &name, &row).await?.map(|offsets| (offsets, "damaged"))
            }
            // A listing also shows objects that were archived, or whose key was disabled. That begins with the oldest.
            Some(_) if row.start.0 <= partition.kept_start => {
                let index = with_retries(RETRY_FOR, || store.get(&name, row.index_range())).await?;
                index.and_then(|index| row.children(&index)).is_none().then_some((all, "damaged"))
            }
            Some(_) => None,
        };
        checked.damage.extend(damage.map(|(offsets, flaw)| (row, offsets, flaw)));
        checked.objects += 1;
        checked.bytes += row.index_range().end;
    }
    checked.damage.reverse();
    checked.unnamed_bytes = sizes.values().sum();
    Ok(checked)
}

/// From the first damaged block that is needed to the last.
async fn damaged_offsets(
    store: &Store,
    partition: &TieredPartition,
    name: &str,
    object: &Row,
) -> Result<Option<Range<Offset>>, StoreError> {
    let content = with_retries(RETRY_FOR, || store.get(name, Store::WHOLE)).await?.unwrap_or_default();
    let damaged = object.damaged_parts(&content).into_iter().map(|part| part.offsets());
    Ok(damaged.filter(|offsets| is_needed(partition, offsets)).reduce(|first, last| first.start..last.end))
}

/// Whether some of these offsets are neither deleted nor given up.
fn is_needed(partition: &TieredPartition, offsets: &Range<Offset>) -> bool {
    let start = offsets.start.0.max(partition.kept_start);
    start < offsets.end.0
        && !partition.gaps.iter().any(|gap| gap.start_offset <= start && offsets.end.0 <= gap.end_offset)
}

impl Adopt {
    async fn run(self) -> Result<(), Failure> {
        let read = |response: AdoptTierResponse| match response.error_code {
            ErrorCode::RequestTimedOut | ErrorCode::NotController => Err(response.error_code),
            _ => Ok(response),
        };
        let response = self.cluster.admin()?.request(None, AdoptTierRequest { validate_only: !self.yes }, read).await;
        match response.and_then(|it| accepted(it.error_code, it.error_message)) {
            Err(Error::Admin(AdminError::Refused { error: ErrorCode::PolicyViolation, message: Some(why) })) => {
                Err(StorageError::AdoptionRefused(why.to_string()).into())
            }
            Err(error) => Err(failed("the tier was not adopted")(error)),
            Ok(()) if !self.yes => Err(StorageError::NoConsentToAdopt.into()),
            Ok(()) => {
                note("this cluster owns the tier; `kauri storage verify` shows whether objects were deleted before");
                if self.json { say(&format!("{}\n", Value::from_iter([("adopted", true)]))) } else { Ok(()) }
            }
        }
    }
}

fn accepted(error: ErrorCode, message: Option<kauri_client::Str>) -> Result<(), Error> {
    if error == ErrorCode::None { Ok(()) } else { Err(AdminError::Refused { error, message }.into()) }
}

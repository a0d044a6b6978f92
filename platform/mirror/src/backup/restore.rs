//! Restores a backup: plans without a change, then imports into mirror topics, and promotes those that are complete.
//!
//! Invariant: a mirror topic names its backup as its source. So a repeated restore finds its position there, and the
//! broker never lets it continue the topic of another backup or of a live mirror.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::{
    StreamExt,
    future::{LocalBoxFuture, OptionFuture, join, join_all},
    stream,
};
use kauri_protocol::{
    messages::{alter_mirror::PROMOTED, describe_mirrors::DescribedMirror},
    records::BatchView,
    wire::Str,
};

use super::{
    Catalog, Defect, Error, Event, PartitionCopy, Repository, Result, Run, TopicCopy, catalog::Part, partition_label,
    repository::REQUESTS_AT_ONCE,
};
use crate::{
    Chunk, Destination, DestinationState, Difference, GroupConfigs, Groups, Position, Security, ShareOffsets, Stop,
    Topic, Writer, link::RETRY_PAUSE,
};

/// Precedes a backup's id where a mirror has the id of its source cluster.
pub(super) const SOURCE_PREFIX: &str = "backup:";
/// How long new topics wait for enough nodes. A cluster that has just started responds before all have registered.
const REGISTRATION_WAIT: Duration = Duration::from_secs(10);
const IMPORT_BYTES: usize = 4 << 20;
/// A partition reads objects of this many bytes at once, or one larger object.
const STEP_BYTES: u64 = 16 << 20;
const LARGE_PARTITIONS_AT_ONCE: usize = 3;
/// Partitions of at most this size wait for responses rather than for bytes, so more of them run at once.
const SMALL_PARTITION_BYTES: u64 = 2 << 20;
const SMALL_PARTITIONS_AT_ONCE: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Selection {
    /// All topics, the offsets of groups, and ACLs, quotas and users if the backup is of another cluster.
    #[default]
    All,
    /// These topics, and the offsets of groups in them.
    Topics(BTreeSet<Str>),
    /// One topic under another name, and nothing else: the groups belong to the original's consumers.
    Renamed { topic: Str, name: Str },
}

#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Takes the newest backup that began by then and has the topics. `None` continues a restore that has begun, and
    /// otherwise takes the newest.
    pub at_ms: Option<i64>,
    pub selection: Selection,
    pub skips_security: bool,
    pub skips_groups: bool,
    /// Sets `retention.ms` and `retention.bytes` of the topics to -1.
    pub disables_retention: bool,
    /// Precedes the names of topics and groups at the destination.
    pub prefix: String,
}

/// What a restore will do.
#[derive(Clone, Debug)]
pub struct Plan {
    pub backup: Run,
    pub topics: Vec<PlannedTopic>,
    /// Under the names at the destination.
    pub groups: Groups,
    pub group_configs: GroupConfigs,
    pub security: Option<Security>,
    /// Sentences for the operator.
    /// The topics of the backup that do not come back under their names.
    pub left_out: Vec<Str>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct PlannedTopic {
    /// At the destination.
    pub name: Str,
    pub copy: TopicCopy,
    pub stage: Stage,
}

/// How far an earlier restore of the same backup has come with a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    New,
    Begun,
    Promoted,
}

struct Restore<'a> {
    repository: Repository<'a>,
    destination: &'a Destination,
    on_progress: &'a dyn Fn(Event<'_>),
    bytes: Cell<u64>,
    partitions_done: Cell<usize>,
    partitions: usize,
    /// One partition at a time reads its next step while it imports. The others overlap with each other.
    is_reading_ahead: Cell<bool>,
}

impl Plan {
    /// The consumer groups and share groups that get offsets.
    pub fn group_names(&self) -> BTreeSet<&Str> {
        self.groups.keys().chain(self.topics.iter().flat_map(|it| it.copy.share_groups())).collect()
    }
}

impl RestoreOptions {
    /// The selected topics of a catalog, with their names at the destination. `None` if it lacks one.
    fn select(&self, topics: Vec<TopicCopy>) -> Option<Vec<PlannedTopic>> {
        let planned = topics.into_iter().filter_map(|copy| {
            let name = match &self.selection {
                Selection::All => &copy.topic.name,
                Selection::Topics(names) => names.get(&copy.topic.name)?,
                Selection::Renamed { topic, name } => (*topic == copy.topic.name).then_some(name)?,
            };
            Some(PlannedTopic { name: self.destination_name(name), copy, stage: Stage::New })
        });
        let planned: Vec<_> = planned.collect();
        let wanted = match &self.selection {
            Selection::All => planned.len(),
            Selection::Topics(names) => names.len(),
            Selection::Renamed { .. } => 1,
        };
        (planned.len() == wanted).then_some(planned)
    }

    fn destination_name(&self, name: &str) -> Str {
        format!("{}{name}", self.prefix).into()
    }
}

impl Repository<'_> {
    /// Chooses the backup, and checks it against the destination. Changes nothing.
    ///
    /// # Errors
    /// [`Conflicts`](crate::Error::Conflicts) names all conflicts. Also [`Error::NoBackup`] and [`Error::Unreadable`].
    pub fn plan<'a>(
        &'a self,
        destination: &'a Destination,
        options: &'a RestoreOptions,
    ) -> LocalBoxFuture<'a, Result<Plan>> {
        Box::pin(self.plan_restore(destination, options))
    }

    async fn plan_restore(&self, destination: &Destination, options: &RestoreOptions) -> Result<Plan> {
        let mirrors = destination.mirrors().await?;
        let (backup, catalog, mut topics) = self.choose(&mirrors, options).await?;
        let (mut warnings, mut conflicts, mut skipped) = (Vec::new(), Vec::new(), BTreeSet::new());
        if options.selection == Selection::All && catalog.pattern != ".*" {
            warnings.push(format!("this backup has only the topics that match {}", catalog.pattern));
        }
        if options.selection != Selection::All {
            warnings.extend(self.earlier_topics(backup, &topics).await?);
        }
        warnings.extend(catalog.limits.iter().map(Str::to_string));
        for PlannedTopic { copy: TopicCopy { topic, .. }, .. } in &mut topics {
            topic.cluster_id = format!("{SOURCE_PREFIX}{backup}").into();
            let limits =
                topic.configs.iter_mut().filter(|it| it.name == "retention.ms" || it.name == "retention.bytes");
            limits
                .filter(|_| options.disables_retention)
                .for_each(|it| (it.value, it.is_override) = ("-1".into(), true));
        }
        let existing = destination.admin().list_topics().await.map_err(crate::Error::destination("listing topics"))?;
        let deadline = self.clock.now().monotonic + REGISTRATION_WAIT;
        let prepared = loop {
            let prepared = destination.prepare(&named(&topics), true).await?;
            if prepared.iter().all(|it| it.postponed.is_none()) || self.clock.now().monotonic >= deadline {
                break prepared;
            }
            self.clock.sleep(RETRY_PAUSE).await;
        };
        for (topic, prepared) in topics.iter_mut().zip(prepared) {
            conflicts.extend(prepared.postponed);
            let name = &topic.name;
            match (prepared.state, mirrors.get(name).filter(|it| it.state != PROMOTED).and_then(backup_of)) {
                (DestinationState::Missing, _) => {}
                (DestinationState::Mirror(mirror), _) if mirror.state == PROMOTED => topic.stage = Stage::Promoted,
                (DestinationState::Mirror(_), _) => topic.stage = Stage::Begun,
                (DestinationState::Diverged, Some(other)) => conflicts.push(format!(
                    "topic {name} is the unfinished restore of another backup or topic; finish that restore with \
                     --backup {}, or delete the topic with what it has restored",
                    other.started_ms
                )),
                (DestinationState::Conflict(conflict), _) if !existing.contains(name) => conflicts.push(conflict),
                (DestinationState::Diverged | DestinationState::Conflict(_), _) => conflicts.push(format!(
                    "topic {name} exists; choose another name with --topic and --as, or other topics with --topic. Deleting \
                     it would delete all its records, also those in remote storage"
                )),
            }
            if topic.stage == Stage::Promoted {
                warnings.push(format!(
                    "topic {name} was restored from this backup before, and stays as it is now, with its configuration"
                ));
            } else {
                warnings.extend(retention_warning(topic, self.clock.now().wall_ms));
                skipped.extend(prepared.skipped_configs);
            }
        }
        warnings.extend(skipped.iter().map(|key| format!("configuration {key} is not restored")));
        // They come before the topics. Adding them again would bring back users that were removed since.
        let has_begun = topics.iter().any(|topic| topic.stage == Stage::Promoted)
            && topics.iter().all(|topic| topic.stage != Stage::New);
        let wants_security = options.selection == Selection::All && !options.skips_security && !has_begun;
        let mut security = catalog.security.filter(|_| wants_security);
        // A cluster remembers only the removals of imported access. What it lacks of its own backup, it has removed.
        let is_own = catalog.cluster_id == destination.cluster_id().await?;
        if let Some(own) = security.take_if(|_| is_own) {
            let differences = own.differences(&destination.security().await?).into_iter();
            warnings.extend(differences.filter(|it| !matches!(it, Difference::ExtraAcl(_))).map(|it| {
                format!(
                    "not restored, because this cluster has changed it since the backup; set it by hand if needed: {it}"
                )
            }));
        }
        if let Some(security) = &security {
            check_security(security, &destination.security().await?, &mut conflicts, &mut warnings);
            let notes = destination.import_security(security, Str::default(), true).await?;
            warnings.extend(notes.into_iter().map(|note| String::from(note.message)));
        }
        if !conflicts.is_empty() {
            return Err(crate::Error::Conflicts(conflicts).into());
        }
        let has_groups = !options.skips_groups && !matches!(options.selection, Selection::Renamed { .. });
        let groups = if has_groups { select_groups(catalog.groups, &topics, options) } else { Groups::new() };
        let mut users: BTreeSet<Str> = groups.keys().cloned().collect();
        for PlannedTopic { copy, stage, .. } in &mut topics {
            for PartitionCopy { shares, .. } in &mut copy.partitions {
                shares.retain(|_| has_groups && *stage != Stage::Promoted);
                shares.iter_mut().for_each(|share| share.group = options.destination_name(&share.group));
                users.extend(shares.iter().map(|share| share.group.clone()));
            }
        }
        let is_whole = has_groups && options.selection == Selection::All && !has_begun;
        let configs = catalog.group_configs.into_iter().map(|(group, it)| (options.destination_name(&group), it));
        let mut group_configs: GroupConfigs = configs.filter(|(group, _)| is_whole || users.contains(group)).collect();
        let here =
            crate::group_configs::read(destination.admin(), |group| group_configs.contains_key(&Str::from(group)))
                .await;
        for (group, values) in here.map_err(crate::Error::destination(crate::group_configs::READING))? {
            if group_configs.remove(&group) != Some(values) {
                warnings.push(format!("group {group} keeps its configuration here, which differs from the backup's"));
            }
        }
        let restored = BTreeSet::from_iter(topics.iter().map(|it| &it.name));
        let left_out =
            catalog.topics.into_iter().map(|it| it.topic.name).filter(|name| !restored.contains(name)).collect();
        Ok(Plan { backup, topics, groups, group_configs, security, left_out, warnings })
    }

    /// A sentence for each other topic of these names in the backups before this one.
    async fn earlier_topics(&self, chosen: Run, topics: &[PlannedTopic]) -> Result<Vec<String>> {
        let mut later: BTreeMap<_, _> = topics.iter().map(|it| (&it.copy.topic.name, it.copy.clone())).collect();
        let mut warnings = Vec::new();
        for backup in self.backups().await?.into_iter().rev().filter(|backup| *backup < chosen) {
            let catalog = match self.backup(backup).await {
                // It could not be restored either.
                Err(Error::Unreadable { .. }) => continue,
                catalog => catalog?,
            };
            for copy in catalog.topics {
                let Some(next) = later.get_mut(&copy.topic.name) else { continue };
                // Without topic ids, only offsets that go back show a new topic.
                let has_shrunk = copy.partitions.len() > next.partitions.len()
                    || copy
                        .partitions
                        .iter()
                        .zip(&next.partitions)
                        .any(|(old, new)| old.position.end > new.position.end);
                if copy.topic.id != next.topic.id || copy.topic.id.is_zero() && has_shrunk {
                    let (name, bytes, time) = (&copy.topic.name, copy.bytes(), backup.started_ms);
                    warnings.push(format!(
                        "topic {name} was deleted and created again; --backup {time} restores an earlier topic of this \
                         name, with {bytes} bytes"
                    ));
                }
                *next = copy;
            }
        }
        Ok(warnings)
    }

    /// A backup, its catalog without the partitions, and the selected ones.
    async fn choose(
        &self,
        mirrors: &BTreeMap<Str, DescribedMirror>,
        options: &RestoreOptions,
    ) -> Result<(Run, Catalog, Vec<PlannedTopic>)> {
        let backups = self.backups().await?;
        let read = async |backup: Run| {
            let mut catalog = match self.backup(backup).await {
                Err(Error::Unreadable { defect: Defect::Missing, .. }) => return Ok(None),
                Err(error @ Error::Unreadable { defect: Defect::Damaged(_), .. }) => {
                    let advice = format!("--backup {} takes an earlier backup", backup.started_ms - 1);
                    return Err(crate::Error::Conflicts(vec![format!("{error}; {advice}")]).into());
                }
                catalog => catalog?,
            };
            let take = |it: &mut TopicCopy| TopicCopy { partitions: std::mem::take(&mut it.partitions), ..it.clone() };
            let topics = options.select(catalog.topics.iter_mut().map(take).collect());
            Ok::<_, Error>(topics.map(|topics| (backup, catalog, topics)))
        };
        let used: BTreeSet<Run> = mirrors.values().filter_map(backup_of).collect();
        for &backup in backups.iter().rev().filter(|backup| options.at_ms.is_none() && used.contains(backup)) {
            let Some(chosen) = read(backup).await? else { continue };
            let state = |topic: &PlannedTopic| {
                let mirror = mirrors.get(&topic.name).filter(|it| it.source_topic_id == topic.copy.topic.id)?;
                (backup_of(mirror) == Some(backup)).then_some(mirror.state)
            };
            let states: Vec<i8> = chosen.2.iter().filter_map(state).collect();
            // Some promoted topics beside missing ones are not this restore's: it creates all before it promotes one.
            if states.iter().any(|state| *state != PROMOTED) || states.len() == chosen.2.len().max(1) {
                return Ok(chosen);
            }
        }
        for &backup in backups.iter().rev().filter(|it| options.at_ms.is_none_or(|at_ms| it.started_ms <= at_ms)) {
            if let Some(chosen) = read(backup).await? {
                return Ok(chosen);
            }
        }
        Err(Error::NoBackup)
    }

    /// Carries out a plan. It only reads the store. After any failure, plan and restore again.
    ///
    /// # Errors
    /// [`Error::NotRestored`] once all other topics are promoted. [`Error::Expired`] if that is the reason.
    pub fn restore<'a>(
        &'a self,
        destination: &'a Destination,
        plan: &'a Plan,
        on_progress: &'a dyn Fn(Event<'_>),
    ) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(self.carry_out(destination, plan, on_progress))
    }

    async fn carry_out(&self, destination: &Destination, plan: &Plan, on_progress: &dyn Fn(Event<'_>)) -> Result<()> {
        if let Some(security) = &plan.security {
            let mut refusals = destination.add_security(security).await?;
            if !refusals.is_empty() {
                refusals.push("log in as a super user, or give --no-acls".to_owned());
                return Err(crate::Error::Conflicts(refusals).into());
            }
        }
        let (mut mirrors, mut writers, mut copies, mut problems) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for (topic, prepared) in plan.topics.iter().zip(destination.prepare(&named(&plan.topics), false).await?) {
            match prepared.state {
                DestinationState::Mirror(mirror) => {
                    writers.extend((0..topic.copy.topic.partitions).map(|partition| Writer::new(&mirror, partition)));
                    copies.extend(&topic.copy.partitions);
                    mirrors.push(mirror);
                }
                DestinationState::Conflict(conflict) => problems.push(conflict),
                DestinationState::Missing | DestinationState::Diverged => {
                    problems.push(prepared.postponed.unwrap_or_else(|| format!("topic {} has changed", topic.name)));
                }
            }
        }
        destination.open(&mut writers).await?;
        let (bytes, partitions_done, is_reading_ahead) = Default::default();
        let restore = Restore {
            repository: *self,
            destination,
            on_progress,
            bytes,
            partitions_done,
            partitions: writers.len(),
            is_reading_ahead,
        };
        let mut held =
            restore.import_all(writers.iter_mut().zip(copies.iter().copied()).collect(), &mut problems).await?;
        if !held.is_empty() && !self.backups().await?.contains(&plan.backup) {
            return Err(Error::Expired);
        }

        // Also those of incomplete topics, up to their ends, in case that the operator promotes them as they are.
        let ends = writers.iter().map(|it| ((it.topic().clone(), it.partition()), it.position().end)).collect();
        for group in destination.commit(&plan.groups, &ends).await? {
            held.extend(plan.groups[&group].keys().map(|(topic, _)| topic.clone()));
            problems.push(format!(
                "group {group} has members, so its offsets cannot be restored; stop its consumers, or give --no-groups"
            ));
        }
        // First, or the broker would discard the pending dead letters.
        for refusal in destination.configure_groups(&plan.group_configs).await? {
            on_progress(Event::Warning(&refusal));
        }
        for (group, topics) in restore.import_shares(writers.iter_mut().zip(copies).collect()).await? {
            held.extend(topics.into_keys().map(|(topic, _)| topic));
            problems.push(format!(
                "share group {group} has members, so its progress cannot be restored; stop its workers, or give --no-groups"
            ));
        }
        mirrors.retain(|mirror| mirror.state != PROMOTED && !held.contains(&mirror.name));
        destination.set_state(&mirrors, PROMOTED).await?;
        if problems.is_empty() { Ok(()) } else { Err(Error::NotRestored(problems)) }
    }
}

impl Restore<'_> {
    /// Returns the topics that have a stopped partition, and adds a sentence about each such partition to `problems`.
    async fn import_all(
        &self,
        partitions: Vec<(&mut Writer, &PartitionCopy)>,
        problems: &mut Vec<String>,
    ) -> Result<BTreeSet<Str>> {
        let mut stopped = BTreeSet::new();
        let (small, large): (Vec<_>, _) = partitions.into_iter().partition(|it| it.1.bytes() <= SMALL_PARTITION_BYTES);
        for (partitions, at_once) in [(small, SMALL_PARTITIONS_AT_ONCE), (large, LARGE_PARTITIONS_AT_ONCE)] {
            let imports = partitions.into_iter().map(|(writer, copy)| async move {
                let result = self.import_partition(writer, copy).await;
                (writer, result)
            });
            let mut imports = stream::iter(imports).buffer_unordered(at_once);
            while let Some((writer, result)) = imports.next().await {
                self.partitions_done.set(self.partitions_done.get() + 1);
                self.report();
                let cause = match result {
                    Ok(()) => continue,
                    Err(error @ Error::Unreadable { .. }) => error.to_string(),
                    Err(Error::Cluster(crate::Error::Stopped { stop: Stop::Promoted, .. })) => {
                        "it was promoted before it was complete; restore it again under another name, with --topic and --as".to_owned()
                    }
                    Err(Error::Cluster(crate::Error::Stopped { stop, .. })) => stop.to_string(),
                    Err(error) => return Err(error),
                };
                let (label, end) = (partition_label(writer.topic(), writer.partition()), writer.position().end);
                problems.push(format!("{label} has stopped at offset {end}: {cause}"));
                stopped.insert(writer.topic().clone());
            }
        }
        Ok(stopped)
    }

    /// Restores the delivery states of share groups. Returns the groups that take none, because they are in use.
    async fn import_shares(&self, partitions: Vec<(&mut Writer, &PartitionCopy)>) -> Result<ShareOffsets> {
        let mut starts = ShareOffsets::new();
        for (writer, copy) in &partitions {
            for share in &copy.shares {
                let partition = (writer.topic().clone(), writer.partition());
                starts.entry(share.group.clone()).or_default().insert(partition, share.start_offset);
            }
        }
        let in_use = self.destination.set_share_offsets(&starts).await?;
        let imports = partitions.into_iter().filter_map(|(writer, copy)| {
            let shares = copy.shares.iter().filter(|it| !it.ranges.is_empty() && !in_use.contains(&it.group));
            let shares: Vec<_> = shares.cloned().collect();
            if shares.is_empty() { None } else { Some(self.destination.write_shares(writer, shares)) }
        });
        let results: Vec<_> = stream::iter(imports).buffer_unordered(SMALL_PARTITIONS_AT_ONCE).collect().await;
        results.into_iter().collect::<crate::Result<()>>()?;
        starts.retain(|group, _| in_use.contains(group));
        Ok(starts)
    }

    async fn import_partition(&self, writer: &mut Writer, copy: &PartitionCopy) -> Result<()> {
        let Position { log_start, end, .. } = copy.position;
        let from = writer.position().end.max(log_start);
        let (mut objects, mut damage) = (Vec::new(), Ok(()));
        let pages = copy.pages.iter().filter(|page| page.end > from).map(|page| self.repository.page(page));
        let mut pages = stream::iter(pages).buffered(REQUESTS_AT_ONCE);
        // The objects before a damaged page are restored first.
        while damage.is_ok()
            && let Some(page) = pages.next().await
        {
            damage = page.map(|page| objects.extend(page));
        }
        objects.extend(copy.objects.iter().filter(|_| damage.is_ok()));
        objects.retain(|object| object.end > from);

        let mut steps = steps(&objects).map(|step| join_all(step.iter().map(|object| self.repository.object(object))));
        let mut current = OptionFuture::from(steps.next()).await;
        while let Some(objects) = current {
            let (next, import) = (OptionFuture::from(steps.next()), self.import(writer, copy, objects));
            current = if self.is_reading_ahead.replace(true) {
                import.await?;
                next.await
            } else {
                let (next, imported) = join(next, import).await;
                self.is_reading_ahead.set(false);
                imported.map(|()| next)?
            };
        }
        damage?;
        // A partition without batches still has its offsets.
        if writer.position().end < end && log_start == end {
            self.write(writer, copy, &[]).await?;
        }
        if writer.position().end == end {
            return Ok(());
        }
        Err(Error::Unreadable { name: "the catalog".to_owned(), defect: Defect::Damaged("its objects end elsewhere") })
    }

    /// Imports the batches that the partition lacks, up to the first object that could not be read.
    async fn import(&self, writer: &mut Writer, copy: &PartitionCopy, read: Vec<Result<Vec<BatchView>>>) -> Result<()> {
        let mut batches = Vec::new();
        let damage = read.into_iter().try_for_each(|object| object.map(|object| batches.extend(object)));
        let mut rest = &batches[..];
        loop {
            // Another restore of the same backup may be ahead.
            let from = writer.position().end.max(copy.position.log_start);
            rest = &rest[rest.iter().take_while(|batch| batch.header().next_offset() <= from).count()..];
            let sizes = rest.iter().map(|batch| batch.bytes().len() as u64);
            match fitting(sizes, IMPORT_BYTES as u64) {
                0 => return damage,
                count => self.write(writer, copy, &rest[..count]).await?,
            }
        }
    }

    async fn write(&self, writer: &mut Writer, copy: &PartitionCopy, batches: &[BatchView]) -> Result<()> {
        let chunk = Chunk { from: writer.position().end, batches: batches.to_vec(), after: copy.position };
        self.destination.write(writer, &chunk).await?;
        if writer.position().end <= chunk.from {
            // Going on would turn the lost records into a gap.
            let (topic, partition, last) =
                (writer.topic().clone(), writer.partition(), "it has lost imports".to_owned());
            return Err(crate::Error::Unavailable { topic, partition, last }.into());
        }
        self.bytes.set(self.bytes.get() + chunk.bytes() as u64);
        self.report();
        Ok(())
    }

    fn report(&self) {
        (self.on_progress)(Event::Progress {
            bytes: self.bytes.get(),
            done: self.partitions_done.get(),
            all: self.partitions,
        });
    }
}

/// Splits objects into those that are read at once.
fn steps(mut objects: &[Part]) -> impl Iterator<Item = &[Part]> {
    std::iter::from_fn(move || {
        let count = fitting(objects.iter().take(REQUESTS_AT_ONCE).map(|object| object.bytes), STEP_BYTES);
        objects.split_off(..count).filter(|step| !step.is_empty())
    })
}

/// How many of the first sizes fit into `limit`. The first one always does.
fn fitting(sizes: impl Iterator<Item = u64>, limit: u64) -> usize {
    let mut sum = 0_u64;
    let fits = |&(index, size): &(usize, u64)| {
        sum = sum.saturating_add(size);
        index == 0 || sum <= limit
    };
    sizes.enumerate().take_while(fits).count()
}

fn named(topics: &[PlannedTopic]) -> Vec<(Str, &Topic)> {
    topics.iter().map(|planned| (planned.name.clone(), &planned.copy.topic)).collect()
}

/// The backup that a topic is or was restored from.
fn backup_of(mirror: &DescribedMirror) -> Option<Run> {
    Run::parse(mirror.source_cluster_id.strip_prefix(SOURCE_PREFIX)?)
}

/// The offsets in those of these topics that are not promoted yet, under the names at the destination.
fn select_groups(groups: Groups, topics: &[PlannedTopic], options: &RestoreOptions) -> Groups {
    let open = topics.iter().filter(|topic| topic.stage != Stage::Promoted);
    let names: BTreeMap<_, _> = open.map(|topic| (&topic.copy.topic.name, &topic.name)).collect();
    let groups = groups.into_iter().map(|(group, offsets)| {
        let renamed = |((topic, partition), it)| Some(((Str::clone(names.get(&topic)?), partition), it));
        (options.destination_name(&group), offsets.into_iter().filter_map(renamed).collect::<BTreeMap<_, _>>())
    });
    groups.filter(|(_, offsets)| !offsets.is_empty()).collect()
}

fn check_security(backup: &Security, here: &Security, conflicts: &mut Vec<String>, warnings: &mut Vec<String>) {
    if !here.is_enabled && (!backup.acls.is_empty() || !backup.users.is_empty()) {
        let advice = "give its nodes a cluster_key, or give --no-acls";
        conflicts.push(format!("the backup has ACLs or users, and this cluster has no security: {advice}"));
    }
    warnings.extend(backup.new_access(here));
    let stays = |difference: &Difference| {
        matches!(
            difference,
            Difference::Quota { at_destination: Some(_), .. }
                | Difference::MissingUser { can_be_copied: false, .. }
                | Difference::OtherPassword(_)
        )
    };
    warnings.extend(backup.differences(here).into_iter().filter(stays).map(|it| format!("not restored: {it}")));
}

/// Retention goes by the timestamps of records, which a restore keeps.
fn retention_warning(PlannedTopic { name, copy, .. }: &PlannedTopic, now_ms: i64) -> Option<String> {
    let retention_ms: i64 = copy.topic.config("retention.ms")?.parse().ok().filter(|ms| *ms >= 0)?;
    let is_expired = |timestamp: i64| (0..now_ms.saturating_sub(retention_ms)).contains(&timestamp);
    let all = copy.partitions.iter().flat_map(PartitionCopy::parts).copied().reduce(Part::followed_by)?;
    let amount = if is_expired(all.newest_ms) { "all" } else { "the oldest" };
    (copy.topic.has_policy("delete") && is_expired(all.oldest_ms.max(0))).then(|| {
        format!(
            "topic {name}: retention.ms={retention_ms} deletes {amount} restored records. To keep them, give \
             --no-retention before the topic is complete, or raise it with `kauri topic configure`"
        )
    })
}

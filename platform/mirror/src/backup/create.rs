//! One run of a backup: announces itself, copies what the last catalog lacks, and writes a new catalog.
//!
//! Invariant: a backup of Kauri has exactly what was committed at one [`Cut`]. Without a cut, offsets and positions are
//! read before the records that they describe, and the catalog says what may be repeated or lost.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    StreamExt,
    future::{Either, LocalBoxFuture, select},
    stream,
};
use kauri_client::sans_io::Monotonic;
use kauri_protocol::{
    messages::cut::ShareProgress,
    records::{BatchBuilder, BatchKind, BatchView, Compression, Producer},
    wire::Str,
};

use super::{
    Catalog, Defect, Error, Event, Expired, PartitionCopy, Repository, Result, Run, TopicCopy,
    barrier::Barrier,
    catalog::Part,
    cut::{Cut, PartitionCut},
    format::{self, Kind},
    names::{CatalogName, DataName, State},
    partition_label,
};
use crate::{Pattern, Position, Reader, Source, Stop, Topic, TopicPartition, link::RETRY_PAUSE};

/// Each holds one object and one fetch in memory.
const PARTITIONS_AT_ONCE: usize = 4;
const FETCHES_PER_OBJECT: usize = 4;
/// A run gives up when this many cuts have each lost a hold or a topic.
const CUTS_MAX: usize = 10;
const CLOCK_SKEW_MS_MAX: i64 = 60_000;

#[derive(Clone, Debug)]
pub struct CreateOptions {
    pub topics: Pattern,
    /// Leaves ACLs, quotas and users out.
    pub skips_security: bool,
    /// Reads Kauri as it reads Apache Kafka, without a consistent cut.
    pub skips_cut: bool,
    /// Copies everything again, and so depends on no earlier object.
    pub is_full: bool,
    /// Older backups expire. `None` keeps all. It must be longer than a failed write can take to have its effect.
    pub keep: Option<Duration>,
    /// An object has about this many bytes, unless it ends the run's copy of its partition.
    pub object_bytes: usize,
    /// This many objects of a partition move from the catalog into a page.
    pub page_objects: usize,
    /// How often the progress is saved for the next run, in case that this one is killed.
    pub checkpoint_interval: Duration,
    /// Another run counts as killed if it has written no checkpoint for this long.
    pub abandoned_after: Duration,
}

impl Default for CreateOptions {
    fn default() -> Self {
        Self {
            topics: Pattern::default(),
            skips_security: false,
            skips_cut: false,
            is_full: false,
            keep: None,
            object_bytes: 16 << 20,
            page_objects: 64,
            checkpoint_interval: Duration::from_secs(5),
            abandoned_after: Duration::from_secs(24 * 3600),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Created {
    pub backup: Run,
    pub catalog: Catalog,
    /// All that this run has written, with pages and catalogs.
    pub uploaded_bytes: u64,
    pub expired: Expired,
}

struct Backup<'a> {
    repository: Repository<'a>,
    source: &'a Source,
    options: &'a CreateOptions,
    on_progress: &'a dyn Fn(Event<'_>),
    barrier: Barrier<'a>,
    run: Run,
    /// It names only what is stored.
    catalog: RefCell<Catalog>,
    progress: Cell<Progress>,
}

#[derive(Clone, Copy, Default)]
struct Progress {
    names_used: u64,
    batch_bytes: u64,
    uploaded_bytes: u64,
    partitions: usize,
    partitions_done: usize,
    /// Whether there are objects that no stored catalog names.
    is_unsaved: bool,
    /// An older backup has more of some topic, so this run lets none expire.
    has_unfinished_restore: bool,
    /// `None` while a checkpoint is being written.
    checkpoint_due: Option<Monotonic>,
    /// The last catalog whose write has begun, and the last whose write has succeeded.
    attempted: Option<CatalogName>,
    written: Option<CatalogName>,
}

/// How far a partition of the catalog's topic at `index` is copied.
#[derive(Clone, Copy)]
struct Goal<'a> {
    index: usize,
    /// Without one, up to the high watermark that the reader found when it was opened.
    cut: Option<&'a PartitionCut>,
    /// Until when an open transaction is awaited. A cut awaits none.
    deadline: Monotonic,
}

/// The batches of the next object.
struct Buffer {
    bytes: Vec<u8>,
    /// Without its name and checksum. `None` while there is no batch.
    part: Option<Part>,
}

impl Repository<'_> {
    /// Makes a backup, and then deletes what has expired. A failure of the latter is only a warning.
    ///
    /// No other run may ever have the same `id`. If `interrupt` ends, the run saves its progress and fails.
    ///
    /// # Errors
    /// There may be a sound backup nevertheless. The next run builds on what this one has copied.
    pub fn create<'a>(
        &'a self,
        source: &'a Source,
        id: u64,
        options: &'a CreateOptions,
        interrupt: LocalBoxFuture<'a, ()>,
        on_progress: &'a dyn Fn(Event<'_>),
    ) -> LocalBoxFuture<'a, Result<Created>> {
        Box::pin(self.create_backup(source, id, options, interrupt, on_progress))
    }

    async fn create_backup(
        &self,
        source: &Source,
        id: u64,
        options: &CreateOptions,
        interrupt: LocalBoxFuture<'_, ()>,
        on_progress: &dyn Fn(Event<'_>),
    ) -> Result<Created> {
        // After all earlier runs, even if the clock has gone back.
        let earliest_ms = self.catalog_names().await?.last().map_or(0, |name| name.run.started_ms + 1);
        let now_ms = self.clock.now().wall_ms;
        let run = Run { started_ms: now_ms.max(earliest_ms), id };
        if run.started_ms.saturating_sub(now_ms) > CLOCK_SKEW_MS_MAX {
            on_progress(Event::Warning(
                "this backup is dated in the future, after the newest one here; check the clocks",
            ));
        }
        self.put(&run.announcement(), format::seal(format::head(Kind::Announcement)).0).await?;
        let (catalog, progress) = Default::default();
        let barrier = Barrier::new(source.admin(), id);
        let backup = Backup { repository: *self, source, barrier, options, on_progress, run, catalog, progress };
        let copied = match select(pin!(backup.copy()), interrupt).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => Err(Error::Interrupted),
        };
        backup.barrier.release().await;
        let result = backup.finish(copied).await;
        // A catalog whose write has failed may still appear, so the announcement must go on protecting its objects.
        let Progress { attempted, written, .. } = backup.progress.get();
        if attempted == written
            && let Err(error) = self.unlock(run).await
        {
            backup.warn(&format!("this run stays announced; `kauri backup unlock` removes it: {error}"));
        }
        result
    }
}

impl Backup<'_> {
    async fn copy(&self) -> Result<()> {
        let (source, pattern) = (self.source, &self.options.topics);
        let (cluster_id, topics) = (source.cluster_id().await?, source.current_topics(pattern).await?);
        // Before the cut, so that no inherited copy is ahead of it.
        let topics = self.inherit(&cluster_id, &topics).await?;
        if topics.is_empty() {
            self.warn(&format!("the cluster has no topic that matches {pattern} and that this login sees"));
        }
        let continues_by_name =
            topics.iter().any(|it| it.topic.id.is_zero() && it.partitions.iter().any(|copy| copy.position.end > 0));
        self.catalog.replace(Catalog { cluster_id, pattern: pattern.to_string().into(), topics, ..Catalog::default() });
        self.note_unfinished_copies().await?;
        if continues_by_name {
            let limit = "the cluster's topics have no ids, so one that was deleted and created again may be mixed with \
                         its earlier copy; a backup with --full rules that out";
            self.add_limit(limit.to_owned());
        }
        if self.options.skips_cut {
            return self.copy_without_cut("--no-cut was given").await;
        }
        let mut problem = String::new();
        for _ in 0..CUTS_MAX {
            let cut = match self.barrier.take(pattern, self.repository.timeout).await? {
                Ok(cut) => cut,
                Err(why) if problem.is_empty() => return self.copy_without_cut(why).await,
                // The copies have tails by now, which only a cut replaces.
                Err(why) => return Err(Error::NotBackedUp(vec![format!("no further cut is possible: {why}")])),
            };
            let Either::Left((result, _)) = select(pin!(self.copy_cut(&cut)), pin!(self.barrier.renew())).await;
            problem = match result {
                Err(Error::Cluster(error @ crate::Error::Stopped { stop: Stop::HoldLost, .. })) => error.to_string(),
                Err(Error::NotBackedUp(_) | Error::Cluster(crate::Error::Unavailable { .. }))
                    if self.forget_deleted_topics().await =>
                {
                    "a topic was deleted before it was copied".to_owned()
                }
                Ok(false) => "a topic was deleted before it was copied".to_owned(),
                result => return result.map(drop),
            };
            self.warn(&format!("the backup moves to a later moment: {problem}"));
        }
        Err(Error::NotBackedUp(vec![format!("{CUTS_MAX} cuts were lost, the last because {problem}")]))
    }

    /// Returns false if one of the cut's topics is gone already.
    async fn copy_cut(&self, cut: &Cut) -> Result<bool> {
        let mut topics = self.source.current_topics(&self.options.topics).await?;
        topics.retain(|topic| cut.topics.get(&topic.name).is_some_and(|(id, _)| *id == topic.id));
        if topics.len() < cut.topics.len() {
            return Ok(false);
        }
        let earlier = std::mem::take(&mut self.catalog.borrow_mut().topics);
        let mut earlier: BTreeMap<_, _> = earlier.into_iter().map(|it| (it.topic.id, it.partitions)).collect();
        self.catalog.borrow_mut().topics.extend(topics.iter().map(|topic| {
            let partitions = cut.topics[&topic.name].1.len().try_into().expect("a partition count fits into an i32");
            continued(Topic { partitions, ..Topic::clone(topic) }, earlier.remove(&topic.id))
        }));
        // A restore may have begun since the start of the run.
        self.note_unfinished_copies().await?;
        self.read_settings().await?;
        self.catalog.borrow_mut().groups.clone_from(&cut.groups);
        self.copy_partitions(Some(cut), |_| true).await?;
        for producer in &cut.hanging {
            self.add_limit(format!(
                "a transaction of producer {producer} was unknown to its coordinator, and may be partial"
            ));
        }
        Ok(true)
    }

    /// Prefers repeats to losses: first offsets, then the topics that may hold positions, then all others.
    async fn copy_without_cut(&self, why: &str) -> Result<()> {
        self.add_limit(format!(
            "this backup is no consistent cut, because {why}. Unless all clients were stopped, transactions may be \
             partial, counts too high, and jobs repeated. Records may be skipped if they were deleted during the run, \
             if they are in a compacted topic, or if their position is stored in a topic that is not compacted"
        ));
        self.read_settings().await?;
        let names: BTreeSet<Str> = self.catalog.borrow().topics.iter().map(|it| it.topic.name.clone()).collect();
        let groups = self.source.stable_groups(&Pattern::default(), &names).await?;
        self.catalog.borrow_mut().groups = groups;
        let share_offsets = self.source.share_offsets(&Pattern::default(), &names).await?;
        for is_compacted in [true, false] {
            loop {
                match self.copy_partitions(None, |topic| topic.has_policy("compact") == is_compacted).await {
                    Err(Error::NotBackedUp(_) | Error::Cluster(crate::Error::Unavailable { .. }))
                        if self.forget_deleted_topics().await => {}
                    result => break result?,
                }
            }
        }
        for TopicCopy { topic, partitions } in &mut self.catalog.borrow_mut().topics {
            for (copy, partition) in partitions.iter_mut().zip(0..) {
                copy.shares.extend(share_offsets.iter().filter_map(|(group, offsets)| {
                    let start_offset = *offsets.get(&(topic.name.clone(), partition))?;
                    Some(ShareProgress { group: group.clone(), start_offset, ..Default::default() })
                }));
            }
        }
        // The positions may describe records in a topic or partition that this run does not know.
        for topic in self.source.current_topics(&self.options.topics).await? {
            let is_same = |it: &TopicCopy| it.topic.name == topic.name && it.topic.partitions >= topic.partitions;
            if !self.catalog.borrow().topics.iter().any(is_same) {
                self.add_limit(format!("topic {} got partitions during the run, which this backup lacks", topic.name));
            }
        }
        Ok(())
    }

    async fn note_unfinished_copies(&self) -> Result<()> {
        for (name, origin) in self.source.unfinished_copies().await? {
            let is_restore = origin.starts_with(super::restore::SOURCE_PREFIX);
            let limit = match is_restore {
                true => format!(
                    "topic {name} was being restored, so this backup may lack its records and offsets; use --backup to restore an earlier one"
                ),
                false => format!("topic {name} was a mirror, so this backup may lack records of its source"),
            };
            if self.options.topics.matches(&name) && !self.catalog.borrow().limits.iter().any(|known| *known == *limit)
            {
                self.update(|progress| progress.has_unfinished_restore |= is_restore);
                self.add_limit(limit);
            }
        }
        Ok(())
    }

    /// Reads ACLs, quotas, users and the configurations of groups.
    async fn read_settings(&self) -> Result<()> {
        let security = if self.options.skips_security { None } else { Some(self.source.security().await?) };
        if security.as_ref().is_some_and(|security| security.users.values().any(Vec::is_empty)) {
            self.warn("the backup has no passwords: only Kauri reveals them, and only to a super user over TLS");
        }
        let group_configs = self.source.group_configs(&Pattern::default()).await?;
        let catalog = &mut *self.catalog.borrow_mut();
        (catalog.security, catalog.group_configs) = (security, group_configs);
        Ok(())
    }

    /// For each topic, the copy in the newest catalog that has it, or else an empty one.
    async fn inherit(&self, cluster_id: &Str, topics: &[Arc<Topic>]) -> Result<Vec<TopicCopy>> {
        let mut wanted: BTreeMap<_, _> = topics.iter().map(|topic| (&topic.name, topic.id)).collect();
        let (mut found, pattern) = (BTreeMap::new(), self.options.topics.to_string());
        for name in self.repository.catalog_names().await?.into_iter().rev() {
            let catalog = match self.repository.catalog(name).await {
                Err(Error::Unreadable { defect: Defect::Missing, .. }) => continue,
                Err(error @ Error::Unreadable { defect: Defect::Damaged(_), .. }) => {
                    self.warn(&format!("{error}; this run builds on an older backup"));
                    continue;
                }
                catalog => catalog?,
            };
            if catalog.cluster_id != *cluster_id {
                return Err(Error::OtherCluster { stored: catalog.cluster_id, connected: cluster_id.clone() });
            }
            if self.options.is_full {
                break;
            }
            for TopicCopy { topic, partitions } in catalog.topics {
                if wanted.remove(&topic.name) == Some(topic.id) {
                    found.insert(topic.name, partitions);
                }
            }
            // A topic that the same pattern did not find is newer than that run.
            if wanted.is_empty() || catalog.pattern == *pattern {
                break;
            }
        }
        Ok(topics.iter().map(|topic| continued(Topic::clone(topic), found.remove(&topic.name))).collect())
    }

    /// Copies the selected topics up to the cut, or else up to their present high watermarks.
    async fn copy_partitions(&self, cut: Option<&Cut>, is_selected: impl Fn(&Topic) -> bool) -> Result<()> {
        let (mut readers, mut goals) = (Vec::new(), Vec::new());
        for (index, copy) in self.catalog.borrow().topics.iter().enumerate().filter(|(_, it)| is_selected(&it.topic)) {
            let topic = Arc::new(copy.topic.clone());
            for (copy, partition) in copy.partitions.iter().zip(0_i32..) {
                let cut = cut.map(|cut| &cut.topics[&topic.name].1[partition.unsigned_abs() as usize]);
                readers.push(self.reader(&topic, partition, copy.position, cut));
                goals.push((index, cut));
            }
        }
        self.source.open(&mut readers).await?;
        let sizes = self.compacted_sizes(&readers).await;
        let now = self.repository.clock.now().monotonic;
        self.update(|progress| {
            (progress.partitions, progress.partitions_done) = (readers.len(), 0);
            progress.checkpoint_due = Some(now + self.options.checkpoint_interval);
        });
        let copies = readers.into_iter().zip(goals).map(|(reader, (index, cut))| {
            let size = sizes.get(&(reader.topic().name.clone(), reader.partition())).copied();
            self.copy_partition(reader, size, Goal { index, cut, deadline: now + self.repository.timeout })
        });
        let (mut copies, mut problems) = (stream::iter(copies).buffer_unordered(PARTITIONS_AT_ONCE), Vec::new());
        while let Some(result) = copies.next().await {
            match result {
                Err(Error::NotBackedUp(problem)) => problems.extend(problem),
                Err(error @ Error::Cluster(crate::Error::Stopped { stop: Stop::HoldLost, .. })) => return Err(error),
                Err(Error::Cluster(error @ crate::Error::Stopped { .. })) => problems.push(error.to_string()),
                result => result?,
            }
            self.update(|progress| progress.partitions_done += 1);
            self.report();
        }
        if problems.is_empty() { Ok(()) } else { Err(Error::NotBackedUp(problems)) }
    }

    /// The bytes that the leaders have of compacted partitions whose copy has begun.
    async fn compacted_sizes(&self, readers: &[Reader]) -> BTreeMap<TopicPartition, u64> {
        let compacted = readers.iter().filter(|it| it.topic().has_policy("compact") && it.position().end > 0);
        let mut sizes = BTreeMap::new();
        for (node, readers) in crate::link::group_by(compacted, |reader| reader.link.node()) {
            match self.source.admin().clone().fail_fast().describe_log_dirs(node).await {
                Ok(directories) => {
                    let all: BTreeMap<_, _> = directories.into_iter().flat_map(|it| it.partitions).collect();
                    let keys = readers.iter().map(|reader| (reader.topic().name.clone(), reader.partition()));
                    sizes.extend(keys.filter_map(|key| all.get(&key).map(|size| (key, *size))));
                }
                Err(error) => self.warn(&format!(
                    "copies of compacted partitions only grow, because node {node} tells no sizes: {}",
                    crate::error::reason(&error)
                )),
            }
        }
        sizes
    }

    fn reader(&self, topic: &Arc<Topic>, partition: i32, position: Position, cut: Option<&PartitionCut>) -> Reader {
        let mut reader = self.source.reader(topic, partition, position);
        reader.held = cut.map(|cut| cut.stable.clone());
        reader.is_strict = cut.is_none();
        reader
    }

    /// Continues the copy of a partition, or else begins a new one. `size` is its compacted size.
    async fn copy_partition(&self, reader: Reader, size: Option<u64>, goal: Goal<'_>) -> Result<()> {
        let (topic, partition) = (Arc::clone(reader.topic()), reader.partition());
        let copy = self.catalog.borrow().topics[goal.index].partitions[partition.unsigned_abs() as usize].clone();
        let is_new = copy.position.end == 0;
        let is_stale =
            goal.cut.is_some_and(|cut| cut.tombstone_horizon > copy.tombstone_horizon.max(copy.position.end));
        let is_large =
            size.is_some_and(|it| copy.bytes() >= it.saturating_mul(2).max(self.options.object_bytes as u64));
        if is_new || !(is_stale || is_large) {
            match self.extend(reader, copy, goal).await {
                Err(Error::Cluster(crate::Error::Stopped {
                    stop: stop @ (Stop::Diverged(_) | Stop::Stale { .. }),
                    ..
                })) if !is_new => {
                    let (label, why) = (partition_label(&topic.name, partition), stop.name());
                    self.warn(&format!("{label} is copied anew, because its earlier copy is {why}"));
                }
                result => return result,
            }
        }
        let mut readers = [self.reader(&topic, partition, Position::default(), goal.cut)];
        self.source.open(&mut readers).await?;
        let [reader] = readers;
        self.extend(reader, PartitionCopy::default(), goal).await
    }

    async fn extend(&self, mut reader: Reader, mut copy: PartitionCopy, goal: Goal<'_>) -> Result<()> {
        let (end, mut buffer) = (reader.ends().high_watermark, Buffer::new());
        let label = partition_label(&reader.topic().name, reader.partition());
        // Without a hold, compaction may have removed a value before the end for a newer one after it.
        let must_catch_up = goal.cut.is_none() && reader.topic().has_policy("compact");
        copy.tombstone_horizon = goal.cut.map_or(0, |cut| cut.tombstone_horizon);
        loop {
            let is_full = self.read(&mut reader, &mut buffer).await?;
            if let Some(lost) = reader.take_deleted_before_copy().filter(|lost| !self.is_purged(&reader, lost.end)) {
                let (first, last) = (lost.start, lost.end - 1);
                self.warn(&format!(
                    "{label}: offsets {first} to {last} were deleted before this run could copy them; make backups more \
                     often, or keep records longer"
                ));
            }
            let is_done = reader.next_offset() >= end && (!must_catch_up || reader.is_caught_up());
            let is_blocked = !is_done && reader.is_caught_up();
            let gives_up = is_blocked && self.repository.clock.now().monotonic >= goal.deadline;
            if is_done || gives_up || is_full {
                self.store(&mut buffer, &mut copy).await?;
                self.advance(&mut copy, reader.position()).await?;
                if let Some(cut) = goal.cut.filter(|_| is_done) {
                    self.copy_tail(&mut reader, &mut copy, cut).await?;
                    self.barrier.mark_copied(cut.log);
                }
                let partition = reader.partition().unsigned_abs() as usize;
                self.catalog.borrow_mut().topics[goal.index].partitions[partition] = copy.clone();
                self.save_if_due().await?;
            }
            if is_done {
                return Ok(());
            } else if gives_up {
                let cause = self.source.open_transaction(&reader).await;
                let cause = cause.unwrap_or_else(|| format!("it does not reach offset {end} again"));
                let advice = "give a longer --timeout, or see `kauri transaction list`";
                return Err(Error::NotBackedUp(vec![format!("{label}: {cause}; {advice}")]));
            } else if is_blocked {
                self.repository.clock.sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Whether an application has deleted the records before `end` because it was done with them, as streams do in
    /// repartition topics: the topic has no retention, and its groups go on at or after `end` in this backup.
    fn is_purged(&self, reader: &Reader, end: i64) -> bool {
        let (topic, catalog) = (reader.topic(), self.catalog.borrow());
        let key = (topic.name.clone(), reader.partition());
        let oldest = catalog.groups.values().filter_map(|offsets| offsets.get(&key)).map(|it| it.offset).min();
        ["retention.ms", "retention.bytes"].iter().all(|name| topic.config(name) == Some("-1")) && oldest >= Some(end)
    }

    /// Copies from the cut's stable offset to its end. Only this backup uses those objects.
    async fn copy_tail(&self, reader: &mut Reader, copy: &mut PartitionCopy, cut: &PartitionCut) -> Result<()> {
        let (log_start, mut buffer) = (cut.stable.offsets.start, Buffer::new());
        reader.held.iter_mut().for_each(|held| held.offsets.end = cut.end);
        while reader.next_offset() < cut.end {
            if self.read(reader, &mut buffer).await? {
                self.store(&mut buffer, copy).await?;
            }
        }
        // Stored offsets may name the end, and a shorter log would give the offsets before it to new records.
        if reader.position().end.max(log_start) < cut.end {
            buffer.push(&abort_marker(cut.end - 1, reader.position().last_epoch, self.run.started_ms));
        }
        self.store(&mut buffer, copy).await?;
        (copy.position, copy.shares) = (Position { log_start, end: cut.end, ..reader.position() }, cut.shares.clone());
        Ok(())
    }

    /// Adds one fetch to the buffer. Returns whether that has the size of an object now.
    async fn read(&self, reader: &mut Reader, buffer: &mut Buffer) -> Result<bool> {
        let fetch_bytes = self.options.object_bytes / FETCHES_PER_OBJECT;
        let chunk = self.source.read(reader, fetch_bytes).await?;
        if !reader.is_caught_up() {
            // More follows. Growing by doubling would copy the object, and take twice its memory.
            buffer.bytes.reserve_exact((self.options.object_bytes + fetch_bytes).saturating_sub(buffer.bytes.len()));
        }
        chunk.into_iter().flat_map(|chunk| chunk.batches).for_each(|batch| buffer.push(&batch));
        Ok(buffer.bytes.len() + fetch_bytes / 2 >= self.options.object_bytes)
    }

    /// Empties the buffer into the next object of `copy`.
    async fn store(&self, buffer: &mut Buffer, copy: &mut PartitionCopy) -> Result<()> {
        let Buffer { bytes, part } = std::mem::replace(buffer, Buffer::new());
        if let Some(part) = part {
            copy.objects.push(self.upload(part, format::seal(bytes)).await?);
            self.update(|progress| progress.batch_bytes += part.bytes);
            self.report();
        }
        Ok(())
    }

    /// Lets later runs build on all objects of `copy`, which end at this position.
    async fn advance(&self, copy: &mut PartitionCopy, position: Position) -> Result<()> {
        copy.advance(position);
        if copy.objects.len() >= self.options.page_objects.max(1) {
            let objects = std::mem::take(&mut copy.objects);
            let page = objects.iter().copied().reduce(Part::followed_by).expect("a page lists at least one object");
            copy.pages.push(self.upload(page, format::encode_page(objects)).await?);
        }
        Ok(())
    }

    /// Writes an object or a page under a new name. Returns `part` with that name and the checksum.
    async fn upload(&self, part: Part, (bytes, checksum): (Bytes, u32)) -> Result<Part> {
        self.update(|progress| progress.names_used += 1);
        let name = DataName { run: self.run.id, number: self.progress.get().names_used };
        self.put(&name.to_string(), bytes).await?;
        self.update(|progress| progress.is_unsaved = true);
        Ok(Part { name, checksum, ..part })
    }

    /// Leaves out the topics that were deleted since the run began. Returns whether there were any.
    async fn forget_deleted_topics(&self) -> bool {
        let Ok(topics) = self.source.current_topics(&self.options.topics).await else { return false };
        let ids: BTreeMap<_, _> = topics.iter().map(|topic| (&topic.name, topic.id)).collect();
        let catalog = &mut *self.catalog.borrow_mut();
        let is_deleted = |copy: &mut TopicCopy| ids.get(&copy.topic.name) != Some(&copy.topic.id);
        let deleted: Vec<_> = catalog.topics.extract_if(.., is_deleted).map(|copy| copy.topic.name).collect();
        catalog.groups.values_mut().for_each(|offsets| offsets.retain(|(topic, _), _| !deleted.contains(topic)));
        deleted.iter().for_each(|name| self.warn(&format!("topic {name} was deleted during the run, and is left out")));
        !deleted.is_empty()
    }

    async fn finish(&self, copied: Result<()>) -> Result<Created> {
        if let Err(error) = copied {
            let may_save = self.progress.get().is_unsaved && !matches!(error, Error::Store { .. } | Error::Unlocked);
            if may_save && let Err(error) = self.save(self.checkpoint()).await {
                self.warn(&format!("the progress was not saved: {error}"));
            }
            return Err(error);
        }
        self.save(State::Complete).await?;
        let catalog = self.catalog.take();
        let hidden_of = async |names: Vec<Str>| Ok(self.source.hidden_topics(&names).await?);
        let keep = self.options.keep.filter(|_| !self.progress.get().has_unfinished_restore);
        let options = CreateOptions { keep, ..self.options.clone() };
        let expired = self.repository.expire(self.run, &catalog, &options, hidden_of, self.on_progress).await;
        let expired = expired.map_err(|error| self.warn(&format!("old backups and objects stay for now: {error}")));
        let uploaded_bytes = self.progress.get().uploaded_bytes;
        Ok(Created { backup: self.run, catalog, uploaded_bytes, expired: expired.unwrap_or_default() })
    }

    async fn save_if_due(&self) -> Result<()> {
        let (Progress { is_unsaved, checkpoint_due, .. }, clock) = (self.progress.get(), self.repository.clock);
        if is_unsaved && checkpoint_due.is_some_and(|due| due <= clock.now().monotonic) {
            self.update(|progress| progress.checkpoint_due = None);
            self.save(self.checkpoint()).await?;
            let due = clock.now().monotonic + self.options.checkpoint_interval;
            self.update(|progress| progress.checkpoint_due = Some(due));
        }
        Ok(())
    }

    /// The state of the next checkpoint. Its time is new, because a name never gets other content.
    fn checkpoint(&self) -> State {
        let last_ms = match self.progress.get().attempted {
            Some(CatalogName { state: State::Checkpoint(last_ms), .. }) => last_ms,
            _ => self.run.started_ms,
        };
        State::Checkpoint(self.repository.clock.now().wall_ms.max(last_ms + 1))
    }

    /// Writes the catalog, and deletes this run's previous one.
    async fn save(&self, state: State) -> Result<()> {
        let (repository, name) = (self.repository, CatalogName { run: self.run, state });
        let announcement = self.run.announcement();
        // Since an unlock, another run may have deleted objects that the catalog names.
        repository.get(&announcement).await?.ok_or(Error::Unlocked)?;
        self.catalog.borrow_mut().written_ms = repository.clock.now().wall_ms;
        let (bytes, previous) = (format::encode_catalog(&self.catalog.borrow()), self.progress.get().written);
        self.update(|progress| (progress.attempted, progress.is_unsaved) = (Some(name), false));
        self.put(&name.to_string(), bytes).await?;
        self.update(|progress| progress.written = Some(name));
        if repository.get(&announcement).await?.is_none() {
            repository.delete(&name.to_string()).await?;
            return Err(Error::Unlocked);
        }
        if let Some(previous) = previous {
            // If this fails, the checkpoint goes with those of other runs.
            drop(repository.delete(&previous.to_string()).await);
        }
        Ok(())
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.update(|progress| progress.uploaded_bytes += bytes.len() as u64);
        self.repository.put(name, bytes).await
    }

    fn update(&self, change: impl FnOnce(&mut Progress)) {
        let mut progress = self.progress.get();
        change(&mut progress);
        self.progress.set(progress);
    }

    fn report(&self) {
        let Progress { batch_bytes: bytes, partitions_done: done, partitions: all, .. } = self.progress.get();
        (self.on_progress)(Event::Progress { bytes, done, all });
    }

    /// Warns now, and again at each restore.
    fn add_limit(&self, limit: String) {
        self.warn(&limit);
        self.catalog.borrow_mut().limits.push(limit.into());
    }

    fn warn(&self, warning: &str) {
        (self.on_progress)(Event::Warning(warning));
    }
}

/// The copy of a topic that goes on from `earlier` ones of its partitions.
fn continued(topic: Topic, earlier: Option<Vec<PartitionCopy>>) -> TopicCopy {
    let mut partitions: Vec<_> = earlier.iter().flatten().map(PartitionCopy::without_tail).collect();
    partitions.resize(topic.partitions.unsigned_abs() as usize, PartitionCopy::default());
    TopicCopy { topic, partitions }
}

/// A marker that ends no transaction, because no producer has its id. Consumers pass it and get no record.
fn abort_marker(offset: i64, leader_epoch: i32, now_ms: i64) -> BatchView {
    let mut builder = BatchBuilder::with_kind(Compression::None, BatchKind::TransactionMarker);
    let producer = Producer { id: i64::MAX, epoch: 0, base_sequence: -1 };
    let built = builder.append(now_ms, Some(&[0; 4]), Some(&[0; 6]), &[]).and_then(|_| builder.build(producer));
    let placed = built.and_then(BatchView::new).map(|batch| batch.patched(offset, leader_epoch, None).to_bytes());
    placed.and_then(BatchView::new).expect("a transaction marker forms a valid batch")
}

impl Buffer {
    fn new() -> Self {
        Self { bytes: format::head(Kind::Object), part: None }
    }

    fn push(&mut self, batch: &BatchView) {
        let header = batch.header();
        let part = Part {
            name: DataName { run: 0, number: 0 },
            checksum: 0,
            start: header.base_offset,
            end: header.next_offset(),
            bytes: header.batch_bytes as u64,
            oldest_ms: header.max_timestamp,
            newest_ms: header.max_timestamp,
        };
        self.part = Some(self.part.map_or(part, |before| before.followed_by(part)));
        self.bytes.extend_from_slice(batch.bytes());
    }
}

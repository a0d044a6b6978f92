//! Three applications that run while their topics are backed up, and go on in each restored copy.
//!
//! - A source writes numbered rows to `rows` and `jobs`, at least once, and then its position to `positions`.
//! - A pipeline counts `rows` in transactions, with its changelog in `state`. It writes each count to `output` and
//!   `jobs`, and deletes the rows that it has counted.
//! - A worker of a share group writes the result of each job to `output`, and then accepts the job, in any order.
//!
//! Invariant: the applications know only what their topics and groups hold, and end as if they had merely crashed.

use std::collections::{BTreeMap, BTreeSet};

use kauri_client::{NewTopic, OffsetReset, Record, admin::ConfigResource};
use kauri_core::limits::OFFSETS_RETENTION;
use kauri_mirror::backup::Repository;

use super::{Attempt, DAY, MirrorPlan, Program, RETRY, Role, backups::TIMEOUT, link::Link, store::Connection};
use crate::{
    client::Client,
    plan::{
        Plan,
        limits::{PAUSES, TIME_MAX},
        line::plan_line,
    },
    rng::Rng,
    time::Span,
    workload::{ClientPlan, Tuning, WorkloadKind},
};

/// Name, partitions and cleanup policy. A backup copies them in this order, so those that lose records wait longest.
const TOPICS: [(&str, i32, &str); 5] = [
    ("jobs", 2, "delete"),
    ("output", 1, "delete"),
    ("positions", 1, "compact"),
    ("rows", 1, "delete"),
    ("state", 1, "compact"),
];
const QUEUE_CONFIG: [(&str, &str); 5] = [
    ("share.auto.offset.reset", "earliest"),
    ("share.isolation.level", "read_committed"),
    ("share.delivery.count.limit", "10"),
    ("share.record.lock.duration.ms", "15000"),
    ("share.session.timeout.ms", "6000"),
];
/// The key in `state` that counts all rows.
const TOTAL: i64 = -1;
/// Each other key counts this many consecutive rows. Then an odd key is deleted.
const ROWS_PER_KEY: i64 = 8;
/// Restores begin until this long after the chaos.
const LAST_RESTORE: Span = Span::seconds(30);

/// A partition of `jobs`, and an offset.
pub(super) type JobId = (i64, i64);

plan_line! {
    pub struct ApplicationsPlan {
        /// The mean pause between two steps of each application.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(300)),
        /// The `delete.retention.ms` of the changelog. `None`: longer than any run.
        pub tombstones: Option<Span> [Span::seconds(5)..=TIME_MAX],
        /// The backups use the method for Apache Kafka, which is not exact. No seed draws this.
        pub skips_cut: bool = Implied(false),
    }
}

impl ClientPlan for ApplicationsPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { owns_topics: true, ..WorkloadKind::named("applications") }
    }

    /// An eighth of the seeds in which no offset expires.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan applications", 0, 0);
        let pause = Span::milliseconds(*rng.pick(&[100, 300, 600]));
        let line = Self { pause, tombstones: rng.coin().then_some(Span::seconds(5)), skips_cut: false };
        Vec::from_iter((rng.below(8) == 0).then_some(line))
    }

    fn tune(plan: &mut Plan, _: Tuning) {
        if !keeps_offsets(plan) {
            plan.workload.applications.clear();
        } else if !plan.workload.applications.is_empty() {
            plan.heal += LAST_RESTORE * 2;
        }
    }

    fn check(&self, plan: &Plan) -> Result<(), String> {
        keeps_offsets(plan).then_some(()).ok_or_else(|| "applications need offsets that do not expire".to_owned())
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, 2_000))
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        let Self { pause, tombstones, skips_cut } = *self;
        let line = MirrorPlan { pause, tombstones, backups: true, skips_cut, cut_over: None, forced: false };
        line.start(plan, number, suffix, true)
    }
}

pub(super) fn keeps_offsets(plan: &Plan) -> bool {
    plan.configuration.offsets_expire.is_none() && !plan.agreed_time().may_leap(OFFSETS_RETENTION)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Application {
    Source,
    Pipeline,
    Worker,
}

/// The applications on the original topics and groups, or with a prefix on restored ones.
struct Deployment<'a> {
    program: &'a Program,
    link: &'a Link,
    prefix: &'a str,
}

impl Program {
    pub(super) async fn set_up_applications(&self, link: &Link) -> Attempt {
        let original = Deployment { program: self, link, prefix: "" };
        let tombstone_ms = (self.common.line.tombstones.unwrap_or(DAY).0 / 1_000_000).to_string();
        for (name, partitions, policy) in TOPICS {
            let topic = NewTopic::new(&original.name(name))
                .partitions(partitions)
                .replication_factor(self.common.replicas)
                .config("cleanup.policy", policy)
                .config("retention.ms", "-1")
                .config("segment.ms", if matches!(name, "jobs" | "output") { "20000" } else { "1000" })
                .config("min.cleanable.dirty.ratio", "0.01")
                .config("delete.retention.ms", &tombstone_ms);
            link.admin.ensure_topic(topic).await?;
        }
        let config = QUEUE_CONFIG.map(|(key, value)| (key, Some(value)));
        link.admin.alter_configs(ConfigResource::Group(original.name("worker")), config).await?;
        self.state().logs = vec![(original.name("rows").into(), 0)];
        Ok(())
    }

    /// Runs until the last backup is complete.
    pub(super) async fn run_application(&self, link: &Link, application: Application) -> Attempt {
        let original = Deployment { program: self, link, prefix: "" };
        let is_done = async || Ok(!self.state().running.contains_key(&Role::Backup(0)));
        let run = async {
            match application {
                Application::Source => original.send_rows(is_done).await,
                Application::Pipeline => original.count_rows(is_done).await,
                Application::Worker => original.work(&BTreeSet::new(), is_done).await,
            }
        };
        self.or_crash(Span::seconds(60), run).await
    }

    /// Restores backups, the newest first, and judges the applications there. In the end it judges the original ones.
    pub(super) async fn test_applications(&self, link: &Link) -> Attempt {
        let store = Connection { program: self, admin: &link.admin, snapshot: None };
        let repository = Repository::new(&store, &link.admin, TIMEOUT);
        while self.state().judged.is_empty() || self.state().now < self.common.chaos_end + LAST_RESTORE {
            let is_last = !self.state().running.contains_key(&Role::Backup(0));
            let newest = repository.backups().await?.into_iter().rfind(|it| !self.state().judged.contains(it));
            let Some(backup) = self.state().restoring.or(newest) else {
                if is_last {
                    break;
                }
                self.runtime.sleep(RETRY * 4).await;
                continue;
            };
            self.state().restoring = Some(backup);
            let prefix = &format!("applications-restore-{}-", backup.id as u32);
            self.or_crash(Span::seconds(10), self.restore(link, repository, backup, prefix)).await?;
            let restored = Deployment { program: self, link, prefix };
            restored.finish(&self.expectation(backup).accepted).await?;
            self.state().restoring = None;
            self.state().judged.insert(backup);
            let topics = TOPICS.map(|(name, ..)| restored.name(name));
            link.admin.delete_topics(topics.iter().map(String::as_str)).await?;
        }
        self.await_others(|role| *role != Role::Inspector).await;
        let accepted = self.state().accepted.clone();
        Deployment { program: self, link, prefix: "" }.finish(&accepted).await
    }
}

impl Deployment<'_> {
    /// The source. It sends at least one row, so that a position ahead of the rows leaves a gap.
    async fn send_rows(&self, is_done: impl AsyncFn() -> Attempt<bool>) -> Attempt {
        let client = &self.link.client;
        let mut row = self.read("positions").await?.last().map_or(0, |record| numbers(record.bytes())[0]);
        loop {
            for topic in ["rows", "jobs"] {
                client.send(&self.name(topic), encode(&[row])).partition(0).await?;
            }
            row += 1;
            client.send(&self.name("positions"), encode(&[row])).key("source").await?;
            if is_done().await? {
                return Ok(());
            }
            self.pause(1).await;
        }
    }

    /// The pipeline. A count is the offset and the number of a row, the count of its key, and the total.
    async fn count_rows(&self, is_done: impl AsyncFn() -> Attempt<bool>) -> Attempt {
        let (program, client) = (self.program, &self.link.client);
        let [id, input, changelog, output, jobs] =
            ["pipeline", "rows", "state", "output", "jobs"].map(|name| self.name(name));
        let mut transactions = client.transactions(&id).await?;
        let mut committed = self.read_state().await?;
        let member = client.subscribe(&input).group(&id).instance_id("only").transactional();
        let mut rows = member.reset(OffsetReset::Earliest).await?;
        while !is_done().await? {
            let Some(batch) = program.runtime.within(RETRY, rows.next_batch(1_000)).await else { continue };
            let (batch, mut state) = (batch.ok_or("the subscription has ended")??, committed.clone());
            let mut transaction = transactions.begin_with(&rows).await?;
            for row in &batch {
                let mut result = vec![row.offset, numbers(row.bytes())[0]];
                for key in [row.offset / ROWS_PER_KEY, TOTAL] {
                    let count = state.remove(&key).unwrap_or(0) + 1;
                    let kept = (key % 2 != 1 || count < ROWS_PER_KEY).then_some(count);
                    state.extend(kept.map(|count| (key, count)));
                    transaction.send(&changelog, kept.map(|count| encode(&[count]))).key(encode(&[key])).await?;
                    result.push(count);
                }
                transaction.send(&output, encode(&result)).await?;
                transaction.send(&jobs, encode(&result)).partition(1).await?;
            }
            self.pause(if program.one_in(30) { 20 } else { 1 }).await;
            if program.one_in(6) {
                transaction.abort().await?;
                continue;
            }
            transaction.commit().await?;
            committed = state;
            if let Some(last) = batch.last().filter(|_| program.below(3) == 0) {
                self.link.admin.delete_records(&input, 0, last.offset + 1).await?;
            }
        }
        Ok(())
    }

    /// The worker. A result has the job's id as its key, and the job's value. It must get none of `accepted`.
    async fn work(&self, accepted: &BTreeSet<JobId>, is_done: impl AsyncFn() -> Attempt<bool>) -> Attempt {
        let (program, client) = (self.program, &self.link.client);
        let [id, jobs, output] = ["worker", "jobs", "output"].map(|name| self.name(name));
        let mut transactions = client.transactions(&id).await?;
        let (mut queue, mut held) = (client.queue(&jobs, &id).await?, Vec::new());
        while !is_done().await? {
            if let Some(batch) = program.runtime.within(RETRY, queue.next_batch(1_000)).await {
                held.extend(batch.ok_or("the queue has ended")??);
            }
            if let Some(job) = held.iter().map(|job| job_id(job)).find(|job| accepted.contains(job)) {
                return program.fail(format!("{jobs}: job {job:?} was accepted before the backup, and comes again"));
            }
            self.pause(1).await;
            let done: Vec<_> = held.extract_if(.., |job| job.delivery_count() > 1 || !program.one_in(2)).collect();
            let mut transaction = transactions.begin().await?;
            for job in &done {
                transaction.send(&output, job.bytes()).key(encode(&[job.partition.into(), job.offset])).await?;
            }
            transaction.commit().await?;
            for (job, confirmation) in Vec::from_iter(done.into_iter().map(|job| (job_id(&job), job.accept()))) {
                if confirmation.await.is_ok() && self.prefix.is_empty() {
                    program.state().accepted.insert(job);
                }
            }
        }
        drop(held);
        Ok(queue.close().await?)
    }

    /// Lets each application go on until it has nothing left to do, and judges the results.
    async fn finish(&self, accepted: &BTreeSet<JobId>) -> Attempt {
        let admin = &self.link.admin;
        self.send_rows(async || Ok(true)).await?;
        let end = admin.offsets(&self.name("rows")).await?.remove(&0).ok_or("a node lacks the partition")?.end;
        self.count_rows(async || {
            Ok(admin.stable_group_offsets(&self.name("pipeline")).await?.values().any(|offset| *offset >= end))
        })
        .await?;
        let jobs = self.read("jobs").await?;
        self.work(accepted, async || {
            let offsets = admin.share_group_offsets(&self.name("worker")).await?;
            let start = |job: &Record| offsets.get(&(job.topic.clone(), job.partition))?.start;
            Ok(jobs.iter().all(|job| start(job) > Some(job.offset)))
        })
        .await?;
        let (output, state) = (self.read("output").await?, self.read_state().await?);
        if self.read("jobs").await?.len() != jobs.len() {
            return Err("a job of a crashed source has arrived late".into());
        }
        let name = self.name("*");
        judge(end, &jobs, &output, &state).or_else(|problem| self.program.fail(format!("{name}: {problem}")))?;
        self.program.note(format!("{name} is exact, with {end} rows and {} jobs", jobs.len()));
        Ok(())
    }

    /// Reads the changelog twice, because compaction during a read may take a tombstone away from its value.
    async fn read_state(&self) -> Attempt<BTreeMap<i64, i64>> {
        let mut states = [BTreeMap::new(), BTreeMap::new()];
        for state in &mut states {
            for record in self.read("state").await? {
                let key = numbers(&record.key.unwrap_or_default())[0];
                state.remove(&key);
                state.extend(record.value.map(|count| (key, numbers(&count)[0])));
            }
        }
        let [first, second] = states;
        if first == second { Ok(first) } else { Err("the changelog has changed during a read".into()) }
    }

    /// The committed records up to the high watermarks.
    async fn read(&self, topic: &str) -> Attempt<Vec<Record>> {
        let topic = self.name(topic);
        let offsets = self.link.admin.offsets(&topic).await?;
        let ends = Vec::from_iter(offsets.into_iter().map(|(partition, it)| (topic.as_str(), partition, it.end)));
        let (mut reader, mut records) = (self.link.client.subscribe(&topic).await?, Vec::new());
        while let Some(record) = reader.next_until(&ends).await? {
            records.push(record);
        }
        Ok(records)
    }

    /// The inspector does not pause.
    async fn pause(&self, times: u64) {
        let program = self.program;
        if program.role != Role::Inspector {
            program.runtime.sleep(program.random_span(program.common.line.pause * times).min(LAST_RESTORE)).await;
        }
    }

    fn name(&self, name: &str) -> String {
        format!("{}{}-{name}", self.prefix, self.program.common.name)
    }
}

/// The oracle. It derives every count from the row's offset, without any state. `rows` had reached the offset `end`.
fn judge(end: i64, jobs: &[Record], output: &[Record], state: &BTreeMap<i64, i64>) -> Result<(), String> {
    let values_of = |partition| jobs.iter().filter(move |it| it.partition == partition).map(|it| numbers(it.bytes()));
    let counts = Vec::from_iter(output.iter().filter(|it| it.key.is_none()).map(|it| numbers(it.bytes())));
    let end = end.max(counts.len() as i64);
    let found = counts.iter().map(|count| [count[0], count[2], count[3]]);
    compare("offset, count and total", found, (0..end).map(|offset| [offset, offset % ROWS_PER_KEY + 1, offset + 1]))?;
    compare("the pipeline's jobs", values_of(1), counts.iter().cloned())?;

    let keys = (0..=(end - 1) / ROWS_PER_KEY).map(|key| (key, ROWS_PER_KEY.min(end - key * ROWS_PER_KEY)));
    let kept = keys.filter(|(key, count)| key % 2 == 0 || *count < ROWS_PER_KEY);
    compare("the changelog", state.clone(), [(TOTAL, end)].into_iter().chain(kept))?;

    let counted: BTreeSet<i64> = counts.iter().map(|count| count[1]).collect();
    for rows in [counted, values_of(0).map(|job| job[0]).collect()] {
        compare("the source's rows", rows.iter().copied(), 0..rows.len() as i64)?;
    }

    let results = output.iter().filter_map(|it| Some((numbers(it.key.as_ref()?), numbers(it.bytes()))));
    let expected = jobs.iter().map(|job| (vec![job.partition.into(), job.offset], numbers(job.bytes())));
    compare("the results of jobs", BTreeSet::from_iter(results), BTreeSet::from_iter(expected))
}

/// Names the first difference.
fn compare<T: PartialEq + std::fmt::Debug>(
    what: &str,
    found: impl IntoIterator<Item = T>,
    expected: impl IntoIterator<Item = T>,
) -> Result<(), String> {
    let (mut found, mut expected) = (found.into_iter(), expected.into_iter());
    loop {
        match (found.next(), expected.next()) {
            (None, None) => return Ok(()),
            (found, expected) if found == expected => {}
            (found, expected) => return Err(format!("{what}: found {found:?} in place of {expected:?}")),
        }
    }
}

fn job_id(job: &Record) -> JobId {
    (job.partition.into(), job.offset)
}

fn encode(numbers: &[i64]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
}

fn numbers(bytes: &[u8]) -> Vec<i64> {
    bytes.as_chunks().0.iter().copied().map(i64::from_be_bytes).collect()
}

//! Copies that keep offsets: `kauri-mirror` mirrors two topics to other names in the same cluster, or backs them up
//! and restores them there. The workload [`applications`] has the same backups, with other writers and another judge.
//!
//! Owns the plan line and the processes, which share one [`Ledger`]. Invariant: an error of an attempt is a setback,
//! after which its process begins again. Only a broken invariant fails the run at once; a lasting setback fails it when
//! the time to heal is over.

mod applications;
mod backups;
mod ledger;
mod link;
mod mirrors;
mod store;
mod writers;

use std::{
    cell::{RefCell, RefMut},
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    rc::Rc,
    time::Duration,
};

use kauri_client::{Builder, ClusterConfig};
use kauri_mirror::{Pattern, backup::Run};
use kauri_protocol::Str;

pub use self::applications::ApplicationsPlan;
use self::{
    applications::{Application, JobId, keeps_offsets},
    backups::ExpectedBackup,
    ledger::{COMPACTED, Ledger, Log, Offsets},
    link::Link,
    store::Bucket,
    writers::Writer,
};
use super::{
    ClientPlan, WorkloadKind,
    sdk::{
        ClusterConfigs, duration,
        process::{Process, Runtime},
    },
};
use crate::{
    client::{Client, ClientEffects, ClientInput},
    history::History,
    plan::{
        Plan,
        draw::CHAOS,
        limits::{PAUSES, TIME_MAX},
        line::plan_line,
    },
    rng::Rng,
    time::{Instant, Span},
};

/// Precedes the names of the mirror's topics and groups.
const MIRROR: &str = "mirror-of-";
const RETRY: Span = Span::milliseconds(500);
/// A `delete.retention.ms` that no run reaches.
const DAY: Span = Span::seconds(86_400);
/// The mean bytes of the batches of all producers, for one pause.
const BYTES_PER_PAUSE: u64 = 5_000;

type Attempt<T = ()> = Result<T, Box<dyn std::error::Error>>;

plan_line! {
    pub struct MirrorPlan {
        /// The mean pause between the batches or transactions of each producer.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(300)),
        /// The `delete.retention.ms` of the compacted topic. `None`: longer than any run.
        pub tombstones: Option<Span> [Span::seconds(5)..=TIME_MAX],
        /// The topics are backed up and restored, and not mirrored.
        pub backups: bool = Implied(false),
        /// The backups use the method for Apache Kafka.
        pub skips_cut: bool = Implied(false),
        /// When the promotion begins, or at the end of the chaos if that is earlier. `None`: never.
        pub cut_over: Option<Span> [Span::ZERO..=TIME_MAX],
        /// The promotion does not wait for the source, whose producers go on.
        pub forced: bool = Implied(false),
    }
}

impl ClientPlan for MirrorPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { owns_topics: true, ..WorkloadKind::named("mirror") }
    }

    /// A quarter of all seeds have a mirror, and an eighth have backups.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan mirrors", 0, 0);
        let backups = match rng.below(8) {
            0 | 1 => false,
            2 => true,
            _ => return Vec::new(),
        };
        let cut_over = (!backups && rng.below(3) > 0).then(|| rng.span(Span::ZERO, CHAOS));
        vec![Self {
            pause: Span::milliseconds(*rng.pick(&[500, 1_000, 2_000])),
            tombstones: rng.coin().then_some(Span::seconds(8)),
            backups,
            skips_cut: backups && rng.below(3) == 0,
            cut_over,
            forced: cut_over.is_some() && rng.coin(),
        }]
    }

    fn check(&self, _: &Plan) -> Result<(), String> {
        match (self.cut_over, self.backups, self.forced) {
            (Some(_), true, _) => Err("backups have no cut_over".to_owned()),
            (None, _, true) => Err("forced needs a cut_over".to_owned()),
            _ => Ok(()),
        }
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, BYTES_PER_PAUSE))
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        self.start(plan, number, suffix, false)
    }
}

impl MirrorPlan {
    fn start(&self, plan: &Plan, number: usize, suffix: &str, has_applications: bool) -> Box<dyn Client> {
        let (word, randomness) = match has_applications {
            true => ("applications", "randomness of applications"),
            false => ("mirror", "randomness of mirrors"),
        };
        let (name, mut rng) = (format!("{word}-{number}{suffix}"), Rng::new(plan.seed, word, number, 0));
        let mut cluster = ClusterConfigs::of(plan).draw(&mut rng, &name);
        if !plan.configuration.default_timeouts {
            cluster.request_timeout = cluster.request_timeout.min(Duration::from_secs(5));
        }
        let (time, may_be_stale) = (plan.agreed_time(), self.tombstones.is_some());
        let may_drop_tombstones = may_be_stale || time.may_leap(duration(DAY));
        let common = Rc::new(Shared {
            line: self.clone(),
            has_applications,
            topics: ["events", COMPACTED].map(|topic| format!("{name}-{topic}").into()),
            group: format!("{name}-group"),
            moving_group: format!("{name}-moving"),
            name,
            cluster,
            default_timeouts: plan.configuration.default_timeouts,
            replicas: plan.replication_factor(),
            chaos_end: Instant::default() + plan.chaos,
            keeps_offsets: keeps_offsets(plan),
            may_be_stale,
            may_drop_tombstones,
            may_drop_tombstones_early: may_drop_tombstones && !time.is_exact(),
            rng: rng.into(),
            ledger: Ledger::new(may_drop_tombstones).into(),
            state: RefCell::default(),
        });
        let writers = [Writer::Plain, Writer::Idempotent, Writer::Transactional(0), Writer::Transactional(1)];
        let writers = match has_applications {
            true => [Application::Source, Application::Pipeline, Application::Worker].map(Role::Application).to_vec(),
            false => writers.map(Role::Writer).to_vec(),
        };
        let copiers = match self.backups {
            true => vec![Role::Backup(0), Role::Backup(1), Role::Inspector],
            false => vec![Role::Mirror(0), Role::Mirror(1), Role::Promoter, Role::Inspector],
        };
        let roles = writers.into_iter().chain([Role::Operator]).chain(copiers);
        let process = |(process, role)| {
            common.state.borrow_mut().running.insert(role, String::new());
            let random = Rng::new(plan.seed, randomness, number, process as usize);
            let common = Rc::clone(&common);
            Process::new(process, random, move |runtime| Program { common: Rc::clone(&common), runtime, role }.main())
        };
        Box::new(MirrorClient { processes: (0..).zip(roles).map(process).collect(), common })
    }
}

struct MirrorClient {
    common: Rc<Shared>,
    processes: Vec<Process>,
}

struct Shared {
    line: MirrorPlan,
    /// Applications replace the writers, with topics and groups of their own.
    has_applications: bool,
    name: String,
    /// An ordinary topic, which gets a second partition, and a compacted one. Both are trimmed.
    topics: [Str; 2],
    /// It commits only at the source.
    group: String,
    /// It commits once at the source, and then at the mirror.
    moving_group: String,
    cluster: ClusterConfig,
    default_timeouts: bool,
    replicas: i16,
    chaos_end: Instant,
    /// No committed offset expires.
    keeps_offsets: bool,
    /// A copy may be behind for longer than `delete.retention.ms`.
    may_be_stale: bool,
    may_drop_tombstones: bool,
    /// Wrong clocks may remove a tombstone before its time, so a copy cannot know that it missed one.
    may_drop_tombstones_early: bool,
    rng: RefCell<Rng>,
    ledger: RefCell<Ledger>,
    state: RefCell<State>,
}

/// What the processes tell each other. It survives their crashes.
#[derive(Default)]
struct State {
    now: Instant,
    /// The processes that have not finished, with their last setback.
    running: BTreeMap<Role, String>,
    /// Messages for the history, each with whether it fails the run.
    reports: Vec<(bool, String)>,
    /// An invariant is broken, so no attempt is repeated.
    has_failed: bool,
    /// The partitions of the source. Empty until the topics exist.
    logs: Vec<Log>,
    /// The group's last acknowledged offsets at the source.
    committed: Offsets,
    /// The last offsets that were seen in the copy of each group.
    copied_offsets: BTreeMap<String, Offsets>,
    /// The offset of the moving group at the mirror.
    moved_to: Option<i64>,
    allows_stale: bool,
    /// Producers write to the mirror.
    is_moving: bool,
    is_promoted: bool,
    /// The ends and the group's offsets that a promotion without force must reach.
    required: Option<(Offsets, Offsets)>,
    written_mirrors: BTreeSet<Log>,
    bucket: Bucket,
    /// The runs of backups, by the low half of their id.
    runs: Vec<ExpectedBackup>,
    /// The backup that is being restored, and how many were before.
    restoring: Option<Run>,
    restores: u32,
    /// The original jobs whose acceptance was confirmed.
    accepted: BTreeSet<JobId>,
    /// The backups in which the applications were exact.
    judged: BTreeSet<Run>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Writer(Writer),
    Application(Application),
    Operator,
    Mirror(u8),
    Promoter,
    Backup(u8),
    /// Checks the mirror, or restores the backups. It finishes last.
    Inspector,
}

/// The program of one process.
struct Program {
    common: Rc<Shared>,
    runtime: Runtime,
    role: Role,
}

impl Program {
    async fn main(self) {
        // Mirrors are often down, so that compaction and trimming overtake both.
        let downtime = if matches!(self.role, Role::Mirror(_)) { Span::seconds(12) } else { RETRY };
        self.sleep_during_chaos(self.random_span(downtime)).await;
        while self.role != Role::Operator && self.state().logs.is_empty() {
            self.runtime.sleep(RETRY).await;
        }
        let mut builder = Builder::from(self.common.cluster.clone()).create_topics(false);
        if !self.common.default_timeouts {
            builder = builder.timeout(Duration::from_secs(5));
        }
        let mut link = Link::new(builder.connect_lazy_on(self.runtime.clone()).expect("the settings are valid"));
        while let Err(setback) = self.attempt(&mut link).await
            && !self.state().has_failed
        {
            self.note(&setback);
            self.state().running.insert(self.role, setback.to_string());
            link.forget_leaders();
            self.runtime.sleep(RETRY).await;
        }
        self.state().running.remove(&self.role);
    }

    async fn attempt(&self, link: &mut Link) -> Attempt {
        match self.role {
            Role::Writer(writer) => self.write(link, writer).await,
            Role::Application(application) => self.run_application(link, application).await,
            Role::Operator if self.common.has_applications => self.set_up_applications(link).await,
            Role::Operator => self.operate(link).await,
            Role::Mirror(_) => self.run_mirror(link).await,
            Role::Promoter => self.promote(link).await,
            Role::Backup(_) => self.back_up(link).await,
            Role::Inspector if self.common.has_applications => self.test_applications(link).await,
            Role::Inspector if self.common.line.backups => self.test_restores(link).await,
            Role::Inspector => self.inspect(link).await,
        }
    }

    /// Scans a source partition, or with a prefix its copy, and judges that. Returns the end of a copy's imports.
    ///
    /// The imports must reach `required`. With `is_whole` they must also hold the newest value of every key.
    async fn check_log(&self, link: &mut Link, prefix: &str, log: &Log, required: i64, is_whole: bool) -> Attempt<i64> {
        let is_due = required > self.ledger().trimmed(log);
        let Some(mut scan) = link.scan(prefix, log).await? else {
            return if is_due { Err(format!("{prefix}{} lacks partition {}", log.0, log.1).into()) } else { Ok(0) };
        };
        scan.is_whole = is_whole;
        let description = format!("partition {} of {prefix}{}", log.1, log.0);
        let cut = self.state().restoring.filter(|_| !self.common.line.skips_cut);
        let verdict = self.ledger().check_scan(&scan, cut.map(|backup| self.expectation(backup).commits));
        let stale_value = verdict.or_else(|problem| self.fail(format!("{description}: {problem}")))?;
        let end = scan.source.map_or(0, |(_, end)| end);
        if is_due && end < required {
            return self
                .fail(format!("{description} ends at offset {end}, and its source had reached {required} before"));
        }
        match stale_value.filter(|_| is_whole && !self.common.may_drop_tombstones_early && !self.state().allows_stale) {
            Some(offset) => {
                Err(format!("{description}: the value at offset {offset} has outlived its tombstone").into())
            }
            None => Ok(end),
        }
    }

    fn committed_ends(&self) -> Offsets {
        self.state().logs.iter().map(|log| (log.clone(), self.ledger().committed_end(log))).collect()
    }

    /// Selects this client's topics and groups.
    fn pattern(&self, prefix: &str) -> Pattern {
        format!("{prefix}{}-.*", self.common.name).parse().expect("names have no special characters")
    }

    /// Waits until these processes have finished.
    async fn await_others(&self, is_wanted: fn(&Role) -> bool) {
        while self.state().running.keys().any(is_wanted) {
            self.runtime.sleep(RETRY).await;
        }
    }

    /// During the chaos, crashes the process after about `mean` unless the future is ready before.
    async fn or_crash<T>(&self, mean: Span, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        match self.runtime.within(self.random_span(mean), &mut future).await {
            Some(output) => output,
            None if self.is_healing() => future.await,
            None => self.runtime.crash().await,
        }
    }

    /// Sleeps, but not beyond the chaos.
    async fn sleep_during_chaos(&self, span: Span) {
        self.runtime.sleep(self.within_chaos(span)).await;
    }

    fn within_chaos(&self, span: Span) -> Span {
        span.min(self.common.chaos_end.since(self.state().now))
    }

    fn is_healing(&self) -> bool {
        self.state().now >= self.common.chaos_end
    }

    /// True with a chance of one in `times` during the chaos, and never afterwards.
    fn one_in(&self, times: u64) -> bool {
        !self.is_healing() && self.below(times) == 0
    }

    fn below(&self, end: u64) -> u64 {
        self.common.rng.borrow_mut().below(end)
    }

    fn random_span(&self, mean: Span) -> Span {
        self.common.rng.borrow_mut().exponential(mean)
    }

    fn note(&self, problem: impl std::fmt::Display) {
        self.state().reports.push((false, format!("{:?}: {problem}", self.role)));
    }

    /// Fails the run.
    fn refuse(&self, problem: String) {
        self.state().has_failed = true;
        self.state().reports.push((true, problem));
    }

    /// Fails the run, and ends the attempt.
    fn fail<T>(&self, problem: String) -> Attempt<T> {
        self.refuse(problem.clone());
        Err(problem.into())
    }

    fn ledger(&self) -> RefMut<'_, Ledger> {
        self.common.ledger.borrow_mut()
    }

    fn state(&self) -> RefMut<'_, State> {
        self.common.state.borrow_mut()
    }
}

impl Client for MirrorClient {
    fn handle(&mut self, _: Instant, input: ClientInput, _: &mut History) {
        if let Some(process) = self.processes.iter_mut().find(|process| process.has(&input)) {
            process.handle(input);
        }
    }

    fn poll(&mut self, at: Instant, effects: &mut ClientEffects, history: &mut History) {
        let Shared { name, state, .. } = &*self.common;
        state.borrow_mut().now = at;
        self.processes.iter_mut().for_each(|process| process.poll(at, effects));
        for (fails, problem) in state.borrow_mut().reports.drain(..) {
            if fails {
                history.refuse(format!("{name}: {problem}"));
            } else {
                history.note(|| format!("{name}: {problem}"));
            }
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.processes.iter().filter_map(Process::next_deadline).min()
    }

    fn has_healed(&self, _: &History) -> bool {
        !self.common.state.borrow().running.contains_key(&Role::Inspector)
    }

    fn waits_for(&self, _: &History) -> String {
        format!("{}: the last failures are {:?}", self.common.name, self.common.state.borrow().running)
    }
}

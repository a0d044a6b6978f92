//! One run of the service on a new cluster: feeds the input, carries out the fault, and decides when the run is over.
//!
//! Invariant: the output is judged only when the fault is over, every instance is back, and no work is left. Otherwise
//! a late duplicate would be missed, or a late record would count as lost.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use kauri::{
    logging::Log,
    settings::LogFormat,
    testing::{Cluster, Interception},
};
use kauri_client::Client;
use slog::Level;
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    Baseline, Error, FaultTest,
    case::{Case, Fault, Target},
    commits::{Commits, PATIENCE, Reading},
    expected::Expected,
    groups::{Offsets, describe_lag},
    input::{Feed, InputFile},
    output::{Content, Output, Problem, shortened},
    schemas::Schemas,
    service::{STANDBY_AFTER, Service},
    traffic::{Hit, SharedTraffic},
};
use crate::{
    fault::{ClusterFault, Leadership},
    progress::ProgressLine,
    time::exact,
};

/// The name of the test's own client.
const OWN_NAME: &str = "kauri-fault-test";
/// How often a run looks at its processes and at the committed offsets.
pub(super) const TICK: Duration = Duration::from_millis(40);
/// The next portion of input follows when the last one is committed, or after this time.
const PORTION_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request is held before its sender is killed, so that a service that does not wait for it runs ahead.
const HOLD: Duration = Duration::from_millis(500);
/// As [`HOLD`], if an automatic commit could overtake the request. Clients send one every five seconds.
const HOLD_FOR_COMMIT: Duration = Duration::from_secs(6);
/// How long before a periodic commit the input of `kill-busy` is written: enough to fetch it, but not to work it off.
const BUSY_LEAD: Duration = Duration::from_millis(100);
/// How long a killed node stays down. The others elect new leaders meanwhile.
const NODE_DOWNTIME: Duration = Duration::from_secs(1);
/// How long a node hangs or is cut off, and how late a response is.
pub(super) const STALL_TIME: Duration = Duration::from_secs(6);
/// How long the records of a fetch may take to get from the client library into the service.
const HANDOVER_TIME: Duration = Duration::from_millis(50);
/// How long the new owners of a paused instance's partitions may work. Its open transaction can block them.
const TAKEOVER_TIME: Duration = Duration::from_secs(3);
/// The longest pause. It outlasts the locks of a share group.
const PAUSE_MAX: Duration = Duration::from_secs(35);
/// A record counts as missing only after this many times `--settle`, because a producer may be about to retry.
const MISSING_FACTOR: u32 = 5;
/// The pause between two readings of the topics.
const READ_INTERVAL: Duration = Duration::from_millis(500);
/// A service that crashes this often before any fault is broken. A correct one may exit when a rebalance fences it.
const CRASHES_MAX: usize = 4;

pub(super) struct Plan<'a> {
    pub(super) test: &'a FaultTest,
    pub(super) inputs: &'a [InputFile],
    pub(super) expected: &'a Expected<'a>,
    /// What earlier runs have learned.
    pub(super) commits: &'a Commits,
    /// `None` for a run without faults.
    pub(super) case: Option<(&'a Case, &'a Baseline)>,
    /// The directory for the timeline and the logs.
    pub(super) logs: PathBuf,
    pub(super) title: String,
}

pub(super) struct Outcome {
    pub(super) problem: Option<Problem>,
    pub(super) has_fired: bool,
    pub(super) output: Output,
    pub(super) requests: BTreeMap<Target, u64>,
    pub(super) commit_gap: Option<Duration>,
    pub(super) crashes: usize,
    pub(super) commits: Commits,
    /// An input that was fetched with `read_uncommitted`.
    pub(super) read_uncommitted: Option<String>,
    /// The lines of the timeline that explain the problem.
    pub(super) excerpt: Vec<String>,
    pub(super) logs: PathBuf,
}

pub(super) struct Run<'a> {
    plan: &'a Plan<'a>,
    cluster: &'a Cluster,
    client: Client,
    traffic: Arc<SharedTraffic>,
    service: Service<'a>,
    feed: Feed,
    schemas: Schemas,
    commits: Commits,
    /// Where in the timeline the aborted input was written.
    aborted_at: Option<usize>,
    output: Output,
    is_fault_over: bool,
    /// The highest sum of finished offsets in the input so far.
    committed: i64,
    /// When input was last written or committed, or the fault ended.
    last_progress: Instant,
    /// When the run last waited for the input, the fault or an instance.
    last_busy: Instant,
}

enum Step {
    /// Says what the run waits for.
    Waiting(String),
    Ended(Option<Problem>),
}

impl<'a> Run<'a> {
    pub(super) async fn execute(plan: Plan<'_>) -> Result<Outcome, Error> {
        let log = fs::create_dir_all(&plan.logs).and_then(|()| File::create(plan.logs.join("nodes.log")));
        let log = Log::to(log.map_err(Error::writing(&plan.logs))?, LogFormat::Human, Level::Info)?;
        let traffic = Arc::new(SharedTraffic::new(plan.test, plan.case.map(|(case, _)| case.clone())));
        let interception = Interception {
            interceptor: traffic.clone(),
            extra_listeners: plan.test.instances.into(),
            // One for each node. The usual 50 would slow down every run.
            coordinator_partitions: 3,
            logger: log.logger.clone(),
        };
        let cluster = Cluster::builder()
            .set("default_partitions", plan.test.partitions)
            // Instances that miss the first rebalance wait a whole heartbeat interval for the second.
            .set("group_initial_rebalance_delay_ms", 300)
            .start_with(Some(interception))
            .await?;
        let schemas = Schemas::start(&cluster, &log.logger)?;
        let mut run = Run::prepare(&plan, &cluster, schemas, Arc::clone(&traffic)).await?;
        let result = run.until_end().await;
        log.flush();

        let Run { service, output, is_fault_over, schemas, commits, aborted_at, .. } = run;
        let crashes = service.crashes().len();
        drop(service);
        let traffic = traffic.lock();
        let name = |record: &Content| plan.test.identify.identity(record, &schemas);
        fs::write(plan.logs.join("timeline.txt"), traffic.timeline.text(&name)).map_err(Error::writing(&plan.logs))?;
        let mut problem = result?;
        let mut inputs = plan.inputs.iter().map(|input| input.topic.clone());
        let read_uncommitted = inputs.find(|topic| traffic.observed.read_uncommitted.contains(topic.as_str()));
        if let Some(problem) = &mut problem {
            if aborted_at.is_some() && read_uncommitted.is_some() {
                problem.text += ". The service reads with read_uncommitted: set isolation.level=read_committed";
            }
            problem.text.extend(traffic.refusals());
        }
        let fault = traffic.hit().map(|hit| hit.event).or(aborted_at);
        let record = problem.as_ref().and_then(|problem| problem.record.as_ref());
        Ok(Outcome {
            excerpt: fault.map(|event| traffic.timeline.excerpt(event, record, &name)).unwrap_or_default(),
            commits,
            read_uncommitted,
            problem,
            has_fired: is_fault_over,
            output,
            requests: traffic.executed().clone(),
            commit_gap: traffic.commit_gap(),
            crashes,
            logs: plan.logs.clone(),
        })
    }

    async fn prepare(
        plan: &'a Plan<'a>,
        cluster: &'a Cluster,
        schemas: Schemas,
        traffic: Arc<SharedTraffic>,
    ) -> Result<Self, Error> {
        let test = plan.test;
        let client = Client::builder(cluster.bootstrap()).client_id(OWN_NAME).connect_lazy()?;
        let service =
            Service::new(test, &plan.logs, cluster, schemas.url.clone(), client.admin(), Arc::clone(&traffic))?;
        if let Some(setup) = &test.setup
            && let Some(failure) = service.run_script("setup", setup).await?
        {
            return Err(Error::Setup(failure));
        }
        // These create the coordinators' topics. A client that has to wait for them backs off for up to a second.
        let admin = client.admin();
        tokio::try_join!(admin.group_offsets(OWN_NAME), admin.fence_producer(OWN_NAME))?;
        for topic in plan.inputs.iter().map(|input| &input.topic).chain(test.outputs()) {
            admin.ensure_topic(topic.as_str()).await?;
            // If a node does not know the topic yet, a client may wait minutes before it asks again.
            cluster.leader(topic, 0).await?;
        }
        if let Some(check) = &test.check
            && plan.case.is_none()
            && service.run_script("check", check).await?.is_none()
        {
            return Err(Error::BlindCheck);
        }
        Ok(Self {
            feed: Feed::new(&client, test, plan.inputs, &schemas).await?,
            schemas,
            commits: plan.commits.clone(),
            aborted_at: None,
            plan,
            cluster,
            client,
            traffic,
            service,
            output: Output::default(),
            is_fault_over: false,
            committed: 0,
            last_progress: Instant::now(),
            last_busy: Instant::now(),
        })
    }

    async fn until_end(&mut self) -> Result<Option<Problem>, Error> {
        let test = self.plan.test;
        let mut progress = ProgressLine::new();
        loop {
            let reason = match self.step().await? {
                Step::Ended(problem) => return Ok(problem),
                Step::Waiting(reason) => reason,
            };
            progress.show(&format!("{}: {} records committed", self.plan.title, self.committed));
            if self.last_progress.elapsed() > test.timeout + test.settle * MISSING_FACTOR {
                return self.stalled(&reason).await.map(Some);
            }
            sleep(TICK).await;
        }
    }

    async fn step(&mut self) -> Result<Step, Error> {
        self.service.supervise().await?;
        if let Some((hit, (case, baseline))) = self.unhandled_hit().zip(self.plan.case) {
            self.inject(hit, case, baseline).await?;
            self.end_fault();
        }
        if self.plan.case.is_some_and(|(case, _)| case.fault == Fault::AbortInput)
            && self.feed.is_complete()
            && !self.is_fault_over
        {
            self.aborted_at =
                Some(self.traffic.note("writes the input again, in a transaction that it aborts".to_owned()));
            self.feed.write_aborted(&self.client, OWN_NAME).await?;
            self.end_fault();
        }
        if !self.is_fault_over
            && let Some(crash) = self.service.crashes().get(CRASHES_MAX - 1)
        {
            let mut text = format!("the service keeps crashing: {crash}");
            // A refused request is the likelier cause.
            if self.plan.test.instances > 1 && self.traffic.lock().refusals().is_none() {
                text += "\nIf its instances share a port, a file or a transactional id, put {instance} into it";
            }
            return Ok(Step::Ended(Some(text.into())));
        }
        if self.service.has_finished()
            && self.traffic.lock().executed().is_empty()
            && let Some(problem) = self.service.never_connected()
        {
            return Ok(Step::Ended(Some(format!("the service exited with 0, and {problem}").into())));
        }
        if let Some(reason) = self.advance_input().await? {
            self.last_busy = Instant::now();
            return Ok(Step::Waiting(reason));
        }
        let quiet_since = self.traffic.lock().last_write().max(self.last_busy);
        if quiet_since.elapsed() < self.plan.test.settle {
            return Ok(Step::Waiting("it does not stop writing".to_owned()));
        }
        let step = self.judge(quiet_since).await?;
        if matches!(step, Step::Waiting(_)) {
            sleep(READ_INTERVAL).await;
        }
        Ok(step)
    }

    fn end_fault(&mut self) {
        self.is_fault_over = true;
        self.last_progress = Instant::now();
        self.last_busy = Instant::now();
    }

    /// Writes the input that is due. Says what is missing until the service has worked through all of it.
    async fn advance_input(&mut self) -> Result<Option<String>, Error> {
        if self.plan.inputs.is_empty() {
            let reason = "without --input, every instance must exit with 0";
            return Ok((!self.service.has_finished()).then(|| reason.to_owned()));
        }
        let committed = self.finished_input().await?;
        let lag = describe_lag(&committed, self.feed.ends());
        if self.service.has_finished() {
            // A job that exits when it is idle has lost nothing if its next start goes on with the input.
            if self.feed.is_complete()
                && (lag.is_none() || committed.values().all(|offset| *offset == 0) && !self.commits_input())
            {
                return Ok(None);
            }
            self.traffic.lock().end_preparation();
            while !self.feed.is_complete() {
                self.feed.write_portion(&self.client).await?;
            }
            self.service.start_again();
        }
        if let Some(instance) = self.service.unready() {
            let topics = Vec::from_iter(self.plan.inputs.iter().map(|input| input.topic.as_str())).join(", ");
            let unready = format!("{instance} does not join its group or does not fetch; --input fills {topics}");
            return Ok(Some(lag.unwrap_or(unready)));
        }
        if self.feed.is_complete() {
            return Ok(lag.map(|lag| {
                format!("{lag}, and the service must finish all input, also a last batch that is not full")
            }));
        }
        // A consumer that starts at the latest offset would skip what is written before its first fetch.
        let fetched = self.traffic.lock().observed.fetched.clone();
        if let Some((topic, index)) = self.feed.remaining().find(|partition| !fetched.contains(partition)) {
            // But a service may read its second input only when the first has records.
            let reads_input =
                fetched.iter().any(|(topic, _)| self.plan.inputs.iter().any(|it| it.topic == topic.as_str()));
            if !reads_input || !self.service.all_have_had(STANDBY_AFTER) {
                return Ok(Some(format!("no instance fetches {topic}-{index}, which --input fills")));
            }
        }
        let is_preparing = self.traffic.lock().is_preparing();
        let period = self.plan.case.and_then(|(_, baseline)| baseline.commit_period).filter(|_| is_preparing);
        if is_preparing && (lag.is_none() && self.committed > 0 || self.feed.portions_left() <= 2) {
            let next_commit = self.traffic.lock().last_commit().zip(period).map(|(last, period)| last + period);
            sleep_until(next_commit.map_or_else(Instant::now, |at| at - BUSY_LEAD)).await;
            self.traffic.lock().end_preparation();
            self.feed.write_most(&self.client).await?;
            self.last_progress = Instant::now();
        } else if lag.is_none() || self.last_progress.elapsed() >= PORTION_INTERVAL + 2 * period.unwrap_or_default() {
            self.feed.write_portion(&self.client).await?;
            self.last_progress = Instant::now();
        }
        Ok(Some(lag.unwrap_or_else(|| "more input follows".to_owned())))
    }

    /// Whether the service commits offsets in a run without faults.
    fn commits_input(&self) -> bool {
        let is_commit = |target: &Target| !matches!(target, Target::Produce(_) | Target::EndTxn | Target::Fetch);
        self.plan.case.is_some_and(|(_, baseline)| baseline.requests.keys().any(is_commit))
    }

    /// How far the service has worked through its input: what it has committed, or else what it has fetched.
    async fn finished_input(&mut self) -> Result<Offsets, Error> {
        let groups = self.traffic.groups();
        let committed = groups.committed(&self.client.admin()).await?;

        let traffic = self.traffic.lock();
        let ends = self.feed.ends();
        let has_fetched_all = self.feed.is_complete()
            && ends
                .iter()
                .all(|(it, end)| traffic.observed.position(it).max(committed.get(it).copied().unwrap_or(0)) >= *end);
        // A service that uses a group is likely to commit, however long its interval is.
        let awaits_first_commit = committed.is_empty() && (traffic.observed.reads_offsets || !groups.is_empty());
        let is_quiet = traffic.last_write().max(self.last_progress).elapsed() >= PATIENCE;
        let is_overdue = has_fetched_all
            && (self.last_progress.elapsed() >= self.plan.test.timeout || is_quiet && !awaits_first_commit);
        let mut offsets = Offsets::new();
        for partition @ (topic, _) in ends.keys() {
            let has_commit = committed.keys().any(|(it, _)| it == topic);
            let offset = match self.commits.expects(Reading::Input(topic.clone()), has_commit, is_overdue) {
                true => committed.get(partition).copied(),
                false => Some(traffic.observed.position(partition)),
            };
            offsets.extend(offset.map(|offset| (partition.clone(), offset)));
        }
        let sum = offsets.iter().map(|(partition, offset)| ends[partition].min(*offset)).sum();
        if sum > self.committed {
            self.committed = sum;
            self.last_progress = Instant::now();
        }
        Ok(offsets)
    }

    /// Returns a topic in which an open transaction hides records.
    async fn read_output(&mut self) -> Result<Option<&'a String>, Error> {
        let test = self.plan.test;
        let mut hidden = None;
        for topic in test.outputs() {
            if !self.output.read(&self.client, topic, &test.identify, &mut self.schemas).await? {
                hidden = Some(topic);
            }
        }
        Ok(hidden)
    }

    /// What is wrong with the output whatever the service may still write.
    fn lasting_problem(&self) -> Option<Problem> {
        let test = self.plan.test;
        if let Some((topic, records)) = self.traffic.lock().observed.unstored.first_key_value() {
            let record = test.identify.identity(&records[0], &self.schemas);
            let text = format!(
                "{} acknowledged records are not stored in {topic}, among them {}. The producer has sent different \
                 records with the same sequence numbers, which makes them retries",
                records.len(),
                shortened(&record)
            );
            return Some(Problem { text, record: Some(record) });
        }
        let (_, baseline) = self.plan.case?;
        self.output.surplus(&baseline.output, &test.exactly_once)
    }

    /// The problem of a run that does not end. `reason` says what it has waited for.
    async fn stalled(&mut self, reason: &str) -> Result<Problem, Error> {
        self.read_output().await?;
        let how = if self.plan.inputs.is_empty() { "did not end within" } else { "made no progress for" };
        let stalled = format!("the service {how} {}: {reason}", exact(self.plan.test.timeout));
        let mut problem = match (self.lasting_problem(), self.service.never_connected()) {
            (Some(problem), _) => Problem { text: format!("{}, and then {stalled}", problem.text), ..problem },
            (None, Some(explanation)) => return Ok(explanation.into()),
            (None, None) => format!("{stalled}. If it is only slow, raise --timeout").into(),
        };
        problem.text.extend(self.service.crashes().last().map(|crash| format!(". Last crash: {crash}")));
        Ok(problem)
    }

    async fn judge(&mut self, quiet_since: Instant) -> Result<Step, Error> {
        let test = self.plan.test;
        let mut written = Vec::from_iter(self.plan.inputs.iter().map(|input| input.topic.clone()));
        written.extend(self.traffic.lock().executed().keys().filter_map(Target::topic).cloned());
        let is_overdue = quiet_since.elapsed() >= PATIENCE.min(test.timeout);
        if let Some(reason) =
            self.traffic.groups().unfinished_work(&self.client, &written, &mut self.commits, is_overdue).await?
        {
            return Ok(Step::Waiting(reason));
        }
        if let Some(topic) = self.read_output().await? {
            return Ok(Step::Waiting(format!("a transaction in {topic} is still open")));
        }
        if self.traffic.lock().last_write() > quiet_since || self.unhandled_hit().is_some() {
            return Ok(Step::Waiting("it does not stop writing".to_owned()));
        }
        let missing = match self.plan.case {
            Some((_, baseline)) => self.output.missing(&baseline.output),
            None => self.output.empty_topic().or_else(|| self.plan.expected.mismatch(&self.output)),
        };
        if let Some(missing) = &missing
            && quiet_since.elapsed() < test.settle * MISSING_FACTOR
        {
            return Ok(Step::Waiting(missing.text.clone()));
        }
        let mut problem = missing.or_else(|| self.lasting_problem());
        if let Some(check) = &test.check
            && problem.is_none()
        {
            problem = self.service.run_script("check", check).await?.map(|how| format!("--check {how}").into());
        }
        Ok(Step::Ended(problem))
    }

    fn unhandled_hit(&self) -> Option<Hit> {
        self.traffic.lock().hit().filter(|_| !self.is_fault_over)
    }

    /// Carries out the rest of the fault, after its request or response was blocked.
    async fn inject(&mut self, hit: Hit, case: &Case, baseline: &Baseline) -> Result<(), Error> {
        if case.target == Target::Fetch {
            sleep_until(hit.time + HANDOVER_TIME).await;
        }
        match case.fault {
            Fault::KillAfter | Fault::KillBusy => self.service.kill(hit.sender).await?,
            Fault::KillBefore => {
                let can_be_overtaken = !case.target.commits_without_transaction()
                    && baseline.requests.keys().any(Target::commits_without_transaction);
                // Later records may overtake the held one, and be committed past it.
                self.feed.write_most(&self.client).await?;
                sleep(HOLD).await;
                while can_be_overtaken
                    && hit.time.elapsed() < HOLD_FOR_COMMIT
                    && self.unhandled_hit().is_some_and(|hit| !hit.is_overtaken)
                {
                    sleep(TICK).await;
                }
                self.service.kill(hit.sender).await?;
            }
            Fault::Terminate => {
                self.service.terminate(hit.sender);
                // A service that does not wait for its request ends meanwhile, and the request is lost.
                sleep(HOLD).await;
                self.traffic.lock().release();
                self.service.replace(hit.sender).await?;
            }
            Fault::AbortInput => unreachable!("aborted input meets no request"),
            Fault::Pause => {
                self.service.pause(hit.sender).await?;
                self.await_takeover().await?;
                self.service.resume(hit.sender)?;
                self.traffic.lock().release();
            }
            Fault::Cluster(fault) => self.inject_into_cluster(fault, hit.node, &case.target).await?,
        }
        Ok(())
    }

    async fn inject_into_cluster(&mut self, fault: ClusterFault, node: i32, target: &Target) -> Result<(), Error> {
        match fault {
            // The connection has met all of these already.
            ClusterFault::LoseResponse | ClusterFault::Fail => {}
            ClusterFault::Delay => sleep(STALL_TIME).await,
            ClusterFault::KillNode => {
                self.traffic.note(format!("kills node {node}"));
                self.cluster.kill(node);
                self.traffic.lock().node_killed(node);
                sleep(NODE_DOWNTIME).await;
                self.traffic.note(format!("starts node {node}"));
                self.cluster.restart(node).await?;
            }
            ClusterFault::HangNode => {
                self.traffic.note(format!("hangs node {node} for {}", exact(STALL_TIME)));
                self.cluster.pause(node);
                sleep(STALL_TIME).await;
                self.cluster.resume(node);
            }
            ClusterFault::CutOff => {
                self.traffic.note(format!("cuts node {node} off for {}", exact(STALL_TIME)));
                self.cluster.cut_off(node);
                self.traffic.lock().release();
                sleep(STALL_TIME).await;
                self.cluster.heal(node);
            }
            ClusterFault::MoveLeader => {
                let topic = target.topic().expect("only a Produce meets this fault");
                self.traffic.note(format!("moves the leaders of {topic} away from node {node}"));
                let admin = &self.client.admin();
                let others = Vec::from_iter(self.cluster.nodes().into_iter().filter(|other| *other != node));
                for partition in admin.describe_topic(topic).await?.partitions.into_keys() {
                    Leadership { admin, topic, partition }.move_to(&others).await?;
                }
                self.traffic.lock().release();
            }
        }
        Ok(())
    }

    /// Waits until the other instances have done the work of a paused one, or have had the time for it.
    async fn await_takeover(&mut self) -> Result<(), Error> {
        let paused = Instant::now();
        let mut moved = paused;
        while paused.elapsed() < PAUSE_MAX && moved.elapsed() < TAKEOVER_TIME {
            sleep(TICK).await;
            self.service.supervise().await?;
            let groups = self.traffic.groups();
            let is_stable = groups.are_stable(&self.client.admin()).await?;
            let committed = self.finished_input().await?;
            if is_stable && !committed.is_empty() && describe_lag(&committed, self.feed.ends()).is_none() {
                break;
            }
            // The records of a share group move only when their locks expire.
            if !is_stable || groups.has_share_group() {
                moved = Instant::now();
            }
        }
        Ok(())
    }
}

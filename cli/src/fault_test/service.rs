//! The user's processes in one run: the instances of the service, `--setup` and `--check`.
//!
//! An instance that fails is started again, as a supervisor would. The timeouts that follow a crash are cut short.
//!
//! Invariant: an instance starts only after its predecessor's processes, connections and group members are gone.

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use kauri::{
    os::{EndSignal, ProcessTree, Streams},
    testing::Cluster,
};
use kauri_client::{Admin, ErrorCode};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::{Error, FaultTest, run::TICK, traffic::SharedTraffic};
use crate::time::exact;

/// The pause before the restart of an instance that has exited by itself.
const RESTART_DELAY: Duration = Duration::from_millis(200);
/// A connected instance that does not fetch for this long is taken for a standby.
pub(super) const STANDBY_AFTER: Duration = Duration::from_secs(10);
/// How long a restarted and connected instance has to fence the transaction of its predecessor.
const FENCING_TIME: Duration = Duration::from_secs(2);
/// How long the nodes may take to notice the closed connections of a killed process.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long an instance may take to end after SIGTERM, as in Kubernetes.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How much of a log an error message quotes.
const TAIL_LINES: usize = 8;
const TAIL_BYTES: u64 = 2000;

/// The number of an instance, from 1. It is also the position of its listener.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instance(pub(super) usize);

pub(super) struct Service<'a> {
    /// Declared first, so that the processes end before their directory is removed.
    states: BTreeMap<Instance, State>,
    directory: TempDir,
    test: &'a FaultTest,
    logs: &'a Path,
    cluster: &'a Cluster,
    registry: String,
    admin: Admin,
    traffic: Arc<SharedTraffic>,
    /// Describes each exit with an error.
    crashes: Vec<String>,
}

enum State {
    StartsAt(Instant),
    Running(Process),
    /// It has exited with 0.
    Finished,
}

struct Process {
    tree: ProcessTree,
    /// The connections that the instance's earlier processes have opened.
    earlier_connects: usize,
    /// When it first connected, or was resumed.
    active_since: Option<Instant>,
}

impl Instance {
    /// The address that the nodes see, so that the description of a group tells whose each member is.
    pub(super) fn address(self) -> IpAddr {
        Ipv4Addr::new(127, 0, 1, self.0 as u8).into()
    }
}

impl fmt::Display for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "instance {}", self.0)
    }
}

impl<'a> Service<'a> {
    /// The instances start with the first call of [`Service::supervise`].
    pub(super) fn new(
        test: &'a FaultTest,
        logs: &'a Path,
        cluster: &'a Cluster,
        registry: String,
        admin: Admin,
        traffic: Arc<SharedTraffic>,
    ) -> Result<Self, Error> {
        let instances = (1..=test.instances.into()).map(Instance);
        let states = instances.map(|instance| (instance, State::StartsAt(Instant::now()))).collect();
        let directory = tempfile::Builder::new().prefix("kauri-service-").tempdir()?;
        let service = Self { states, directory, test, logs, cluster, registry, admin, traffic, crashes: Vec::new() };
        for log in service.states.keys().map(|instance| service.log(*instance)) {
            fs::write(&log, "").map_err(Error::writing(&log))?;
        }
        Ok(service)
    }

    /// Runs `--setup` or `--check`. If it fails, says how.
    pub(super) async fn run_script(&self, name: &str, script: &str) -> Result<Option<String>, Error> {
        let log = self.logs.join(format!("{name}.log"));
        fs::write(&log, "").map_err(Error::writing(&log))?;
        let mut process = self.spawn(&["/bin/sh", "-c", script], &self.cluster.bootstrap(), "0", &log)?;
        let started = Instant::now();
        while started.elapsed() < self.test.timeout {
            if let Some(status) = process.exit_status()? {
                return Ok((!status.success()).then(|| format!("failed ({status}){}", tail(&log))));
            }
            sleep(TICK).await;
        }
        Ok(Some(format!("did not end within the --timeout of {}{}", exact(self.test.timeout), tail(&log))))
    }

    /// Starts the instances that are due, and cleans up after those that have exited.
    pub(super) async fn supervise(&mut self) -> Result<(), Error> {
        for instance in Vec::from_iter(self.states.keys().copied()) {
            let connects = self.traffic.lock().connects(instance);
            if matches!(self.states[&instance], State::StartsAt(time) if time <= Instant::now()) {
                let bootstrap = self.cluster.extra_bootstrap(instance.0 - 1);
                let tree = self.spawn(&self.test.command, &bootstrap, &instance.0.to_string(), &self.log(instance))?;
                self.traffic.lock().set_processes(instance, Some(tree.process_group()));
                let process = Process { tree, earlier_connects: connects, active_since: None };
                self.states.insert(instance, State::Running(process));
                self.traffic.note(format!("starts {instance}"));
            }
            let Some(State::Running(process)) = self.states.get_mut(&instance) else { continue };
            if connects > process.earlier_connects {
                process.active_since.get_or_insert_with(Instant::now);
            }
            let Some(status) = process.tree.exit_status()? else { continue };
            self.traffic.note(format!("sees that {instance} has ended ({status})"));
            if status.success() {
                self.end(instance, State::Finished).await?;
            } else {
                self.crashes.push(format!("{instance} has ended ({status}){}", tail(&self.log(instance))));
                self.end(instance, State::StartsAt(Instant::now() + RESTART_DELAY)).await?;
            }
        }
        self.abort_abandoned_transactions().await
    }

    pub(super) async fn kill(&mut self, instance: Instance) -> Result<(), Error> {
        self.traffic.note(format!("kills {instance}"));
        self.end(instance, State::StartsAt(Instant::now())).await
    }

    pub(super) fn terminate(&self, instance: Instance) {
        if let State::Running(process) = &self.states[&instance] {
            self.traffic.note(format!("sends SIGTERM to {instance}"));
            process.tree.ask_to_end(EndSignal::Terminate);
        }
    }

    /// Waits for the end of an instance after [`Service::terminate`]. It is then replaced, whatever its exit code is.
    pub(super) async fn replace(&mut self, instance: Instance) -> Result<(), Error> {
        let deadline = Instant::now() + GRACE_PERIOD.min(self.test.timeout);
        while let Some(State::Running(process)) = self.states.get_mut(&instance) {
            if let Some(status) = process.tree.exit_status()?.filter(|_| !process.tree.has_processes()) {
                self.traffic.note(format!("sees that {instance} has ended ({status})"));
                break;
            }
            if Instant::now() > deadline {
                return self.kill(instance).await;
            }
            sleep(TICK).await;
        }
        self.end(instance, State::StartsAt(Instant::now())).await
    }

    pub(super) async fn pause(&self, instance: Instance) -> Result<(), Error> {
        if let State::Running(process) = &self.states[&instance] {
            process.tree.pause()?;
            self.traffic.note(format!("pauses {instance}"));
        }
        self.expire_members(instance).await
    }

    pub(super) fn resume(&mut self, instance: Instance) -> Result<(), Error> {
        if let Some(State::Running(process)) = self.states.get_mut(&instance) {
            self.traffic.note(format!("resumes {instance}, and delivers its request"));
            process.tree.resume()?;
            process.active_since = Some(Instant::now());
        }
        Ok(())
    }

    /// Whether all instances have exited with 0.
    pub(super) fn has_finished(&self) -> bool {
        self.states.values().all(|state| matches!(state, State::Finished))
    }

    /// Starts a service again that [has finished](Self::has_finished).
    pub(super) fn start_again(&mut self) {
        self.states.values_mut().for_each(|state| *state = State::StartsAt(Instant::now() + RESTART_DELAY));
    }

    pub(super) fn crashes(&self) -> &[String] {
        &self.crashes
    }

    /// An instance that is still starting, or joining its group.
    pub(super) fn unready(&self) -> Option<Instance> {
        let traffic = self.traffic.lock();
        let is_ready = |instance| match self.states[&instance] {
            State::Finished => true,
            State::StartsAt(_) => false,
            State::Running(_) if traffic.observed.must_rejoin(instance) => false,
            State::Running(_) => traffic.observed.is_fetching(instance) || self.has_had(instance, STANDBY_AFTER),
        };
        self.states.keys().copied().find(|instance| !is_ready(*instance))
    }

    /// Whether all instances have been connected for this long, or have finished.
    pub(super) fn all_have_had(&self, time: Duration) -> bool {
        self.states.keys().all(|instance| self.has_had(*instance, time))
    }

    /// Explains that an instance has not connected in the whole run.
    pub(super) fn never_connected(&self) -> Option<String> {
        let instance = *self.states.keys().find(|instance| self.traffic.lock().connects(**instance) == 0)?;
        Some(format!(
            "{instance} never connected: it must take bootstrap.servers from KAURI_BOOTSTRAP, or from {{bootstrap}} in \
             its arguments. Raise --timeout if it starts slowly, or give --instances 1 if only one can run{}",
            tail(&self.log(instance))
        ))
    }

    fn has_had(&self, instance: Instance, time: Duration) -> bool {
        match &self.states[&instance] {
            State::StartsAt(_) => false,
            State::Running(process) => process.active_since.is_some_and(|since| since.elapsed() >= time),
            State::Finished => true,
        }
    }

    async fn end(&mut self, instance: Instance, next: State) -> Result<(), Error> {
        self.traffic.lock().set_processes(instance, None);
        // Dropping the old state kills the processes.
        self.states.insert(instance, next);
        let killed = Instant::now();
        while self.traffic.lock().is_connected(instance) {
            if killed.elapsed() > DISCONNECT_TIMEOUT {
                return Err(Error::Survived(instance.0));
            }
            sleep(TICK).await;
        }
        self.traffic.lock().observed.process_ended(instance);
        self.expire_members(instance).await
    }

    async fn expire_members(&self, instance: Instance) -> Result<(), Error> {
        if self.traffic.groups().expire(&self.admin, instance).await? {
            self.traffic.lock().observed.members_expired(instance);
            self.traffic.note(format!("expires the group session of {instance}"));
        }
        Ok(())
    }

    /// Does what the transaction timeout would do for a service that has a new transactional id after each start.
    async fn abort_abandoned_transactions(&self) -> Result<(), Error> {
        if !self.all_have_had(FENCING_TIME) {
            return Ok(());
        }
        let ids = self.traffic.lock().observed.abandoned_ids();
        for id in ids {
            let is_open = match self.admin.describe_transaction(&id).await {
                Err(error) if error.code() == Some(ErrorCode::TransactionalIdNotFound) => false,
                result => result?.state == "Ongoing",
            };
            if self.traffic.lock().observed.take_abandoned(&id) && is_open {
                self.admin.fence_producer(&id).await?;
                self.traffic.note(format!("aborts the abandoned transaction of {id}"));
            }
        }
        Ok(())
    }

    fn spawn(
        &self,
        words: &[impl AsRef<str>],
        bootstrap: &str,
        instance: &str,
        log: &Path,
    ) -> Result<ProcessTree, Error> {
        let directory = self.directory.path().to_string_lossy();
        let fill = |word: &str| {
            word.replace("{bootstrap}", bootstrap)
                .replace("{instance}", instance)
                .replace("{directory}", &directory)
                .replace("{registry}", &self.registry)
        };
        let words: Vec<String> = words.iter().map(|word| fill(word.as_ref())).collect();
        let (program, arguments) = words.split_first().expect("the command line requires a command");
        let variables = [
            ("KAURI_BOOTSTRAP", Some(bootstrap)),
            ("KAURI_SDK_BOOTSTRAP", Some(bootstrap)),
            ("KAURI_REGISTRY", Some(&self.registry)),
            ("KAURI_INSTANCE", Some(instance)),
            ("KAURI_DIRECTORY", Some(&directory)),
            // A `kauri` command in --setup must not reach the user's real cluster.
            ("KAURI_PROFILE", None),
            // Python buffers what it prints to a file, and a kill would lose that.
            ("PYTHONUNBUFFERED", Some("1")),
        ];
        let log = File::options().append(true).open(log).map_err(Error::writing(log))?;
        ProcessTree::start(program, arguments, &variables, Streams::Log(log))
            .map_err(|error| Error::Start { program: program.clone(), error })
    }

    fn log(&self, instance: Instance) -> PathBuf {
        self.logs.join(format!("instance-{}.log", instance.0))
    }
}

impl Drop for Service<'_> {
    fn drop(&mut self) {
        self.states.keys().for_each(|instance| self.traffic.lock().set_processes(*instance, None));
    }
}

/// The last lines of a log, each after a line break.
fn tail(log: &Path) -> String {
    let read = || -> io::Result<Vec<u8>> {
        let mut file = File::open(log)?;
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let skipped = text.lines().count().saturating_sub(TAIL_LINES);
    text.lines().skip(skipped).flat_map(|line| ["\n      | ", line]).collect()
}

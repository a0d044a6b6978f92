//! The topics, transactions and committed offsets on which the test driver runs its tasks.
//!
//! Invariant: tasks see what a broker would show them: committed records up to the first open one, and the watermarks
//! that other tasks have committed.

use std::{collections::BTreeMap, sync::Arc};

use kauri_client::{Bytes, CommittedOffset, Head, Str, partition_of_key};

use crate::{
    Error, Metrics, Result,
    record::Raw,
    report::LateLog,
    store::{Checkpoint, Memory, Overlay, Storage, StorePartition},
    task::{
        Call, CaughtUp, Ends, Fetched, InputCommit, Now, Output, Partitions, Survey, Task, TaskId, Topics, Unread,
        Upstream, event_time,
    },
    topology::{Graph, Stage, StoreId},
    view::Local,
};

/// A topic and the number of a partition, as the tasks' maps have them.
pub(super) type Partition = (Str, i32);

pub(super) struct Cluster {
    pub(super) graph: Arc<Graph>,
    pub(super) partitions: i32,
    pub(super) storage: Arc<dyn Storage>,
    pub(super) local: Arc<Local>,
    /// Writers come before their readers. Empty until the first run.
    tasks: Vec<Member>,
    logs: Logs,
    commits: BTreeMap<Partition, CommittedOffset>,
    /// The ends of the inputs at the first run.
    loaded_to: BTreeMap<Partition, i64>,
    /// By changelog. They stay if a test replaces the graph.
    first_waits: BTreeMap<Str, i64>,
    /// The committed records of each output topic.
    pub(super) outputs: BTreeMap<Str, Vec<Raw>>,
    /// The largest time in the inputs of each component.
    newest: BTreeMap<usize, i64>,
    pub(super) metrics: Metrics,
    late: LateLog,
    pub(super) now: Now,
}

struct Member {
    id: TaskId,
    task: Task,
    /// The records of its open transaction.
    written: Vec<Written>,
}

struct Written {
    partition: Partition,
    /// `None` if no task reads the topic.
    offset: Option<usize>,
    record: Raw,
}

/// How far [`Cluster::run`] lets a task go.
#[derive(Clone, Copy)]
pub(super) enum Run {
    /// Until it has to wait.
    UntilBlocked,
    /// This many steps at most, with [`FETCHED_PER_STEP`] records for each.
    Steps(usize),
    /// Through all its records. It knows that none will follow for `silence` milliseconds, and waits for none.
    ToEnd { silence: i64 },
}

const FETCHED_PER_STEP: usize = 4;

#[derive(Default)]
struct Logs {
    entries: BTreeMap<Partition, Vec<Entry>>,
    positions: BTreeMap<Partition, usize>,
    /// How many more records can be taken before a fetch is missing. `None`: any number.
    fetched: Option<usize>,
}

enum Entry {
    Open(Raw),
    Committed(Raw),
    Aborted,
}

impl Cluster {
    pub(super) fn new(graph: &Arc<Graph>, partitions: i32, now: Now) -> Self {
        let storage: Arc<dyn Storage> = Arc::new(Memory::default());
        Self {
            outputs: graph.sinks.iter().map(|topic| (topic.clone(), Vec::new())).collect(),
            graph: Arc::clone(graph),
            partitions,
            local: Local::new(&storage),
            storage,
            tasks: Vec::new(),
            logs: Logs::default(),
            commits: BTreeMap::new(),
            loaded_to: BTreeMap::new(),
            first_waits: graph.stores.iter().filter_map(|it| Some((it.changelog.clone(), it.join_wait?))).collect(),
            newest: BTreeMap::new(),
            metrics: Metrics::default(),
            late: LateLog::new(&graph.app),
            now,
        }
    }

    /// The partition that a producer would choose.
    pub(super) fn partition_of(&self, key: Option<&Bytes>) -> i32 {
        key.map_or(0, |key| partition_of_key(key, self.partitions))
    }

    /// Appends a record in an open transaction, and returns its offset. `None` if no task reads the topic.
    pub(super) fn append(&mut self, partition: &Partition, record: &Raw) -> Option<usize> {
        self.graph.subtopology_of(&partition.0)?;
        let log = self.logs.entries.entry(partition.clone()).or_default();
        log.push(Entry::Open(record.clone()));
        Some(log.len() - 1)
    }

    /// Commits a record.
    pub(super) fn reveal(&mut self, partition: &Partition, offset: usize) {
        let entry = &mut self.logs.entries.get_mut(partition).expect("the record was appended")[offset];
        let Entry::Open(record) = std::mem::replace(entry, Entry::Aborted) else {
            unreachable!("a record commits once")
        };
        let (topic, _) = partition;
        let (input, subtopology) = self.graph.inputs().find(|(it, _)| it.topic == *topic).expect("it is an input");
        let time = event_time(input, &record);
        // Only records from outside bring a new time.
        if self.graph.repartitioner(topic).is_none()
            && let Ok(Some(time)) = time
        {
            let newest = self.newest.entry(self.graph.subtopologies[subtopology].component).or_default();
            *newest = time.max(*newest);
        }
        *entry = Entry::Committed(record);
    }

    /// Starts the tasks unless they run. Returns their number.
    pub(super) fn start(&mut self) -> usize {
        if self.tasks.is_empty() {
            self.loaded_to = self.logs.entries.iter().map(|(key, log)| (key.clone(), log.len() as i64)).collect();
            let mut order = Vec::from_iter(0..self.graph.subtopologies.len());
            order.sort_by_cached_key(|subtopology| self.graph.depth(*subtopology));
            for subtopology in order {
                for id in (0..self.tasks(subtopology)).map(|partition| TaskId { partition, subtopology }) {
                    let task = self.new_task(id);
                    self.tasks.push(Member { id, task, written: Vec::new() });
                    self.local.running_mut().insert(id);
                }
            }
        }
        for member in &mut self.tasks {
            member.task.tick();
        }
        self.tasks.len()
    }

    /// Aborts a task's transaction, and starts it anew from what it has committed.
    pub(super) fn crash(&mut self, task: usize) {
        for Written { partition, offset, .. } in std::mem::take(&mut self.tasks[task].written) {
            if let Some((log, offset)) = self.logs.entries.get_mut(&partition).zip(offset) {
                log[offset] = Entry::Aborted;
            }
        }
        self.tasks[task].task = self.new_task(self.tasks[task].id);
    }

    pub(super) fn survey(&self) -> Survey {
        let inputs =
            self.tasks.iter().flat_map(|it| it.task.offsets().map(|(topic, _)| (topic.clone(), it.id.partition)));
        let end = |key: &Partition| self.logs.entries.get(key).map_or(0, |log| log.len() as i64);
        let ends = Ends::from_iter(inputs.map(|key| (key.clone(), end(&key))));
        let mut caught_up = CaughtUp::new();
        for upstream in self.tasks.iter().flat_map(|member| member.task.awaited(self.now)) {
            if self.has_caught_up(&upstream, &ends) {
                caught_up.insert(upstream, self.now.steady);
            }
        }
        Survey::new(&self.graph, &self.commits, caught_up, self.now.steady, ends)
    }

    /// Shows a task the survey and the ends of its backlogs.
    pub(super) fn observe(&mut self, task: usize, survey: &Survey) {
        let Member { id, task, .. } = &mut self.tasks[task];
        for Unread { topic, from, .. } in Vec::from_iter(task.unread(self.now.room)) {
            let input = self.graph.sources().find(|input| input.topic == topic).expect("a task names its own inputs");
            let log = self.logs.entries[&(topic, id.partition)].iter().skip(from as usize);
            for entry in log.take_while(|entry| !matches!(entry, Entry::Open(_))) {
                let Entry::Committed(record) = entry else { continue };
                task.see(event_time(input, record).ok().flatten().unwrap_or(-1));
            }
        }
        task.observe(survey, self.now);
    }

    /// Returns how many steps the task has made.
    pub(super) fn run(&mut self, task: usize, run: Run) -> Result<usize> {
        let mut now = Now { complete_until: None, ..self.now };
        let mut limit = None;
        match run {
            Run::UntilBlocked => {}
            Run::Steps(steps) => limit = Some(steps),
            Run::ToEnd { silence } => {
                let component = self.graph.subtopologies[self.tasks[task].id.subtopology].component;
                // Before the first record there is no time to which the silence could add.
                now.complete_until = Some(self.newest.get(&component).map_or(-1, |newest| newest + silence));
            }
        }
        let mut steps = 0;
        self.logs.fetched = limit.map(|limit| FETCHED_PER_STEP * limit);
        while limit.is_none_or(|limit| steps < limit) && self.tasks[task].task.step(&mut self.logs, now)? {
            steps += 1;
            for output in Vec::from_iter(self.tasks[task].task.outputs()) {
                self.write(task, output)?;
            }
        }
        Ok(steps)
    }

    /// Returns whether the task had anything to commit.
    pub(super) fn commit(&mut self, task: usize) -> Result<bool> {
        if !self.tasks[task].task.has_work() {
            return Ok(false);
        }
        for Written { partition, offset, record } in std::mem::take(&mut self.tasks[task].written) {
            if let Some(offset) = offset {
                self.reveal(&partition, offset);
            }
            let (topic, _) = partition;
            self.outputs.entry(topic).or_default().push(record);
        }
        let Member { id, task, .. } = &mut self.tasks[task];
        for InputCommit { topic, offset, metadata } in task.commits()? {
            self.commits.insert((topic, id.partition), CommittedOffset::new(offset, &metadata));
        }
        self.late.add(task.take_lateness());
        self.late.poll(self.now.steady);
        self.metrics.add(task.commit(|_| None, self.now.wall)?);
        Ok(true)
    }

    pub(super) fn task(&mut self, task: usize) -> &mut Task {
        &mut self.tasks[task].task
    }

    pub(super) fn metrics(&self) -> Metrics {
        let tasks = || self.tasks.iter().map(|member| &member.task);
        let retrying = tasks().find_map(Task::retrying).map(str::to_owned);
        Metrics { watermark: tasks().filter_map(Task::waits_at).min(), retrying, ..self.metrics.clone() }
    }

    fn write(&mut self, task: usize, Output { sink, mut record, route, call }: Output) -> Result<()> {
        if let Some(call) = call {
            record.value = finish(call).map_err(|error| self.tasks[task].task.failure(error.to_string()))?;
        }
        let topic = self.graph.sinks[sink.0].clone();
        let record = if record.timestamp < 0 { record.at(self.now.wall) } else { record };
        let mut in_log = record.clone();
        in_log.headers.extend(route.header().map(|(name, value)| (name.to_owned(), Some(value.clone()))));
        let partition = (topic, route.partition().unwrap_or_else(|| self.partition_of(record.key.as_ref())));
        let offset = self.append(&partition, &in_log);
        self.tasks[task].written.push(Written { partition, offset, record });
        Ok(())
    }

    fn new_task(&mut self, id: TaskId) -> Task {
        let subtopology = &self.graph.subtopologies[id.subtopology];
        let overlay = |store: &StoreId| {
            let committed = StorePartition::new(&self.storage, self.graph.stores[store.0].name, id.partition);
            (*store, Overlay::new(committed, Checkpoint::default()))
        };
        let mut commits = BTreeMap::new();
        for input in &subtopology.inputs {
            let key = (input.topic.clone(), id.partition);
            let committed = self.commits.get(&key).cloned();
            self.logs.positions.insert(key, committed.as_ref().map_or(0, |it| it.offset as usize));
            commits.insert(input.topic.clone(), committed);
        }
        let stores = subtopology.stores.iter().map(overlay).collect();
        let mut task = Task::new(Arc::clone(&self.graph), id, self, stores, &commits);
        assert!(task.start(&self.logs), "every input has a position");
        task
    }

    /// Whether the topology has written all that it has for a topic that it reads back.
    fn has_caught_up(&self, upstream: &Upstream, ends: &Ends) -> bool {
        // Other applications do not run here.
        if upstream.app != self.graph.app.as_str() {
            return true;
        }
        let mut topics = vec![upstream.topic.as_str()];
        let mut stages = Vec::<&Stage>::new();
        while let Some(topic) = topics.pop() {
            for stage in self.graph.outputs.get(topic).into_iter().flat_map(|output| &output.stages) {
                if !stages.contains(&stage) {
                    stages.push(stage);
                    topics.extend(stage.inputs.iter().map(String::as_str));
                }
            }
        }
        let is_done = |stage: &&Stage| {
            let has_timer_due = stage.time(&self.commits).is_some_and(|time| stage.has_timer_due(&self.commits, time));
            stage.unprocessed(&self.commits, ends).is_none() && !has_timer_due
        };
        // In a cycle, the reader would wait for itself.
        stages.iter().any(|stage| stage.inputs.contains(upstream.topic.as_str())) || stages.iter().all(is_done)
    }
}

/// All topics have the same count, because joined ones must.
impl Topics for Cluster {
    fn partitions(&self, _: &Str) -> i32 {
        self.partitions
    }

    fn tasks(&self, _: usize) -> i32 {
        self.partitions
    }

    fn is_kept(&self, _: &Str) -> bool {
        false
    }

    fn first_wait(&self, changelog: &Str) -> Option<i64> {
        self.first_waits.get(changelog).copied()
    }

    fn loaded_to(&self, topic: &Str, partition: i32) -> i64 {
        let is_loaded_first = self.graph.sources().any(|input| input.topic == *topic && input.is_loaded_first);
        self.loaded_to.get(&(topic.clone(), partition)).copied().filter(|_| is_loaded_first).unwrap_or(0)
    }
}

impl Partitions for Logs {
    fn take(&mut self, topic: &Str, partition: i32) -> Head<Fetched> {
        let key = (topic.clone(), partition);
        let position = self.positions.get_mut(&key).expect("a task reads its own inputs");
        for entry in self.entries.get(&key).map_or(&[][..], |log| &log[*position..]) {
            if self.fetched == Some(0) {
                return Head::Pending;
            }
            match entry {
                // This is the last stable offset.
                Entry::Open(_) => break,
                Entry::Aborted => *position += 1,
                Entry::Committed(record) => {
                    let offset = *position as i64;
                    *position += 1;
                    self.fetched = self.fetched.map(|left| left - 1);
                    return Head::Record(Fetched { offset, record: record.clone() });
                }
            }
        }
        Head::End
    }

    fn position(&self, topic: &Str, partition: i32) -> Option<i64> {
        self.positions.get(&(topic.clone(), partition)).map(|position| *position as i64)
    }

    fn seek(&mut self, topic: &Str, partition: i32, offset: i64) {
        self.positions.insert((topic.clone(), partition), offset as usize);
    }
}

/// Runs a call on a thread and a runtime of its own, because the test may have a runtime or not.
fn finish(call: Call) -> Result<Option<Bytes>> {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|error| Error::Function(format!("a runtime cannot start: {error}")))?.block_on(call)
    };
    std::thread::scope(|scope| scope.spawn(run).join()).expect("a call catches its own panic")
}

//! The topics, transactions and committed offsets on which the test driver runs its tasks.
//!
//! Invariant: tasks see what a broker would show them: committed records up to the first open one, and the watermarks
//! that other tasks have committed.

use std::{collections::BTreeMap, sync::Arc};

use kauri_client::{Bytes, CommittedOffset, Head, Str, partition_of_key};

use crate::{
    Error, Metrics, Result, Storage,
    record::Raw,
    store::{Checkpoint, Memory, Overlay, StorePartition},
    task::{Call, Now, Output, POSITION_HEADER, Partitions, Survey, Task, TaskId, Topics, Unread, event_time},
    topology::{Graph, StoreId},
    view::Local,
};

type Partition = (Str, i32);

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
    /// The committed records of each output topic.
    pub(super) outputs: BTreeMap<Str, Vec<Raw>>,
    /// The largest time in the inputs of each component.
    newest: BTreeMap<usize, i64>,
    pub(super) metrics: Metrics,
    pub(super) now: Now,
}

struct Member {
    id: TaskId,
    task: Task,
    /// The records of its open transaction, each with its offset if it is in an input.
    written: Vec<(Partition, Option<usize>, Raw)>,
}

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
            newest: BTreeMap::new(),
            metrics: Metrics::default(),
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
        let (input, subtopology) = self.graph.inputs().find(|(it, _)| it.topic == partition.0).expect("it is an input");
        if let (None, Ok(Some(time))) = (self.graph.repartitioner(&partition.0), event_time(input, &record, None)) {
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
            order.sort_by_cached_key(|subtopology| self.depth(*subtopology));
            for subtopology in order {
                for id in (0..self.tasks(subtopology)).map(|partition| TaskId { partition, subtopology }) {
                    let task = self.new_task(id);
                    self.tasks.push(Member { id, task, written: Vec::new() });
                    self.local.running_mut().insert(id);
                }
            }
        }
        self.tasks.iter_mut().for_each(|member| member.task.tick());
        self.tasks.len()
    }

    /// Aborts a task's transaction, and starts it anew from what it has committed.
    pub(super) fn crash(&mut self, task: usize) {
        for (partition, offset, _) in std::mem::take(&mut self.tasks[task].written) {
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
        Survey::new(&self.graph, self.now.steady, &self.commits, inputs.map(|key| (key.clone(), end(&key))).collect())
    }

    /// Shows a task the survey and the ends of its backlogs.
    pub(super) fn observe(&mut self, task: usize, survey: &Survey) {
        let Member { id, task, .. } = &mut self.tasks[task];
        for Unread { topic, from, .. } in Vec::from_iter(task.unread(self.now.room)) {
            let input = self.graph.sources().find(|input| input.topic == topic).expect("a task names its own inputs");
            let log = self.logs.entries[&(topic, id.partition)].iter().skip(from as usize);
            for entry in log.take_while(|entry| !matches!(entry, Entry::Open(_))) {
                let Entry::Committed(record) = entry else { continue };
                task.see(event_time(input, record, None).ok().flatten().unwrap_or(-1));
            }
        }
        task.observe(survey, self.now);
    }

    /// Lets a task make this many steps at most, with as many fetched records. Returns how many it has made.
    ///
    /// With `silence` the task knows that no record will follow for that many milliseconds, and waits for none.
    pub(super) fn run(&mut self, task: usize, limit: Option<usize>, silence: Option<i64>) -> Result<usize> {
        let component = self.graph.subtopologies[self.tasks[task].id.subtopology].component;
        let newest = self.newest.get(&component);
        let complete_until = silence.map(|silence| newest.map_or(-1, |newest| newest + silence));
        let (now, mut steps) = (Now { complete_until, ..self.now }, 0);
        self.logs.fetched = limit.map(|limit| 4 * limit);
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
        for (partition, offset, record) in std::mem::take(&mut self.tasks[task].written) {
            offset.into_iter().for_each(|offset| self.reveal(&partition, offset));
            self.outputs.entry(partition.0).or_default().push(record);
        }
        let Member { id, task, .. } = &mut self.tasks[task];
        for (topic, offset, metadata) in task.commits() {
            self.commits.insert((topic.clone(), id.partition), CommittedOffset::new(offset, &metadata));
        }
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
        let (topic, record) =
            (self.graph.sinks[sink.0].clone(), if record.timestamp < 0 { record.at(self.now.wall) } else { record });
        let mut in_log = record.clone();
        let partition = match route {
            Some((partition, position)) => {
                in_log.headers.push((POSITION_HEADER.to_owned(), Some(position)));
                (topic, partition)
            }
            None => (topic, self.partition_of(record.key.as_ref())),
        };
        let offset = self.append(&partition, &in_log);
        self.tasks[task].written.push((partition, offset, record));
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

    /// The most repartitions on a way to this subtopology.
    fn depth(&self, subtopology: usize) -> usize {
        let inputs = self.graph.subtopologies[subtopology].inputs.iter();
        inputs.filter_map(|it| Some(1 + self.depth(self.graph.repartitioner(&it.topic)?))).max().unwrap_or(0)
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

    fn loaded_to(&self, topic: &Str, partition: i32) -> i64 {
        let is_loaded_first = self.graph.sources().any(|input| input.topic == *topic && input.is_loaded_first);
        self.loaded_to.get(&(topic.clone(), partition)).copied().filter(|_| is_loaded_first).unwrap_or(0)
    }
}

impl Partitions for Logs {
    fn take(&mut self, topic: &Str, partition: i32) -> Head<(i64, Raw)> {
        let key = (topic.clone(), partition);
        let position = self.positions.get_mut(&key).expect("a task reads its own inputs");
        for entry in self.entries.get(&key).map_or(&[][..], |log| &log[*position..]) {
            match (entry, &mut self.fetched) {
                (_, Some(0)) => return Head::Pending,
                (Entry::Open(_), _) => break,
                (Entry::Aborted, _) => *position += 1,
                (Entry::Committed(record), fetched) => {
                    (*position, *fetched) = (*position + 1, fetched.map(|left| left - 1));
                    return Head::Record((*position as i64 - 1, record.clone()));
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

//! A topology while operators are added: its nodes, their delays, and the application's mistakes.
//!
//! Invariant: a node's subtopology is that of its parents. Building goes on after a mistake, so that all are reported.

mod order;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write},
};

use kauri_client::{Str, TOPIC_NAME_BYTES_MAX, is_topic_name_character};

pub(crate) use self::order::Timing;
use super::graph::{
    Clock, Graph, Handler, Input, NodeId, NormalKey, Repartition, SinkId, Step, StoreId, StoreKind, StoreSpec,
    Subtopology, TimerSpec, Timestamp,
};
use crate::{
    Error, Result,
    codec::REGISTERED,
    record::TIME_MAX,
    task::{Partitioners, Position},
    topic::Rules,
};

/// Half of the brokers' default `offset.metadata.max.bytes`. The rest is for the watermark and the writers' offsets.
const METADATA_BYTES_MAX: usize = 2048;
/// What a word of the metadata takes beside the name of its store: a suffix, separators and 18 digits.
const WORD_BYTES_MAX: usize = 32;

struct Node {
    label: String,
    parents: Vec<NodeId>,
    /// Records come only from the first parent. The second is a table in which they are looked up.
    is_lookup: bool,
    /// The topic that a source reads.
    topic: Option<Str>,
    /// The least node of its subtopology.
    subtopology: NodeId,
    /// Its outputs for input in order have timestamps at most this many milliseconds behind the time.
    delay: i64,
    timing: Timing,
}

/// One way to read a topic.
pub(crate) struct Reader {
    pub(crate) read: Step,
    pub(crate) on_malformed: Handler,
    pub(crate) timestamp: Option<Timestamp>,
    pub(crate) rules: Rules,
    /// The format of the keys; `None` if each task gets all records.
    pub(crate) keys: Option<String>,
    pub(crate) normal_key: Option<NormalKey>,
    pub(crate) is_table: bool,
}

pub(crate) struct Builder {
    pub(crate) graph: Graph,
    nodes: Vec<Node>,
    readers: BTreeMap<Str, Vec<Reader>>,
    /// The topics whose keys must meet those of another topic.
    joined: BTreeSet<Str>,
    /// The topics that reach a store by key.
    keyed: BTreeSet<Str>,
    /// The node that writes each repartition topic, and that of each store.
    writers: BTreeMap<Str, NodeId>,
    store_nodes: Vec<NodeId>,
    timers: Vec<(NodeId, TimerSpec)>,
    clocks: Vec<(NodeId, Clock)>,
    mistakes: BTreeSet<String>,
}

impl Builder {
    pub(super) fn new(app: &str) -> Self {
        let graph = Graph {
            app: app.to_owned(),
            subtopologies: Vec::new(),
            stores: Vec::new(),
            sinks: Vec::new(),
            repartitions: BTreeMap::new(),
            skipped: Vec::new(),
            dead_letters: None,
            calls_max: 0,
            text: String::new(),
        };
        Self {
            graph,
            nodes: Vec::new(),
            readers: BTreeMap::new(),
            joined: BTreeSet::new(),
            keyed: BTreeSet::new(),
            writers: BTreeMap::new(),
            store_nodes: Vec::new(),
            timers: Vec::new(),
            clocks: Vec::new(),
            mistakes: BTreeSet::new(),
        }
    }

    /// Notes a mistake of the application unless `is_valid`.
    pub(crate) fn require(&mut self, is_valid: bool, mistake: impl fmt::Display) {
        if !is_valid {
            self.mistakes.insert(mistake.to_string());
        }
    }

    /// Adds an operator. Its parents become one subtopology.
    pub(crate) fn add_node(&mut self, label: impl Into<String>, parents: &[NodeId]) -> NodeId {
        let label = label.into();
        if let [one, other] = *parents {
            let mistake = format_args!(
                "the {label} combines a stream with what comes of it after a repartition, so each would wait for the \
                 other; also repartition the earlier stream before the {label}"
            );
            self.require(!self.feeds(one, other) && !self.feeds(other, one), mistake);
        }
        let merged: BTreeSet<NodeId> = parents.iter().map(|parent| self.nodes[parent.0].subtopology).collect();
        let subtopology = *merged.first().expect("only a source has no parent");
        let others = self.nodes.iter_mut().filter(|node| merged.contains(&node.subtopology));
        others.for_each(|node| node.subtopology = subtopology);
        let delay = parents.iter().map(|parent| self.delay(*parent)).max().unwrap_or(0);
        self.push(Node {
            label,
            parents: parents.to_vec(),
            is_lookup: false,
            topic: None,
            subtopology,
            delay,
            timing: Timing::Kept,
        })
    }

    pub(crate) fn mark_as_lookup(&mut self, node: NodeId) {
        self.nodes[node.0].is_lookup = true;
    }

    pub(crate) fn delay(&self, node: NodeId) -> i64 {
        self.nodes[node.0].delay
    }

    pub(crate) fn add_delay(&mut self, node: NodeId, milliseconds: i64) {
        self.nodes[node.0].delay = (self.delay(node) + milliseconds).min(TIME_MAX);
    }

    /// Whether records of the subtopology of `from` reach that of `to` through repartitions.
    pub(crate) fn feeds(&self, from: NodeId, to: NodeId) -> bool {
        let (mut reached, mut next) = (BTreeSet::new(), vec![self.nodes[to.0].subtopology]);
        while let Some(subtopology) = next.pop() {
            let sources = self.nodes.iter().filter(|node| node.subtopology == subtopology);
            let writers = sources.filter_map(|node| self.writer_of(node)).map(|node| self.nodes[node.0].subtopology);
            next.extend(writers.filter(|writer| reached.insert(*writer)));
        }
        reached.contains(&self.nodes[from.0].subtopology)
    }

    /// A store or a repartition compares the bytes of its keys.
    pub(crate) fn require_stable_keys(&mut self, name: &str, format: &str) {
        let mistake = format_args!(
            "the keys of {name} would change with the id of their schema; give them another codec, such as Json"
        );
        self.require(!format.contains(REGISTERED), mistake);
    }

    /// Notes that an operator combines records by key, so the topics that reach it must be partitioned alike.
    pub(crate) fn combine_keys(&mut self, node: NodeId) {
        let topics = self.ancestors(node, |node| node.parents.clone()).into_iter();
        let topics = topics.filter_map(|node| self.nodes[node.0].topic.clone());
        let keys: BTreeMap<_, _> =
            topics.filter_map(|it| Some((it.clone(), self.readers[&it][0].keys.clone()?))).collect();
        self.keyed.extend(keys.keys().cloned());
        if keys.len() > 1 {
            let own = keys.keys().find(|it| self.readers[*it].iter().any(|reader| reader.rules.has_own_partitioner));
            if let Some((own, other)) = own.zip(keys.keys().find(|it| self.writers.contains_key(*it))) {
                let mistake = format_args!(
                    "{own} has its own partitioner, and would miss its matches in {other}; repartition it too"
                );
                self.require(false, mistake);
            }
            let registered = keys.iter().filter(|(_, format)| format.contains(REGISTERED)).map(|(topic, _)| topic);
            for topic in registered {
                let mistake = format_args!(
                    "the keys of {topic} have the id of their schema, so equal keys of other topics are in other partitions; repartition it before the join"
                );
                self.require(self.readers[topic][0].rules.has_own_partitioner, mistake);
            }
            let formats = Vec::from_iter(keys.iter().map(|(topic, format)| format!("{topic} has {format}"))).join(", ");
            let mistake = format_args!("joined topics need the same codec of keys, but {formats}; repartition one");
            self.require(BTreeSet::from_iter(keys.values()).len() == 1, mistake);
            self.joined.extend(keys.into_keys());
        }
    }

    pub(super) fn add_source(&mut self, topic: &str, reader: Reader) -> NodeId {
        let topic = Str::from(topic);
        let same = self.nodes.iter().find(|node| node.topic.as_ref() == Some(&topic));
        let subtopology = same.map_or(NodeId(self.nodes.len()), |node| node.subtopology);
        let delay = self.writers.get(&topic).map_or(0, |writer| self.delay(*writer));
        self.readers.entry(topic.clone()).or_default().push(reader);
        let label = format!("from {topic}");
        self.push(Node {
            label,
            parents: Vec::new(),
            is_lookup: false,
            topic: Some(topic),
            subtopology,
            delay,
            timing: Timing::Kept,
        })
    }

    pub(crate) fn add_sink(&mut self, topic: &str) -> SinkId {
        self.graph.sinks.push(topic.into());
        SinkId(self.graph.sinks.len() - 1)
    }

    /// Adds an operator that writes a repartition topic.
    pub(crate) fn add_repartition(&mut self, parent: NodeId, topic: &Str, repartition: Repartition) -> SinkId {
        let node = self.add_node(format!("to {topic}"), &[parent]);
        let (is_new, count) = (self.writers.insert(topic.clone(), node).is_none(), repartition.partitions);
        self.require(is_new, format_args!("two repartitions write {topic}; give each its own name"));
        self.require(count.is_none_or(|count| count > 0), format_args!("{topic} needs at least one partition"));
        self.graph.repartitions.insert(topic.clone(), repartition);
        self.add_sink(topic)
    }

    pub(crate) fn add_store(&mut self, node: NodeId, name: &'static str, kind: StoreKind, format: String) -> StoreId {
        let is_new = self.graph.store(name).is_none();
        self.require(is_new, format_args!("two operators use the store {name}; give each its own"));
        let mut earlier = self.ancestors(node, |node| self.feeders(node));
        earlier.remove(&node);
        let stores = self.store_nodes.iter().zip(&self.graph.stores).filter(|(node, _)| earlier.contains(node));
        let topics = earlier.iter().filter_map(|node| self.nodes[node.0].topic.clone());
        let near = self.ancestors(node, |node| if node.topic.is_some() { Vec::new() } else { self.feeders(node) });
        let spec = StoreSpec {
            name,
            changelog: self.graph.changelog(name),
            kind,
            format: if kind.follows_table() { format!("{format}, after {}", self.lineage(node)) } else { format },
            earlier_stores: stores.map(|(_, store)| store.name).collect(),
            sources: topics.filter(|topic| !self.writers.contains_key(topic)).collect(),
            placed_by: near.iter().filter_map(|node| self.nodes[node.0].topic.clone()).collect(),
            subtopology: 0,
            has_key: None,
        };
        self.graph.stores.push(spec);
        self.store_nodes.push(node);
        StoreId(self.store_nodes.len() - 1)
    }

    /// Its rank is set later.
    pub(crate) fn add_timer(&mut self, node: NodeId, timer: TimerSpec) {
        self.timers.push((node, timer));
    }

    /// Raises the delay of a store's timers to at least this.
    pub(crate) fn delay_timers(&mut self, store: StoreId, delay: i64) {
        let timers = self.timers.iter_mut().filter(|(_, timer)| timer.store == store);
        timers.for_each(|(_, timer)| timer.delay = timer.delay.max(delay));
    }

    pub(crate) fn add_clock(&mut self, node: NodeId, clock: Clock) {
        self.clocks.push((node, clock));
    }

    /// Checks the topology, and divides it into subtopologies.
    pub(super) fn finish(mut self) -> Result<Graph> {
        self.require(!self.nodes.is_empty(), "it reads no topic; begin with `stream` or `table`");
        self.require(self.timers.len() < Position::FIRST_TOPIC as usize, "it has 1,000 windows, joins and timers");
        let numbers = Vec::from_iter(BTreeSet::from_iter(self.nodes.iter().map(|node| node.subtopology)));
        let numbers =
            Vec::from_iter(self.nodes.iter().map(|node| numbers.partition_point(|it| *it < node.subtopology)));
        let mut parts = Vec::new();
        parts.resize_with(numbers.iter().max().map_or(0, |last| last + 1), Subtopology::default);
        for (index, (node, store)) in self.store_nodes.iter().zip(&mut self.graph.stores).enumerate() {
            store.subtopology = numbers[node.0];
            parts[numbers[node.0]].stores.push(StoreId(index));
            self.nodes[node.0].label += &format!(" [store {}]", store.name);
        }
        let lookups = self.later_lookups();
        self.timers.sort_by_key(|(node, _)| (Reverse(lookups[node.0]), *node));
        let (ties, mut timers) = (self.check_lookups(), std::mem::take(&mut self.timers));
        self.break_ties(&mut timers, &ties, |_, (node, _)| *node);
        for (rank, (node, timer)) in (0..).zip(timers) {
            parts[numbers[node.0]].timers.push(TimerSpec { rank, ..timer });
        }
        self.clocks.drain(..).for_each(|(node, clock)| parts[numbers[node.0]].clocks.push(clock));
        let mut readers = Vec::from_iter(std::mem::take(&mut self.readers));
        readers.sort_by_key(|(topic, readers)| {
            let sources = self.nodes.iter().zip(&lookups).filter(|(node, _)| node.topic.as_ref() == Some(topic));
            let is_table = readers.iter().any(|it| it.is_table) || self.only_fills_tables(topic);
            Reverse((is_table, sources.map(|(_, count)| *count).max()))
        });
        self.break_ties(&mut readers, &ties, |builder, (topic, _)| builder.source_of(topic));
        for (rank, (topic, readers)) in (Position::FIRST_TOPIC..).zip(readers) {
            parts[numbers[self.source_of(&topic).0]].inputs.push(self.input(topic, rank, readers));
        }
        for (topic, writer) in &self.writers {
            let sides = [self.ancestors(*writer, |node| self.feeders(node)), self.descendants(*writer)].map(|side| {
                let operators = side.iter().filter(|id| self.nodes[id.0].topic.is_none());
                operators.map(|id| self.nodes[id.0].label.clone()).collect()
            });
            let repartition = self.graph.repartitions.get_mut(topic).expect("each writer has a repartition");
            (repartition.writer, repartition.sides) = (numbers[writer.0], sides);
        }
        self.graph.subtopologies = parts;
        self.connect();
        self.check_names();
        self.graph.text = self.text(&numbers);
        match self.mistakes.is_empty() {
            true => Ok(self.graph),
            false => {
                Err(Error::Config(format!("the topology is wrong: {}", Vec::from_iter(self.mistakes).join("\nand: "))))
            }
        }
    }

    fn input(&self, topic: Str, rank: u32, mut readers: Vec<Reader>) -> Input {
        let has = |rule: fn(&Rules) -> bool| readers.iter().any(|reader| rule(&reader.rules));
        let is_source = !self.writers.contains_key(&topic);
        let has_own_partitioner = has(|rules| rules.has_own_partitioner);
        let partitioners = if self.joined.contains(&topic) { Partitioners::JAVA } else { Partitioners::KNOWN };
        let partitioners = (is_source && self.keyed.contains(&topic) && !has_own_partitioner).then_some(partitioners);
        let is_essential = self.graph.repartitions.get(&topic).is_some_and(|it| it.has_changes);
        let is_loaded_first = has(|rules| rules.is_loaded_first);
        let ahead_max = readers.iter().map(|reader| reader.rules.ahead_max).max();
        let has_key_schemas = readers.iter().flat_map(|reader| &reader.keys).any(|format| format.contains(REGISTERED));
        let sources = self.ids().filter(|id| self.nodes[id.0].topic.as_ref() == Some(&topic));
        let has_state = |id: NodeId| self.store_nodes.contains(&id) || self.nodes[id.0].is_lookup;
        let with_state = Vec::from_iter(sources.map(|source| self.descendants(source).into_iter().any(has_state)));
        let mut deciding = Vec::from_iter(readers.iter_mut().zip(&with_state));
        deciding.retain(|(_, has_state)| **has_state || !with_state.contains(&true));
        // A record may be malformed for only some readers.
        let timestamp = deciding.iter_mut().filter_map(|(it, _)| it.timestamp.take()).reduce(|first, next| {
            Box::new(move |raw| match first(raw) {
                Err(Error::Function(_)) => next(raw),
                found => found,
            })
        });
        let normal_key = deciding.iter_mut().find_map(|(it, _)| it.normal_key.take());
        let (readers, mut handlers): (_, Vec<_>) =
            readers.into_iter().zip(with_state).map(|(it, has_state)| ((it.read, has_state), it.on_malformed)).unzip();
        let on_malformed = handlers.swap_remove(0);
        Input {
            topic,
            rank,
            readers,
            on_malformed,
            timestamp,
            ahead_max,
            is_loaded_first,
            partitioners,
            normal_key,
            has_own_partitioner,
            has_key_schemas,
            is_essential,
        }
    }

    /// For each node, the most lookups that a path from it enters through their table. Among timers or topics of equal
    /// time the greater count goes first, so that a table changes before it is looked up.
    fn later_lookups(&self) -> Vec<usize> {
        let mut counts = vec![0; self.nodes.len()];
        for (id, node) in self.nodes.iter().enumerate().rev() {
            for (side, parent) in node.parents.iter().copied().chain(self.writer_of(node)).enumerate() {
                counts[parent.0] = counts[parent.0].max(counts[id] + usize::from(node.is_lookup && side == 1));
            }
        }
        counts
    }

    /// Whether every path from a topic leads into a table, as that of `stream(..).repartition(..).table(..)` does.
    fn only_fills_tables(&self, topic: &Str) -> bool {
        // Children have greater ids than their parents.
        let mut fills = vec![None; self.nodes.len()];
        for (id, node) in self.nodes.iter().enumerate().rev() {
            let mut stores = self.store_nodes.iter().zip(&self.graph.stores).filter(|(node, _)| node.0 == id);
            let is_so = stores.next().map_or(fills[id] == Some(true), |(_, store)| store.kind == StoreKind::Table);
            fills[id] = Some(is_so && !node.is_lookup);
            for parent in self.feeders(node) {
                fills[parent.0] = Some(fills[id] == Some(true) && fills[parent.0] != Some(false));
            }
        }
        self.nodes.iter().zip(fills).all(|(node, fills)| node.topic.as_ref() != Some(topic) || fills == Some(true))
    }

    /// Finds the ordered subtopologies, and their components.
    fn connect(&mut self) {
        let graph = &mut self.graph;
        let edge = |(input, reader): (&Input, usize)| Some((graph.repartitioner(&input.topic)?, reader));
        let edges = Vec::from_iter(graph.inputs().filter_map(edge));
        let parts = &mut graph.subtopologies;
        for (index, part) in parts.iter_mut().enumerate() {
            let merges = part.inputs.len() > 1 || edges.iter().any(|(_, reader)| *reader == index);
            (part.is_ordered, part.component) = (!part.timers.is_empty() || merges && !part.stores.is_empty(), index);
        }
        for &(writer, reader) in edges.iter().cycle().take(2 * edges.len() * parts.len()) {
            if parts[reader].is_ordered {
                let component = parts[writer].component.min(parts[reader].component);
                (parts[writer].is_ordered, parts[writer].has_readers) = (true, true);
                (parts[writer].component, parts[reader].component) = (component, component);
            }
        }
        let unordered = parts.iter_mut().filter(|part| !part.is_ordered);
        unordered.flat_map(|part| &mut part.inputs).for_each(|input| input.ahead_max = None);
    }

    fn check_names(&mut self) {
        let graph = &self.graph;
        let metadata_bytes = |part: &Subtopology| {
            let names =
                part.stores.iter().map(|id| graph.stores[id.0].name).chain(part.clocks.iter().map(|it| it.store));
            names.map(|name| name.len() + WORD_BYTES_MAX).sum::<usize>()
        };
        let fits = graph.subtopologies.iter().all(|part| metadata_bytes(part) <= METADATA_BYTES_MAX);
        let topics = graph.inputs().map(|(input, _)| &input.topic).chain(&graph.sinks).chain(graph.internal_topics());
        let names = BTreeSet::from_iter(topics.cloned().chain([graph.app.as_str().into(), graph.topology_topic()]));
        self.require(fits, "too many stores are connected; shorten their names, or repartition in between");
        for name in names.iter().map(Str::as_str) {
            self.require(
                (1..=TOPIC_NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_topic_name_character),
                format_args!(
                    "{name:?} is no valid name; use up to {TOPIC_NAME_BYTES_MAX} letters, digits, '.', '_' and '-'"
                ),
            );
        }
    }

    fn text(&self, numbers: &[usize]) -> String {
        let mut text = String::new();
        for subtopology in 0..self.graph.subtopologies.len() {
            writeln!(text, "subtopology {subtopology}").expect("a string takes any text");
            for (number, node) in self.nodes.iter().enumerate().filter(|(number, _)| numbers[*number] == subtopology) {
                let parents: Vec<String> = node.parents.iter().map(|parent| parent.0.to_string()).collect();
                let arrow = if parents.is_empty() { "" } else { " <- " };
                writeln!(text, "  {number}: {}{arrow}{}", node.label, parents.join(", "))
                    .expect("a string takes any text");
            }
        }
        text
    }

    /// The operators between a node and the tables before it.
    fn lineage(&self, node: NodeId) -> String {
        let of = |feeder: NodeId| match self.store_nodes.iter().position(|node| *node == feeder) {
            Some(store) => self.graph.stores[store].name.to_owned(),
            None => format!("{}({})", self.nodes[feeder.0].label, self.lineage(feeder)),
        };
        Vec::from_iter(self.feeders(&self.nodes[node.0]).into_iter().map(of)).join(", ")
    }

    /// The nodes whose records reach this one directly, or through its repartition topic.
    fn feeders(&self, node: &Node) -> Vec<NodeId> {
        let parents = node.parents.iter().copied().take(if node.is_lookup { 1 } else { usize::MAX });
        parents.chain(self.writer_of(node)).collect()
    }

    /// The first node that reads a topic.
    fn source_of(&self, topic: &Str) -> NodeId {
        self.ids().find(|id| self.nodes[id.0].topic.as_ref() == Some(topic)).expect("each reader has a node")
    }

    fn writer_of(&self, node: &Node) -> Option<NodeId> {
        self.writers.get(node.topic.as_ref()?).copied()
    }

    /// Includes the node itself.
    fn ancestors(&self, node: NodeId, parents: impl Fn(&Node) -> Vec<NodeId>) -> BTreeSet<NodeId> {
        let (mut found, mut next) = (BTreeSet::from([node]), vec![node]);
        while let Some(node) = next.pop() {
            next.extend(parents(&self.nodes[node.0]).into_iter().filter(|parent| found.insert(*parent)));
        }
        found
    }

    /// The node, and all that its records reach.
    fn descendants(&self, node: NodeId) -> BTreeSet<NodeId> {
        let mut found = BTreeSet::from([node]);
        for id in self.ids() {
            if self.feeders(&self.nodes[id.0]).iter().any(|feeder| found.contains(feeder)) {
                found.insert(id);
            }
        }
        found
    }

    fn ids(&self) -> impl Iterator<Item = NodeId> + use<> {
        (0..self.nodes.len()).map(NodeId)
    }

    fn push(&mut self, node: Node) -> NodeId {
        self.nodes.push(node);
        NodeId(self.nodes.len() - 1)
    }
}

//! A topology while operators are added: its nodes, their delays, and the application's mistakes.
//!
//! Invariant: a node's subtopology is that of its parents. Building goes on after a mistake, so that all are reported.

mod order;
mod outputs;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write},
};

use kauri_client::{Str, TOPIC_NAME_BYTES_MAX, is_topic_name_character};

use self::order::Ties;
pub(crate) use self::order::Timing;
use super::graph::{
    Branch, Clock, Graph, Input, NodeId, NormalKey, Repartition, Role, Sides, SinkId, Step, StoreId, StoreKind,
    StoreSpec, Subtopology, TimerSpec, Timestamp,
};
use crate::{
    Error, Result,
    codec::KeyFormat,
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
    pub(crate) timestamp: Option<Timestamp>,
    pub(crate) rules: Rules,
    /// The format of the keys; `None` if each task gets all records.
    pub(crate) keys: Option<KeyFormat>,
    pub(crate) normal_key: Option<NormalKey>,
    pub(crate) is_table: bool,
}

/// Reads the time with `next` where `first` fails, because a record may be malformed for only some readers.
fn with_fallback(first: Timestamp, next: Timestamp) -> Timestamp {
    Box::new(move |raw| match first(raw) {
        Err(Error::Function(_)) => next(raw),
        found => found,
    })
}

/// Two subtopologies that a repartition topic connects.
struct Link {
    writer: usize,
    reader: usize,
}

pub(crate) struct Builder {
    pub(crate) graph: Graph,
    nodes: Vec<Node>,
    readers: BTreeMap<Str, Vec<Reader>>,
    /// The topics whose keys must meet those of another topic.
    joined: BTreeSet<Str>,
    /// The topics that reach a store by key.
    keyed: BTreeSet<Str>,
    /// The node that writes each repartition topic.
    writers: BTreeMap<Str, NodeId>,
    /// The nodes that write each output topic.
    outputs: BTreeMap<Str, Vec<NodeId>>,
    /// By [`StoreId`].
    store_nodes: Vec<NodeId>,
    /// The nodes whose records a `map_async` gets.
    callers: Vec<NodeId>,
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
            outputs: BTreeMap::new(),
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
            outputs: BTreeMap::new(),
            store_nodes: Vec::new(),
            callers: Vec::new(),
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
        for node in self.nodes.iter_mut().filter(|node| merged.contains(&node.subtopology)) {
            node.subtopology = subtopology;
        }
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
        let mut reached = BTreeSet::new();
        let mut next = vec![self.nodes[to.0].subtopology];
        while let Some(subtopology) = next.pop() {
            let sources = self.nodes.iter().filter(|node| node.subtopology == subtopology);
            let writers = sources.filter_map(|node| self.writer_of(node)).map(|node| self.nodes[node.0].subtopology);
            for writer in writers {
                if reached.insert(writer) {
                    next.push(writer);
                }
            }
        }
        reached.contains(&self.nodes[from.0].subtopology)
    }

    /// A store or a repartition compares the bytes of its keys.
    pub(crate) fn require_stable_keys(&mut self, name: &str, format: &KeyFormat) {
        let mistake = format_args!(
            "the keys of {name} would change with the id of their schema; give them another codec, such as Json"
        );
        self.require(!format.has_schema_id, mistake);
    }

    /// Notes that an operator combines records by key, so the topics that reach it must be partitioned alike.
    pub(crate) fn combine_keys(&mut self, node: NodeId) {
        let topics = self.ancestors(node, |node| node.parents.clone()).into_iter();
        let topics = topics.filter_map(|node| self.nodes[node.0].topic.clone());
        let keys: BTreeMap<_, _> =
            topics.filter_map(|it| Some((it.clone(), self.readers[&it][0].keys.clone()?))).collect();
        self.keyed.extend(keys.keys().cloned());
        if keys.len() > 1 {
            self.require_same_partitioning(&keys);
            self.joined.extend(keys.into_keys());
        }
    }

    /// Equal keys of joined topics must be in partitions of the same number.
    fn require_same_partitioning(&mut self, keys: &BTreeMap<Str, KeyFormat>) {
        let own = keys.keys().find(|it| self.readers[*it].iter().any(|reader| reader.rules.has_own_partitioner));
        if let Some((own, other)) = own.zip(keys.keys().find(|it| self.writers.contains_key(*it))) {
            let mistake = format_args!(
                "{own} has its own partitioner, and would miss its matches in {other}; repartition it too"
            );
            self.require(false, mistake);
        }
        let registered = keys.iter().filter(|(_, format)| format.has_schema_id).map(|(topic, _)| topic);
        for topic in registered {
            let mistake = format_args!(
                "the keys of {topic} have the id of their schema, so equal keys of other topics are in other \
                 partitions; repartition it before the join"
            );
            self.require(self.readers[topic][0].rules.has_own_partitioner, mistake);
        }
        let formats =
            Vec::from_iter(keys.iter().map(|(topic, format)| format!("{topic} has {}", format.name))).join(", ");
        let mistake = format_args!("joined topics need the same codec of keys, but {formats}; repartition one");
        self.require(BTreeSet::from_iter(keys.values()).len() == 1, mistake);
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
        let is_new = self.writers.insert(topic.clone(), node).is_none();
        let count = repartition.partitions;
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
            check: None,
            fields: Vec::new(),
            join_wait: None,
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
        for (_, timer) in self.timers.iter_mut().filter(|(_, timer)| timer.store == store) {
            timer.delay = timer.delay.max(delay);
        }
    }

    pub(crate) fn add_calls(&mut self, parent: NodeId, concurrency: usize) {
        self.callers.push(parent);
        self.graph.calls_max += concurrency;
    }

    pub(crate) fn add_clock(&mut self, node: NodeId, clock: Clock) {
        self.clocks.push((node, clock));
    }

    /// Checks the topology, and divides it into subtopologies.
    pub(super) fn finish(mut self) -> Result<Graph> {
        self.require(!self.nodes.is_empty(), "it reads no topic; begin with `stream` or `table`");
        self.require(self.timers.len() < Position::FIRST_TOPIC as usize, "it has 1,000 windows, joins and timers");
        let numbers = self.subtopology_numbers();
        let count = numbers.iter().max().map_or(0, |last| last + 1);
        self.graph.subtopologies.resize_with(count, Subtopology::default);
        self.place_stores(&numbers);
        let lookups = self.later_lookups();
        let ties = self.check_lookups();
        self.place_timers(&numbers, &lookups, &ties);
        for (node, clock) in self.clocks.drain(..) {
            self.graph.subtopologies[numbers[node.0]].clocks.push(clock);
        }
        for caller in &self.callers {
            self.graph.subtopologies[numbers[caller.0]].has_calls = true;
        }
        self.place_inputs(&numbers, &lookups, &ties);
        self.describe_repartitions(&numbers);
        self.connect();
        self.check_names();
        self.graph.text = self.text(&numbers);
        if !self.mistakes.is_empty() {
            let mistakes = Vec::from_iter(self.mistakes).join("\nand: ");
            return Err(Error::Config(format!("the topology is wrong: {mistakes}")));
        }
        // Only now is it certain that the subtopologies form no cycle.
        self.graph.outputs = self.output_topics(&numbers);
        Ok(self.graph)
    }

    /// For each node, the index of its subtopology in the graph. Other functions take this as `numbers`.
    fn subtopology_numbers(&self) -> Vec<usize> {
        let least_nodes = BTreeSet::from_iter(self.nodes.iter().map(|node| node.subtopology));
        self.nodes.iter().map(|node| least_nodes.range(..node.subtopology).count()).collect()
    }

    fn place_stores(&mut self, numbers: &[usize]) {
        for (index, node) in self.store_nodes.iter().enumerate() {
            let store = &mut self.graph.stores[index];
            store.subtopology = numbers[node.0];
            self.graph.subtopologies[store.subtopology].stores.push(StoreId(index));
            self.nodes[node.0].label += &format!(" [store {}]", store.name);
        }
    }

    /// Ranks the timers, and moves them into their subtopologies. `lookups` is from [`Self::later_lookups`].
    fn place_timers(&mut self, numbers: &[usize], lookups: &[usize], ties: &Ties) {
        let mut timers = std::mem::take(&mut self.timers);
        timers.sort_by_key(|(node, _)| (Reverse(lookups[node.0]), *node));
        self.break_ties(&mut timers, ties, |_, (node, _)| *node);
        for (rank, (node, timer)) in (0..).zip(timers) {
            self.graph.subtopologies[numbers[node.0]].timers.push(TimerSpec { rank, ..timer });
        }
    }

    /// As [`Self::place_timers`], for the topics that are read. At equal times, rows of tables precede events.
    fn place_inputs(&mut self, numbers: &[usize], lookups: &[usize], ties: &Ties) {
        let mut readers = Vec::from_iter(std::mem::take(&mut self.readers));
        readers.sort_by_key(|(topic, readers)| {
            let has_rows = self.role(topic, readers) != Role::Events;
            let most_lookups = self.sources_of(topic).map(|source| lookups[source.0]).max();
            Reverse((has_rows, most_lookups))
        });
        self.break_ties(&mut readers, ties, |builder, (topic, _)| builder.source_of(topic));
        for (rank, (topic, readers)) in (Position::FIRST_TOPIC..).zip(readers) {
            let subtopology = numbers[self.source_of(&topic).0];
            let input = self.input(topic, rank, readers);
            self.graph.subtopologies[subtopology].inputs.push(input);
        }
    }

    fn describe_repartitions(&mut self, numbers: &[usize]) {
        for (topic, writer) in &self.writers {
            let before = self.operator_labels(&self.ancestors(*writer, |node| self.feeders(node)));
            let after = self.operator_labels(&self.descendants(*writer));
            let repartition = self.graph.repartitions.get_mut(topic).expect("each writer has a repartition");
            repartition.writer = numbers[writer.0];
            repartition.sides = Sides { before, after };
        }
    }

    fn operator_labels(&self, nodes: &BTreeSet<NodeId>) -> Vec<String> {
        let operators = nodes.iter().map(|id| &self.nodes[id.0]).filter(|node| node.topic.is_none());
        operators.map(|node| node.label.clone()).collect()
    }

    fn role(&self, topic: &Str, readers: &[Reader]) -> Role {
        if !self.only_fills_tables(topic) {
            return if readers.iter().any(|it| it.is_table) { Role::Rows } else { Role::Events };
        }
        let reached = BTreeSet::from_iter(self.sources_of(topic).flat_map(|source| self.descendants(source)));
        let has_grace = |store: &StoreSpec| matches!(store.kind, StoreKind::Windows | StoreKind::Internal);
        let mut stores = self.store_nodes.iter().zip(&self.graph.stores);
        if stores.any(|(node, store)| reached.contains(node) && has_grace(store)) {
            Role::Rows
        } else {
            Role::LookedUpRows
        }
    }

    /// Combines all readers of a topic.
    fn input(&self, topic: Str, rank: u32, readers: Vec<Reader>) -> Input {
        let has = |rule: fn(&Rules) -> bool| readers.iter().any(|reader| rule(&reader.rules));
        let has_own_partitioner = has(|rules| rules.has_own_partitioner);
        let partitioners = if has_own_partitioner { None } else { self.allowed_partitioners(&topic) };
        let is_essential = self.graph.repartitions.get(&topic).is_some_and(|it| it.has_changes);
        let is_loaded_first = has(|rules| rules.is_loaded_first);
        let role = self.role(&topic, &readers);
        let has_key_schemas = readers.iter().flat_map(|reader| &reader.keys).any(|format| format.has_schema_id);
        let is_stateless = !self.sources_of(&topic).any(|source| self.reaches_state(source));
        let mut timestamps = Vec::new();
        let mut normal_key = None;
        let mut branches = Vec::new();
        for (reader, source) in readers.into_iter().zip(self.sources_of(&topic)) {
            let has_state = self.reaches_state(source);
            // A record has one time and one key for all readers. Those with state depend on them, and so decide.
            if has_state || is_stateless {
                timestamps.extend(reader.timestamp);
                normal_key = normal_key.or(reader.normal_key);
            }
            branches.push(Branch { read: reader.read, has_state });
        }
        let timestamp = timestamps.into_iter().reduce(with_fallback);
        Input {
            topic,
            rank,
            role,
            branches,
            timestamp,
            is_loaded_first,
            partitioners,
            normal_key,
            has_own_partitioner,
            has_key_schemas,
            is_essential,
        }
    }

    /// The partitioners that the producers of a topic may use. `None` if its keys need no check.
    fn allowed_partitioners(&self, topic: &Str) -> Option<Partitioners> {
        if self.writers.contains_key(topic) || !self.keyed.contains(topic) {
            None
        } else if self.joined.contains(topic) {
            Some(Partitioners::JAVA)
        } else {
            Some(Partitioners::KNOWN)
        }
    }

    /// Whether the records of a node reach a store or a lookup.
    fn reaches_state(&self, node: NodeId) -> bool {
        self.descendants(node).iter().any(|id| self.store_nodes.contains(id) || self.nodes[id.0].is_lookup)
    }

    /// For each node, the most lookups that a path from it enters through their table. Among timers or topics of equal
    /// time the greater count goes first, so that a table changes before it is looked up.
    fn later_lookups(&self) -> Vec<usize> {
        let mut counts = vec![0; self.nodes.len()];
        for (id, node) in self.nodes.iter().enumerate().rev() {
            for (side, parent) in node.parents.iter().copied().chain(self.writer_of(node)).enumerate() {
                let is_looked_up = node.is_lookup && side == 1;
                counts[parent.0] = counts[parent.0].max(counts[id] + usize::from(is_looked_up));
            }
        }
        counts
    }

    /// Whether every path from a topic leads into a table, as that of `stream(..).repartition(..).table(..)` does.
    fn only_fills_tables(&self, topic: &Str) -> bool {
        // The nodes that have a child, and those with a path that ends elsewhere than in a table.
        let mut with_children = BTreeSet::new();
        let mut with_other_use = BTreeSet::new();
        // Children have greater ids than their parents.
        for (index, node) in self.nodes.iter().enumerate().rev() {
            let id = NodeId(index);
            let fills_tables = match self.store_nodes.iter().position(|it| *it == id) {
                _ if node.is_lookup => false,
                // A path ends at its first store.
                Some(store) => self.graph.stores[store].kind == StoreKind::Table,
                None => with_children.contains(&id) && !with_other_use.contains(&id),
            };
            with_children.extend(self.feeders(node));
            if !fills_tables {
                if node.topic.as_ref() == Some(topic) {
                    return false;
                }
                with_other_use.extend(self.feeders(node));
            }
        }
        true
    }

    /// Finds the ordered subtopologies, and their components.
    fn connect(&mut self) {
        let mut links = Vec::new();
        for (input, reader) in self.graph.inputs() {
            if let Some(writer) = self.graph.repartitioner(&input.topic) {
                links.push(Link { writer, reader });
            }
        }
        let parts = &mut self.graph.subtopologies;
        for (index, part) in parts.iter_mut().enumerate() {
            // A repartition topic merges the records of all tasks that write it.
            let merges = part.inputs.len() > 1 || links.iter().any(|link| link.reader == index);
            part.is_ordered = !part.timers.is_empty() || merges && !part.stores.is_empty();
            part.component = index;
        }
        // The need for order spreads to the writers, and then the least index spreads through each component. Either
        // crosses at least one link in a round, and so takes at most one round for each subtopology.
        for _ in 0..2 * parts.len() {
            for &Link { writer, reader } in &links {
                if parts[reader].is_ordered {
                    let component = parts[writer].component.min(parts[reader].component);
                    parts[writer].is_ordered = true;
                    parts[writer].has_readers = true;
                    parts[writer].component = component;
                    parts[reader].component = component;
                }
            }
        }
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
        let parents = if node.is_lookup { &node.parents[..1] } else { &node.parents[..] };
        parents.iter().copied().chain(self.writer_of(node)).collect()
    }

    /// The first node that reads a topic.
    fn source_of(&self, topic: &Str) -> NodeId {
        self.sources_of(topic).next().expect("each reader has a node")
    }

    /// The nodes that read a topic, in the order of its readers.
    fn sources_of(&self, topic: &Str) -> impl Iterator<Item = NodeId> {
        self.ids().filter(move |id| self.nodes[id.0].topic.as_ref() == Some(topic))
    }

    fn writer_of(&self, node: &Node) -> Option<NodeId> {
        self.writers.get(node.topic.as_ref()?).copied()
    }

    /// Includes the node itself.
    fn ancestors(&self, node: NodeId, parents: impl Fn(&Node) -> Vec<NodeId>) -> BTreeSet<NodeId> {
        let mut found = BTreeSet::from([node]);
        let mut next = vec![node];
        while let Some(node) = next.pop() {
            for parent in parents(&self.nodes[node.0]) {
                if found.insert(parent) {
                    next.push(parent);
                }
            }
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

//! The untyped parts of a topology: its topics, stores and timers, and the subtopologies that they form.
//!
//! A subtopology is a set of operators that are connected without a topic in between. Invariant: each input topic,
//! store and variable belongs to exactly one subtopology.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use kauri_client::Str;

use crate::{Error, Result, record::Raw, task::State};

/// Kafka's limit for the name of a topic.
const NAME_BYTES_MAX: usize = 249;
/// The default of the brokers' `offset.metadata.max.bytes`.
const METADATA_BYTES_MAX: usize = 4096;
/// What a word of the metadata takes beside the name of its store or variable: a suffix, separators and 18 digits.
const WORD_BYTES_MAX: usize = 32;

type Step = Box<dyn Fn(&mut State) -> Result<()> + Send + Sync>;
type Timestamp = Box<dyn Fn(&Raw) -> i64 + Send + Sync>;
/// Tells an operator a time in milliseconds.
pub(crate) type Hook = Box<dyn Fn(&mut State, i64) -> Result<()> + Send + Sync>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeId(usize);
/// An index into [`Graph::sinks`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SinkId(pub(crate) usize);
/// An index into [`Graph::stores`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StoreId(pub(crate) usize);
/// A number that an operator keeps for each task, such as its stream time. It starts as -1.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Variable(pub(crate) usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreKind {
    KeyValue,
    Windows,
    Join,
}

pub(crate) struct StoreSpec {
    pub(crate) name: &'static str,
    pub(crate) changelog: Str,
    pub(crate) kind: StoreKind,
    /// An index into [`Graph::subtopologies`].
    pub(crate) subtopology: usize,
}

pub(crate) struct Input {
    pub(crate) topic: Str,
    pub(crate) readers: Vec<Step>,
    /// The event time, if it is not the record's timestamp.
    pub(crate) timestamp: Option<Timestamp>,
    /// The stores that hold this topic as a table. Such an input wins over others at equal timestamps.
    pub(crate) tables: Vec<&'static str>,
}

#[derive(Default)]
pub(crate) struct Subtopology {
    pub(crate) inputs: Vec<Input>,
    pub(crate) stores: Vec<StoreId>,
    /// The variables that commit with the offsets, by name.
    pub(crate) durable: BTreeMap<String, Variable>,
    /// Each operator's stream time, and the hook that raises it and does what is due by then.
    pub(crate) stream_times: Vec<(Variable, Hook)>,
    pub(crate) wall_clocks: Vec<Hook>,
    /// These derive variables from stores, after a tool has set the offsets and so erased their metadata.
    pub(crate) recoveries: Vec<Step>,
}

struct Node {
    label: String,
    parents: Vec<NodeId>,
    subtopology: usize,
}

pub(crate) struct Graph {
    pub(crate) app: String,
    /// Until `finish`, those that were merged into another remain as empty ones.
    pub(crate) subtopologies: Vec<Subtopology>,
    pub(crate) stores: Vec<StoreSpec>,
    pub(crate) sinks: Vec<Str>,
    pub(crate) variables: usize,
    /// Each repartition topic, and the operator that writes it.
    repartitions: BTreeMap<Str, NodeId>,
    nodes: Vec<Node>,
    mistakes: Vec<String>,
}

impl Graph {
    pub(super) fn new(app: &str) -> Self {
        Self {
            app: app.to_owned(),
            subtopologies: Vec::new(),
            stores: Vec::new(),
            sinks: Vec::new(),
            variables: 0,
            repartitions: BTreeMap::new(),
            nodes: Vec::new(),
            mistakes: Vec::new(),
        }
    }

    /// The input topics, with the index of their subtopology.
    pub(crate) fn inputs(&self) -> impl Iterator<Item = (&Str, usize)> {
        let all = self.subtopologies.iter().enumerate();
        all.flat_map(|(index, subtopology)| subtopology.inputs.iter().map(move |input| (&input.topic, index)))
    }

    pub(crate) fn subtopology_of(&self, input: &Str) -> Option<usize> {
        self.inputs().find_map(|(topic, index)| (topic == input).then_some(index))
    }

    pub(crate) fn store(&self, name: &str) -> Option<&StoreSpec> {
        self.stores.iter().find(|store| store.name == name)
    }

    /// The subtopology that writes this topic, if it is a repartition topic.
    pub(crate) fn repartitioner(&self, topic: &Str) -> Option<usize> {
        self.repartitions.get(topic).map(|node| self.nodes[node.0].subtopology)
    }

    /// The repartition and changelog topics.
    pub(crate) fn internal_topics(&self) -> impl Iterator<Item = &Str> {
        self.repartitions.keys().chain(self.stores.iter().map(|store| &store.changelog))
    }

    /// Notes a mistake of the application unless `is_valid`. Building goes on, so that all are reported together.
    pub(crate) fn require(&mut self, is_valid: bool, mistake: impl fmt::Display) {
        if !is_valid {
            self.mistakes.push(mistake.to_string());
        }
    }

    /// Adds an operator. Its parents become one subtopology.
    pub(crate) fn add_node(&mut self, label: impl Into<String>, parents: &[NodeId]) -> NodeId {
        let subtopologies: BTreeSet<usize> = parents.iter().map(|parent| self.nodes[parent.0].subtopology).collect();
        let subtopology = *subtopologies.first().expect("only a source has no parent");
        subtopologies.into_iter().skip(1).for_each(|other| self.merge(other, subtopology));
        self.nodes.push(Node { label: label.into(), parents: parents.to_vec(), subtopology });
        NodeId(self.nodes.len() - 1)
    }

    pub(super) fn add_source(&mut self, topic: &str, reader: Step) -> NodeId {
        let subtopology = self.subtopology_of(&topic.into()).unwrap_or_else(|| {
            let input = Input { topic: topic.into(), readers: Vec::new(), timestamp: None, tables: Vec::new() };
            self.subtopologies.push(Subtopology { inputs: vec![input], ..Subtopology::default() });
            self.subtopologies.len() - 1
        });
        self.input(topic).readers.push(reader);
        self.nodes.push(Node { label: format!("from {topic}"), parents: Vec::new(), subtopology });
        NodeId(self.nodes.len() - 1)
    }

    pub(super) fn order_by(&mut self, topic: &str, timestamp: Timestamp) {
        self.input(topic).timestamp.get_or_insert(timestamp);
    }

    pub(super) fn add_table(&mut self, topic: &str, store: &'static str) {
        self.input(topic).tables.push(store);
    }

    pub(crate) fn add_sink(&mut self, topic: &str) -> SinkId {
        self.sinks.push(topic.into());
        SinkId(self.sinks.len() - 1)
    }

    /// Adds an operator that writes a repartition topic, and returns the topic.
    pub(crate) fn add_repartition(&mut self, parent: NodeId, name: &str) -> Str {
        let topic = Str::from(format!("{}-{name}-repartition", self.app));
        let node = self.add_node(format!("to {topic}"), &[parent]);
        let is_new = self.repartitions.insert(topic.clone(), node).is_none();
        self.require(is_new, format_args!("two repartitions are named {name}; give each its own name"));
        topic
    }

    pub(super) fn add_store(&mut self, node: NodeId, name: &'static str, kind: StoreKind) -> StoreId {
        let is_new = self.store(name).is_none();
        self.require(is_new, format_args!("two operators use the store {name}; give each its own"));
        let (id, changelog) = (StoreId(self.stores.len()), format!("{}-{name}-changelog", self.app).into());
        self.stores.push(StoreSpec { name, changelog, kind, subtopology: 0 });
        self.nodes[node.0].label += &format!(" [store {name}]");
        self.at(node).stores.push(id);
        id
    }

    /// A variable that starts anew with each task.
    pub(crate) fn add_variable(&mut self) -> Variable {
        self.variables += 1;
        Variable(self.variables - 1)
    }

    /// A variable that commits with the offsets. Its name derives from a store's, so it survives changes of the graph.
    pub(crate) fn add_durable(&mut self, node: NodeId, name: String) -> Variable {
        let variable = self.add_variable();
        self.at(node).durable.insert(name, variable);
        variable
    }

    /// The subtopology of an operator.
    pub(crate) fn at(&mut self, node: NodeId) -> &mut Subtopology {
        &mut self.subtopologies[self.nodes[node.0].subtopology]
    }

    /// Checks the graph, and gives the subtopologies their final numbers.
    pub(super) fn finish(mut self) -> Result<Self> {
        for node in &mut self.nodes {
            node.subtopology -= self.subtopologies[..node.subtopology].iter().filter(|it| it.inputs.is_empty()).count();
        }
        self.subtopologies.retain(|subtopology| !subtopology.inputs.is_empty());
        for (index, subtopology) in self.subtopologies.iter_mut().enumerate() {
            subtopology.stores.iter().for_each(|store| self.stores[store.0].subtopology = index);
            subtopology.inputs.sort_by_key(|input| input.tables.is_empty());
        }
        self.require(!self.subtopologies.is_empty(), "it reads no topic; begin with `stream` or `table`");
        let metadata_bytes = |it: &Subtopology| {
            let names = it.stores.iter().map(|id| self.stores[id.0].name).chain(it.durable.keys().map(String::as_str));
            names.map(|name| name.len() + WORD_BYTES_MAX).sum::<usize>() + WORD_BYTES_MAX
        };
        let fits = self.subtopologies.iter().all(|subtopology| metadata_bytes(subtopology) <= METADATA_BYTES_MAX);
        self.require(fits, "too many stores are connected; shorten their names, or repartition in between");
        let topics = self.inputs().map(|(topic, _)| topic).chain(&self.sinks).chain(self.internal_topics());
        let names: BTreeSet<String> = topics.map(Str::to_string).chain([self.app.clone()]).collect();
        for name in names {
            let is_allowed = |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
            self.require(
                (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed),
                format_args!("{name:?} is no valid name; use up to {NAME_BYTES_MAX} letters, digits, '.', '_' and '-'"),
            );
        }
        match self.mistakes.is_empty() {
            true => Ok(self),
            false => Err(Error::Config(format!("the topology is wrong: {}", self.mistakes.join("\nand: ")))),
        }
    }

    fn input(&mut self, topic: &str) -> &mut Input {
        let mut inputs = self.subtopologies.iter_mut().flat_map(|subtopology| &mut subtopology.inputs);
        inputs.find(|input| input.topic == topic).expect("every input topic has a source node")
    }

    fn merge(&mut self, from: usize, into: usize) {
        let Subtopology { inputs, stores, durable, stream_times, wall_clocks, recoveries } =
            std::mem::take(&mut self.subtopologies[from]);
        let target = &mut self.subtopologies[into];
        target.inputs.extend(inputs);
        target.stores.extend(stores);
        target.durable.extend(durable);
        target.stream_times.extend(stream_times);
        target.wall_clocks.extend(wall_clocks);
        target.recoveries.extend(recoveries);
        self.nodes.iter_mut().filter(|node| node.subtopology == from).for_each(|node| node.subtopology = into);
    }
}

impl fmt::Display for Graph {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for subtopology in 0..self.subtopologies.len() {
            writeln!(f, "subtopology {subtopology}")?;
            for (number, node) in self.nodes.iter().enumerate().filter(|(_, node)| node.subtopology == subtopology) {
                let parents: Vec<String> = node.parents.iter().map(|parent| parent.0.to_string()).collect();
                let arrow = if parents.is_empty() { "" } else { " <- " };
                writeln!(f, "  {number}: {}{arrow}{}", node.label, parents.join(", "))?;
            }
        }
        Ok(())
    }
}

//! Finds the subtopologies that the records of each output topic pass; see [`Stage`].

use std::collections::{BTreeMap, BTreeSet};

use kauri_client::Str;

use super::{Builder, NodeId, SinkId};
use crate::topology::{Stage, graph::OutputTopic};

impl Builder {
    /// Adds an operator that writes results to a topic.
    pub(crate) fn add_output(&mut self, parent: NodeId, topic: &str) -> SinkId {
        let node = self.add_node(format!("to {topic}"), &[parent]);
        self.outputs.entry(topic.into()).or_default().push(node);
        self.add_sink(topic)
    }

    /// `numbers` has the subtopology of each node.
    pub(super) fn output_topics(&self, numbers: &[usize]) -> BTreeMap<Str, OutputTopic> {
        self.outputs.iter().map(|(topic, nodes)| (topic.clone(), self.output_topic(nodes, numbers))).collect()
    }

    fn output_topic(&self, nodes: &[NodeId], numbers: &[usize]) -> OutputTopic {
        let subtopologies = BTreeSet::from_iter(nodes.iter().map(|node| numbers[node.0]));
        // A task waits for all its inputs, so the way includes those whose records go elsewhere.
        let mut way = Vec::from_iter(subtopologies.iter().copied());
        let mut visited = 0;
        while let Some(reader) = way.get(visited).map(|index| &self.graph.subtopologies[*index]) {
            for writer in reader.inputs.iter().filter_map(|input| self.graph.repartitioner(&input.topic)) {
                if !way.contains(&writer) {
                    way.push(writer);
                }
            }
            visited += 1;
        }
        way.sort_by_cached_key(|subtopology| self.graph.depth(*subtopology));
        let before = nodes.iter().flat_map(|node| self.ancestors(*node, |node| self.feeders(node)));
        let timed = before.filter(|node| self.nodes[node.0].timing.sends_by_timers());
        let timed = BTreeSet::from_iter(timed.map(|node| numbers[node.0]));
        let stage = |index: usize| Stage {
            inputs: self.graph.subtopologies[index].inputs.iter().map(|input| input.topic.to_string()).collect(),
            timed_by: if timed.contains(&index) { self.inputs_of_component(index) } else { BTreeSet::new() },
        };
        OutputTopic { subtopologies, stages: way.into_iter().map(stage).collect() }
    }

    fn inputs_of_component(&self, subtopology: usize) -> BTreeSet<String> {
        let component = self.graph.subtopologies[subtopology].component;
        let connected = self.graph.subtopologies.iter().filter(|it| it.component == component);
        connected.flat_map(|it| &it.inputs).map(|input| input.topic.to_string()).collect()
    }
}

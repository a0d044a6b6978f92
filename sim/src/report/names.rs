//! The names that reports use for Raft groups, partitions and clients, such as `orders-1` and `producer 0`.
//!
//! Checks, events and the core's own panics know only numbers, so their texts are rewritten. Invariant: a name is kept
//! after its topic is deleted, and a number without a name stays as it is.

use std::collections::BTreeMap;

use kauri_core::{
    ids::{GroupId, ImageVersion},
    metadata::MetadataImage,
};

use crate::{
    failure::Failure,
    history::Partition,
    plan::{GroupName, Plan},
    workload,
};

#[derive(Clone, Debug, Default)]
pub struct Names {
    groups: BTreeMap<GroupId, String>,
    partitions: BTreeMap<Partition, String>,
    /// In the order of their sites.
    clients: Vec<String>,
    /// The last image of each node that was read.
    versions: BTreeMap<usize, ImageVersion>,
}

impl Names {
    /// The names that are known before the run.
    pub fn of(plan: &Plan) -> Self {
        let topics = plan.workload.topics.iter();
        let partitions = topics.flat_map(|it| (0..it.partitions).map(|index| format!("{}-{index}", it.name)));
        Self {
            groups: [(GroupId::METADATA, GroupName::Metadata.to_string())].into(),
            partitions: (0..).map(Partition).zip(partitions).collect(),
            clients: workload::names(plan),
            versions: BTreeMap::new(),
        }
    }

    pub(crate) fn learn_groups(&mut self, node: usize, image: &MetadataImage) {
        if self.versions.insert(node, image.version()) == Some(image.version()) {
            return;
        }
        for topic in image.topics() {
            for (index, partition) in topic.partitions.iter().enumerate() {
                self.groups.entry(partition.group).or_insert_with(|| format!("{}-{index}", topic.name));
            }
        }
    }

    pub(crate) fn learn_partitions(&mut self, names: Vec<(Partition, String)>) {
        self.partitions.extend(names);
    }

    /// A topic that was deleted and created again has several groups with one name.
    pub fn group(&self, group: GroupId) -> String {
        self.groups.get(&group).cloned().unwrap_or_else(|| format!("group {group}"))
    }

    pub fn groups(&self) -> impl Iterator<Item = &str> {
        self.groups.values().map(String::as_str)
    }

    pub fn partition(&self, partition: Partition) -> String {
        self.partitions.get(&partition).cloned().unwrap_or_else(|| partition.to_string())
    }

    pub fn clients(&self) -> &[String] {
        &self.clients
    }

    /// Replaces each `group 7` and `partition #3`.
    pub fn apply(&self, text: &str) -> String {
        let text = replace(text, "group ", |number| self.groups.get(&GroupId(number.parse().ok()?)));
        replace(&text, Partition::PREFIX, |number| self.partitions.get(&Partition(number.parse().ok()?)))
    }

    pub fn apply_to(&self, failure: Failure) -> Failure {
        Failure { explanation: self.apply(&failure.explanation), ..failure }
    }

    /// The first group that a text with names mentions.
    pub fn first_in<'a>(&self, text: &'a str) -> Option<&'a str> {
        words(text).find(|word| self.groups().any(|name| name == *word))
    }
}

pub(super) fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split([' ', ',', ':', ';', '(', ')'])
}

fn replace<'a>(text: &str, prefix: &str, name: impl Fn(&str) -> Option<&'a String>) -> String {
    let mut parts = text.split(prefix);
    let mut replaced = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (number, rest) = part.split_at(part.find(|it: char| !it.is_alphanumeric()).unwrap_or(part.len()));
        match name(number) {
            Some(name) => replaced.extend([name, rest]),
            None => replaced.extend([prefix, part]),
        }
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_numbers_are_replaced() {
        let mut names = Names::of(&"node count=3\ntopic name=a\ntopic name=b\nproducer\nconsumer".parse().unwrap());
        names.groups.insert(GroupId(1), "a-0".to_owned());
        let text = names.apply(&format!("group 1, group 14, group 1x, partition 1 of c and {}", Partition(4)));
        assert_eq!(text, "a-0, group 14, group 1x, partition 1 of c and b-1");
        assert_eq!((names.first_in("entry 9 of a-0, and"), names.first_in("a-01")), (Some("a-0"), None));
        assert_eq!(names.clients(), ["admin", "producer 0", "consumer 0"]);
    }
}

//! Keeps topics of a Kauri cluster equal to those of another cluster, and ends that with a cut-over.
//!
//! Each operation works from what the two clusters say, so it needs no contact with a running mirror.

mod delay;
mod offsets;
mod promote;
mod run;
mod settings;
mod status;
mod survey;
mod verify;

use std::sync::Arc;

use kauri_client::Client;
use kauri_protocol::{messages::describe_mirrors::DescribedMirror, wire::Str};

pub use self::{
    promote::{FORCED_PROMOTION_RISKS, Promotion, Step, cancel_promotion, force_promotion, matching_mirrors},
    run::{Event, PartitionProgress},
    status::{GroupStatus, PartitionStatus, Status, TopicState, TopicStatus},
    verify::Verified,
};
use crate::{
    Destination, DestinationState, Error, Pattern, Position, Prepared, Reader, Result, Source, SourceOptions, Topic,
    Writer, link::LeaderState,
};

/// What is mirrored.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Selects by the names at the source.
    pub topics: Pattern,
    pub groups: Pattern,
    /// The topics in which applications store their positions. They are copied after the others. `None` selects the
    /// compacted ones.
    pub position_topics: Option<Pattern>,
    /// A promotion only warns about what would be [`Error::Differences`].
    pub accepts_differences: bool,
    /// Leaves ACLs, quotas and users out.
    pub skips_security: bool,
    /// Precedes the names of topics and groups at the destination. With one, both sides may be the same cluster.
    pub prefix: String,
    pub source: SourceOptions,
}

/// A source, a destination, and the selection between them.
#[derive(Debug)]
pub struct Mirror {
    source: Source,
    destination: Destination,
    /// Reads the destination, to verify it.
    copy: Source,
    options: Options,
}

/// A selected topic of the source, with what the destination has under its name.
struct Pair {
    topic: Arc<Topic>,
    prepared: Prepared,
}

/// Sentences about what a copy of offsets or settings has left undone.
#[derive(Default)]
struct Report {
    /// A promotion waits until they are gone.
    obstacles: Vec<String>,
    /// A promotion needs the operator's consent.
    differences: Vec<String>,
    warnings: Vec<String>,
}

impl Report {
    fn and(mut self, other: Self) -> Self {
        self.obstacles.extend(other.obstacles);
        self.differences.extend(other.differences);
        self.warnings.extend(other.warnings);
        self
    }

    /// All sentences of a report, or its failure.
    fn sentences(result: Result<Self>) -> Vec<String> {
        result.map_or_else(|error| vec![error.to_string()], |it| [it.obstacles, it.differences, it.warnings].concat())
    }
}

impl Pair {
    fn mirror(&self) -> Option<&DescribedMirror> {
        if let DestinationState::Mirror(mirror) = &self.prepared.state { Some(mirror) } else { None }
    }
}

impl Mirror {
    pub fn new(source: &Client, destination: &Client, options: Options) -> Self {
        Self {
            source: Source::new(source, options.source.clone()),
            copy: Source::new(destination, SourceOptions::default()),
            destination: Destination::new(destination),
            options,
        }
    }

    /// The name at the destination.
    fn destination_name(&self, name: &str) -> Str {
        format!("{}{name}", self.options.prefix).into()
    }

    /// The name at the source, if a mirror of this name is selected.
    fn selected<'a>(&self, name: &'a str) -> Option<&'a str> {
        name.strip_prefix(&self.options.prefix).filter(|name| self.options.topics.matches(name))
    }

    /// As [`Mirror::selected`], for a group.
    fn selected_group<'a>(&self, name: &'a str) -> Option<&'a str> {
        name.strip_prefix(&self.options.prefix).filter(|name| self.options.groups.matches(name))
    }

    async fn check_clusters_differ(&self) -> Result<()> {
        let id = self.source.cluster_id().await?;
        if id == self.destination.cluster_id().await? && self.options.prefix.is_empty() {
            let conflict =
                format!("--from and --bootstrap name the same cluster, {id}; --bootstrap is the destination");
            return Err(Error::Conflicts(vec![conflict]));
        }
        Ok(())
    }

    async fn prepare(&self, topics: Vec<Arc<Topic>>, validate_only: bool) -> Result<Vec<Pair>> {
        let named: Vec<_> = topics.iter().map(|topic| (self.destination_name(&topic.name), &**topic)).collect();
        let prepared = self.destination.prepare(&named, validate_only).await?;
        Ok(topics.into_iter().zip(prepared).map(|(topic, prepared)| Pair { topic, prepared }).collect())
    }

    /// All selected topics. Changes nothing.
    async fn pairs(&self) -> Result<Vec<Pair>> {
        self.check_clusters_differ().await?;
        self.prepare(self.source.topics(&self.options.topics).await?, true).await
    }

    /// An opened reader for each partition of these topics, at the position of its copy.
    async fn readers(&self, pairs: &[Pair]) -> Result<Vec<Reader>> {
        let readers = self.try_readers(pairs).await?;
        readers.iter().try_for_each(available)?;
        Ok(readers)
    }

    /// As [`Mirror::readers`], but a reader is lost if its partition is unavailable on either side.
    async fn try_readers(&self, pairs: &[Pair]) -> Result<Vec<Reader>> {
        let unless_unavailable = |result| if let Err(Error::Unavailable { .. }) = result { Ok(()) } else { result };
        let copied = |pair: &Pair| pair.mirror().map_or(0, |mirror| mirror.partitions.min(pair.topic.partitions));
        let mirrors = pairs.iter().filter_map(|pair| Some((pair.mirror()?, copied(pair))));
        let mut writers: Vec<_> =
            mirrors.flat_map(|(mirror, count)| (0..count).map(|partition| Writer::new(mirror, partition))).collect();
        // The copies first, so that none is ahead of the source's ends.
        unless_unavailable(self.destination.open(&mut writers).await)?;
        let (mut writers, mut readers, mut failures) = (writers.into_iter(), Vec::new(), Vec::new());
        for pair in pairs {
            for partition in 0..pair.topic.partitions {
                let writer = if partition < copied(pair) { writers.next() } else { None };
                let position = writer.as_ref().map_or_else(Position::default, Writer::position);
                readers.push(self.source.reader(&pair.topic, partition, position));
                failures.push(writer.map(|writer| writer.link));
            }
        }
        unless_unavailable(self.source.open(&mut readers).await)?;
        for (reader, link) in readers.iter_mut().zip(failures) {
            if let Some(LeaderState::Lost(failure)) = link {
                reader.link = LeaderState::Lost(format!("the destination: {failure}"));
            } else if let LeaderState::Lost(failure) = &mut reader.link {
                failure.insert_str(0, "the source: ");
            }
        }
        Ok(readers)
    }
}

/// How a sentence names a partition.
fn partition_label(reader: &Reader) -> String {
    format!("partition {} of topic {}", reader.partition(), reader.topic().name)
}

fn available(reader: &Reader) -> Result<()> {
    let LeaderState::Lost(last) = &reader.link else { return Ok(()) };
    Err(Error::Unavailable { topic: reader.topic().name.clone(), partition: reader.partition(), last: last.clone() })
}

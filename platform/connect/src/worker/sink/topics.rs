//! The topics that a sink reads: those of its list or its pattern that exist.

use std::collections::BTreeSet;

use kauri_client::{ErrorKind, Str};
use tokio::time::{Instant, timeout};

use super::{CHECK_INTERVAL, TICK};
use crate::{Result, Settings, Worker, config::Checked, settings::whole_match, worker::cluster_error};

pub(crate) struct Topics {
    pub(crate) names: BTreeSet<Str>,
    /// One for each topic that is missing.
    pub(super) warnings: Vec<String>,
    /// The partitions of them all.
    partitions: usize,
    look_at: Instant,
}

/// Tells whether the settings of a sink name a topic.
pub(crate) fn topic_filter(sink: &Settings) -> Result<impl Fn(&str) -> bool> {
    let pattern = sink.optional("topics.regex").map(|pattern| whole_match("topics.regex", pattern)).transpose()?;
    Ok(move |topic: &str| sink.list("topics").contains(&topic) || pattern.as_ref().is_some_and(|it| it.is_match(topic)))
}

impl Topics {
    pub(crate) async fn find(worker: &Worker, config: &Checked) -> Result<Self> {
        let admin = worker.client().admin();
        let mut names = BTreeSet::new();
        let mut warnings = Vec::new();
        if let Some(pattern) = config.settings.optional("topics.regex") {
            let is_named = topic_filter(&config.settings)?;
            names.extend(admin.list_topics().await.map_err(cluster_error)?);
            names
                .retain(|topic| is_named(topic) && !topic.starts_with("__") && Some(&**topic) != config.dead_letters());
            if names.is_empty() {
                warnings.push(format!("no topic matches {pattern}"));
            }
        } else {
            for (topic, found) in admin.describe_topics(config.settings.list("topics")).await.map_err(cluster_error)? {
                if found.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                    warnings.push(format!("the topic {topic} does not exist, and is read once it does"));
                } else {
                    names.insert(topic);
                }
            }
        }
        let described = admin.describe_topics(names.iter().map(|it| &**it)).await.map_err(cluster_error)?;
        let partitions = described.into_values().flatten().map(|it| it.partitions.len()).sum();
        Ok(Self { names, warnings, partitions, look_at: Instant::now() + TICK })
    }

    /// Looks for other topics or more partitions, if that is due. A subscription finds new partitions only after
    /// minutes, and a truncation waits for them.
    pub(super) async fn have_changed(&mut self, worker: &Worker, config: &Checked) -> bool {
        let is_complete = self.warnings.is_empty();
        if Instant::now() < self.look_at {
            return false;
        }
        let found = timeout(TICK, Self::find(worker, config)).await;
        self.look_at = Instant::now() + if is_complete { CHECK_INTERVAL } else { TICK };
        matches!(found, Ok(Ok(found)) if found.names != self.names || found.partitions > self.partitions)
    }
}

//! Copies ACLs, quotas, users and the configurations of groups, and compares the defaults of the brokers.
//!
//! Invariant: what is not copied is named in a [`Report`] or a warning.

use std::collections::BTreeMap;

use kauri_client::{Admin, admin::ConfigResource};
use kauri_protocol::{
    messages::import_security::{KEPT, REFUSED},
    wire::Str,
};

use super::{Mirror, Report};
use crate::{Error, GroupConfigs, Result, Security, group_configs};

const RETENTION: &str = "log.retention.ms";
const FUTURE_TIMESTAMPS: &str = "log.message.timestamp.after.max.ms";
const PAST_TIMESTAMPS: &str = "log.message.timestamp.before.max.ms";
/// The configurations of a broker that clients notice, and that no mirror topic carries: they apply to topics that are
/// created later, to groups, or to transactions.
const DEFAULTS: &[&str] = &[
    "auto.create.topics.enable",
    "delete.topic.enable",
    "group.consumer.session.timeout.ms",
    "group.max.session.timeout.ms",
    "group.min.session.timeout.ms",
    "group.share.delivery.count.limit",
    "group.share.partition.max.record.locks",
    "group.share.record.lock.duration.ms",
    "group.share.session.timeout.ms",
    "log.cleaner.delete.retention.ms",
    "log.cleaner.min.compaction.lag.ms",
    "log.cleanup.policy",
    FUTURE_TIMESTAMPS,
    PAST_TIMESTAMPS,
    "log.message.timestamp.type",
    "log.retention.bytes",
    RETENTION,
    "message.max.bytes",
    "num.partitions",
    "offset.metadata.max.bytes",
    "offsets.retention.minutes",
    "producer.id.expiration.ms",
    "transaction.max.timeout.ms",
    "transactional.id.expiration.ms",
];

impl Mirror {
    /// The source's cluster id and its security, unless that is left out.
    pub(super) async fn source_security(&self) -> Result<Option<(Str, Security)>> {
        if self.options.skips_security {
            return Ok(None);
        }
        // The id last: a new cluster at the same address must not pass for the old one with everything removed.
        let security = self.source.security().await?;
        Ok(Some((self.source.cluster_id().await?, security)))
    }

    pub(super) async fn copy_security(&self, source: Option<&(Str, Security)>, validate_only: bool) -> Result<Report> {
        let mut report = Report::default();
        let Some((cluster_id, security)) = source else { return Ok(report) };
        for note in self.destination.import_security(security, cluster_id.clone(), validate_only).await? {
            let list = if matches!(note.kind, REFUSED | KEPT) { &mut report.differences } else { &mut report.warnings };
            list.push(note.message.into());
        }
        Ok(report)
    }

    /// Sets the source's values. Those that only the destination has stay, because an operator may have set them.
    pub(super) async fn copy_group_configs(&self, validate_only: bool) -> Result<Report> {
        let source = self.source.group_configs(&self.options.groups).await?;
        let here = group_configs::read(self.destination.admin(), |group| self.selected_group(group).is_some()).await;
        let mut here = here.map_err(Error::destination(group_configs::READING))?;
        let (mut missing, mut report) = (GroupConfigs::new(), Report::default());
        for (group, mut values) in source {
            let group = self.destination_name(&group);
            values.retain(|key, value| here.get_mut(&group).and_then(|it| it.remove(key)).as_ref() != Some(&*value));
            missing.extend((!values.is_empty()).then_some((group, values)));
        }
        let mut warn = |configs: &GroupConfigs, side: &str| {
            for (group, values) in configs {
                report
                    .warnings
                    .extend(values.iter().map(|(key, it)| format!("group {group} has {key}={it} only {side}")));
            }
        };
        warn(&here, "here");
        if validate_only {
            warn(&missing, "at the source");
        } else {
            report.differences = self.destination.configure_groups(&missing).await?;
        }
        Ok(report)
    }

    /// A sentence for each default that differs. They are not copied, because they apply to the whole cluster.
    pub(super) async fn other_defaults(&self) -> Result<Vec<String>> {
        const WHAT: &str = "reading the defaults of a broker, to compare them";
        let source = defaults(self.source.admin()).await.map_err(Error::source(WHAT))?;
        let here = defaults(self.destination.admin()).await.map_err(Error::destination(WHAT))?;
        let sentences = DEFAULTS.iter().filter_map(|key| {
            let (source, here) = (source.get(*key)?, here.get(*key)?);
            (source != here).then(|| format!("the brokers have {key}={source} at the source, and {here} here"))
        });
        Ok(sentences.collect())
    }
}

/// The configuration of the first broker that responds, with the older spellings of [`DEFAULTS`] resolved.
async fn defaults(admin: &Admin) -> kauri_client::Result<BTreeMap<Str, Str>> {
    let mut described = Ok(BTreeMap::new());
    for node in admin.describe_cluster().await?.nodes.into_keys() {
        described = admin.clone().fail_fast().describe_configs(ConfigResource::Broker(node)).await;
        if described.is_ok() {
            break;
        }
    }
    let mut values: BTreeMap<Str, Str> =
        described?.into_iter().filter_map(|(key, it)| Some((key, it.value?))).collect();
    for (key, older, factor) in [
        (RETENTION, "log.retention.minutes", 60_000),
        (RETENTION, "log.retention.hours", 3_600_000),
        (FUTURE_TIMESTAMPS, "log.message.timestamp.difference.max.ms", 1),
        (PAST_TIMESTAMPS, "log.message.timestamp.difference.max.ms", 1),
    ] {
        if let Some(number) = values.get(older).and_then(|it| it.parse::<i64>().ok()) {
            values.entry(key.into()).or_insert_with(|| number.saturating_mul(factor).max(-1).to_string().into());
        }
    }
    Ok(values)
}

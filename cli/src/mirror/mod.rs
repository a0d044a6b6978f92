//! `kauri mirror`: copies topics from another cluster with their offsets, and ends that with a cut-over.

mod error;
mod key_store;
mod properties;
mod running;
mod status;

use std::{num::NonZeroU64, path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, Subcommand};
use kauri_client::{Builder, Client, Str};
use kauri_core::config::{Endpoint, parse_size};
use kauri_mirror::{
    Destination, Mirror, Pattern, SourceOptions,
    mirror::{FORCED_PROMOTION_RISKS, Options, Promotion, Step, cancel_promotion, force_promotion, matching_mirrors},
};
use kauri_protocol::messages::alter_mirror::PROMOTED;
use serde_json::{Value, json};

use self::error::MirrorError;
use super::{
    access::Credentials,
    cluster::{Cluster, block_on, cluster_config},
    failure::Failure,
    moves::{count, note, size},
    one_line,
    profile::Profile,
    progress::ProgressLine,
    running::Signals,
    say,
    table::table,
    time,
};

const SOURCE: &str = "The source";
/// The longest wait for one request, however long `promote` may wait in all.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Copies topics from Apache Kafka or another Kauri into this cluster, and keeps their offsets
#[derive(Debug, Args)]
#[command(
    after_help = "--from names the source, which is only read. --bootstrap or a profile names the destination.\n\n\
                        Examples:\n  \
                        kauri mirror run --from kafka:9092\n  \
                        kauri mirror status --from kafka:9092\n  \
                        kauri mirror verify --from kafka:9092\n  \
                        kauri mirror promote --from kafka:9092"
)]
pub(super) struct MirrorCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Run(Run),
    Status(Status),
    Verify(Verify),
    Promote(Promote),
}

// The flags that all actions have.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").args(["from", "from_profile"]).multiple(true).required(true))]
struct ClusterFlags {
    /// Addresses of the source
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', help_heading = SOURCE)]
    from: Vec<Endpoint>,
    /// TLS and login for the source: the properties file of a Java or librdkafka client
    #[arg(long, value_name = "FILE", conflicts_with = "from_profile", help_heading = SOURCE)]
    from_config: Option<PathBuf>,
    /// Take the addresses and the login of the source from this profile
    #[arg(long, value_name = "NAME", help_heading = SOURCE)]
    from_profile: Option<String>,
    /// Only topics whose whole name matches [default: all but internal ones]
    #[arg(long, value_name = "REGEX")]
    topics: Option<Pattern>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

// What is copied beside topics.
#[derive(Debug, Default, Args)]
struct CopyFlags {
    /// Only the offsets and configurations of groups whose whole name matches [default: all]
    #[arg(long, value_name = "REGEX")]
    groups: Option<Pattern>,
    /// Leave out ACLs, quotas and users
    #[arg(long)]
    no_acls: bool,
}

/// Copies records, configurations, group offsets and ACLs, until all topics are promoted
#[derive(Debug, Args)]
#[command(after_help = "It keeps no state: stop it at any time, and run it again. Two at once do no harm.\n\n\
                        Examples:\n  \
                        kauri mirror run --from kafka:9092 --dry-run\n  \
                        kauri mirror run --from kafka:9093 --from-config client.properties --topics 'orders|payments.*'\n  \
                        kauri mirror run --from-profile old --bytes-per-second 50MB --metrics-listen 127.0.0.1:9470")]
struct Run {
    #[command(flatten)]
    copy_flags: CopyFlags,
    /// Topics in which applications store their positions. They are copied after the others, so that nothing is skipped
    /// after `promote --force` [default: the compacted ones]
    #[arg(long, value_name = "REGEX")]
    position_topics: Option<Pattern>,
    /// Read at most this much from the source, such as 50MB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    bytes_per_second: Option<NonZeroU64>,
    /// Go on with compacted partitions that may have missed tombstones, so deleted keys may stay here
    #[arg(long)]
    allow_stale: bool,
    /// Serve the lag for Prometheus under /metrics, without a login
    #[arg(long, value_name = "HOST:PORT")]
    metrics_listen: Option<Endpoint>,
    /// Change nothing: check for conflicts, and show what would be copied
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    clusters: ClusterFlags,
}

/// Shows the lag of topics, whether the offsets of groups are equal, and differences of ACLs and users
#[derive(Debug, Args)]
#[command(
    after_help = "Exits with 1 if a topic has a conflict or has grown since its promotion, or if a partition has stopped or is unavailable.\n\n\
                        Examples:\n  kauri mirror status --from kafka:9092\n  \
                        kauri mirror status --from kafka:9092 --topics orders --json"
)]
struct Status {
    #[command(flatten)]
    copy_flags: CopyFlags,
    #[command(flatten)]
    clusters: ClusterFlags,
}

/// Reads both clusters, and compares every copied batch with the source's
#[derive(Debug, Args)]
#[command(
    after_help = "Exits with 1 if a partition differs. What is not copied yet is not compared, nor are records that only the source has compacted away.\n\n\
                        Examples:\n  kauri mirror verify --from kafka:9092 --topics orders"
)]
struct Verify {
    #[command(flatten)]
    clusters: ClusterFlags,
}

/// Turns mirrors into ordinary topics, once the source has stopped growing and all is copied
#[derive(Debug, Args)]
#[command(
    after_help = "Leave `kauri mirror run` running. Start this command, then restart the producers against this cluster:\n\
                  they wait until the topics are promoted. After --timeout, mirroring goes on. A promotion is final.\n\n\
                  Examples:\n  kauri mirror promote --from kafka:9092\n  \
                  kauri mirror promote --force --yes --topics orders     the source is lost",
    mut_arg("timeout", |timeout| timeout.default_value("90s")),
    mut_group("source", |source| source.args(["force", "cancel"]))
)]
struct Promote {
    #[command(flatten)]
    copy_flags: CopyFlags,
    /// How long the source must not grow
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = time::seconds)]
    quiet: Duration,
    /// Only warn about groups, configurations, access and compacted topics that differ from the source and cannot be copied
    #[arg(long)]
    accept_differences: bool,
    /// Promote at once, without the source. Records that are not copied are lost, and the last transactions may be partial
    #[arg(long)]
    force: bool,
    /// Apply --force, which otherwise only lists the topics
    #[arg(long, requires = "force")]
    yes: bool,
    /// Return to mirroring after a promotion was interrupted. Producers that wait here then fail
    #[arg(long, conflicts_with = "force")]
    cancel: bool,
    #[command(flatten)]
    clusters: ClusterFlags,
}

impl MirrorCommand {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            match self.action {
                Action::Run(run) => run.run().await,
                Action::Status(Status { copy_flags, clusters }) => {
                    status::show(&clusters.mirror(copy_flags, Options::default())?.status().await?, clusters.json)
                }
                Action::Verify(verify) => verify.run().await,
                Action::Promote(promote) => promote.run().await,
            }
        })
    }
}

impl ClusterFlags {
    fn destination(&self) -> Result<Client, Failure> {
        Ok(self.cluster.within(REQUEST_TIMEOUT).builder()?.client_id("kauri-mirror").connect_lazy()?)
    }

    /// Unlike the destination, the source never gets a cluster key that is merely found on this machine.
    fn source(&self) -> Result<Client, Failure> {
        let (bootstrap, credentials) = match (&self.from_profile, &self.from_config) {
            (Some(name), _) => {
                let Profile { bootstrap, access, .. } = Profile::read(name)?;
                (if self.from.is_empty() { bootstrap } else { self.from.clone() }, access.load_named()?)
            }
            (None, Some(path)) => (self.from.clone(), properties::read(path)?),
            (None, None) => (self.from.clone(), Credentials::default()),
        };
        // A properties file names PLAIN without TLS only because the source demands that.
        let mut config = cluster_config(&bootstrap, credentials);
        config.allows_plain_without_tls = self.from_config.is_some();
        let builder = Builder::from(config).client_id("kauri-mirror");
        Ok(builder.timeout(self.cluster.timeout().min(REQUEST_TIMEOUT)).connect_lazy()?)
    }

    fn mirror(&self, copy_flags: CopyFlags, options: Options) -> Result<Mirror, Failure> {
        let options = Options {
            topics: self.topics.clone().unwrap_or_default(),
            groups: copy_flags.groups.unwrap_or_default(),
            skips_security: copy_flags.no_acls,
            ..options
        };
        Ok(Mirror::new(&self.source()?, &self.destination()?, options))
    }
}

impl Run {
    async fn run(self) -> Result<(), Failure> {
        let source = SourceOptions { bytes_per_second: self.bytes_per_second, allows_stale: self.allow_stale };
        let options = Options { source, position_topics: self.position_topics, ..Options::default() };
        let mirror = self.clusters.mirror(self.copy_flags, options)?;
        super::registry::warn_unless_copied(
            &self.clusters.source()?.admin(),
            &self.clusters.topics.unwrap_or_default(),
        )
        .await;
        if self.dry_run {
            mirror.check().await?;
            return status::show(&mirror.status().await?, self.clusters.json);
        }
        running::run(&mirror, self.metrics_listen.as_ref(), self.clusters.json).await
    }
}

impl Verify {
    async fn run(self) -> Result<(), Failure> {
        let mirror = self.clusters.mirror(CopyFlags::default(), Options::default())?;
        let (mut line, mut results, mut bytes) = (ProgressLine::new(), Vec::new(), 0);
        let verifying = mirror.verify(|verified, all| {
            bytes += verified.bytes;
            results.push(verified);
            line.show(&format!("compared {} of {}, {}", results.len(), count(all, "partition"), size(bytes)));
        });
        verifying.await?;
        drop(line);
        let differences = results.iter().filter_map(|it| Some((&it.topic, it.partition, it.difference.as_ref()?)));
        let differences: Vec<_> = differences
            .map(|(topic, partition, why)| format!("partition {partition} of topic {topic}: {why}\n"))
            .collect();
        if self.clusters.json {
            let partitions = results.iter().map(|it| {
                json!({
                    "topic": it.topic.as_str(), "partition": it.partition, "end": it.end, "lag": it.lag, "batches": it.batches,
                    "bytes": it.bytes, "difference": it.difference,
                })
            });
            say(&format!("{}\n", partitions.collect::<Value>()))?;
        } else if differences.is_empty() {
            let batches: u64 = results.iter().map(|it| it.batches).sum();
            say(&format!("equal: {}, {batches} batches, {}\n", count(results.len(), "partition"), size(bytes)))?;
            let lag = results.iter().map(|it| it.lag).fold(0, i64::saturating_add);
            if lag > 0 {
                say(&format!("not compared, because they are not copied yet: {lag} offsets\n"))?;
            }
        } else {
            say(&differences.concat())?;
        }
        if differences.is_empty() { Ok(()) } else { Err(MirrorError::CopyDiffers(differences.len()).into()) }
    }
}

impl Promote {
    async fn run(self) -> Result<(), Failure> {
        let (is_json, state) = (self.clusters.json, if self.cancel { "mirroring" } else { "promoted" });
        let mut warnings = Vec::from_iter(FORCED_PROMOTION_RISKS.into_iter().filter(|_| self.force).map(str::to_owned));
        warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
        let topics = if self.force || self.cancel {
            self.without_source().await?
        } else {
            self.with_source(&mut warnings).await?
        };
        let names: Vec<&str> = topics.iter().map(|name| name.as_str()).collect();
        let list =
            if names.is_empty() { "none, because all are promoted already".to_owned() } else { names.join(", ") };
        say(&if is_json {
            format!("{}\n", json!({ state: names, "warnings": warnings }))
        } else {
            format!("{state}: {list}\n")
        })
    }

    async fn without_source(self) -> Result<Vec<Str>, Failure> {
        let client = self.clusters.destination()?;
        let (destination, topics) = (Destination::new(&client), self.clusters.topics.unwrap_or_default());
        if self.cancel {
            Ok(cancel_promotion(&destination, &topics).await?)
        } else if self.yes {
            Ok(force_promotion(&destination, &topics).await?)
        } else {
            let mirrors = matching_mirrors(&destination, &topics).await?.into_iter().filter(|it| it.state != PROMOTED);
            say(&table(
                ["TOPIC", "SOURCE"],
                mirrors.map(|it| [it.name.to_string(), it.source_cluster_id.to_string()]),
            ))?;
            Err(MirrorError::NoConsentToPromote.into())
        }
    }

    async fn with_source(self, warnings: &mut Vec<String>) -> Result<Vec<Str>, Failure> {
        let promotion = Promotion { quiet: self.quiet, timeout: self.clusters.cluster.timeout() };
        if promotion.quiet >= promotion.timeout {
            return Err(MirrorError::QuietTooLong.into());
        }
        let options = Options { accepts_differences: self.accept_differences, ..Options::default() };
        let mirror = self.clusters.mirror(self.copy_flags, options)?;
        let (mut line, mut signals) = (ProgressLine::new(), Signals::new().map_err(Failure::System)?);
        let on_step = |step: Step<'_>| match step {
            Step::Warning(warning) => {
                line.note(&format!("warning: {}", one_line(warning)));
                warnings.push(warning.to_owned());
            }
            Step::Promoting => line.note("restart the producers against this cluster now; they wait for the promotion"),
            Step::Waiting(obstacle) => line.show(&format!("waiting: {obstacle}")),
            Step::Promoted => line.note("the topics take writes; checking that the source stays quiet"),
        };
        tokio::select! {
            result = mirror.promote(promotion, on_step) => Ok(result?),
            // Not cancelled, because producers that have moved would fail at once.
            () = signals.next() => Err(MirrorError::PromotionInterrupted.into()),
        }
    }
}

/// Parses a flag's bytes per second.
pub(super) fn rate(text: &str) -> Result<NonZeroU64, &'static str> {
    parse_size(text).and_then(NonZeroU64::new).ok_or("must be a size above zero, such as 1000000, 50MB or 1GiB")
}

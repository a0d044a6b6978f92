//! `kauri quota`: limits for users, client ids and addresses.
//!
//! Invariant: a command changes only the limits that it names; `remove` without flags removes all.

use clap::{ArgGroup, Args, Subcommand};
use kauri_client::admin::{QuotaName, QuotaTarget};
use serde_json::{Value, json};

use super::{
    acl::USER_PREFIX,
    cluster::{Cluster, block_on, failed, print_change},
    failure::{CommandError, ExitStatus, Failure},
    say,
    table::columns,
};

/// Kafka's quota keys, in the order of the flags.
const KEYS: [&str; 4] =
    ["producer_byte_rate", "consumer_byte_rate", "controller_mutation_rate", "connection_creation_rate"];

/// Limits how fast users and clients may write, read and create partitions
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri quota set bob --produce-bytes 1000000\n  \
                        kauri quota list\n  \
                        kauri quota remove bob")]
pub(super) struct Quota {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Set(Set),
    Remove(Remove),
    List(List),
}

#[derive(Debug, Args)]
#[group(multiple = true)]
struct Target {
    /// The user
    #[arg(value_name = "USER", conflicts_with = "default_user")]
    name: Option<String>,
    /// Each user who has no quota of their own
    #[arg(long)]
    default_user: bool,
    /// The client id; together with a user, that user's clients with this id
    #[arg(long, value_name = "ID", conflicts_with = "default_client")]
    client: Option<String>,
    /// Each client id that has no quota of its own
    #[arg(long)]
    default_client: bool,
    /// The IP address, for --connections
    #[arg(long, value_name = "IP", conflicts_with_all = ["name", "default_user", "client", "default_client", "default_address"])]
    address: Option<String>,
    /// Each address that has no quota of its own
    #[arg(long, conflicts_with_all = ["name", "default_user", "client", "default_client"])]
    default_address: bool,
}

/// Sets limits, and leaves other limits unchanged
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri quota set bob --produce-bytes 1000000 --consume-bytes 5000000\n  \
                        kauri quota set --default-user --mutations 10\n  \
                        kauri quota set bob --client backfill --consume-bytes 100000")]
#[command(mut_group("Target", |group| group.required(true)))]
#[command(group(ArgGroup::new("limits").required(true).multiple(true).args(["produce_bytes", "consume_bytes", "mutations", "connections"])))]
struct Set {
    #[command(flatten)]
    target: Target,
    /// Bytes per second that may be written to each node
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    produce_bytes: Option<u64>,
    /// Bytes per second that may be read from each node
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    consume_bytes: Option<u64>,
    /// Partitions per second that may be created or deleted
    #[arg(long, value_name = "N", value_parser = rate)]
    mutations: Option<f64>,
    /// Connections per second that an address may open to each node
    #[arg(long, value_name = "N", value_parser = rate)]
    connections: Option<f64>,
    #[command(flatten)]
    cluster: Cluster,
}

/// Removes the limits that are named, or all of them
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri quota remove bob\n  kauri quota remove --default-user --mutations")]
#[command(mut_group("Target", |group| group.required(true)))]
struct Remove {
    #[command(flatten)]
    target: Target,
    /// The limit for writing
    #[arg(long)]
    produce_bytes: bool,
    /// The limit for reading
    #[arg(long)]
    consume_bytes: bool,
    /// The limit for creating and deleting partitions
    #[arg(long)]
    mutations: bool,
    /// The limit for new connections
    #[arg(long)]
    connections: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Lists quotas: all, or those that name this user, client id or address
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri quota list\n  kauri quota list bob --json")]
struct List {
    #[command(flatten)]
    target: Target,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Why `kauri quota` fails.
#[derive(Debug, thiserror::Error)]
enum QuotaError {
    #[error("nothing was removed: there is no such quota for {0}; `kauri quota list` shows those that exist")]
    NoQuota(String),
}

impl CommandError for QuotaError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }
}

impl Quota {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            match self.action {
                Action::Set(set) => set.run().await,
                Action::Remove(remove) => remove.run().await,
                Action::List(list) => list.run().await,
            }
        })
    }
}

impl Target {
    fn build(&self) -> QuotaTarget {
        let name = |name: Option<&str>, is_default: bool| {
            name.map(|name| QuotaName::Named(name.into())).or(is_default.then_some(QuotaName::Default))
        };
        let user = self.name.as_deref().map(|user| user.strip_prefix(USER_PREFIX).unwrap_or(user));
        QuotaTarget {
            user: name(user, self.default_user),
            client: name(self.client.as_deref(), self.default_client),
            address: name(self.address.as_deref(), self.default_address),
        }
    }
}

impl Set {
    async fn run(self) -> Result<(), Failure> {
        let limits = [
            self.produce_bytes.map(|it| it as f64),
            self.consume_bytes.map(|it| it as f64),
            self.mutations,
            self.connections,
        ];
        let changes: Vec<_> = KEYS.into_iter().zip(limits).filter(|(_, limit)| limit.is_some()).collect();
        let (target, entity) = (self.target.build(), text(&self.target.build()));
        let altered = self.cluster.admin()?.alter_quotas(target, changes).await;
        let changed = altered.map_err(failed(format!("the quota of {entity} could not be set")))?;
        print_change(&format!("set the quota of {entity}"), &changed);
        Ok(())
    }
}

impl Remove {
    async fn run(self) -> Result<(), Failure> {
        let (admin, target) = (self.cluster.admin()?, self.target.build());
        let entity = text(&target);
        let flags = KEYS.into_iter().zip([self.produce_bytes, self.consume_bytes, self.mutations, self.connections]);
        let named: Vec<&str> = flags.filter_map(|(key, is_named)| is_named.then_some(key)).collect();
        let mut all = admin.describe_quotas().await.map_err(failed("quotas could not be listed"))?;
        let mut limits = all.remove(&target).unwrap_or_default();
        limits.retain(|key, _| named.is_empty() || named.contains(&key.as_str()));
        if limits.is_empty() {
            return Err(QuotaError::NoQuota(entity).into());
        }
        let altered = admin.alter_quotas(target, limits.keys().map(|key| (key.as_str(), None))).await;
        let changed = altered.map_err(failed(format!("the quota of {entity} could not be removed")))?;
        print_change(&format!("removed limits of {entity}: {}", limits.len()), &changed);
        Ok(())
    }
}

impl List {
    async fn run(self) -> Result<(), Failure> {
        let mut all = self.cluster.admin()?.describe_quotas().await.map_err(failed("quotas could not be listed"))?;
        let QuotaTarget { user, client, address } = self.target.build();
        all.retain(|it, _| (user.is_none() || it.user == user) && (client.is_none() || it.client == client));
        all.retain(|it, _| address.is_none() || it.address == address);
        if self.json {
            let objects = all.iter().map(|(target, limits)| {
                let is_default = |name: &Option<QuotaName>| *name == Some(QuotaName::Default);
                json!({
                    "user": named(target.user.as_ref()),
                    "default_user": is_default(&target.user),
                    "client": named(target.client.as_ref()),
                    "default_client": is_default(&target.client),
                    "address": named(target.address.as_ref()),
                    "default_address": is_default(&target.address),
                    "limits": limits.iter().map(|(key, limit)| (key.to_string(), *limit)).collect::<Value>(),
                })
            });
            return say(&format!("{:#}\n", objects.collect::<Value>()));
        }
        let lines = all.iter().map(|(target, limits)| {
            let limits: String = limits.iter().map(|(key, limit)| format!("{key}={limit}  ")).collect();
            [text(target), limits]
        });
        say(&columns(lines))
    }
}

fn rate(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|rate: &f64| rate.is_finite() && *rate > 0.0).ok_or("not a number above 0")
}

fn named(name: Option<&QuotaName>) -> Option<&str> {
    match name? {
        QuotaName::Default => None,
        QuotaName::Named(name) => Some(name),
    }
}

fn text(target: &QuotaTarget) -> String {
    let parts = [("user", &target.user), ("client", &target.client), ("address", &target.address)]
        .into_iter()
        .filter_map(|(kind, name)| {
            Some(match name.as_ref()? {
                QuotaName::Default => format!("default {kind}"),
                QuotaName::Named(name) => format!("{kind} {name}"),
            })
        });
    parts.collect::<Vec<_>>().join(", ")
}

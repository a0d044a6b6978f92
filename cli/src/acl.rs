//! `kauri acl`: adds, removes and lists ACLs.
//!
//! Invariant: `remove` with the flags of an `allow` or a `deny` removes exactly the rules that command added. The
//! broker validates the rules.

use std::collections::BTreeSet;

use clap::{ArgGroup, Args, Subcommand};
use kauri_client::admin::{Acl, AclFilter};
use kauri_protocol::acl::{CLUSTER_NAME, Operation, Pattern, Permission, Resource, WILDCARD};
use serde_json::{Value, json};

use super::{
    cluster::{Cluster, block_on, failed, print_change},
    failure::{CommandError, ExitStatus, Failure},
    say,
    table::columns,
};

pub(super) const USER_PREFIX: &str = "User:";

/// Allows and denies users access to topics, consumer groups and the cluster
#[derive(Debug, Args)]
#[command(after_help = "Whatever no rule allows is denied. A rule that denies wins over one that allows.\n\n\
                        Examples:\n  \
                        kauri acl allow bob --produce orders\n  \
                        kauri acl allow alice --consume orders --group billing\n  \
                        kauri acl list bob")]
pub(super) struct AclCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Adds rules that allow something
    #[command(after_help = "Examples:\n  \
                            kauri acl allow bob --produce orders --transactional-id orders-1\n  \
                            kauri acl allow alice --consume team- --group team- --prefixed\n  \
                            kauri acl allow '*' --operation describe --cluster")]
    Allow(Rules),
    /// Adds rules that deny access; they override rules that allow it
    #[command(after_help = "--produce denies only Write, and --consume only Read.\n\n\
                            Examples:\n  \
                            kauri acl deny bob --consume salaries\n  \
                            kauri acl deny '*' --operation all --topic '*' --host 10.9.0.0/16")]
    Deny(Rules),
    Remove(Remove),
    List(List),
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("what").required(true).multiple(true).args(["produce", "consume", "operation", "transactional_id"])))]
struct Rules {
    /// `bob`, `User:bob`, or `*` for all users
    #[arg(value_name = "USER", value_parser = principal)]
    principal: String,
    /// Write, Describe and Create on this topic, and Write and Describe on each --transactional-id
    #[arg(long, value_name = "TOPIC")]
    produce: Vec<String>,
    /// Read and Describe on this topic, and Read on each --group
    #[arg(long, value_name = "TOPIC")]
    consume: Vec<String>,
    /// These operations on each --topic, --group, --transactional-id and --cluster: all, read, write, create, delete,
    /// alter, describe, describe-configs, alter-configs, cluster-action, idempotent-write
    #[arg(long, value_name = "OPERATION,...", value_delimiter = ',', value_parser = operation,
          conflicts_with_all = ["produce", "consume"])]
    operation: Vec<Operation>,
    /// A topic, or `*` for all
    #[arg(long, requires = "operation", conflicts_with_all = ["produce", "consume"])]
    topic: Vec<String>,
    /// A consumer group, or `*` for all
    #[arg(long)]
    group: Vec<String>,
    /// A transactional id, or `*` for all
    #[arg(long, value_name = "ID")]
    transactional_id: Vec<String>,
    /// The cluster itself
    #[arg(long = "cluster", requires = "operation", conflicts_with_all = ["produce", "consume"])]
    on_cluster: bool,
    /// The names are prefixes
    #[arg(long)]
    prefixed: bool,
    /// Only for clients at this address or in this network
    #[arg(long, value_name = "ADDRESS|CIDR", default_value = WILDCARD)]
    host: Vec<String>,
    #[command(flatten)]
    cluster: Cluster,
}

/// Removes the rules that `allow` adds with the same flags
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri acl remove bob --produce orders\n  \
                        kauri acl remove bob --consume salaries --deny\n  \
                        kauri acl remove alice --super")]
#[command(mut_group("what", |group| group.arg("is_super")))]
struct Remove {
    /// Remove the rules that `deny` adds instead
    #[arg(long)]
    deny: bool,
    /// Remove the rule that makes the user a super user
    #[arg(long = "super", conflicts_with = "deny")]
    is_super: bool,
    #[command(flatten)]
    rules: Rules,
}

/// Lists rules
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri acl list\n  kauri acl list bob\n  kauri acl list --topic orders --json")]
struct List {
    /// Only rules that apply to this user, including rules for all users
    #[arg(value_name = "USER", value_parser = principal)]
    principal: Option<String>,
    /// Only rules that apply to this topic, including prefixed rules and `*`
    #[arg(long)]
    topic: Option<String>,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Why flags describe no rules.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum RulesError {
    #[error("--operation needs --topic, --group, --transactional-id or --cluster")]
    NoResource,
    #[error("--group needs --consume or --operation")]
    GroupAlone,
    #[error("no rule was added: {0}")]
    Mistake(String),
}

impl CommandError for RulesError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Usage
    }
}

/// Why `kauri acl` fails.
#[derive(Debug, thiserror::Error)]
enum AclError {
    #[error("nothing was removed: there are no such rules; `kauri acl list` shows those that exist")]
    NoRules,
}

impl CommandError for AclError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }
}

impl AclCommand {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            match self.action {
                Action::Allow(rules) => rules.add(Permission::Allow).await,
                Action::Deny(rules) => rules.add(Permission::Deny).await,
                Action::Remove(remove) => remove.run().await,
                Action::List(list) => list.run().await,
            }
        })
    }
}

impl Rules {
    async fn add(self, permission: Permission) -> Result<(), Failure> {
        let rules = self.build(permission)?;
        if let Some(mistake) = rules.iter().find_map(Acl::mistake) {
            return Err(RulesError::Mistake(mistake).into());
        }
        let created = self.cluster.admin()?.create_acls(rules.clone()).await;
        let changed = created.map_err(failed("the rules could not be added"))?;
        say(&table(&rules))?;
        print_change(&format!("added rules: {}", rules.len()), &changed);
        Ok(())
    }

    fn build(&self, permission: Permission) -> Result<Vec<Acl>, RulesError> {
        use Operation::{Create, Describe, Read, Write};
        let cluster = Vec::from_iter(self.on_cluster.then(|| CLUSTER_NAME.to_owned()));
        // Denying Describe along with Write would also block reading, and the reverse.
        let with_implied = |all: &'static [Operation]| if permission == Permission::Allow { all } else { &all[..1] };
        let parts: [(Resource, &[String], &[Operation]); 4] = if self.operation.is_empty() {
            if self.consume.is_empty() && !self.group.is_empty() {
                return Err(RulesError::GroupAlone);
            }
            [
                (Resource::Topic, &self.produce, with_implied(&[Write, Describe, Create])),
                (Resource::Topic, &self.consume, with_implied(&[Read, Describe])),
                (Resource::Group, &self.group, &[Read]),
                (Resource::TransactionalId, &self.transactional_id, with_implied(&[Write, Describe])),
            ]
        } else {
            [
                (Resource::Topic, &self.topic, &self.operation),
                (Resource::Group, &self.group, &self.operation),
                (Resource::TransactionalId, &self.transactional_id, &self.operation),
                (Resource::Cluster, &cluster, &self.operation),
            ]
        };
        let mut rules = BTreeSet::new();
        for (resource, names, operations) in parts {
            let pattern =
                if self.prefixed && resource != Resource::Cluster { Pattern::Prefixed } else { Pattern::Literal };
            for (name, &operation) in names.iter().flat_map(|name| operations.iter().map(move |it| (name, it))) {
                let rule = Acl { pattern, permission, ..Acl::allow(&self.principal, operation, resource, name) };
                rules.extend(self.host.iter().map(|host| Acl { host: host.into(), ..rule.clone() }));
            }
        }
        if rules.is_empty() && !self.operation.is_empty() {
            return Err(RulesError::NoResource);
        }
        Ok(rules.into_iter().collect())
    }
}

impl Remove {
    async fn run(self) -> Result<(), Failure> {
        let rules = self.rules.build(if self.deny { Permission::Deny } else { Permission::Allow })?;
        let super_user =
            self.is_super.then(|| AclFilter { host: None, ..Acl::super_user(&self.rules.principal).into() });
        let filters: Vec<_> = rules.into_iter().map(AclFilter::from).chain(super_user).collect();
        let deleted = self.rules.cluster.admin()?.delete_acls(filters).await;
        let (rules, changed) = deleted.map_err(failed("the rules could not be removed"))?;
        if rules.is_empty() {
            return Err(AclError::NoRules.into());
        }
        say(&table(&rules))?;
        print_change(&format!("removed rules: {}", rules.len()), &changed);
        Ok(())
    }
}

impl List {
    async fn run(self) -> Result<(), Failure> {
        let resource = self.topic.is_some().then_some(Resource::Topic);
        let filter = AclFilter { resource, name: self.topic.map(Into::into), ..AclFilter::default() };
        let described = self.cluster.admin()?.describe_acls(filter).await;
        let mut rules = described.map_err(failed("rules could not be listed"))?;
        if let Some(principal) = &self.principal {
            let is_for_all = |rule: &Acl| rule.principal.strip_prefix(USER_PREFIX) == Some(WILDCARD);
            rules.retain(|rule| rule.principal == principal.as_str() || is_for_all(rule));
        }
        say(&if self.json { format!("{:#}\n", rules.iter().map(object).collect::<Value>()) } else { table(&rules) })
    }
}

fn principal(user: &str) -> Result<String, &'static str> {
    match user.strip_prefix(USER_PREFIX).unwrap_or(user) {
        "" => Err("the name is empty"),
        name => Ok(format!("{USER_PREFIX}{name}")),
    }
}

/// `describe-configs`, `DescribeConfigs` and `DESCRIBE_CONFIGS` are the same.
fn operation(text: &str) -> Result<Operation, &'static str> {
    let name = text.replace(['-', '_'], "");
    let known = Operation::ALL.iter().copied().find(|known| known.name().eq_ignore_ascii_case(&name));
    known.ok_or("no such operation; --help lists them")
}

fn table(rules: &[Acl]) -> String {
    let line = |rule: &Acl| {
        let prefix = if rule.pattern == Pattern::Prefixed { "with prefix " } else { "" };
        let host = if rule.host == WILDCARD { String::new() } else { format!(" from {}", rule.host) };
        let resource = format!("{} {prefix}{}{host}", rule.resource.name(), rule.name);
        [rule.principal.as_str(), rule.permission.name(), rule.operation.name(), &resource].map(str::to_owned)
    };
    columns(rules.iter().map(line))
}

fn object(rule: &Acl) -> Value {
    json!({
        "principal": &*rule.principal,
        "permission": rule.permission.name(),
        "operation": rule.operation.name(),
        "resource": rule.resource.name(),
        "name": &*rule.name,
        "pattern": rule.pattern.name(),
        "host": &*rule.host,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        remove: Remove,
    }

    fn rules(permission: Permission, flags: &str) -> Result<Vec<String>, RulesError> {
        let line = Line::try_parse_from(["acl", "bob"].into_iter().chain(flags.split(' '))).unwrap();
        let rules = line.remove.rules.build(permission)?;
        Ok(rules.iter().map(|rule| format!("{} {}", rule.operation.name(), rule.name)).collect())
    }

    #[test]
    fn flags_become_the_rules_of_kafka_acls() {
        let allow = |flags| rules(Permission::Allow, flags);
        assert_eq!(
            allow("--produce t --transactional-id x").unwrap(),
            ["Write t", "Create t", "Describe t", "Write x", "Describe x"]
        );
        assert_eq!(allow("--consume t --group g").unwrap(), ["Read t", "Describe t", "Read g"]);
        assert_eq!(allow("--operation alter-configs --cluster").unwrap(), ["AlterConfigs kafka-cluster"]);
        assert_eq!(allow("--super"), Ok(Vec::new()));
        assert_eq!(allow("--operation read"), Err(RulesError::NoResource));
        assert_eq!(allow("--produce t --group g"), Err(RulesError::GroupAlone));
        assert_eq!(rules(Permission::Deny, "--produce t").unwrap(), ["Write t"]);
    }
}

//! `kauri transaction`: shows transactions, and aborts one that holds consumers back.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use kauri_client::{
    Admin, Error,
    admin::{TransactionDescription, TransactionListing},
};
use kauri_console::inspect::{RUNNING, age};
use kauri_core::coordinator::transaction::TRANSACTIONS_TOPIC;
use kauri_protocol::error::ErrorCode;
use serde_json::{Value, json};

use super::{
    cluster::{Cluster, block_on},
    failure::{CommandError, ExitStatus, Failure, reason},
    one_line, say,
    table::columns,
    time::{date, exact, span},
};

/// Shows transactions, and aborts them
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri transaction list --open\n  \
                        kauri transaction describe billing-1\n  \
                        kauri transaction abort billing-1 --yes")]
pub(super) struct Transaction {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    List(List),
    Describe(Describe),
    Abort(Abort),
}

/// Lists transactional ids with the state of their last transaction
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri transaction list\n  kauri transaction list --open --json\n\n\
                        Exits with 1 if ids may be missing, because nodes that know them do not answer.")]
struct List {
    /// Only ids with an incomplete transaction
    #[arg(long)]
    open: bool,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Shows the age, the timeout and the partitions of transactions
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kauri transaction describe billing-1\n  kauri transaction describe billing-1 billing-2 --json"
)]
struct Describe {
    /// Transactional ids
    #[arg(required = true)]
    ids: Vec<String>,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Aborts a transaction in all its partitions, and fences its producer
#[derive(Debug, Args)]
#[command(after_help = "A transaction whose commit is decided stays committed. Without --yes nothing is changed.\n\n\
                        Examples:\n  kauri transaction abort billing-1 --yes")]
struct Abort {
    /// The transactional id
    id: String,
    /// Apply the change
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Why `kauri transaction` fails.
#[derive(Debug, thiserror::Error)]
enum TransactionError {
    #[error("the transaction of {id} could not be {action}: {}", reason(.error))]
    Transaction { action: &'static str, id: String, error: Error },
    #[error("transactional id {0} does not exist; `kauri transaction list` shows those that do")]
    NoTransactionalId(String),
    #[error("nothing was changed; give --yes to abort the transaction and fence its producer")]
    NoConsentToAbort,
}

impl CommandError for TransactionError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::NoConsentToAbort => ExitStatus::Refused,
            Self::Transaction { .. } | Self::NoTransactionalId(_) => ExitStatus::Failed,
        }
    }

    fn client_error(&self) -> Option<Error> {
        match self {
            Self::Transaction { error, .. } => Some(error.clone()),
            Self::NoTransactionalId(_) | Self::NoConsentToAbort => None,
        }
    }
}

impl Transaction {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            match self.action {
                Action::List(list) => list.run().await,
                Action::Describe(describe) => describe.run().await,
                Action::Abort(abort) => abort.run().await,
            }
        })
    }
}

impl List {
    async fn run(self) -> Result<(), Failure> {
        let (all, unresponsive) = list(&self.cluster, if self.open { &RUNNING } else { &[] }).await?;
        if self.json {
            let object =
                |it: &TransactionListing| json!({ "id": &*it.id, "state": &*it.state, "producer_id": it.producer_id });
            say(&format!("{:#}\n", all.iter().map(object).collect::<Value>()))?;
        } else {
            say(&columns(all.iter().map(|it| [&*it.id, &*it.state])))?;
        }
        if unresponsive.is_empty() {
            Ok(())
        } else {
            Err(Failure::ListIncomplete { what: "transactions", nodes: unresponsive })
        }
    }
}

impl Describe {
    async fn run(self) -> Result<(), Failure> {
        let (admin, mut all) = (self.cluster.admin()?, Vec::new());
        for id in &self.ids {
            all.push(admin.describe_transaction(id).await.map_err(|error| failure("described", id, error))?);
        }
        if self.json {
            say(&format!("{:#}\n", all.iter().map(object).collect::<Value>()))
        } else {
            say(&all.iter().map(text).collect::<String>())
        }
    }
}

impl Abort {
    async fn run(self) -> Result<(), Failure> {
        let (admin, failure) = (self.cluster.admin()?, |error| failure("aborted", &self.id, error));
        let found = admin.describe_transaction(&self.id).await.map_err(failure)?;
        if found.state != "Ongoing" {
            return say(&format!("{} has no open transaction: its state is {}\n", self.id, found.state));
        }
        say(&text(&found))?;
        if !self.yes {
            return Err(TransactionError::NoConsentToAbort.into());
        }
        admin.fence_producer(&self.id).await.map_err(failure)?;
        say(&format!("{} has no open transaction any more, and its producer is fenced\n", self.id))
    }
}

/// The transactional ids in these states, and the coordinators that did not respond.
async fn list(cluster: &Cluster, states: &'static [&str]) -> Result<(Vec<TransactionListing>, BTreeSet<i32>), Failure> {
    let list = |admin: Admin, node| async move { admin.list_transactions_on(node, states).await };
    let (mut all, unresponsive) = cluster.list_from_coordinators(TRANSACTIONS_TOPIC, list).await?;
    all.dedup_by(|a, b| a.id == b.id);
    Ok((all, unresponsive))
}

fn failure(action: &'static str, id: &str, error: Error) -> Failure {
    match error.code() {
        Some(ErrorCode::TransactionalIdNotFound) => TransactionError::NoTransactionalId(id.to_owned()).into(),
        _ => TransactionError::Transaction { action, id: id.to_owned(), error }.into(),
    }
}

fn text(found: &TransactionDescription) -> String {
    let TransactionDescription { id, state, producer_id, producer_epoch, timeout, partitions, .. } = found;
    let age = age(found)
        .zip(found.started)
        .map_or_else(String::new, |(age, started)| format!(" for {} (since {})", span(age), date(started)));
    let partitions: String = partitions.iter().map(|(topic, index)| format!("  {topic}-{index}\n")).collect();
    let (id, timeout) = (one_line(id), exact(*timeout));
    format!("{id}: {state}{age}, timeout {timeout}, producer {producer_id}, epoch {producer_epoch}\n{partitions}")
}

fn object(found: &TransactionDescription) -> Value {
    let partitions = found.partitions.iter().map(|(topic, index)| json!({ "topic": &**topic, "partition": index }));
    json!({
        "id": &*found.id,
        "state": &*found.state,
        "producer_id": found.producer_id,
        "producer_epoch": found.producer_epoch,
        "timeout_ms": found.timeout.as_millis(),
        "started": found.started,
        "partitions": partitions.collect::<Vec<_>>(),
    })
}

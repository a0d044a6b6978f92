//! The open transactions, oldest first.

use std::time::Duration;

use maud::{Markup, html};
use serde::Serialize;

use crate::{
    TopicPartition,
    format::{count, list, span},
    html::{Page, Tone, badge, empty, partition_links, search, table, with_code},
    inspect::{NODE_TIMEOUT, RunningTransactions, age, running_transactions},
    visit::{ListQuery, Missing, Paged, Reply, Visit},
};

/// Describing a transaction takes two requests, which cost as much as reading this many partitions.
const ITEMS_PER_TRANSACTION: usize = 20;

#[derive(Serialize)]
struct Transactions {
    transactions: Paged<Transaction>,
    missing: Missing,
}

#[derive(Serialize)]
struct Transaction {
    id: String,
    state: String,
    producer_id: i64,
    producer_epoch: i16,
    age_seconds: u64,
    timeout_seconds: u64,
    partitions: Vec<TopicPartition>,
}

pub(super) async fn show(visit: Visit) -> Reply {
    let (admin, query, mut missing) = (visit.admin()?, visit.query::<ListQuery>()?, Missing::default());
    let RunningTransactions { oldest, omitted, unresponsive } =
        running_transactions(&admin, NODE_TIMEOUT, None, |id| query.matches(id)).await?;
    if omitted > 0 {
        missing
            .add(format!("This view has no time or memory for {}: filter by id", count(omitted, "more transaction")));
    }
    if !unresponsive.is_empty() {
        missing.add(format!(
            "Transactions may be missing: their coordinators on the nodes {} do not respond",
            list(unresponsive)
        ));
    }
    let items = ITEMS_PER_TRANSACTION * (oldest.len() + omitted);
    let transactions = query.page_of(oldest).map(|it| Transaction {
        id: it.id.to_string(),
        state: it.state.to_string(),
        producer_id: it.producer_id,
        producer_epoch: it.producer_epoch,
        age_seconds: age(&it).unwrap_or_default().as_secs(),
        timeout_seconds: it.timeout.as_secs(),
        partitions: it
            .partitions
            .into_iter()
            .map(|(topic, partition)| TopicPartition { topic: topic.into(), partition })
            .collect(),
    });
    let view = Transactions { transactions, missing };
    visit.show(&view, |view, visit| page(view, visit, &query.filter).live(items))
}

fn page(view: &Transactions, visit: &Visit, filter: &str) -> Page {
    let body = html! {
        header.title { h1 { "Open transactions" } (search("Transactional id", filter, &html! {})) }
        (view.missing.html())
        @if view.transactions.total == 0 {
            (empty("No transaction is open", &html! {
                p { (with_code("Give a producer a `transactional.id`. Its transactions appear here from their first record until they end.")) }
            }))
        } @else {
            p.muted { (with_code(
                "Consumers with `read_committed` wait for these. If a producer is stuck, wait for the timeout, or run `kauri transaction abort ID`."
            )) }
            (table("Transactions", &["Transactional id", "State", ">Open for", ">Timeout", ">Producer id", "Partitions"], &html! {
                @for it in &view.transactions.items { (row(it)) }
            }))
            (view.transactions.pager(visit))
        }
    };
    Page::new("Open transactions", body)
}

fn row(it: &Transaction) -> Markup {
    html! {
        tr {
            th.wrap scope="row" { bdi { (it.id) } }
            td { (badge(Tone::Plain, &it.state)) }
            td.n { (span(Duration::from_secs(it.age_seconds))) }
            td.n { (span(Duration::from_secs(it.timeout_seconds))) }
            td.n { (it.producer_id) }
            td.wrap { (partition_links(&it.partitions)) }
        }
    }
}

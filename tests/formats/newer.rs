//! What a later release writes is refused: never skipped, misread or deleted.

use std::{fmt::Display, fs, future::pending, time::Duration};

use kauri_client::NewRecord;
use kauri_protocol::crc;
use kauri_schema::{Format, Schema};

use crate::{
    connect,
    site::{Site, block_on, until},
    streams,
};

#[test]
fn newer_formats_are_refused() {
    let site = Site::new(1);
    block_on(async {
        by_the_registry(&site).await;
        by_backups(&site);
        by_connect(&site).await;
        by_streams(&site).await;
    });
}

fn newer() -> NewRecord<'static> {
    NewRecord::new("{}").key("key").header("__format", "99")
}

#[track_caller]
fn assert_refused<T>(result: Result<T, impl Display>) {
    let message = result.err().expect("a refusal").to_string();
    assert!(message.contains("has a newer format") && message.contains("upgrade"), "{message}");
}

async fn by_the_registry(site: &Site) {
    let kauri = site.client().await;
    let start = || kauri_registry::in_topic(&kauri).retry_for(Duration::ZERO);
    let [old, new] = [r#""int""#, r#""long""#].map(|text| Schema::new(Format::Avro, text));
    let running = kauri_registry::in_topic(&kauri);
    let id = running.register("old", &old).await.unwrap();
    kauri.send(kauri_registry::TOPIC, newer()).await.unwrap();
    for registry in [running.retry_for(Duration::ZERO), start()] {
        assert_refused(registry.register("new", &new).await);
        assert_refused(registry.by_id(id + 1).await);
        assert_eq!(registry.by_id(id).await.unwrap().schema.text, old.text, "older records stay readable");
    }
}

fn by_backups(site: &Site) {
    let list = |directory| {
        let mut paths = Vec::from_iter(fs::read_dir(site.path(directory)).unwrap().map(|it| it.unwrap().path()));
        paths.sort();
        paths
    };
    // The first stays readable, and must not be taken in place of the second.
    site.kauri("backup create backup");
    site.kauri("backup create backup --full");
    let catalog = list("backup/catalogs").pop().unwrap();
    let mut bytes = fs::read(&catalog).unwrap();
    let (content, checksum) = bytes.split_last_chunk_mut().unwrap();
    content[8] = 99;
    *checksum = crc::of(content).to_be_bytes();
    fs::write(&catalog, bytes).unwrap();

    let before = ["backup/catalogs", "backup/data"].map(list).concat();
    for words in [
        "restore backup",
        "backup verify backup",
        "backup create backup --keep 1ms",
        "backup create backup --full --keep 1ms",
    ] {
        let output = site.command(words).env("KAURI_CLUSTER_KEY", "cluster.key").output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!output.status.success() && text.contains("has format version 99"), "{words}: {text}");
        assert!(before.iter().all(|path| path.exists()), "{words} deletes nothing");
    }
}

async fn by_connect(site: &Site) {
    let kauri = site.client().await;
    for table in ["configs", "offsets", "status"] {
        let running = connect::worker::<0>(site, table).await.unwrap();
        kauri.send(&format!("{table}-{table}"), newer()).await.unwrap();
        assert_refused(running.run(pending()).await);
        assert_refused(async { connect::worker::<0>(site, table).await?.run(pending()).await }.await);
    }
}

async fn by_streams(site: &Site) {
    let kauri = site.client().await;
    streams::create_topics(&kauri).await;
    streams::app(site).start(&kauri).await.unwrap().close().await.unwrap();
    kauri.send("shop-topology", newer()).await.unwrap();
    assert_refused(streams::app(site).start(&kauri).await);
    assert_refused(streams::app(site).reset(&kauri).await);

    // A member of a later release commits with its own format.
    let app = || kauri_streams::App::new("copy", |t| t.stream(streams::ORDERS).to(streams::RESULTS));
    kauri.send("orders", "ann").key("1").partition(0).await.unwrap();
    let mut member = kauri.subscribe("orders").group("copy").transactional().await.unwrap();
    member.next().await.unwrap().unwrap();
    let mut transactions = kauri.transactions("newer").await.unwrap();
    let mut transaction = transactions.begin_with(&member).await.unwrap();
    transaction.add_offset("orders", 0, 1, "streams=99").unwrap();
    transaction.commit().await.unwrap();
    member.close().await.unwrap();
    until(false, async || kauri.admin().group_commits("copy").await.unwrap().is_empty()).await;
    assert_refused(app().start(&kauri).await);
}

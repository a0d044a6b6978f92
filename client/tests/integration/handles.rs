//! Tests of the application API in virtual time: connecting, order, commits, dropped futures and closing.
//!
//! Transactions need a real coordinator, and are tested in the simulator.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, TryStreamExt, future::try_join_all};
use kauri_client::{
    Builder, Client, Error, ErrorKind, Event, Head, NewRecord, OffsetReset, Payload, Rebalance, Start, Subscription,
};
use kauri_protocol::{messages::Request, records::Compression};

use crate::support::{
    coordinator::{Group, partition_set},
    fill,
    host::{Harness, run},
    world::World,
};

const SECOND: Duration = Duration::from_secs(1);

/// Topic t has two partitions with `records` records each.
fn world(records: u64) -> World {
    let mut world = World::new(&[1, 2]);
    world.brokers.create("t", 2);
    world.brokers.group = Some(Group::new(1));
    for partition in 0..2 {
        fill(&mut world, partition, records / 5, 5);
    }
    world
}

fn committed(world: &World, partition: i32) -> i64 {
    world.brokers.group.as_ref().unwrap().committed.get(&("t".into(), partition)).copied().unwrap_or(0)
}

fn has_left(world: &World) -> bool {
    world.brokers.group.as_ref().unwrap().left
}

fn values(world: &mut World, partition: i32) -> Vec<u32> {
    let records = world.brokers.partition("t", partition).records();
    records.iter().map(|record| u32::from_be_bytes(record.value.as_deref().unwrap().try_into().unwrap())).collect()
}

/// A few records fill the send buffer.
fn small_buffer(builder: Builder) -> Builder {
    builder.producer_config(|config| config.buffer_bytes = 300)
}

async fn member(harness: &Harness) -> (Client, Subscription) {
    let kauri = harness.connect(|builder| builder).await;
    let records = kauri.subscribe("t").group("g").commit_interval(SECOND).await.unwrap();
    (kauri, records)
}

async fn revoke_partition_1(harness: &Harness) {
    if let Some(group) = &mut harness.world().brokers.group {
        group.assigns = Some(partition_set("t0"));
        group.rebalance();
    }
    harness.sleep(5 * SECOND).await;
}

#[test]
fn connecting_tries_each_address_once_unless_told_to_retry() {
    run(world(0), async |harness| {
        let connect = |addresses, retry| Client::builder(addresses).retry_for(retry).connect_on(harness.host.clone());
        let error = connect("nobody:1,nowhere:2", Duration::ZERO).await.unwrap_err();
        assert!(matches!(&error, Error::Connect { bootstrap, .. } if bootstrap == "nobody:1,nowhere:2"), "{error}");
        connect("nobody:1,nowhere:2,broker-2:9002", Duration::ZERO).await.unwrap();
        assert!(harness.elapsed() < SECOND);

        harness.world().down(1);
        let start = async {
            harness.sleep(20 * SECOND).await;
            harness.world().up(1);
        };
        futures_util::future::join(connect("broker-1:9001", 30 * SECOND), start).await.0.unwrap();
    });
}

#[test]
fn connecting_fails_if_the_advertised_addresses_are_wrong() {
    let mut world = world(0);
    let mut metadata = world.brokers.metadata(&[]);
    metadata.brokers.iter_mut().for_each(|broker| broker.host = "inside-a-container".into());
    world.brokers.stale.insert(1, metadata);
    run(world, async |harness| {
        let error = Client::builder("broker-1:9001").connect_on(harness.host.clone()).await.unwrap_err();
        assert!(matches!(&error, Error::Advertised { last } if last.contains("inside-a-container")), "{error}");
        assert!(harness.elapsed() < SECOND);
    });
}

#[test]
fn a_missing_topic_is_created_or_is_an_error_at_once() {
    run(world(0), async |harness| {
        let kauri = harness.connect(|builder| builder).await;
        assert_eq!(kauri.subscribe("a").group("g").await.unwrap_err(), Error::NoTopic("a".into()));
        let error = kauri.send("a", "value").await.unwrap_err();
        assert_eq!((error.kind(), error.may_have_succeeded()), (ErrorKind::NotFound, false));
        assert_eq!(kauri.subscribe("t").partitions([2]).await.unwrap_err().kind(), ErrorKind::NotFound);
        assert!(harness.elapsed() < 3 * SECOND);
        kauri.flush().await.expect("flush does not repeat an error that send returned");

        harness.world().brokers.auto_create = Some(1);
        let careful = harness.connect(|builder| builder.create_topics(false)).await;
        assert_eq!(careful.subscribe("b").await.unwrap_err(), Error::NoTopic("b".into()));
        assert_eq!(kauri.subscribe("b").await.unwrap().assignment(), [("b".into(), 0)]);
        kauri.send("c", "value").await.unwrap();
    });
}

#[test]
fn conflicting_settings_are_errors() {
    run(world(0), async |harness| {
        let kauri = harness.connect(|builder| builder).await;
        let (alone, shared) = (kauri.subscribe("t"), kauri.subscribe("t").group("g"));
        for subscribe in [
            alone.clone().manual_commits(),
            alone.clone().partitions([]),
            alone.clone().consumer_config(|config| config.wait_max = 60 * SECOND),
            shared.clone().partitions([0]),
            shared.clone().transactional().read_uncommitted(),
            shared.clone().group_config(|config| config.assignors.clear()),
        ] {
            assert_eq!(subscribe.await.unwrap_err().kind(), ErrorKind::Config);
        }
        assert_eq!(alone.await.unwrap().commit().await.unwrap_err().kind(), ErrorKind::Config);
        assert_eq!(shared.transactional().await.unwrap().commit().await.unwrap_err().kind(), ErrorKind::Config);
    });
}

#[test]
fn a_record_arrives_with_all_its_parts_in_every_compression() {
    for compression in Compression::ALL {
        run(world(5), async |harness| {
            let kauri = harness.connect(|builder| builder.compression(compression)).await;
            let mut records = kauri.subscribe("t").start(Start::Latest).await.unwrap();
            let sending = kauri.send("t", "value").key(b"key").header("h", "1").header("h", String::from("2"));
            sending.timestamp(7).partition(1).await.unwrap();
            let record = records.next().await.unwrap().unwrap();
            assert_eq!((record.partition, record.offset, record.timestamp, record.text()), (1, 5, 7, Ok("value")));
            assert_eq!((record.key.clone(), record.header("h")), (Some("key".into()), Some("2".into())));
            kauri.send("t", NewRecord::copy_of(&record).value(Payload::NULL)).await.unwrap();
            let copy = records.next().await.unwrap().unwrap();
            assert_eq!((copy.key, copy.value, copy.headers), (record.key, None, record.headers));
            let metrics = kauri.metrics();
            assert_eq!((metrics.records_acknowledged, metrics.records_received, metrics.bytes_sent), (2, 2, 11));
            assert!(metrics.to_string().contains("\nkauri_client_records_sent_total 2\n"));
        });
    }
}

#[cfg(feature = "serde")]
#[test]
fn values_are_written_and_read_as_json() {
    use kauri_client::Json;
    run(world(0), async |harness| {
        let kauri = harness.connect(|builder| builder).await;
        kauri.send("t", Json(&("apples", 2))).await.unwrap();
        let record = kauri.subscribe("t").await.unwrap().next().await.unwrap().unwrap();
        assert_eq!((record.text(), record.json()), (Ok(r#"["apples",2]"#), Ok(("apples", 2))));
        assert!(matches!(record.json::<u8>(), Err(Error::Decode { offset: 0, .. })));
        let keys_are_no_strings = std::collections::BTreeMap::from([((1, 2), 3)]);
        assert!(matches!(kauri.send("t", Json(keys_are_no_strings)).await, Err(Error::Encode(_))));
    });
}

#[test]
fn records_keep_the_order_of_their_first_polls_through_a_full_buffer() {
    let mut world = run(world(0), async |harness| {
        let kauri = harness.connect(small_buffer).await;
        try_join_all((0..200u32).map(|value| kauri.send("t", value.to_be_bytes()).partition(0))).await.unwrap();
        let more = (200..400u32).map(|value| NewRecord::new(value.to_be_bytes()).partition(0));
        let delivered = kauri.send_all("t", more).await.unwrap();
        assert!(delivered.iter().map(|it| it.offset.unwrap()).eq(200..400));
        assert!(kauri.metrics().records_delayed > 100);
    });
    assert!(values(&mut world, 0).into_iter().eq(0..400));
}

#[test]
fn a_dropped_send_is_written_at_most_once_and_blocks_no_other() {
    let mut entered = Vec::new();
    let mut world = run(world(0), async |harness| {
        let kauri = harness.connect(small_buffer).await;
        let send = |value: u32| kauri.send("t", value.to_be_bytes()).partition(0);
        drop(send(1000));
        assert!(send(0).now_or_never().is_none());
        entered.push(0);
        entered.extend((1..).take_while(|value| send(*value).try_enqueue().is_ok()));
        assert_eq!(send(1001).try_enqueue().unwrap_err().kind(), ErrorKind::BufferFull);
        assert!(send(1002).now_or_never().is_none() && send(1003).enqueue().now_or_never().is_none());
        let mut neglected = send(500);
        assert!((&mut neglected).now_or_never().is_none());
        send(501).await.unwrap();
        entered.extend([500, 501]);
    });
    assert_eq!(values(&mut world, 0), entered);
}

#[test]
fn each_clone_reports_an_unawaited_failure() {
    run(world(0), async |harness| {
        let kauri = harness.connect(|builder| builder).await;
        let earlier = kauri.clone();
        kauri.send("missing", "enqueued").enqueue().await.unwrap();
        assert!(kauri.send("missing", "dropped").now_or_never().is_none());
        assert!(kauri.flush().now_or_never().is_none());
        harness.sleep(5 * SECOND).await;
        let later = kauri.clone();
        for client in [&kauri, &earlier, &later] {
            let error = client.flush().await.unwrap_err();
            assert!(matches!(error, Error::Flush { failed: 2, .. }) && error.kind() == ErrorKind::NotFound, "{error}");
            client.flush().await.unwrap();
        }
        kauri.clone().flush().await.unwrap();
    });
}

#[test]
fn a_failure_is_reported_if_its_future_is_dropped_after_it_happened() {
    run(world(0), async |harness| {
        let kauri = harness.connect(|builder| builder).await;
        let (mut one, mut all) = (kauri.send("missing", "a"), Box::pin(kauri.send_all("missing", ["b", "c"])));
        assert!((&mut one).now_or_never().is_none() && (&mut all).now_or_never().is_none());
        harness.sleep(5 * SECOND).await;
        drop((one, all));
        assert!(matches!(kauri.flush().await, Err(Error::Flush { failed: 3, .. })));
        kauri.send_all("missing", ["d", "e"]).await.unwrap_err();
        kauri.flush().await.expect("flush does not repeat errors that send_all returned");
    });
}

#[test]
fn a_record_with_a_partition_does_not_overtake_one_that_waits_for_metadata() {
    let mut world = world(0);
    world.brokers.create("t", 1);
    let mut world = run(world, async |harness| {
        let kauri = harness.connect(|builder| builder).await;
        kauri.send("t", 0u32.to_be_bytes()).try_enqueue().unwrap();
        kauri.send("t", 1u32.to_be_bytes()).partition(0).await.unwrap();
    });
    assert_eq!(values(&mut world, 0), [0, 1]);
}

#[test]
fn the_wait_for_a_missing_topic_starts_at_the_first_response() {
    run(world(0), async |harness| {
        let kauri = harness.connect(|builder| builder).await;
        [1, 2].into_iter().for_each(|node| harness.world().down(node));
        let delivery = kauri.send("new", "value").try_enqueue().unwrap();
        harness.sleep(3 * SECOND).await;
        [1, 2].into_iter().for_each(|node| harness.world().up(node));
        let is_requested =
            |request: &Request| matches!(request, Request::Metadata(it) if it.topics.iter().flatten().count() > 0);
        harness.world().keep_requests = true;
        while !harness.world().requests.iter().any(|(_, request)| is_requested(request)) {
            harness.sleep(SECOND / 10).await;
        }
        harness.sleep(SECOND / 2).await;
        harness.world().brokers.create("new", 1);
        delivery.await.unwrap();
    });
}

#[test]
fn the_longest_timeouts_cause_no_panic() {
    run(world(5), async |harness| {
        let endless = |builder: Builder| builder.cluster_config(|config| config.request_timeout = Duration::MAX);
        let kauri =
            harness.connect(|builder| endless(builder).timeout(Duration::MAX).delivery_timeout(Duration::MAX)).await;
        kauri.send("t", "value").await.unwrap();
        let subscribe = kauri.subscribe("t").group("g").commit_interval(Duration::MAX);
        let mut records = subscribe.processing_time_max(Duration::MAX).await.unwrap();
        records.next().await.unwrap().unwrap();
        records.close().await.unwrap();
    });
}

#[test]
fn closing_sends_lingering_and_queued_records_through_an_outage() {
    let mut world = run(world(0), async |harness| {
        let kauri = harness.connect(|builder| small_buffer(builder).linger(100 * SECOND)).await;
        let mut sends: Vec<_> = (0..50u32).map(|value| kauri.send("t", value.to_be_bytes()).partition(0)).collect();
        assert!(sends.iter_mut().all(|send| send.now_or_never().is_none()));
        [1, 2].into_iter().for_each(|node| harness.world().down(node));
        assert_eq!(harness.timeout(10 * SECOND, kauri.close()).await, None);
        assert_eq!(kauri.clone().send("t", "late").await, Err(Error::Closed));
        assert_eq!(kauri.subscribe("t").await.unwrap_err().kind(), ErrorKind::Closed);
        [1, 2].into_iter().for_each(|node| harness.world().up(node));
        kauri.close().await.unwrap();
        assert!(harness.elapsed() < 20 * SECOND);
    });
    assert!(values(&mut world, 0).into_iter().eq(0..50));
}

#[test]
fn closing_reports_unsent_records() {
    run(world(0), async |harness| {
        let kauri = harness.connect(|builder| builder.delivery_timeout(5 * SECOND)).await;
        [1, 2].into_iter().for_each(|node| harness.world().down(node));
        kauri.send("t", "value").enqueue().await.unwrap();
        assert!(kauri.close().await.unwrap_err().is_retriable());
    });
}

#[test]
fn leaving_the_loop_by_an_error_commits_all_but_the_record_that_failed() {
    let mut done = [0; 2];
    let world = run(world(10), async |harness| {
        let (kauri, mut records) = member(harness).await;
        let done = &mut done;
        let worker = async move {
            while let Some(record) = records.next().await {
                let record = record.unwrap();
                // Longer than the commit interval.
                harness.sleep(2 * SECOND).await;
                if record.offset == 7 {
                    return Err(record);
                }
                done[record.partition as usize] = record.offset + 1;
            }
            Ok(())
        };
        worker.await.unwrap_err();
        kauri.close().await.unwrap();
    });
    assert!(done.contains(&7) && has_left(&world));
    assert_eq!([0, 1].map(|partition| committed(&world, partition)), done);
}

#[test]
fn a_batch_over_several_partitions_is_committed_only_as_a_whole() {
    for finishes in [false, true] {
        let world = run(world(10), async |harness| {
            let (_kauri, mut records) = member(harness).await;
            assert!(matches!(records.next_event().await, Some(Ok(Event::Rebalance(Rebalance::Assigned(_))))));
            harness.sleep(SECOND).await;
            assert_eq!(records.lag(), Some(20));
            assert_eq!(records.next_batch(3).await.unwrap().unwrap().len(), 3);
            assert_eq!(records.next_batch(100).await.unwrap().unwrap().len(), 17);
            harness.sleep(5 * SECOND).await;
            if finishes { records.close().await.unwrap() } else { records.abandon().await }
        });
        assert_eq!(committed(&world, 0) + committed(&world, 1), if finishes { 20 } else { 3 });
        assert!(has_left(&world));
    }
}

#[test]
fn futures_that_are_never_polled_commit_nothing() {
    let world = run(world(10), async |harness| {
        let (kauri, mut records) = member(harness).await;
        records.next().await.unwrap().unwrap();
        drop(records.next());
        drop(records.commit());
        harness.sleep(5 * SECOND).await;
        drop(records.close());
        kauri.close().await.unwrap();
    });
    assert_eq!(committed(&world, 0) + committed(&world, 1), 0);
}

#[test]
fn a_commit_and_a_close_go_on_when_their_futures_are_dropped() {
    run(world(10), async |harness| {
        let (_kauri, mut records) = member(harness).await;
        let total = || (0..2).map(|partition| committed(&harness.world(), partition)).sum::<i64>();
        records.next().await.unwrap().unwrap();
        assert!(records.commit().now_or_never().is_none());
        harness.sleep(SECOND / 10).await;
        assert_eq!(total(), 1);
        records.next().await.unwrap().unwrap();
        assert!(records.close().now_or_never().is_none());
        harness.sleep(SECOND / 10).await;
        assert_eq!(total(), 2);
        // The request to leave waits behind a fetch.
        harness.sleep(SECOND).await;
        assert!(has_left(&harness.world()));
    });
}

#[test]
fn closing_a_subscription_reports_a_failed_final_commit() {
    run(world(10), async |harness| {
        let (_kauri, mut records) = member(harness).await;
        records.next().await.unwrap().unwrap();
        harness.world().down(1);
        assert!(matches!(records.close().await, Err(Error::Commit(_))));
    });
}

#[test]
fn dropped_reads_lose_no_record() {
    run(world(0), async |harness| {
        let (_kauri, mut records) = member(harness).await;
        let (mut offsets, mut dropped) = (Vec::new(), 0);
        for round in 0..3000 {
            if round % 100 == 0 && round < 2000 {
                fill(&mut harness.world(), 0, 2, 5);
            }
            let wait_max = Duration::from_micros(round % 7 * 300);
            let taken = match round % 3 {
                0 => harness.timeout(wait_max, records.next()).await.map(|it| vec![it.unwrap().unwrap()]),
                1 => harness.timeout(wait_max, records.next_batch(3)).await.map(|it| it.unwrap().unwrap()),
                _ => harness.timeout(wait_max, records.next_event()).await.map(|it| match it.unwrap().unwrap() {
                    Event::Record(record) => vec![record],
                    Event::Rebalance(_) => Vec::new(),
                }),
            };
            dropped += usize::from(taken.is_none());
            offsets.extend(taken.into_iter().flatten().map(|record| record.offset));
        }
        assert!(offsets.into_iter().eq(0..200) && dropped > 1000);
    });
}

#[test]
fn closing_the_client_ends_a_waiting_stream() {
    let world = run(world(10), async |harness| {
        let (kauri, mut records) = member(harness).await;
        let close = async {
            harness.sleep(SECOND / 2).await;
            kauri.close().await
        };
        let read = async {
            let mut all = Vec::new();
            while let Some(record) = records.next().await {
                all.push(record?);
            }
            Ok::<_, Error>(all)
        };
        let (all, closed) = futures_util::future::join(read, close).await;
        assert_eq!((all.unwrap().len(), closed), (20, Ok(())));
    });
    assert!(committed(&world, 0) == 10 && committed(&world, 1) == 10 && has_left(&world));
}

#[test]
fn an_adapter_that_reads_ahead_commits_no_unfinished_record() {
    let world = run(world(10), async |harness| {
        let (_kauri, records) = member(harness).await;
        let mut results = records.map_ok(|_| std::future::pending::<Result<(), Error>>()).try_buffered(8);
        let first = harness.timeout(10 * SECOND, results.next()).await;
        assert!(matches!(first, Some(Some(Err(Error::Config(_))))), "{first:?}");
        assert_eq!(results.next().await, None);
    });
    assert_eq!((committed(&world, 0), committed(&world, 1)), (0, 0));
}

#[test]
fn a_member_commits_manually_before_a_revocation() {
    run(world(5), async |harness| {
        let kauri = harness.connect(|builder| builder).await;
        let mut records = kauri.subscribe("t").group("g").manual_commits().await.unwrap();
        let first: Vec<_> = records.by_ref().take(10).try_collect().await.unwrap();
        records.commit_record(first.iter().find(|it| (it.partition, it.offset) == (1, 2)).unwrap()).await.unwrap();
        assert_eq!((records.committed("t", 0), records.committed("t", 1)), (None, Some(3)));
        if let Some(group) = &mut harness.world().brokers.group {
            group.assigns = Some(partition_set("t0"));
            group.rebalance();
        }
        assert_eq!(records.next_event().await, Some(Ok(Event::Rebalance(Rebalance::Revoking(partition_set("t1"))))));
        records.commit().await.unwrap();
        assert_eq!(committed(&harness.world(), 1), 5);
        assert_eq!(records.pause("t", 1).unwrap_err().kind(), ErrorKind::NotAssigned);
    });
}

#[test]
fn seeking_to_a_record_that_failed_keeps_it_uncommitted_through_a_rebalance() {
    let world = run(world(5), async |harness| {
        let (_kauri, mut records) = member(harness).await;
        while records.next().await.unwrap().is_ok_and(|record| (record.partition, record.offset) != (1, 3)) {}
        revoke_partition_1(harness).await;
        assert_eq!(records.assignment(), [("t".into(), 0)]);
        records.seek("t", 1, Start::Offset(3)).unwrap();
        while harness.timeout(10 * SECOND, records.next()).await.is_some() {}
    });
    assert_eq!(committed(&world, 1), 3);
}

#[test]
fn a_late_commit_does_not_touch_the_partition_of_another_member() {
    let world = run(world(5), async |harness| {
        let kauri = harness.connect(|builder| builder).await;
        let mut records = kauri.subscribe("t").group("g").manual_commits().await.unwrap();
        let first: Vec<_> = records.by_ref().take(10).try_collect().await.unwrap();
        revoke_partition_1(harness).await;
        assert_eq!(harness.timeout(10 * SECOND, records.next()).await, None);
        let late = first.iter().find(|record| record.partition == 1).unwrap();
        assert_eq!(records.commit_record(late).await.unwrap_err().kind(), ErrorKind::NotAssigned);
    });
    assert_eq!(committed(&world, 1), 0);
}

#[test]
fn an_automatic_commit_does_not_undo_a_manual_one_within_a_batch() {
    let world = run(world(5), async |harness| {
        let (_kauri, mut records) = member(harness).await;
        let mut batch = Vec::new();
        while batch.is_empty() {
            batch = records.next_batch(100).await.unwrap().unwrap();
            batch.retain(|record| record.partition == 0);
        }
        records.commit_record(&batch[2]).await.unwrap();
        harness.sleep(3 * SECOND).await;
        assert_eq!(committed(&harness.world(), 0), 3);
        records.abandon().await;
    });
    assert_eq!(committed(&world, 0), 3);
}

#[test]
fn closing_a_subscription_after_its_client_tells_whether_all_was_committed() {
    for is_waiting in [false, true] {
        run(world(5), async |harness| {
            let (kauri, mut records) = member(harness).await;
            records.next().await.unwrap().unwrap();
            while is_waiting && harness.timeout(SECOND, records.next()).await.is_some() {}
            kauri.close().await.unwrap();
            assert_eq!(records.close().await, if is_waiting { Ok(()) } else { Err(Error::Closed) });
        });
    }
}

#[test]
fn an_offset_reset_is_not_undone_by_the_last_batch() {
    run(world(10), async |harness| {
        let kauri = harness.connect(|builder| builder).await;
        let mut records = kauri.subscribe("t").partitions([0]).reset(OffsetReset::Earliest).await.unwrap();
        while records.next().await.unwrap().unwrap().offset < 9 {}
        harness.world().brokers.partition("t", 0).log.truncate(1);
        harness.world().brokers.end_sessions();
        harness.sleep(5 * SECOND).await;
        let next = harness.timeout(5 * SECOND, records.next()).await;
        assert_eq!(next.flatten().map(|record| record.unwrap().offset), Some(0));
    });
}

#[test]
fn a_partition_is_paused_stopped_and_moved_while_the_others_go_on() {
    run(world(5), async |harness| {
        let kauri =
            harness.connect(|builder| builder.cluster_config(|config| config.metadata_age_max = 10 * SECOND)).await;
        let mut records = kauri.subscribe("t").await.unwrap();
        let position = |record: Option<kauri_client::Result<kauri_client::Record>>| {
            record.unwrap().map(|record| (record.partition, record.offset)).map_err(|error| error.kind())
        };
        records.pause("t", 0).unwrap();
        records.seek("t", 1, Start::Offset(99)).unwrap();
        assert_eq!(position(records.next().await), Err(ErrorKind::OutOfRange));
        records.seek("t", 1, Start::Offset(4)).unwrap();
        assert_eq!(position(records.next().await), Ok((1, 4)));
        harness.world().brokers.create("other", 1);
        let added = harness.world().brokers.topics.remove("other").unwrap();
        harness.world().brokers.topics.get_mut("t").unwrap().extend(added);
        fill(&mut harness.world(), 2, 1, 1);
        assert_eq!(position(records.next().await), Ok((2, 0)));
        records.resume("t", 0).unwrap();
        assert_eq!(position(records.next().await), Ok((0, 0)));
    });
}

#[test]
fn a_stream_that_is_always_ready_lets_other_tasks_run() {
    run(world(500), async |harness| {
        let mut records = harness.connect(|builder| builder).await.subscribe("t").await.unwrap();
        harness.sleep(SECOND).await;
        assert!((100..200).contains(&std::iter::from_fn(|| records.next().now_or_never()).count()));
    });
}

/// The offset of the next record of one partition, or `None` at its end.
async fn take(records: &mut Subscription, partition: i32) -> Option<i64> {
    let topic = "t".into();
    loop {
        let peeked = records.peek_from(&topic, partition);
        assert_eq!(records.take_from(&topic, partition), peeked);
        match peeked {
            Head::Record(record) => return Some(record.offset),
            Head::End => return None,
            Head::Pending => drop(records.changed().await.unwrap()),
        }
    }
}

#[test]
fn one_partition_is_read_to_its_end_while_another_fills_the_prefetch_buffer() {
    run(world(500), async |harness| {
        let small =
            |builder: Builder| builder.consumer_config(|it| (it.prefetch_bytes, it.partition_bytes) = (300, 2000));
        let mut records = harness.connect(small).await.subscribe("t").group("g").await.unwrap();
        assert_eq!(take(&mut records, 0).await, Some(0));
        for offset in (0..500).map(Some).chain([None]) {
            assert_eq!(harness.timeout(5 * SECOND, take(&mut records, 1)).await, Some(offset));
        }
        assert_eq!(harness.timeout(5 * SECOND, records.changed()).await, None);
        fill(&mut harness.world(), 1, 1, 1);
        assert_eq!(harness.timeout(5 * SECOND, records.changed()).await, Some(Ok(None)));
        assert_eq!(take(&mut records, 1).await, Some(500));
        let next = records.next().await.unwrap().unwrap();
        assert_eq!((next.partition, next.offset), (0, 1), "both ways of reading share the position");
    });
}

#[test]
fn a_partition_that_starts_again_at_its_end_learns_that_it_is_there() {
    run(world(10), async |harness| {
        let mut records = harness.connect(|builder| builder).await.subscribe("t").await.unwrap();
        // The fetch session has the partition at this offset already, so an incremental response would omit it.
        for _ in 0..3 {
            records.seek("t", 0, Start::Offset(10)).unwrap();
            assert_eq!(harness.timeout(5 * SECOND, take(&mut records, 0)).await, Some(None));
        }
    });
}

#[test]
fn taking_from_one_partition_never_skips_a_rebalance() {
    run(world(10), async |harness| {
        let (_kauri, mut records) = member(harness).await;
        assert_eq!(take(&mut records, 0).await, Some(0));
        revoke_partition_1(harness).await;
        assert_eq!(records.take_from(&"t".into(), 0), Head::Pending);
        assert_eq!(records.changed().await, Ok(Some(Rebalance::Revoking(partition_set("t1")))));
        assert_eq!(take(&mut records, 0).await, Some(1));
    });
}

#[test]
fn rewinding_returns_every_partition_to_its_commit_and_reports_it_once() {
    run(world(10), async |harness| {
        let kauri = harness.connect(|builder| builder).await;
        harness.world().brokers.group.as_mut().unwrap().committed.insert(("t".into(), 0), 3);
        let mut records = kauri.subscribe("t").group("g").transactional().await.unwrap();
        for _ in 0..2 {
            assert_eq!((take(&mut records, 0).await, take(&mut records, 1).await), (Some(3), Some(0)));
            records.rewind();
            harness.sleep(SECOND).await;
            records.rewind();
            assert_eq!(records.assigned_at("t", 0).unwrap_err().kind(), ErrorKind::NotAssigned);
            harness.sleep(SECOND).await;
            assert_eq!(records.changed().await, Ok(Some(Rebalance::Assigned(partition_set("t0 t1")))));
            assert_eq!(harness.timeout(SECOND, records.changed()).await, None);
            assert_eq!(records.assigned_at("t", 0).unwrap().map(|committed| committed.offset), Some(3));
            assert_eq!(records.assigned_at("t", 1), Ok(None));
        }
    });
}

/// Compiles only if these futures can be spawned.
#[allow(dead_code, reason = "the test is that it compiles")]
#[expect(clippy::manual_async_fn, reason = "the bound Send is the test")]
fn futures_are_send(kauri: Client) -> impl Future<Output = kauri_client::Result<()>> + Send {
    async move {
        kauri.send_all("t", ["a", "b"]).await?;
        let mut records = kauri.subscribe("t").group("g").await?;
        let mut transactions = kauri.transactions("id").await?;
        let mut transaction = transactions.begin_with(&records).await?;
        for record in records.next_batch(1).await.unwrap()? {
            transaction.send("t", record.bytes()).await?;
            records.commit_record(&record).await?;
        }
        transaction.commit().await?;
        let admin = kauri.admin();
        admin.delete_topic("t").await?;
        admin.offsets("t").await?;
        admin.ensure_topic("t").await?;
        admin.reassign_partitions([("t", 0, None)]).await?;
        admin.create_acls([]).await?;
        admin.set_user("bob", &[]).await?;
        admin.delete_user("bob", &[]).await?;
        admin.alter_quotas(Default::default(), [("k", None)]).await?;
        admin.set_topic_config("t", "k", None).await?;
        admin.set_group_offsets("g", [("t", 0, 0)]).await?;
        records.close().await
    }
}

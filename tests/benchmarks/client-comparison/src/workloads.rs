//! The measured workloads. All clients run the same code.
//!
//! Invariant: measurements exclude connecting and the first records. The exception is a consumer's CPU time, which
//! counts from its creation because it prefetches.

use std::{
    cell::RefCell,
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use kauri_client::NewTopic;
use rustix::{
    process::{Pid, Signal, kill_process},
    time::{ClockId, clock_gettime},
};
use tokio::time::{interval, sleep, timeout};

use crate::clients::{Client, Consumer, PARTITIONS, Producer, Result, rdkafka::Rdkafka, value};

const LINGER: Duration = Duration::from_millis(5);
/// Records sent to each partition before the producer waits for their results.
const ROUND_RECORDS: usize = 10_000;
/// Round trips before measurement starts.
const WARM_UP_RECORDS: usize = 30;
/// Interval between records in the failover workload.
const FAILOVER_INTERVAL: Duration = Duration::from_micros(500);
/// A record that is not acknowledged or not received within this time counts as failed or missed.
const FAILOVER_WAIT_MAX: Duration = Duration::from_secs(15);

pub type Figures = Vec<(&'static str, f64)>;

/// Measures produce throughput. Writes `records` records, plus one warm-up record per partition.
pub async fn produce<C: Client>(bootstrap: &str, topic: &str, records: usize) -> Result<Figures> {
    let admin = create(bootstrap, topic).await?;
    let (producer, value) = (C::producer(bootstrap, topic, LINGER).await?, value(0));
    producer.send_many(&value, 1).await?;
    let each = records / PARTITIONS as usize;
    let meter = Meter::start();
    for first in (0..each).step_by(ROUND_RECORDS) {
        producer.send_many(&value, ROUND_RECORDS.min(each - first)).await?;
    }
    let figures = meter.stop(each * PARTITIONS as usize);
    let offsets = admin.offsets(topic).await?;
    if offsets.values().any(|range| range.end != each as i64 + 1) {
        return Err(
            format!("each partition should hold {each} records and one, but the offsets are {offsets:?}").into()
        );
    }
    Ok(figures)
}

/// Reads a topic that [`produce`] has filled.
pub async fn consume<C: Client>(bootstrap: &str, topic: &str, records: usize) -> Result<Figures> {
    let meter = Meter::start();
    let mut consumer = C::consumer(bootstrap, topic).await?;
    for _ in 0..records {
        consumer.next().await?;
    }
    Ok(meter.stop(records))
}

/// Measures acknowledgement and end-to-end latency, one record at a time and without linger.
pub async fn latency<C: Client>(bootstrap: &str, topic: &str, records: usize) -> Result<Figures> {
    create(bootstrap, topic).await?;
    let producer = C::producer(bootstrap, topic, Duration::ZERO).await?;
    let mut consumer = C::consumer(bootstrap, topic).await?;
    let (mut acknowledged, mut received) = (Vec::new(), Vec::new());
    for number in 0..WARM_UP_RECORDS + records {
        let began = Instant::now();
        let send = async { producer.send(partition_of(number), value(number)).await.map(|()| began.elapsed()) };
        let receive = async { consumer.next().await.map(|found| (found, began.elapsed())) };
        let (until_acknowledged, (found, until_received)) = tokio::try_join!(send, receive)?;
        if found != number {
            return Err(format!("record {found} came instead of record {number}").into());
        }
        if number >= WARM_UP_RECORDS {
            acknowledged.push(until_acknowledged);
            received.push(until_received);
        }
    }
    Ok(vec![
        ("acknowledged_p50", percentile(&mut acknowledged, 50)),
        ("acknowledged_p99", percentile(&mut acknowledged, 99)),
        ("received_p50", percentile(&mut received, 50)),
        ("received_p99", percentile(&mut received, 99)),
    ])
}

/// The timeline of one record in the failover workload.
#[derive(Clone, Copy, Default)]
struct Timeline {
    sent: Option<Instant>,
    acknowledged: Option<Instant>,
    received: Option<Instant>,
}

/// Produces at a fixed rate while consuming, and kills the leader of partition 0 after a third of the records. `pids`
/// are the process ids of nodes 1, 2 and 3. The application never resends a record.
pub async fn failover<C: Client>(bootstrap: &str, topic: &str, records: usize, pids: &[i32]) -> Result<Figures> {
    let admin = create(bootstrap, topic).await?;
    let producer = C::producer(bootstrap, topic, LINGER).await?;
    let mut consumer = C::consumer(bootstrap, topic).await?;
    // Warm up with a record number outside the measured range.
    producer.send_many(&value(records), 1).await?;
    for _ in 0..PARTITIONS {
        consumer.next().await?;
    }
    let leader = admin.describe_topic(topic).await?.partitions[&0].leader.ok_or("partition 0 has no leader")?;
    let victim = pids.get(leader as usize - 1).copied().and_then(Pid::from_raw).ok_or("the leader has no pid")?;

    let fates = RefCell::new(vec![Timeline::default(); records]);
    let send = async |number: usize| {
        fates.borrow_mut()[number].sent = Some(Instant::now());
        if let Ok(Ok(())) = timeout(FAILOVER_WAIT_MAX, producer.send(partition_of(number), value(number))).await {
            fates.borrow_mut()[number].acknowledged = Some(Instant::now());
        }
    };
    let produce = async {
        let (mut ticks, mut in_flight, mut number) = (interval(FAILOVER_INTERVAL), FuturesUnordered::new(), 0);
        while number < records {
            tokio::select! {
                _ = ticks.tick() => {
                    if number == records / 3 {
                        kill_process(victim, Signal::KILL)?;
                    }
                    in_flight.push(send(number));
                    number += 1;
                }
                Some(()) = in_flight.next() => {}
            }
        }
        in_flight.count().await;
        let ended = Instant::now();
        let is_awaited = |fate: &Timeline| fate.acknowledged.is_some() && fate.received.is_none();
        while fates.borrow().iter().any(is_awaited) && ended.elapsed() < FAILOVER_WAIT_MAX {
            sleep(Duration::from_millis(10)).await;
        }
        Result::<()>::Ok(())
    };
    let consume = async {
        loop {
            match consumer.next().await {
                Ok(number) => drop(fates.borrow_mut()[number].received.get_or_insert_with(Instant::now)),
                // rdkafka reports each lost connection as an error, then recovers.
                Err(_) => sleep(Duration::from_millis(1)).await,
            }
        }
    };
    tokio::select! {
        produced = produce => produced?,
        () = consume => {}
    }

    // Verify the log with the same third-party consumer for all clients.
    let mut copies = vec![0_usize; records + 1];
    let mut reader = Rdkafka::consumer(bootstrap, topic).await?;
    let mut left: i64 = admin.offsets(topic).await?.values().map(|range| range.end).sum();
    while left > 0 {
        if let Ok(number) = Consumer::next(&mut reader).await {
            copies[number] += 1;
            left -= 1;
        }
    }
    let fates = fates.into_inner();
    let count = |is_counted: fn(&Timeline, usize) -> bool| {
        fates.iter().zip(&copies).filter(|(fate, copies)| is_counted(fate, **copies)).count() as f64
    };
    let longest = |until: fn(&Timeline) -> Option<Instant>| {
        milliseconds(fates.iter().filter_map(|fate| Some(until(fate)? - fate.sent?)).max().unwrap_or_default())
    };
    Ok(vec![
        ("failed", count(|fate, _| fate.acknowledged.is_none())),
        ("lost", count(|fate, copies| fate.acknowledged.is_some() && copies == 0)),
        ("duplicated", count(|_, copies| copies > 1)),
        ("missed", count(|fate, copies| fate.acknowledged.is_some() && copies > 0 && fate.received.is_none())),
        ("longest_acknowledged", longest(|fate| fate.acknowledged)),
        ("longest_received", longest(|fate| fate.received)),
    ])
}

/// Creates the topic and waits until every partition has a leader.
async fn create(bootstrap: &str, topic: &str) -> Result<kauri_client::Admin> {
    let admin = kauri_client::connect(bootstrap).await?.admin();
    admin.create_topic(NewTopic::new(topic).partitions(PARTITIONS).replication_factor(3)).await?;
    admin.offsets(topic).await?;
    Ok(admin)
}

fn partition_of(number: usize) -> i32 {
    (number % PARTITIONS as usize) as i32
}

struct Meter {
    began: Instant,
    processor_seconds: f64,
}

impl Meter {
    fn start() -> Self {
        Self { began: Instant::now(), processor_seconds: processor_seconds() }
    }

    fn stop(self, records: usize) -> Figures {
        vec![
            ("per_processor_second", records as f64 / (processor_seconds() - self.processor_seconds)),
            ("per_second", records as f64 / self.began.elapsed().as_secs_f64()),
        ]
    }
}

/// User and system CPU time of all threads of this process.
fn processor_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

fn percentile(times: &mut [Duration], percent: usize) -> f64 {
    times.sort();
    milliseconds(times[(times.len() * percent).div_ceil(100) - 1])
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

//! Three workers with model sources and sinks, under crashes, pauses, broker faults and changes of configuration.
//!
//! The other systems are restored and fail over. Every row must arrive once and in order, and all tasks must run after the faults. This test must find the
//! planted bugs whose names begin with `connect-`.

mod lake;
mod models;

use std::{collections::BTreeSet, time::Duration};

use kauri_client::{Builder, Client, ErrorKind};
use kauri_connect::{Config, Connectors, Setup, State, Target, Worker};
use kauri_sim_services::{Instance, Run, Simulation};
use tokio::time::sleep;

use self::lake::{LakeSink, TableSource};
use self::models::{KEYS, LedgerSource, ModelSink, ModelSource, ROWS, WORLD, is_malformed, is_refused, text_of};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Two, so that the open transaction of one holds back the offsets of the other.
const SOURCES: [&str; 2] = ["left", "right"];
const SINKS: [&str; 2] = ["exact", "plain"];

#[derive(Clone, Copy)]
enum Change {
    /// With this `tasks.max`.
    Put(&'static str, usize),
    Set(&'static str, Target),
    Restart(&'static str),
    Delete(&'static str),
    /// Deletes the group of a stopped sink, as the expiry of its offsets does.
    DeleteGroup(&'static str),
    /// Waits until this sink warns of repeated records, if its deleted group had offsets.
    ExpectWarning(&'static str),
}

/// The connectors with their tasks, at the start and at the end.
const CONNECTORS: [(&str, usize); 7] =
    [("table", 1), ("lake", 2), ("left", 1), ("right", 1), ("ledger", 1), ("exact", 2), ("plain", 2)];
/// How many rows are lost by the target of the exact sink, and by the ledger, when the sources have so many.
const SETBACKS: [(i64, usize, i64); 4] = [(60, 2, 9), (130, 25, 0), (200, 1, 70), (280, 1000, 3)];
const CHANGES: [Change; 19] = [
    Change::Put("exact", 4),
    Change::Restart("right"),
    Change::Set("right", Target::Paused),
    Change::Set("right", Target::Running),
    Change::Set("plain", Target::Stopped),
    Change::Set("exact", Target::Paused),
    Change::DeleteGroup("plain"),
    Change::DeleteGroup("exact"),
    Change::Set("exact", Target::Running),
    Change::Set("plain", Target::Running),
    Change::Put("lake", 1),
    Change::Delete("left"),
    Change::Put("left", 1),
    Change::ExpectWarning("plain"),
    Change::Put("plain", 1),
    Change::Restart("exact"),
    Change::Put("exact", 2),
    Change::Put("plain", 2),
    Change::Put("lake", 2),
];

#[test]
fn every_row_arrives_once_and_in_order() {
    Simulation::new()
        .topic("left", 3)
        .topic("right", 1)
        .topic("ledger", 2)
        .topic("table", 3)
        .service("worker", 3, async |instance| work(instance).await)
        .service("rival", 2, async |instance| rival(instance).await)
        .service("database", 1, async |_| insert_rows().await)
        .service("operator", 1, async |_| operate().await)
        .until(|_| WORLD.lock().is_done)
        .seeds(0..2)
        .check(check);
}

async fn worker(name: &str) -> Result<Worker> {
    let sources = Connectors::default().source::<ModelSource>().source::<LedgerSource>().source::<TableSource>();
    let setup = Setup::new(sources.sink::<ModelSink>().sink::<LakeSink>());
    Ok(setup.distributed(Builder::from_env()?, "workers", name).await?)
}

/// Runs a worker, and notes what its REST API would say about the tasks.
async fn work(instance: Instance) -> Result {
    let worker = worker(instance.name()).await?;
    let watch = async {
        loop {
            let all_run = all_tasks_run(&worker);
            WORLD.lock().sees_all_run[instance.index()] = all_run;
            WORLD.lock().sees_ledger_fail = worker.statuses("ledger").iter().any(|it| it.state == State::Failed);
            WORLD.lock().warned.extend(SINKS.into_iter().filter(|sink| warns_of_repeats(&worker, sink)));
            sleep(Duration::from_secs(1)).await;
        }
    };
    worker.run(watch).await?;
    Ok(())
}

/// Starts further copies of a source, as a worker does that has missed a rebalance. Faults alone rarely let a task
/// start while its predecessor still commits.
async fn rival(instance: Instance) -> Result {
    while WORLD.lock().rows < ROWS / 2 {
        let setup = Setup::new(Connectors::default().source::<ModelSource>());
        let worker =
            setup.standalone(Builder::from_env()?, "workers", instance.name(), vec![config("right", 1)]).await?;
        worker.run(sleep(Duration::from_millis(700 + 230 * instance.index() as u64))).await?;
    }
    Ok(())
}

/// It takes longer than the faults, so the last rows pass only if the tasks run after them.
async fn insert_rows() -> Result {
    while WORLD.lock().rows < ROWS {
        sleep(Duration::from_millis(220)).await;
        let insert = |world: &mut models::World| {
            if let Some((_, in_target, in_ledger)) = SETBACKS.into_iter().find(|(at, ..)| *at == world.rows) {
                world.rewind_target(in_target);
                world.lake.roll_back(in_target);
                world.forks.push(world.rows - in_ledger);
            }
            world.rows += 1;
        };
        WORLD.call_sync(insert).ok();
    }
    Ok(())
}

fn config(name: &str, tasks: usize) -> Config {
    let mut config = vec![("name", name.to_owned()), ("tasks.max", tasks.to_string())];
    if SOURCES.contains(&name) {
        config.push(("connector.class", "model-source".to_owned()));
    } else if name == "table" {
        config.push(("connector.class", "table-source".to_owned()));
    } else if name == "lake" {
        config.extend([
            ("connector.class", "lake-sink".to_owned()),
            ("topics", "table".to_owned()),
            ("batch.size", "3".to_owned()),
            ("linger.ms", "2000".to_owned()),
            ("errors.tolerance", "all".to_owned()),
            ("errors.deadletterqueue.topic.name", "lake-dead".to_owned()),
        ]);
    } else if name == "ledger" {
        config.extend([
            ("connector.class", "ledger-source".to_owned()),
            ("request", WORLD.lock().forks.len().to_string()),
        ]);
    } else {
        config.extend([
            ("connector.class", "model-sink".to_owned()),
            ("exact", (name == "exact").to_string()),
            ("topics", SOURCES.join(",")),
            ("batch.size", "8".to_owned()),
            ("linger.ms", "700".to_owned()),
            ("errors.tolerance", "all".to_owned()),
            ("errors.deadletterqueue.topic.name", format!("{name}-dead")),
        ]);
    }
    config.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Changes connectors as the REST API does, through a worker that runs no tasks. Then it waits for the end.
async fn operate() -> Result {
    let worker = worker("operator").await?;
    let changes: Vec<_> = CONNECTORS.map(|(name, tasks)| Change::Put(name, tasks)).into_iter().chain(CHANGES).collect();
    let client = Builder::from_env()?.connect().await?;
    let made = WORLD.lock().changes;
    for (index, change) in changes.iter().enumerate().skip(made) {
        if index >= CONNECTORS.len() {
            sleep(Duration::from_secs(3)).await;
        }
        match *change {
            Change::Put(name, tasks) => worker.put(config(name, tasks), None).await?,
            Change::Set(name, target) => worker.set_target(name, target).await?,
            Change::Restart(name) => worker.restart(name, [0]).await?,
            Change::Delete(name) => worker.delete(name).await?,
            Change::DeleteGroup(name) => {
                let admin = client.admin();
                let group = format!("connect-{name}");
                if !admin.group_offsets(&group).await?.is_empty() {
                    WORLD.lock().lost_offsets.insert(name);
                }
                while admin.delete_group(&group).await.is_err_and(|error| error.kind() != ErrorKind::NotFound) {
                    sleep(Duration::from_secs(1)).await;
                }
            }
            Change::ExpectWarning(name) => {
                let has_lost_offsets = WORLD.lock().lost_offsets.contains(name);
                while has_lost_offsets && !WORLD.lock().warned.contains(name) {
                    sleep(Duration::from_secs(1)).await;
                }
            }
        }
        WORLD.call_sync(|world| world.changes += 1).ok();
    }
    while !(sinks_are_done(&client).await?
        && WORLD.lock().sees_all_run == [true; 3]
        && ledger_is_read(&client).await?
        && lake_is_done(&client).await?)
    {
        // It knows of a failover only from the task's state.
        if WORLD.lock().sees_ledger_fail {
            worker.put(config("ledger", 1), None).await?;
            sleep(Duration::from_secs(2)).await;
        }
        sleep(Duration::from_secs(1)).await;
    }
    WORLD.call_sync(|world| world.is_done = true).ok();
    Ok(())
}

fn warns_of_repeats(worker: &Worker, sink: &str) -> bool {
    worker.statuses(sink).iter().flat_map(|status| &status.warnings).any(|it| it.contains("may get records twice"))
}

fn all_tasks_run(worker: &Worker) -> bool {
    CONNECTORS.iter().all(|(name, tasks)| {
        let statuses = worker.statuses(name);
        statuses.len() == *tasks
            && statuses.iter().all(|status| status.state == State::Running && status.trace.is_none())
    })
}

/// Whether the lake has the last row, and its sink shows no lag.
async fn lake_is_done(client: &Client) -> Result<bool> {
    if !WORLD.lock().lake.has_last_row() {
        return Ok(false);
    }
    let offsets = client.admin().offsets("table").await?;
    let committed = client.admin().group_offsets("connect-lake").await?;
    Ok(offsets.into_iter().all(|(index, it)| {
        committed.get(&("table".into(), index)) == Some(&it.end) && WORLD.lock().lake.position(index) == it.end
    }))
}

/// Whether its topic has the last row.
async fn ledger_is_read(client: &Client) -> Result<bool> {
    let ends =
        Vec::from_iter(client.admin().offsets("ledger").await?.into_iter().map(|(at, it)| ("ledger", at, it.end)));
    let mut records = client.subscribe("ledger").await?;
    let mut rows = 0;
    while let Some(record) = records.next_until(&ends).await? {
        rows += i64::from(record.key.as_deref() == Some((ROWS - 1).to_string().as_bytes()));
    }
    Ok(rows > 0)
}

/// Whether each sink has stored the last row of each key, and has committed all that it has stored.
async fn sinks_are_done(client: &Client) -> Result<bool> {
    let stored = WORLD.lock().stored.clone();
    let mut last_rows = BTreeSet::new();
    for ((sink, partition), rows) in &stored {
        last_rows.extend(rows.iter().filter(|(_, row)| *row >= ROWS - KEYS).map(|it| (sink, &partition.topic, it.1)));
    }
    let is_good = |row: &i64| !is_malformed(*row) && !is_refused(*row);
    assert!((ROWS - KEYS..ROWS).all(|row| is_good(&row)), "choose ROWS so that sinks store the last rows");
    if last_rows.len() < SINKS.len() * SOURCES.len() * KEYS as usize {
        return Ok(false);
    }
    for ((sink, partition), rows) in &stored {
        let committed = client.admin().group_offsets(&format!("connect-{sink}")).await?;
        let committed = committed.get(&(partition.topic.as_str().into(), partition.index));
        if committed <= rows.iter().map(|(offset, _)| offset).max() {
            return Ok(false);
        }
    }
    Ok(true)
}

fn check(run: &Run) {
    WORLD.lock().lake.check();
    let number = |bytes: &[u8]| -> i64 { str::from_utf8(bytes).unwrap().trim_start_matches("row ").parse().unwrap() };
    let ledger = (0..ROWS).map(|row| (row.to_string(), WORLD.lock().ledger_row(row).to_string()));
    assert_eq!(run.table("ledger"), ledger.collect(), "the topic has rows that the ledger has lost");
    assert!(!WORLD.lock().warned.contains("exact"), "a sink with its own position has warned of repeated records");
    for source in SOURCES {
        run.assert_exactly_once(source, (0..ROWS).map(text_of));
        let is_in_order = run.records(source).is_sorted_by_key(|record| (record.partition, number(record.bytes())));
        assert!(is_in_order, "the rows of {source} are out of order");
    }
    for (sink, source) in SINKS.into_iter().flat_map(|sink| SOURCES.map(|source| (sink, source))) {
        let is_bad = |row: &i64| is_malformed(*row) || is_refused(*row);
        let world = WORLD.lock();
        let mut stored = Vec::new();
        for (_, rows) in world.stored.iter().filter(|((name, partition), _)| name == sink && partition.topic == source)
        {
            // The plain sink may get rows again, but the first arrivals are in order.
            let mut seen = BTreeSet::new();
            stored.extend(rows.iter().map(|(_, row)| *row).filter(|row| sink == "exact" || seen.insert(*row)));
        }
        let expected: Vec<_> =
            run.records(source).iter().map(|record| number(record.bytes())).filter(|row| !is_bad(row)).collect();
        let missing: Vec<_> = expected.iter().filter(|row| !stored.contains(row)).collect();
        assert!(missing.is_empty(), "{sink} lacks the rows {missing:?} of {source}");
        assert_eq!(stored, expected, "{sink} has rows of {source} twice or out of order");

        let letters = run.records(&format!("{sink}-dead")).iter();
        let letters = letters.filter(|letter| letter.header("__connect.errors.topic").unwrap() == source);
        let letters: BTreeSet<_> = letters.map(|letter| number(letter.bytes())).collect();
        assert_eq!(letters, (0..ROWS).filter(is_bad).collect(), "wrong dead letters of {sink} for {source}");
    }
}

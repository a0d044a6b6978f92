//! Exact counts while processes are killed, short restarts, and damaged state directories.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use kauri_tests::cluster::{ApacheKafka, Cluster};

use crate::harness::Application;

const INSTANCES: usize = 3;
const PARTITIONS: i32 = 6;
const VALUES: u64 = 1000;
/// The input is this many records every 10 ms.
const BATCH: u64 = 50;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run on Apache Kafka, from this directory of jars
    #[arg(long)]
    apache_kafka: Option<PathBuf>,
    /// How often a broker and an instance are killed
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// The keys of the instance that restarts
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Leave out the restarts with many keys
    #[arg(long, conflicts_with = "keys")]
    counts_only: bool,
}

pub(crate) fn run(options: &Options) {
    if let Some(jars) = &options.apache_kafka {
        let mut kafka =
            ApacheKafka::start(jars, 3, "offsets.topic.num.partitions=3\ntransaction.state.log.num.partitions=3");
        let bootstrap = kafka.bootstrap();
        count_exactly(&bootstrap, options.rounds, |id, runs| if runs { kafka.restart(id) } else { kafka.kill(id) });
        if !options.counts_only {
            restart_and_rebuild(&bootstrap, options.keys);
        }
    } else {
        let mut cluster = Cluster::start(3);
        let bootstrap = cluster.bootstrap();
        let set_running = |id, runs| if runs { cluster.node(id).start() } else { cluster.node(id).kill() };
        count_exactly(&bootstrap, options.rounds, set_running);
        if !options.counts_only {
            restart_and_rebuild(&bootstrap, options.keys);
        }
    }
}

fn count_exactly(bootstrap: &str, rounds: usize, mut set_running: impl FnMut(i32, bool)) {
    let mut app = Application::new(bootstrap.to_owned(), "crashes", PARTITIONS);
    let mut instances: Vec<_> = (0..INSTANCES).map(|number| app.start(number, &["--by-value"])).collect();
    let (written, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let (kauri, count, is_stopped) = (app.kauri.clone(), Arc::clone(&written), Arc::clone(&stop));
    let writer = app.runtime.spawn(async move {
        while !is_stopped.load(Ordering::Relaxed) {
            let first = count.load(Ordering::Relaxed);
            for number in first..first + BATCH {
                kauri.send("crashes-in", (number % VALUES).to_string()).key(number.to_string()).enqueue().await?;
            }
            count.store(first + BATCH, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        kauri.flush().await
    });
    let catch_up = |app: &mut Application| {
        // Twice, so that records from after the fault are counted in every partition.
        let began = Instant::now();
        for _ in 0..2 {
            app.read_counts(written.load(Ordering::Relaxed) + 10 * BATCH, true);
        }
        began.elapsed()
    };
    catch_up(&mut app);
    for round in 0..rounds {
        let (broker, number) = ((round % 3 + 1) as i32, round % INSTANCES);
        set_running(broker, false);
        let after_broker = catch_up(&mut app);
        set_running(broker, true);
        instances[number].kill();
        let after_kill = catch_up(&mut app);
        instances[number] = app.start(number, &["--by-value"]);
        app.until_metrics(number, |metrics| metrics["commits"] != 0);
        catch_up(&mut app);
        println!(
            "round {round}: caught up {after_broker:.1?} after a broker was killed, {after_kill:.1?} after an instance"
        );
    }
    stop.store(true, Ordering::Relaxed);
    app.runtime.block_on(writer).expect("the writer does not panic").expect("the input is written");
    let written = written.load(Ordering::Relaxed);
    // A repeated record would come before this last one of its value.
    app.write((written..written + VALUES).map(|number| (number.to_string(), (number % VALUES).to_string())));
    let total = written + VALUES;
    let counts = app.read_counts(total, true);
    for value in 0..VALUES {
        let expected = total / VALUES + u64::from(value < total % VALUES);
        assert_eq!(counts[value.to_string().as_bytes()], expected, "the count of {value} is wrong");
    }
    assert!(instances.iter_mut().all(|instance| instance.ended().is_none()), "an instance has stopped");
    println!("{total} records were counted exactly");
}

fn restart_and_rebuild(bootstrap: &str, keys: u64) {
    let mut app = Application::new(bootstrap.to_owned(), "restarts", PARTITIONS);
    let records = |count| (0..count).map(|number: u64| (format!("key {number}"), String::new()));
    let mut instance = app.start(0, &[]);
    let mut total = 0;
    // Each round counts every key again, so it reads all of the state.
    for (round, what) in (1..).zip(["the first start", "a restart after kill -9", "a start with damaged tables"]) {
        app.write(records(keys));
        total += keys;
        assert!(app.read_counts(total, true).values().all(|count| *count == round));
        let metrics = app.until_metrics(0, |metrics| metrics["tasks"] == PARTITIONS && metrics["lag"] == 0);
        let (restored, changelog) = (metrics["restored"].as_u64().expect("`restored` is a number"), total - keys);
        println!(
            "{what}: {restored} of {changelog} changelog records were read, {} MiB",
            instance.memory_bytes("VmHWM") >> 20
        );
        assert!(if round == 3 { restored >= keys } else { restored * 20 < keys }, "wrong number of restored records");
        instance.kill();
        if round == 2 {
            assert!(damage_tables(&app.state(0)) > 0, "there is no table yet; use more keys");
        }
        instance = app.start(0, &[]);
    }
}

/// Inverts bytes among the data of each table, which is noticed only when such a block is read.
fn damage_tables(path: &Path) -> usize {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.map(|entry| damage_tables(&entry.expect("the state directory can be listed").path())).sum();
    }
    if !path.parent().is_some_and(|directory| directory.ends_with("1/tables")) {
        return 0;
    }
    let mut bytes = fs::read(path).expect("the table file can be read");
    let third = bytes.len() / 3;
    bytes.iter_mut().skip(third).step_by(4096).take(20).for_each(|byte| *byte = !*byte);
    fs::write(path, bytes).expect("the table file can be written");
    1
}

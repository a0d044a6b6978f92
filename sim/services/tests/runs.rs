//! Short runs: what a service can use, what it cannot, and what a failure reports.
#![expect(clippy::disallowed_methods, reason = "services use clocks, hash maps and threads")]

use std::{
    collections::HashSet,
    env, fs,
    future::pending,
    path::Path,
    process::Command,
    time::{Duration, Instant, SystemTime},
};

use kauri_client::{Client, Login, Secret, Tls};
use kauri_sim_services::{Failure, Outside, Simulation};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const SECOND: Duration = Duration::from_secs(1);

/// One seed without faults.
fn simulation_of(main: impl AsyncFn() -> Result + 'static) -> Simulation {
    Simulation::new().seeds(7..8).duration(Duration::ZERO).service("shop", 1, async move |_| main().await)
}

#[track_caller]
fn assert_fails(simulation: Simulation, parts: &[&str]) -> Failure {
    let failure = simulation.find_failure(|_| {}).expect("the run fails");
    for part in parts.iter().chain(&["seed 7 fails"]) {
        assert!(failure.to_string().contains(part), "`{part}` is not in: {failure}");
    }
    failure
}

#[test]
fn tasks_hash_maps_and_clocks_are_deterministic_across_processes() {
    let main = async || {
        let builder = Client::builder("kafka.example.com:9093").tls(Tls::default());
        let kauri = builder.login(Login::scram("shop", Secret::new("secret"))).connect().await?;
        let (sender, mut numbers) = mpsc::unbounded_channel();
        for number in (1..=20).collect::<HashSet<i32>>() {
            let sender = sender.clone();
            tokio::spawn(async move {
                sender.send(tokio::select! { () = async {} => number, () = async {} => -number }).unwrap();
            });
        }
        loop {
            let number = tokio::select! {
                number = numbers.recv() => number,
                signal = tokio::signal::ctrl_c() => panic!("{signal:?}"),
            };
            kauri.send("numbers", format!("{number:?} {:?} {:?}", Instant::now(), SystemTime::now())).enqueue().await?;
        }
    };
    simulation_of(main).topic("numbers", 1).until(|run| run.values("numbers").len() == 20).check(|run| {
        let negative = run.values("numbers").iter().filter(|value| value.starts_with("Some(-")).count();
        assert!((1..20).contains(&negative), "select! takes both branches");
    });
}

#[test]
fn timers_fire_at_their_virtual_time() {
    let elapsed = Outside::new(Vec::new());
    let main = async move || {
        let (start, wall) = (Instant::now(), SystemTime::now());
        tokio::spawn(sleep(Duration::from_millis(3))).await?;
        elapsed.call_sync(|all| all.push(start.elapsed().as_millis()))?;
        assert!(timeout(SECOND, pending::<()>()).await.is_err());
        Ok(elapsed.call_sync(|all| all.push(wall.elapsed().unwrap().as_millis()))?)
    };
    simulation_of(main).check(|_| assert_eq!(*elapsed.lock(), [3, 1003]));
}

#[test]
fn the_check_waits_for_a_service_without_a_group_that_fails_or_still_works() {
    let steps = Outside::new(0);
    let late = async move |_| -> Result {
        *steps.lock() += 1;
        if *steps.lock() < 8 {
            return Err("not ready".into());
        }
        sleep(6 * SECOND).await;
        Ok(steps.call(|steps| *steps += 1).await?)
    };
    let consumer = async || {
        let mut orders = kauri_client::connect("kauri").await?.subscribe("orders").group("shop").await?;
        while orders.next().await.transpose()?.is_some() {}
        Ok(())
    };
    simulation_of(consumer).topic("orders", 1).service("late", 1, late).check(|_| assert_eq!(*steps.lock(), 9));
}

#[test]
fn a_call_outlives_its_process_and_destructors_have_no_effect() {
    struct Guard(Outside<Vec<&'static str>>);

    impl Drop for Guard {
        fn drop(&mut self) {
            self.0.call_sync(|log| log.push("destructor")).unwrap();
        }
    }

    let log = Outside::new(Vec::new());
    let main = async move || {
        if log.call_sync(|log| log.is_empty())? {
            tokio::spawn(async move {
                let _guard = Guard(log);
                log.call(|log| log.push("call")).await
            });
            tokio::task::yield_now().await;
            log.call_sync(|log| log.push("error"))?;
            return Err("the first start fails".into());
        }
        Ok(log.call(|log| log.push("restart")).await?)
    };
    simulation_of(main).check(|_| assert_eq!(*log.lock(), ["error", "call", "restart"]));
}

#[test]
fn a_panic_in_a_task_is_reported_with_a_trace_a_page_and_a_replay() {
    let main = async || {
        tracing::info!(apples = 3, "opening");
        sleep(SECOND).await;
        println!("closing");
        drop(tokio::spawn(async { panic!("sold out") }).await);
        Ok(())
    };
    let simulation = simulation_of(main).duration(20 * SECOND);
    let failure = assert_fails(simulation, &["a service panicked at", "runs.rs", "shop-0: sold out", "faults: 0"]);
    let trace = fs::read_to_string(&failure.trace).unwrap();
    let events = ["shop-0: INFO opening apples=3", "node 3: serving", "closing"];
    assert!(events.map(|event| trace.find(event).expect(&trace)).is_sorted(), "{trace}");
    let page = fs::read_to_string(failure.page.unwrap()).unwrap();
    assert!(page.contains(events[0]) && page.contains(events[1]) && page.contains("sold out"));

    // The replay runs this same test with the variable set, and must not start another replay.
    if env::var_os("KAURI_SIM_FAULTS").is_none() {
        let (variables, command) = failure.replay.split_once(" cargo test ").unwrap();
        let replay = Command::new(env::current_exe().unwrap())
            .envs(variables.split(' ').map(|variable| variable.split_once('=').unwrap()))
            .env("RUST_LIB_BACKTRACE", "0")
            .args(command.split_once("-- ").unwrap().1.split(' '))
            .output()
            .unwrap();
        assert!(replay.status.success() && String::from_utf8_lossy(&replay.stdout).contains(&trace), "{replay:?}");
    }
}

#[test]
fn nondeterminism_is_reported_with_its_first_difference() {
    let main = async || {
        kauri_client::connect("kauri").await?.send("ids", std::process::id().to_string()).await?;
        Ok(())
    };
    assert_fails(simulation_of(main).topic("ids", 1), &["not deterministic", "shop-0 sends Produce", "usual causes"]);
}

#[test]
fn a_real_socket_is_refused() {
    let main = async || Ok(tokio::net::TcpStream::connect("127.0.0.1:5432").await.map(drop)?);
    assert_fails(simulation_of(main), &["opened a real socket", "shop-0", "Outside"]);
}

#[test]
fn a_thread_is_refused() {
    assert_fails(
        simulation_of(async || Ok(tokio::task::spawn_blocking(|| {}).await?)),
        &["started a thread", "tokio::spawn"],
    );
}

#[test]
fn a_busy_loop_is_ended() {
    let main = async || loop {
        tokio::task::yield_now().await;
    };
    assert_fails(simulation_of(main).blocking_max(SECOND / 2), &["never waits", "shop-0"]);
}

#[test]
fn a_blocked_thread_is_ended() {
    let main = async || loop {
        std::thread::park();
    };
    assert_fails(simulation_of(main).blocking_max(SECOND / 2), &["never waits", "shop-0"]);
}

#[test]
fn a_service_that_exits_the_process_does_not_pass() {
    assert_fails(simulation_of(async || std::process::exit(0)), &["ended early"]);
}

#[test]
#[should_panic(expected = "a test runs one simulation")]
fn a_second_simulation_in_one_test_is_refused() {
    assert_fails(simulation_of(async || panic!()), &[]);
    simulation_of(async || Ok(())).check(|_| {});
}

/// Runs a test of this file with another program in place of `kauri-sim`, and returns the output of its failure.
fn failure_with_program(program: &Path) -> String {
    let mut test = Command::new(env::current_exe().unwrap());
    test.args(["--exact", "timers_fire_at_their_virtual_time"]).env("KAURI_SIM_PROGRAM", program);
    let output = test.env("RUST_BACKTRACE", "0").output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn a_missing_mismatched_or_outdated_program_is_reported_with_a_command() {
    let directory = tempfile::tempdir().unwrap();
    let (outdated, rule) = (directory.path().join("outdated"), directory.path().join("outdated.d"));
    fs::File::create(&outdated).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    fs::write(&rule, format!("outdated: {}\n", rule.display())).unwrap();
    for (program, problem) in [
        (directory.path().join("missing"), "missing cannot be started"),
        ("echo".into(), "but this test needs kauri-sim"),
        ("false".into(), "is of an unknown version"),
        (outdated, "is older than"),
    ] {
        let output = failure_with_program(&program);
        assert!(output.contains(problem) && output.contains("cargo build --bin kauri-sim"), "{output}");
    }
}

fn dependencies_of(package: &str) -> String {
    let arguments = ["tree", "--offline", "-p", package, "--edges", "normal,build", "--format", "{p} {f}"];
    let output = Command::new(env!("CARGO")).args(arguments).output().unwrap();
    let tree = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(tree.contains("tokio v1"), "{output:?}");
    tree
}

#[test]
fn a_simulated_test_builds_neither_the_broker_nor_c_code() {
    let tree = dependencies_of("kauri-sim-services");
    for name in ["kauri-base", "raft", " cc v"] {
        assert!(!tree.contains(name), "{name} is in {tree}");
    }
}

#[test]
fn the_server_depends_on_neither_the_simulator_nor_streams_nor_connect() {
    let tree = dependencies_of("kauri");
    for name in ["kauri-sim", "test-util", "kauri-streams", "fjall", "kauri-connect"] {
        assert!(!tree.contains(name), "{name} is in {tree}");
    }
}

#[test]
fn the_guide_shows_the_code_of_the_template() {
    let read = |path: &str| fs::read_to_string(format!("../../{path}")).unwrap();
    let (template, guide) = (read("sim/template/main.rs"), read("docs/guide/simulating-your-service.md"));
    let (service, test) = template.split_once("async fn billing").unwrap().1.split_once("\n#[test]").unwrap();
    assert!(guide.contains(test) && guide.contains(service));
}

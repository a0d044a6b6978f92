//! Profiles, `kauri consume`, times, and advertised addresses.

use std::{
    collections::BTreeSet,
    fs, io,
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
};

use kauri_client::GroupProtocol;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::{Cluster, kauri};

/// A user's home directory and variables.
struct Shell {
    home: TempDir,
    variables: Vec<(&'static str, String)>,
}

impl Shell {
    fn new() -> Self {
        Self { home: tempfile::tempdir().unwrap(), variables: Vec::new() }
    }

    /// A shell whose KAURI_BOOTSTRAP names the cluster.
    fn of(cluster: &Cluster) -> Self {
        Self { variables: vec![("KAURI_BOOTSTRAP", cluster.bootstrap.join(","))], ..Self::new() }
    }

    /// Words are separated by spaces, and `+` stands for a space within one.
    fn command(&self, line: &str) -> Command {
        let mut command = kauri();
        command.args(line.split(' ').map(|word| word.replace('+', " "))).current_dir(self.home.path());
        // A rule instead of a name, so that the test needs no database of time zones. It is two hours east of UTC.
        command.env("HOME", self.home.path()).env("TZ", "EET-2").envs(self.variables.iter().cloned());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// The exit code, standard output and standard error.
    fn run(&self, line: &str, input: &str) -> (Option<i32>, String, String) {
        let mut child = self.command(line).stdin(Stdio::piped()).spawn().unwrap();
        // A command that fails early does not read its input.
        drop(child.stdin.take().unwrap().write_all(input.as_bytes()));
        let output = child.wait_with_output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    }

    fn feeds(&self, line: &str, input: &str) -> String {
        let (code, output, error) = self.run(line, input);
        assert_eq!(code, Some(0), "{line}: {error}");
        output
    }

    fn prints(&self, line: &str) -> String {
        self.feeds(line, "")
    }

    fn json(&self, line: &str) -> serde_json::Value {
        serde_json::from_str(&self.prints(line)).unwrap()
    }

    fn fails(&self, line: &str, expected: i32) -> String {
        let (code, _, error) = self.run(line, "record\n");
        assert_eq!(code, Some(expected), "{line}: {error}");
        error
    }

    /// Writes records, each given as partition, timestamp and value.
    fn produce(&self, topic: &str, records: &[(i32, i64, &str)]) {
        let line = |(partition, timestamp, value): &(i32, i64, &str)| {
            format!("{}\n", serde_json::json!({ "partition": partition, "timestamp": timestamp, "value": value }))
        };
        self.feeds(&format!("produce {topic} --json"), &records.iter().map(line).collect::<String>());
    }
}

/// A process that is killed if a test fails.
struct Background(Child);

impl Drop for Background {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

fn one_node() -> Cluster {
    Cluster::start(&["--ephemeral", "--nodes", "1"])
}

fn numbers(range: std::ops::Range<u32>) -> String {
    range.map(|number| format!("{number}\n")).collect()
}

#[test]
fn flags_override_variables_which_override_the_profile() {
    let (red, blue, mut shell) = (one_node(), one_node(), Shell::new());
    for (name, cluster) in [("red", &red), ("blue", &blue)] {
        shell.prints(&format!("profile save {name} --bootstrap {} --plaintext", cluster.bootstrap[0]));
        shell.prints(&format!("topic create {name} --partitions 1 --profile {name}"));
    }
    let acts_on =
        |shell: &Shell, flags: &str| shell.prints(&format!("topic list{flags}")).replace("  1 partition\n", "");
    let to_red = format!(" --bootstrap {}", red.bootstrap[0]);
    assert!(shell.prints("profile show").contains("the default"), "saving a profile does not choose it");
    shell.prints("profile use red");
    assert_eq!(acts_on(&shell, ""), "red");
    assert_eq!(shell.prints("profile list"), format!("  blue  {}\n* red   {}\n", blue.bootstrap[0], red.bootstrap[0]));

    for variable in [("KAURI_PROFILE", "blue".to_owned()), ("KAURI_BOOTSTRAP", blue.bootstrap[0].clone())] {
        shell.variables = vec![variable.clone()];
        assert_eq!(["", " --profile red", &to_red].map(|flags| acts_on(&shell, flags)), ["blue", "red", "red"]);
        assert!(shell.prints("profile show").contains(variable.0));
    }
    shell.variables.push(("KAURI_PROFILE", "red".to_owned()));
    assert!(shell.fails("topic list", 2).contains("KAURI_BOOTSTRAP and KAURI_PROFILE are both set"));
    assert_eq!(acts_on(&shell, &format!(" --profile blue{to_red}")), "red");
    shell.variables = vec![("KAURI_BOOTSTRAP", "no-port".to_owned())];
    assert!(shell.fails("topic list", 2).starts_with("kauri: KAURI_BOOTSTRAP: "));
    shell.variables = vec![("KAURI_BOOTSTRAP", String::new())];
    assert!(shell.fails("topic list", 2).starts_with("kauri: KAURI_BOOTSTRAP: it is empty"));
    shell.variables.clear();

    red.stop();
    assert!(shell.fails("topic list --timeout 200ms", 1).starts_with("kauri: profile red: "));
    assert!(shell.fails("profile use green", 2).contains("there is no profile green"));
    assert!(shell.fails("topic list --profile ../red", 2).contains("cannot name a profile"));
    shell.prints("profile delete red");
    assert!(shell.prints("profile show").contains("127.0.0.1:9092"));
    blue.stop();
}

#[test]
fn a_profile_logs_in_and_does_not_leak_its_password() {
    let (cluster, shell) = (Cluster::start(&["--ephemeral", "--nodes", "1", "--secure"]), Shell::new());
    let (address, directory, home) = (&cluster.bootstrap[0], &cluster.directory, shell.home.path());
    let set_mode = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    shell.prints(&format!("profile save admin --bootstrap {address} --cluster-key {directory}/cluster.key"));
    fs::write(home.join("password"), "correct horse battery").unwrap();
    set_mode(&home.join("password"), 0o644);
    let save =
        format!("profile save bob --bootstrap {address} --ca {directory}/ca.pem --user bob --password-file password");
    assert!(shell.fails(&save, 2).contains("chmod 600"));
    set_mode(&home.join("password"), 0o600);
    shell.prints(&save);
    shell.prints("user add bob --new-password-file password --profile admin");
    shell.prints("topic create orders --profile admin");

    shell.prints("profile use bob");
    assert!(shell.fails("produce orders", 1).contains("TOPIC_AUTHORIZATION_FAILED"), "bob is logged in");
    shell.prints("acl allow bob --produce orders --profile admin");
    shell.feeds("produce orders", "hello\n");
    fs::write(home.join("password-of-admin"), shell.prints("user password kauri-admin --profile admin")).unwrap();
    set_mode(&home.join("password-of-admin"), 0o600);
    let read = shell.prints("consume orders --exit --user kauri-admin --password-file password-of-admin");
    assert_eq!(read, "hello\n", "another login keeps the profile's address and certificate authority");

    let file = home.join(".config/kauri/profiles/bob.toml");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o077, 0);
    let shown =
        fs::read_to_string(file).unwrap() + &shell.prints("profile show") + &shell.prints("profile list --json");
    assert!(shown.contains("password_file") && !shown.contains("horse"), "{shown}");
    assert!(!shell.prints("profile show --bootstrap elsewhere:9092").contains("bob"), "another cluster gets no login");
    cluster.stop();
}

#[test]
fn a_group_commits_exactly_what_was_printed() {
    let cluster = Cluster::start(&["--ephemeral"]);
    let shell = Shell::of(&cluster);
    shell.prints("topic create orders --partitions 1");
    assert_eq!(shell.prints("consume orders --group g --exit"), "");
    shell.feeds("produce orders", &numbers(0..5000));

    let (reader, closed) = io::pipe().unwrap();
    drop(reader);
    assert!(shell.command("consume orders --group g --exit").stdout(closed).output().unwrap().status.success());
    let mut without_output = Command::new("sh");
    without_output.args(["-c", r#""$0" consume orders --group g --exit >&-"#, env!("CARGO_BIN_EXE_kauri")]);
    let refused = without_output.env_clear().envs(shell.variables.iter().cloned()).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("standard output cannot be written"), "{refused:?}");
    if cfg!(target_os = "linux") {
        let mut consumer = Background(shell.command("consume orders --group g --count 3").spawn().unwrap());
        // The reader ends while the rest is in the pipe.
        consumer.0.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        assert!(consumer.0.wait().unwrap().success());
    }
    assert_eq!(shell.prints("consume orders --group g --count 3"), numbers(0..3), "nothing was written before");
    assert_eq!(shell.prints("consume orders --group g --count 1500"), numbers(3..1503));
    assert_eq!(shell.prints("consume orders --group g --exit"), numbers(1503..5000));
    assert_eq!(shell.prints("consume orders --group g --exit"), "");

    shell.feeds("produce orders", &numbers(5000..5002));
    let mut consumer = Background(shell.command("consume orders --group g").spawn().unwrap());
    let mut lines = BufReader::new(consumer.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.by_ref().take(2).collect::<Vec<_>>(), ["5000", "5001"]);
    kill_process(Pid::from_child(&consumer.0), Signal::INT).unwrap();
    assert!(consumer.0.wait().unwrap().success());
    assert!(
        shell.prints("group describe g").starts_with("g  classic  Empty  members 0  behind 0\n"),
        "the consumer committed and left"
    );

    shell.feeds("produce orders", &numbers(0..2));
    shell.prints("topic delete-records orders --all --yes");
    assert!(shell.fails("consume orders --group g", 1).contains("`kauri group reset-offsets --to-offset`"));
    cluster.stop();
}

#[test]
fn groups_of_every_type_are_configured_described_reset_and_deleted() {
    let cluster = Cluster::start(&["--ephemeral", "--nodes", "1"]);
    let shell = Shell::of(&cluster);
    shell.prints("topic create jobs --partitions 1");
    shell.feeds("produce jobs", "a\nb\nc\n");
    shell.prints("group configure workers --set share.record.lock.duration.ms=1m");
    let lock = || shell.json("group configs workers --json")["share.record.lock.duration.ms"].clone();
    assert_eq!(lock(), serde_json::json!({ "value": "60000", "default": false }));
    assert!(shell.fails("group configure workers --set share.delivery.count.limit=11", 1).contains("from 2 to 10"));
    assert!(shell.fails("group configure workers --reset share.lock", 1).contains("a group has no such"));
    let reset = "group reset-offsets workers --topic jobs --to earliest --yes";
    assert_eq!(shell.prints(&format!("{reset} --share")), "jobs-0  nothing -> 0\n");

    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let kauri = kauri_client::connect(cluster.bootstrap.join(",")).await.unwrap();
        let readers = kauri.subscribe("jobs").group("readers").protocol(GroupProtocol::Consumer);
        let mut readers = readers.manual_commits().await.unwrap();
        let record = readers.next().await.unwrap().unwrap();
        readers.commit_record(&record).await.unwrap();
        let mut queue = kauri.queue("jobs", "workers").await.unwrap();
        let unfinished = queue.next().await.unwrap().unwrap();
        queue.next().await.unwrap().unwrap().accept().await.unwrap();

        assert_eq!(shell.prints("group list"), "readers  consumer  Stable\nworkers  share     Stable\n");
        let text = shell.prints("group describe readers workers");
        for part in [
            "readers  consumer  Stable  members 1  behind 2\n  assignor uniform  epoch ",
            "  jobs-0  committed 1  end 3  behind 2  member ",
            "workers  share  Stable  members 1  behind 2\n",
            "  jobs-0  start 0  end 3  behind 2  members ",
        ] {
            assert!(text.contains(part), "{text}");
        }
        let groups = shell.json("group describe readers workers --json");
        assert_eq!(groups[0]["members"][0]["target"][0]["topic"], "jobs");
        assert_eq!(groups[1]["partitions"][0]["members"][0], groups[1]["members"][0]["id"]);
        for command in [reset, "group delete workers", "group delete readers"] {
            assert!(shell.fails(command, 3).contains("it has members"));
        }
        unfinished.accept().await.unwrap();
        queue.close().await.unwrap();
        readers.close().await.unwrap();
    });
    assert_eq!(shell.prints(reset), "jobs-0  2 -> 0\n");
    assert!(shell.prints("group describe workers").starts_with("workers  share  Empty  members 0  behind 3\n"));
    shell.prints("group delete readers workers");
    assert_eq!(shell.prints("group list"), "");
    assert_eq!(lock()["value"], "60000", "the configuration outlives the group");
    shell.prints("group configure workers --reset share.record.lock.duration.ms");
    assert_eq!(lock()["default"], true);
    cluster.stop();
}

#[test]
fn a_group_commits_the_start_of_partitions_that_it_did_not_read() {
    let cluster = Cluster::start(&["--ephemeral"]);
    let shell = Shell::of(&cluster);
    shell.prints("topic create orders --partitions 3");
    shell.produce("orders", &[(0, 1000, "a"), (1, 1000, "b"), (2, 1000, "c")]);
    for group in ["g", "h", "i", "j"] {
        shell.prints(&format!("consume orders --group {group} --since 1000 --count 1"));
        assert_eq!(shell.prints(&format!("consume orders --group {group} --since 2000 --exit")).lines().count(), 2);
    }
    cluster.stop();
}

#[test]
fn a_topic_that_is_created_again_is_read_from_its_start() {
    let cluster = one_node();
    let shell = Shell::of(&cluster);
    shell.prints("topic create orders --partitions 1");
    shell.feeds("produce orders", &numbers(0..2));
    let mut consumer = Background(shell.command("consume orders").spawn().unwrap());
    let mut lines = BufReader::new(consumer.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.by_ref().take(2).collect::<Vec<_>>(), ["0", "1"]);
    // Stopped, so that it next sees a new topic that is longer than its position.
    kill_process(Pid::from_child(&consumer.0), Signal::STOP).unwrap();
    shell.prints("topic delete orders");
    shell.prints("topic create orders --partitions 1");
    shell.feeds("produce orders", &numbers(10..15));
    kill_process(Pid::from_child(&consumer.0), Signal::CONT).unwrap();
    assert_eq!(lines.next().unwrap(), "10");
    cluster.stop();
}

#[test]
fn records_beyond_the_ends_of_exit_are_left_for_the_next_run() {
    let cluster = one_node();
    let shell = Shell::of(&cluster);
    shell.prints("topic create orders --partitions 2");
    let padding = "x".repeat(100);
    shell.feeds("produce orders --partition 0", &format!("{padding}\n").repeat(50_000));
    let mut consumer =
        Background(shell.command(r"consume orders --group g --exit --format %p/%o+%s\n").spawn().unwrap());
    let mut lines = BufReader::new(consumer.0.stdout.take().unwrap()).lines();
    // After its first line the consumer has its ends, and the full pipe holds it while later records arrive.
    lines.next().unwrap().unwrap();
    shell.produce("orders", &[(0, 1, "late"), (1, 2, "later")]);
    assert_eq!(lines.count(), 49_999);
    assert!(consumer.0.wait().unwrap().success());
    let rest = shell.prints("consume orders --group g --exit");
    assert_eq!(rest.lines().collect::<BTreeSet<_>>(), ["late", "later"].into());
    cluster.stop();
}

#[test]
fn members_share_topics_and_exit_when_the_group_has_read_all() {
    let cluster = Cluster::start(&["--ephemeral"]);
    let shell = Shell::of(&cluster);
    for (topic, range) in [("a", 0..6000), ("b", 6000..12_000)] {
        shell.prints(&format!("topic create {topic} --partitions 3"));
        let keyed: String = range.map(|number| format!("{number}:{number}\n")).collect();
        shell.feeds(&format!("produce {topic} --key-separator :"), &keyed);
    }
    let consume = || shell.prints(r"consume a b --group g --exit --format %s\n");
    let printed = thread::scope(|scope| [scope.spawn(consume), scope.spawn(consume)].map(|it| it.join().unwrap()));
    let printed: BTreeSet<u32> = printed.concat().lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(printed, (0..12_000).collect());
    assert_eq!(consume(), "");
    cluster.stop();
}

#[test]
fn the_last_records_of_several_topics_in_a_format() {
    let cluster = one_node();
    let shell = Shell::of(&cluster);
    shell.prints("topic create a --partitions 3");
    shell.prints("topic create b --partitions 1");
    shell.produce("a", &[(0, 10, "1"), (1, 20, "2"), (0, 40, "4"), (0, 60, "6")]);
    shell.produce("b", &[(0, 30, "3"), (0, 50, "5")]);
    let last = |count: u64| shell.prints(&format!("consume a b --exit --last {count} --format %s"));
    assert_eq!([0, 1, 4, u64::MAX].map(last), ["", "6", "3456", "123456"]);
    assert_eq!(shell.prints("consume a --partition 1 --last 2 --exit"), "2\n");
    assert_eq!(shell.prints("consume a b --last 3 --count 2"), "4\n5\n");
    assert!(shell.fails("consume a missing", 1).contains("topic missing does not exist"));

    let mut consumer = Background(shell.command("consume a b --last 1").spawn().unwrap());
    let mut lines = BufReader::new(consumer.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "6");
    for (partition, value) in [(2, "in a partition that was empty"), (0, "behind the last")] {
        shell.produce("a", &[(partition, 70, value)]);
        assert_eq!(lines.next().unwrap(), value);
    }

    shell.feeds("produce b --json", r#"{"key":"k","headers":[["h","1"],["n",null]],"timestamp":1769850000007}"#);
    let printed = shell.prints(r"consume b --offset 1 --exit --format %t/%p@%o+%k(%K)+%s(%S)+[%h]+%T+%d+%%\x41\t\\\n");
    let expected = "b/0@1 (-1) 5(1) [] 50 1970-01-01T02:00:00.050+02:00 %A\t\\\n\
                    b/0@2 k(1) (-1) [h=1,n=NULL] 1769850000007 2026-01-31T11:00:00.007+02:00 %A\t\\\n";
    assert_eq!(printed, expected);
    assert_eq!(shell.prints("consume b --count 1 --format %R%s"), "\0\0\0\x013");
    assert!(shell.fails("consume b --format %q", 2).contains("% must be followed by"));
    cluster.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_last_records_are_found_behind_transaction_markers() {
    let cluster = one_node();
    let shell = Shell::of(&cluster);
    shell.prints("topic create orders --partitions 1");
    let client = kauri_client::connect(&cluster.bootstrap[0]).await.unwrap();
    let mut transactions = client.transactions("billing").await.unwrap();
    // An abort drops records that were not sent yet, so each one is read before its transaction ends.
    let mut written = client.subscribe("orders").read_uncommitted().await.unwrap();
    for number in 0..12 {
        let mut transaction = transactions.begin().await.unwrap();
        transaction.send("orders", number.to_string()).await.unwrap();
        written.next().await.unwrap().unwrap();
        if number < 4 { transaction.commit().await.unwrap() } else { transaction.abort().await.unwrap() }
    }
    let mut open = transactions.begin().await.unwrap();
    open.send("orders", "12").await.unwrap();
    written.next().await.unwrap().unwrap();
    assert_eq!(shell.prints("consume orders --last 3 --exit"), numbers(10..13));
    assert_eq!(shell.prints("consume orders --last 3 --exit --read-committed"), numbers(1..4));
    let described = shell.prints("transaction describe billing");
    assert!(described.contains("+02:00), timeout "), "{described}");
    cluster.stop();
}

#[test]
fn times_and_durations_are_read_and_written_for_people() {
    let cluster = one_node();
    let shell = Shell::of(&cluster);
    shell.prints("topic create orders --partitions 1 --config retention.ms=-1 --config segment.ms=1d12h --timeout 1m");
    let described = shell.prints("topic describe orders");
    assert!(described.contains("retention.ms = -1\n  segment.ms = 129600000 (1 d 12 h)\n"), "{described}");
    assert!(shell.prints("topic describe orders --json").contains("\"segment.ms\": \"129600000\""));

    // 2024-01-31 at 09:00 and 10:00 UTC.
    shell.produce("orders", &[(0, 1_706_691_600_000, "nine"), (0, 1_706_695_200_000, "ten")]);
    shell.feeds("produce orders --linger 1ms", "now\n");
    let since = |time: &str| shell.prints(&format!("consume orders --exit --since {time}"));
    assert_eq!(["2024-01-31T09:30:00Z", "2024-01-31+11:30", "1706695200000"].map(since), ["ten\nnow\n"; 3]);
    assert_eq!(["1h", "2+days+ago"].map(since), ["now\n"; 2]);
    assert_eq!(shell.prints("group reset-offsets g --topic orders --to-time 1h --dry-run"), "orders-0  nothing -> 2\n");
    assert!(shell.fails("consume orders --since soon", 2).contains("2026-01-31T09:00:00Z"));
    shell.prints("bench produce --duration 100ms --rate 100");
    cluster.stop();
}

#[test]
fn an_unreachable_advertised_address_is_named() {
    // It accepts connections and never responds, like the port of another program.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    thread::scope(|scope| {
        for advertised in ["inside-a-container.invalid:9092".to_owned(), silent.local_addr().unwrap().to_string()] {
            scope.spawn(move || check_advertised(&advertised));
        }
    });
}

fn check_advertised(advertised: &str) {
    let mut shell = Shell::new();
    // The node cannot report a port that it has chosen, because it advertises another.
    let reserved = tokio::net::TcpSocket::new_v4().unwrap();
    reserved.set_reuseaddr(true).unwrap();
    reserved.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listen = reserved.local_addr().unwrap();
    let _reserved = cfg!(target_os = "linux").then_some(reserved);
    let server = format!(
        "server --node 1 --nodes 1=127.0.0.1:1 --peer-listen 127.0.0.1:0 --data-dir data --listen {listen} --advertised {advertised}"
    );
    let _server = Background(shell.command(&server).stderr(Stdio::null()).spawn().unwrap());
    shell.variables.push(("KAURI_BOOTSTRAP", listen.to_string()));
    shell.prints("topic create orders --partitions 1 --timeout 1m");
    let commands = ["produce orders", "consume orders", "consume orders --exit", "consume orders --group g"];
    thread::scope(|scope| {
        for command in commands.into_iter().chain(["group describe g"]) {
            let shell = &shell;
            scope.spawn(move || {
                let error = shell.fails(&format!("{command} --timeout 4s"), 1);
                let advice = "node 1 advertises that address: if it is up, set its `advertised`";
                assert!(error.contains(advertised) && error.contains(advice), "{command}: {error}");
            });
        }
    });
}

//! The output and exit codes of the `kauri` process.

mod command_line;

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::fs::symlink,
    path::Path,
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};

fn kauri() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kauri"));
    command.env_clear().stdin(Stdio::null());
    command
}

fn output(arguments: &[&str]) -> Output {
    kauri().args(arguments).output().unwrap()
}

/// Runs a command that must fail with `code`, and returns its one-line error.
fn fails(arguments: &[&str], code: i32) -> String {
    fails_with("", arguments, code)
}

/// Like [`fails`], with `input` on standard input.
fn fails_with(input: &str, arguments: &[&str], code: i32) -> String {
    let mut command = kauri();
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // A command that fails early does not read its input.
    drop(child.stdin.take().unwrap().write_all(input.as_bytes()));
    let Output { status, stdout, stderr } = child.wait_with_output().unwrap();
    let sentence = String::from_utf8(stderr).unwrap();
    assert_eq!(status.code(), Some(code), "{sentence}");
    assert!(stdout.is_empty());
    assert_eq!(sentence.lines().count(), 1, "{sentence}");
    sentence.trim_end().to_owned()
}

/// A running cluster; killed if a test fails.
struct Cluster {
    child: Child,
    bootstrap: Vec<String>,
    directory: String,
}

impl Cluster {
    fn start(arguments: &[&str]) -> Self {
        let mut child = kauri().args(["dev", "--port", "0"]).args(arguments).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
        let (mut bootstrap, mut directory) = (Vec::new(), String::new());
        for line in lines {
            let line = line.unwrap();
            match line.trim().split_once("  ") {
                Some(("bootstrap servers", list)) => bootstrap = list.trim().split(',').map(str::to_owned).collect(),
                Some(("data", path)) => path.trim().split(" (").next().unwrap().clone_into(&mut directory),
                Some(_) | None => {}
            }
            if line.starts_with("Ctrl-C") {
                break;
            }
        }
        Self { child, bootstrap, directory }
    }

    fn stop(mut self) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, Signal::INT).unwrap();
        assert_eq!(self.child.wait().unwrap().code(), Some(0));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Asserts that a node responds to ApiVersions v0.
fn is_served(address: &str) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let request = [&10u32.to_be_bytes()[..], &18i16.to_be_bytes(), &[0, 0], &7i32.to_be_bytes(), &[0xff; 2]].concat();
    stream.write_all(&request).unwrap();
    let mut head = [0; 10];
    stream.read_exact(&mut head).unwrap();
    assert_eq!(head[4..], [0, 0, 0, 7, 0, 0], "the response has the request's correlation id and no error");
}

#[test]
fn a_cluster_starts_serves_stops_and_starts_again_from_the_same_directory() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("data");
    let cluster = Cluster::start(&["--data-dir", directory.to_str().unwrap()]);
    assert_eq!(cluster.bootstrap.len(), 3);
    assert_eq!(Path::new(&cluster.directory), directory);
    cluster.bootstrap.iter().for_each(|address| is_served(address));
    cluster.stop();

    let sentence = fails(&["dev", "--nodes", "2", "--data-dir", directory.to_str().unwrap()], 2);
    let expected = format!(
        "kauri: --nodes 2: {0} holds a cluster of 3; use --nodes 3 and shrink it with `kauri node remove`, \
         or use another --data-dir",
        directory.display()
    );
    assert_eq!(sentence, expected);

    let again = Cluster::start(&["--data-dir", directory.to_str().unwrap()]);
    again.bootstrap.iter().for_each(|address| is_served(address));
    let sentence = fails(&["dev", "--port", "0", "--data-dir", directory.to_str().unwrap()], 3);
    let expected = format!(
        "kauri: --data-dir: {}/node-1 is in use by another process; stop that one first, or name another directory",
        directory.display()
    );
    assert_eq!(sentence, expected);
    again.stop();
}

#[test]
fn a_cluster_grows_at_a_start_and_outlives_the_removal_of_a_node() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().to_str().unwrap();
    let run = |cluster: &Cluster, words: &str| {
        let ran = kauri().args(words.split(' ')).args(["--bootstrap", &cluster.bootstrap[0]]).output().unwrap();
        assert!(ran.status.success(), "{words}: {ran:?}");
        String::from_utf8(ran.stdout).unwrap()
    };
    let alone = Cluster::start(&["--nodes", "1", "--data-dir", directory]);
    prints(&alone, "hello\n", &["produce", "greetings"]);
    alone.stop();

    // The link keeps the files of node 1 from being deleted.
    let (link, files) = (root.path().join("node-1"), root.path().join("files"));
    fs::rename(&link, &files).unwrap();
    symlink(&files, &link).unwrap();

    let grown = Cluster::start(&["--nodes", "4", "--data-dir", directory]);
    // The command removes its only bootstrap node.
    run(&grown, "node remove 1");
    grown.stop();
    // Restore the directory, as if Ctrl-C had stopped the node before it learned of its removal.
    if !link.exists() {
        symlink(&files, &link).unwrap();
    }

    let again = Cluster::start(&["--data-dir", directory]);
    assert_eq!(again.bootstrap.len(), 3);
    again.bootstrap.iter().for_each(|address| is_served(address));
    assert_eq!(run(&again, "consume greetings --offset earliest --exit"), "hello\n");
    run(&again, "topic reassign greetings --replication-factor 2");
    assert!(run(&again, "balance --watch").contains("nothing moves"));
    let described = run(&again, "topic describe greetings");
    assert_eq!(described.split("replicas ").nth(1).unwrap().split(' ').next().unwrap().split(',').count(), 2);
    again.stop();
    assert!(!link.exists());
}

#[test]
fn a_node_without_a_cluster_key_joins_on_loopback_only() {
    let join = ["server", "--check-config", "--node", "4", "--data-dir", "d", "--join", "192.0.2.1:9192"];
    assert!(fails(&join, 3).contains("join 192.0.2.1:9192 can be reached from other machines"));
    assert!(
        fails(&[&join[..], &["--insecure", "true"]].concat(), 2).contains("cannot reach this one at 127.0.0.1:9192")
    );
}

/// Runs a client command that must succeed, and returns its output.
fn prints(cluster: &Cluster, input: &str, arguments: &[&str]) -> String {
    let mut command = kauri();
    command.args(arguments).args(["--bootstrap", &cluster.bootstrap[0]]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let Output { status, stdout, .. } = child.wait_with_output().unwrap();
    assert_eq!(status.code(), Some(0), "{arguments:?}");
    String::from_utf8(stdout).unwrap()
}

#[test]
fn topics_records_and_benchmarks_from_the_command_line() {
    let cluster = Cluster::start(&["--ephemeral", "--nodes", "1"]);
    let kauri = |input, arguments: &[&str]| prints(&cluster, input, arguments);
    let bootstrap = cluster.bootstrap[0].as_str();

    kauri("", &["topic", "create", "orders", "--partitions", "3", "--config", "retention.ms=86400000"]);
    let sentence = fails(&["topic", "create", "orders", "--bootstrap", bootstrap], 1);
    let expected =
        "kauri: topic orders could not be created: TOPIC_ALREADY_EXISTS (36): a topic of this name exists already";
    assert_eq!(sentence, expected);
    assert_eq!(kauri("", &["topic", "list"]), "orders  3 partitions\n");
    let described = kauri("", &["topic", "describe", "orders"]);
    assert!(
        described.contains("  retention.ms = 86400000 (1 d)\n") && described.contains("  partition 2  "),
        "{described}"
    );

    let sentence = fails_with("v\n", &["produce", "orders", "--partition", "99", "--bootstrap", bootstrap], 1);
    assert_eq!(sentence, "kauri: --partition 99: topic orders has only the partitions 0 to 2");
    kauri("k:v\n", &["produce", "orders", "--partition", "1", "--key-separator", ":", "--header", "h=1"]);
    assert_eq!(kauri("", &["consume", "orders", "--exit"]), "k\tv\th=1\n");
    let lines = kauri("", &["consume", "orders", "--exit", "--json"]);
    kauri(&lines, &["produce", "orders", "--json"]);
    let copied = kauri("", &["consume", "orders", "--offset", "1", "--partition", "1", "--count", "1", "--json"]);
    assert_eq!(copied, lines.replace("\"offset\":0", "\"offset\":1"), "produce accepts the JSON that consume prints");

    let large = "x".repeat(2_000_000);
    let produce = ["produce", "orders", "--bootstrap", bootstrap];
    let sentence = fails_with(&large, &produce, 1);
    assert!(sentence.ends_with("over the limit of 1048576; --batch-bytes allows more"), "{sentence}");

    // Without --exit the consumer keeps waiting for records, so --count is what stops it.
    let text = "first\nsecond\nthird";
    kauri(text, &["produce", "created-by-use", "--compression", "zstd"]);
    assert_eq!(kauri("", &["consume", "created-by-use", "--count", "2"]), "first\nsecond\n");
    assert_eq!(kauri("", &["consume", "created-by-use", "--offset", "2", "--count", "1"]), "third\n");
    assert_eq!(kauri("", &["consume", "created-by-use", "--offset", "latest", "--exit"]), "");
    let sentence = fails(&["consume", "created-by-use", "--offset", "5", "--bootstrap", bootstrap], 1);
    assert_eq!(
        sentence,
        "kauri: offset 5 is not in partition 0 of topic created-by-use; give --offset a number from 0 to 3"
    );

    let wrote: serde_json::Value =
        serde_json::from_str(&kauri("", &["bench", "produce", "--records", "500", "--size", "100", "--json"])).unwrap();
    assert_eq!((&wrote["records"], &wrote["bytes"], &wrote["failures"]), (&500.into(), &50_000.into(), &0.into()));
    let read: serde_json::Value = serde_json::from_str(&kauri("", &["bench", "consume", "--json"])).unwrap();
    assert_eq!((&read["records"], &read["bytes"]), (&500.into(), &50_000.into()));

    kauri("", &["topic", "configure", "orders", "--set", "max.message.bytes=5000", "--reset", "retention.ms"]);
    let described = kauri("", &["topic", "describe", "orders"]);
    assert!(described.contains("  max.message.bytes = 5000\n") && !described.contains("retention.ms"), "{described}");
    let sentence = fails(&["topic", "configure", "orders", "--set", "retention.ms=soon", "--bootstrap", bootstrap], 1);
    assert!(sentence.contains("retention.ms"), "{sentence}");
    assert!(sentence.contains("a whole number from -1 to "), "{sentence}");
    let reset = |more: &[&'static str], code| {
        fails(&[&["topic", "configure", "orders", "--bootstrap", bootstrap, "--reset"], more].concat(), code)
    };
    assert_eq!(
        reset(&["retention.msss"], 1),
        "kauri: --reset retention.msss: a topic has no such configuration; did you mean retention.ms?"
    );
    assert_eq!(
        reset(&["retention.ms", "--set", "retention.ms=5"], 2),
        "kauri: --set and --reset both name retention.ms: leave one of them out"
    );
    kauri("", &["topic", "add-partitions", "orders", "--to", "5"]);
    let status = kauri("", &["cluster", "status"]);
    assert!(status.contains("  leads 7  replicas 7\n") && status.contains("all partitions have a leader"), "{status}");
    let sentence = fails(&["topic", "add-partitions", "orders", "--to", "4", "--bootstrap", bootstrap], 1);
    assert!(sentence.contains("the topic has 5 partitions already"), "{sentence}");
    let refused = output(&["topic", "delete-records", "orders", "--all", "--bootstrap", bootstrap]);
    assert_eq!(refused.status.code(), Some(3));
    assert_eq!(String::from_utf8(refused.stdout).unwrap(), "partition 1  offsets 0 to 1  of 2\n", "a preview is shown");
    assert!(String::from_utf8(refused.stderr).unwrap().contains("nothing was deleted"));
    let plan = kauri("", &["topic", "delete-records", "orders", "--before", "1", "--yes"]);
    assert_eq!(plan, "partition 1  offsets 0 to 0  of 2\n");
    assert_eq!(kauri("", &["consume", "orders", "--exit"]), "k\tv\th=1\n", "one of two records remains");

    kauri("", &["topic", "delete", "orders", "created-by-use", "kauri-bench"]);
    assert_eq!(kauri("", &["topic", "list"]), "");
    let sentence = fails(&["consume", "orders", "--bootstrap", bootstrap], 1);
    assert_eq!(sentence, "kauri: topic orders does not exist");
    cluster.stop();
}

#[test]
fn groups_from_the_command_line() {
    let cluster = Cluster::start(&["--ephemeral", "--nodes", "1"]);
    let kauri = |input, arguments: &[&str]| prints(&cluster, input, arguments);
    let bootstrap = cluster.bootstrap[0].as_str();
    kauri("", &["topic", "create", "orders", "--partitions", "2"]);
    kauri("a\nb\nc\n", &["produce", "orders", "--partition", "1"]);

    let reset = ["group", "reset-offsets", "billing", "--topic", "orders", "--partition", "1", "--to-offset", "1"];
    let with = |more: &[&'static str]| [&reset[..], more].concat();
    let refused = output(&[&with(&["--bootstrap"])[..], &[bootstrap]].concat());
    assert_eq!(refused.status.code(), Some(3), "a change requires --yes");
    assert_eq!(kauri("", &with(&["--dry-run"])), "orders-1  nothing -> 1\n");
    assert_eq!(kauri("", &["group", "list"]), "", "nothing was changed");
    assert_eq!(kauri("", &with(&["--yes"])), "orders-1  nothing -> 1\n");

    assert_eq!(kauri("", &["group", "list"]), "billing  classic  Empty\n");
    let described = kauri("", &["group", "describe", "billing"]);
    assert_eq!(
        described,
        "billing  classic  Empty  members 0  behind 2\n  orders-1  committed 1  end 3  behind 2  member -\n"
    );
    let described: serde_json::Value =
        serde_json::from_str(&kauri("", &["group", "describe", "billing", "--json"])).unwrap();
    assert_eq!(described[0]["partitions"][0]["lag"], 2);

    let sentence = fails(&["topic", "delete", "__consumer_offsets", "--bootstrap", bootstrap], 3);
    assert!(sentence.contains("nothing was deleted") && sentence.contains("--yes"), "{sentence}");
    assert_eq!(kauri("", &["group", "list"]), "billing  classic  Empty\n");

    kauri("", &["group", "delete", "billing"]);
    assert_eq!(kauri("", &["group", "list"]), "");
    let sentence = fails(&["group", "describe", "billing", "--bootstrap", bootstrap], 1);
    assert_eq!(sentence, "kauri: group billing does not exist");
    cluster.stop();
}

#[test]
fn a_name_that_a_client_chose_cannot_control_the_terminal() {
    const NAME: &str = "a\x1b[2J\u{9b}\nb";
    const SHOWN: &str = r"a\u001b[2J\u009b\u000ab";
    let cluster = Cluster::start(&["--ephemeral", "--nodes", "1"]);
    let kauri = |arguments: &[&str]| prints(&cluster, "", arguments);
    kauri(&["topic", "create", "orders", "--partitions", "1"]);
    kauri(&["group", "reset-offsets", NAME, "--topic", "orders", "--to", "latest", "--yes"]);
    assert_eq!(kauri(&["group", "list"]), format!("{SHOWN}  classic  Empty\n"));
    assert!(kauri(&["group", "describe", NAME]).starts_with(SHOWN));
    let json = kauri(&["group", "list", "--json"]);
    assert!(!json.contains('\u{9b}'));
    assert_eq!(serde_json::from_str::<serde_json::Value>(&json).unwrap()[0]["group"], NAME);
    let sentence = fails(&["group", "describe", "\x1b[2J", "--bootstrap", &cluster.bootstrap[0]], 1);
    assert_eq!(sentence, r"kauri: group \u001b[2J does not exist");
    cluster.stop();
}

#[test]
fn a_consumer_whose_cluster_is_gone_gives_up() {
    let cluster = Cluster::start(&["--ephemeral", "--nodes", "1"]);
    prints(&cluster, "first\n", &["produce", "orders"]);
    let mut command = kauri();
    command.args(["consume", "orders", "--timeout", "1", "--bootstrap", &cluster.bootstrap[0]]);
    let mut consumer = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(consumer.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "first\n");
    cluster.stop();

    let Output { status, stderr, .. } = consumer.wait_with_output().unwrap();
    let sentence = String::from_utf8(stderr).unwrap();
    assert_eq!(status.code(), Some(1), "{sentence}");
    assert!(sentence.starts_with("kauri: partition 0 of topic orders could not be read for 1 s: "), "{sentence}");
    assert!(sentence.ends_with("or give them longer with --timeout\n"), "{sentence}");
}

#[test]
fn recovery_changes_nothing_without_yes() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().to_str().unwrap();
    let node = |number: u32| format!("{data}/node-{number}");
    let cluster = Cluster::start(&["--data-dir", data]);
    prints(&cluster, "first\nsecond\n", &["produce", "orders"]);
    let sentence = fails(&["recover", "--data-dir", data, "--yes"], 3);
    assert_eq!(sentence, format!("kauri: --data-dir: a node runs on {}; stop it first", node(1)));
    cluster.stop();

    let output_of = |arguments: &[&str], code: i32| {
        let Output { status, stdout, stderr } = output(&[&["recover"], arguments].concat());
        assert_eq!(status.code(), Some(code), "{}", String::from_utf8_lossy(&stderr));
        String::from_utf8(stdout).unwrap()
    };
    assert!(output_of(&["--data-dir", data], 0).ends_with("There is nothing to do.\n"), "no group needs recovery");
    assert!(output_of(&["--data-dir", &node(1), "--data-dir", &node(3)], 0).ends_with("There is nothing to do.\n"));

    let text = output_of(&["--data-dir", &node(2)], 3);
    assert!(text.contains("orders-0 (group 1)\n") && text.contains("in none of these directories"), "{text}");
    assert_eq!(output_of(&["--data-dir", &node(2), "--dry-run"], 0), text, "a dry run changes nothing");
    let plan: serde_json::Value =
        serde_json::from_str(&output_of(&["--data-dir", &node(2), "--dry-run", "--json"], 0)).unwrap();
    assert_eq!((&plan["needed"], &plan["groups"][1]["topic"]), (&true.into(), &"orders".into()));
    assert_eq!(plan["groups"][1]["alone"]["next_offset"], 2);
    let done: serde_json::Value =
        serde_json::from_str(&output_of(&["--data-dir", &node(2), "--yes", "--json"], 0)).unwrap();
    assert_eq!((&done["outcomes"][1]["recovered"], &done["outcomes"][1]["next_offset"]), (&true.into(), &2.into()));
    assert!(output_of(&["--data-dir", &node(2), "--yes"], 0).ends_with("There is nothing to do.\n"));

    let sentence = fails(&["recover", "--data-dir", &node(2), "--data-dir", &node(2)], 2);
    assert!(sentence.contains("the same directory"), "{sentence}");
    fails(&["recover", "--data-dir", &node(4)], 1);
}

#[test]
fn an_ephemeral_cluster_leaves_nothing() {
    let cluster = Cluster::start(&["--ephemeral", "--nodes", "1"]);
    let directory = cluster.directory.clone();
    assert!(Path::new(&directory).join("node-1/wal").is_dir());
    is_served(&cluster.bootstrap[0]);
    cluster.stop();
    assert!(!Path::new(&directory).exists());
}

#[test]
fn errors_name_the_responsible_flag() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap();
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name).to_str().unwrap().to_owned();
    let in_use = format!("cannot listen on {taken}: {}", TcpListener::bind(taken).unwrap_err());

    let port = taken.port().to_string();
    assert_eq!(fails(&["dev", "--ephemeral", "--nodes", "1", "--port", &port], 1), format!("kauri: --port: {in_use}"));

    let nodes = format!("1={taken}");
    let server = ["server", "--node", "1", "--nodes", nodes.as_str(), "--listen", "127.0.0.1:0", "--advertised", "a:1"];
    let with = |more: &[&str], code| fails(&[&server[..], more].concat(), code);
    assert_eq!(with(&["--data-dir", &path("a")], 1), format!("kauri: --peer-listen: {in_use}"));
    fs::write(path("file"), "").unwrap();
    assert_eq!(
        with(&["--data-dir", &path("file")], 2),
        format!("kauri: --data-dir: {} is not a directory", path("file"))
    );
    assert_eq!(
        with(&["--data-dir", &path("file"), "--check-config"], 2),
        format!("kauri: --data-dir: {} is not a directory", path("file"))
    );
    let uncreatable = if cfg!(target_os = "linux") { "/proc/kauri" } else { "/System/kauri" };
    assert_eq!(
        with(&["--data-dir", uncreatable], 1),
        format!("kauri: --data-dir: {uncreatable} cannot be used: {}", fs::create_dir(uncreatable).unwrap_err())
    );
    assert_eq!(
        with(&["--config", &path("none.toml")], 2),
        format!("kauri: --config: {} cannot be read: No such file or directory (os error 2)", path("none.toml"))
    );
    assert_eq!(
        fails(&["server"], 2),
        "kauri: node is missing: set it in the configuration file, with KAURI_NODE, or with --node"
    );
}

#[test]
fn a_host_that_cannot_be_found_is_named() {
    let sentence = fails(&["topic", "list", "--bootstrap", "nowhere.invalid:9092", "--timeout", "1"], 1);
    let (_, reason) = sentence.split_once("nowhere.invalid:9092: ").expect(&sentence);
    assert!(reason.contains("lookup"), "{sentence}");
}

#[test]
fn a_configuration_is_checked_without_touching_anything() {
    let root = tempfile::tempdir().unwrap();
    let (file, data) = (root.path().join("kauri.toml"), root.path().join("data"));
    let text = format!("node = 1\ndata_dir = {:?}\n[[nodes]]\nid = 1\naddress = \"127.0.0.1:9192\"\n", data);
    fs::write(&file, &text).unwrap();
    let Output { status, stdout, .. } = output(&["server", "--config", file.to_str().unwrap(), "--check-config"]);
    assert_eq!(status.code(), Some(0));
    assert!(String::from_utf8(stdout).unwrap().starts_with("The configuration is fine: node 1 of 1 (1 voting)"));
    assert!(!data.exists());

    fs::write(&file, format!("lisen = \"\"\n{text}")).unwrap();
    let sentence = fails(&["server", "--config", file.to_str().unwrap(), "--check-config"], 2);
    assert_eq!(sentence, format!("kauri: {} line 1: there is no key \"lisen\"; did you mean listen?", file.display()));
}

#[test]
fn an_unencrypted_listener_beside_a_cluster_key_needs_consent() {
    let root = tempfile::tempdir().unwrap();
    let (key, data) = (root.path().join("key"), root.path().join("data"));
    let (key, data) = (key.to_str().unwrap(), data.to_str().unwrap());
    assert!(output(&["key", "new", key]).status.success());
    let node = ["server", "--check-config", "--node", "1", "--nodes", "1=127.0.0.1:1", "--data-dir", data];
    let listeners = ["--cluster-key", key, "--listeners", "A://127.0.0.1:2,SASL_PLAINTEXT://127.0.0.1:3"];
    let server = [&node[..], &listeners, &["--insecure", "true"]].concat();
    assert!(fails(&server, 3).ends_with("or set allow_unencrypted = true"));

    let variables = [("KAURI_ALLOW_UNENCRYPTED", "true"), ("KAURI_VERSION", "1"), ("KAURI_RAK", "a")];
    let Output { status, stderr, .. } = kauri().args(server).envs(variables).output().unwrap();
    let warning = "kauri: warning: the variable KAURI_RAK is ignored; did you mean KAURI_RACK?\n";
    assert_eq!((status.code(), str::from_utf8(&stderr).unwrap()), (Some(0), warning));

    let open = [&node[..], &["--listeners", "A://127.0.0.1:2,B://:3", "--advertised-listeners", "B://b:3"]].concat();
    assert!(fails(&open, 3).contains("listeners 0.0.0.0:3 can be reached"));
    assert!(fails(&["dev", "--ephemeral", "--external", "laptop:0"], 3).contains("--insecure"));
}

/// A node that listens on any free ports.
fn server(node: &str, nodes: &str, data: &str) -> Command {
    let mut command = kauri();
    let listen = ["--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--advertised", "127.0.0.1:9092"];
    command.args(["server", "--node", node, "--nodes", nodes, "--data-dir", data]).args(listen);
    command
}

/// Starts a node and waits until its identity is on the disk. The second result keeps its standard error open.
fn recovered(mut server: Command) -> (Child, impl Sized) {
    let mut child = server.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("recovered")));
    (child, lines)
}

#[test]
fn dev_refuses_the_data_directory_of_a_server() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().to_str().unwrap();
    let (mut child, _log) = recovered(server("1", "1=127.0.0.1:1", data));
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0));

    let sentence = fails(&["dev", "--port", "0", "--data-dir", data], 3);
    let expected = format!("kauri: --data-dir: {data} belongs to a `kauri server`; give `kauri dev` another directory");
    assert_eq!(sentence, expected);
    assert!(!root.path().join("node-1").exists());
}

#[test]
fn a_server_refuses_the_data_of_another_node() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().to_str().unwrap();
    let server = |node| server(node, "1=127.0.0.1:1,2=127.0.0.1:2", data);
    let (mut first, _log) = recovered(server("1"));
    // Two signals in quick succession, as to a process and its group, cause one graceful shutdown.
    kill_process(Pid::from_child(&first), Signal::INT).unwrap();
    kill_process(Pid::from_child(&first), Signal::TERM).unwrap();
    assert_eq!(first.wait().unwrap().code(), Some(0));

    let second = server("2").output().unwrap();
    let message = String::from_utf8(second.stderr).unwrap();
    assert_eq!(second.status.code(), Some(3), "{message}");
    let sentence = message.lines().last().unwrap();
    assert!(sentence.starts_with("kauri: ") && !message.contains("serving"), "{message}");
}

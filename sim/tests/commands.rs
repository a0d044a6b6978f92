//! The path of a new user through the commands, in an empty directory.

use std::{fs, path::Path, process::Command};

/// Returns standard output and standard error.
#[track_caller]
fn kauri_sim(directory: &Path, line: &str, code: i32) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kauri-sim"));
    let output = command.args(line.split(' ')).current_dir(directory).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "kauri-sim {line}: {text}");
    text
}

#[test]
fn a_plan_of_seven_lines_runs_and_is_traced_with_names() {
    let directory = tempfile::tempdir().unwrap();
    let run = |line, code| kauri_sim(directory.path(), line, code);
    let plan = run("plan --example", 0);
    assert_eq!(plan.lines().count(), 7);
    fs::write(directory.path().join("my.plan"), plan).unwrap();
    let verdict = run("run my.plan", 0);
    assert!(verdict.starts_with("ok    my.plan: ") && verdict.lines().count() == 1, "{verdict}");

    let trace = run("trace my.plan --group orders-0 --from 10s --to 12500ms --kind replica,client", 0);
    assert!(trace.lines().all(|line| ("10.0".."12.6").contains(&line) && !line.contains("orders-1")), "{trace}");
    assert!(trace.contains(": leads orders-0 in term") && trace.contains("s producer 0: "), "{trace}");
    assert!(run("experiment my.plan --plot p.png", 2).contains(".svg"));
}

#[test]
fn a_failure_comes_first_with_its_rule_and_a_command_that_shrinks_it() {
    let directory = tempfile::tempdir().unwrap();
    let run = |line, code| kauri_sim(directory.path(), line, code);
    fs::write(directory.path().join("my.plan"), run("plan --example disks-that-forget", 0)).unwrap();
    let verdict = run("run my.plan --checks client", 1);
    assert!(verdict.starts_with("FAIL  my.plan: ") && verdict.contains(" orders-"), "{verdict}");
    assert!(verdict.contains("The rule: ") && !verdict.contains("fault effects"), "{verdict}");
    assert!(verdict.contains("kauri-sim shrink my.plan --checks client --out small.plan"), "{verdict}");
}

/// A short run without a line `format`, in which the node with the number 1 crashes.
const SHORT: &str = "chaos 4s\nheal 20s\nnode count=3\ntopic name=orders\nproducer\nconsumer\nat 3s crash nodes=1\n";

#[test]
fn an_experiment_has_one_column_for_the_effects_that_occurred() {
    let directory = tempfile::tempdir().unwrap();
    let run = |line| kauri_sim(directory.path(), line, 0);
    fs::write(directory.path().join("my.plan"), format!("format 2\n{SHORT}")).unwrap();
    let table = run("experiment my.plan --seeds 0..1");
    assert!(table.contains(",faults,bites\n") && table.contains("kill=1") && !table.contains("=0"), "{table}");
    let table = run("experiment my.plan --seeds 0..1 --measure bites_kill");
    assert!(table.contains(",faults,bites_kill,bites\n") && table.contains(",1,1,"), "{table}");
}

#[test]
fn plans_options_and_reports_count_nodes_from_one() {
    let directory = tempfile::tempdir().unwrap();
    let run = |line, code| kauri_sim(directory.path(), line, code);
    fs::write(directory.path().join("my.plan"), format!("format 2\n{SHORT}")).unwrap();
    let trace = run("trace my.plan --node 1", 0);
    assert!(trace.contains("fault: crash nodes=1 ") && trace.contains("node 1: killed"), "{trace}");
    assert!(!trace.contains("replica") && !trace.contains("warning"), "{trace}");
    assert!(run("trace my.plan --node 3 --json", 0).contains("\"node\":3"));
    assert!(run("trace my.plan --node 0", 2).contains("the nodes are 1 to 3"));
    for line in ["trace my.plan --kind all", "why my.plan --record orders-0@0"] {
        let text = run(line, 0);
        assert!(text.contains("node 3") && !text.contains("node 0") && !text.contains("orders/"), "{text}");
    }

    fs::write(directory.path().join("old.plan"), SHORT).unwrap();
    let trace = run("trace old.plan", 0);
    assert!(trace.contains("node 2: killed") && trace.contains("warning: old.plan has no line"), "{trace}");
}

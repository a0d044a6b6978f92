//! The commands of `kauri-connect` that need no cluster. tests/connectors runs the others.
#![cfg(feature = "file")]

use std::process::Command;

use serde_json::json;

/// The exit code and the standard output.
fn run(arguments: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_kauri-connect")).args(arguments).output().unwrap();
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn check_names_the_mistakes_of_each_file() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_str().unwrap();
    let (file, missing) = (format!("{root}/logs.json"), format!("{root}/missing.json"));
    let config = json!({"connector.class": "file-source", "paths": format!("{root}/*.log"), "topic": "logs"});
    std::fs::write(&file, json!({"name": "logs", "config": config}).to_string()).unwrap();

    assert_eq!(run(&["check", &file, "--allow-path", root]), (Some(0), format!("{file}: no mistakes found\n")));
    let (code, output) = run(&["check", &file, &file, &missing, "--json"]);
    let lines: Vec<serde_json::Value> = output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((code, lines.len()), (Some(1), 3));
    for (line, expected) in lines.iter().zip(["--allow-path", "an earlier file", "No such file"]) {
        assert!(line["errors"][0].as_str().unwrap().contains(expected), "{line}");
    }
    assert_eq!(run(&["check"]).0, Some(2));
}

#[test]
fn settings_lists_those_of_a_class() {
    let (code, output) = run(&["settings", "file-source"]);
    assert!(code == Some(0) && output.contains("`line.bytes.max`") && output.contains("`tasks.max`"));
    assert_eq!(run(&["settings", "nothing"]).0, Some(1));
}

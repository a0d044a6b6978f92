//! The commands of `kauri-connect` that need no cluster. tests/system/connectors runs the others.
#![cfg(feature = "file")]

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    process::Command,
    sync::mpsc,
};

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
    let file = format!("{root}/logs.json");
    let missing = format!("{root}/missing.json");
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

/// Checks a sink, in a worker that has cloud credentials. `SERVER` stands for the URL of a server with private content.
/// Returns the output, and the server's requests.
#[cfg_attr(not(any(feature = "elasticsearch", feature = "s3")), allow(dead_code))]
fn check_against_server(mut config: serde_json::Value, is_workers_endpoint: bool) -> (String, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (sender, lines) = mpsc::channel();
    let url = format!("http://{}", listener.local_addr().unwrap());
    #[expect(clippy::disallowed_methods, reason = "the test runs real processes")]
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let head = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            head.for_each(|line| sender.send(line).unwrap());
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\nprivate content").unwrap();
        }
    });
    config["topics"] = json!("t");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, json!({"name": "a", "config": config}).to_string().replace("SERVER", &url)).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kauri-connect"));
    command
        .env_clear()
        .envs(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"].map(|it| (it, "own-secret")));
    command.env("CONNECT_KEY", "given").envs(is_workers_endpoint.then_some(("AWS_ENDPOINT_URL", url)));
    let output = String::from_utf8(command.arg("check").arg(file.path()).output().unwrap().stdout).unwrap();
    assert!(!output.contains("private content"), "{output}");
    (output, lines.try_iter().collect())
}

#[test]
#[cfg(feature = "elasticsearch")]
fn check_quotes_only_the_status_of_a_response() {
    let (output, _) = check_against_server(json!({"connector.class": "elasticsearch-sink", "url": "SERVER"}), false);
    assert!(output.contains("400 Bad Request"), "{output}");
}

#[test]
#[cfg(feature = "s3")]
fn the_workers_credentials_go_only_to_its_own_endpoint() {
    let with = |setting: &str, value| {
        let mut config = json!({"connector.class": "s3-sink", "url": "s3://bucket"});
        config[setting] = json!(value);
        config
    };
    for (setting, value) in
        [("endpoint", "SERVER"), ("region", "x@localhost/"), ("region", "s3"), ("url", "s3://localhost#")]
    {
        let (output, requests) = check_against_server(with(setting, value), false);
        assert!(output.contains(&format!("`{setting}`: ")) && requests.is_empty(), "{output}");
    }
    let mut config = with("endpoint", "SERVER");
    assert!(check_against_server(config.clone(), true).1.contains("own-secret"));
    config["access.key.id"] = json!("id");
    config["secret.access.key"] = json!("${env:CONNECT_KEY}");
    let (output, requests) = check_against_server(config, false);
    assert!(output.contains("400 Bad Request") && !requests.contains("own-secret"), "{output}");
}

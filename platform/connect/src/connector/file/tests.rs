use std::{fs, io::Write, path::PathBuf};

use proptest::prelude::*;
use tempfile::TempDir;

use super::{
    files::{OPEN_MAX, RETIRE_AFTER},
    *,
};
use crate::{Value, access::Access};

struct Logs {
    directory: TempDir,
    settings: Settings,
    files: Files,
    now: Instant,
}

impl Logs {
    fn new(pattern: &str) -> Self {
        let directory = TempDir::new().unwrap();
        let mut access = Access::default();
        access.allow(directory.path()).unwrap();
        let paths = directory.path().join(pattern).display().to_string();
        let written = [("paths", &*paths), ("topic", "logs"), ("line.bytes.max", "16")];
        let written = written.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let settings = Settings::resolve(FileSource::CLASS.settings, "", &written, &access).unwrap();
        Self { files: Files::new(&settings, Position::default()).unwrap(), directory, settings, now: Instant::now() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn append(&self, name: &str, bytes: impl AsRef<[u8]>) {
        fs::File::options().append(true).create(true).open(self.path(name)).unwrap().write_all(bytes.as_ref()).unwrap();
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    fn restart(&mut self) {
        let json = serde_json::to_string(&self.files.position()).unwrap();
        self.files = Files::new(&self.settings, serde_json::from_str(&json).unwrap()).unwrap();
    }

    fn records(&mut self) -> Vec<Record> {
        self.now += Duration::from_millis(1);
        self.files.scan(self.now);
        std::iter::from_fn(|| Some(self.files.read(self.now)).filter(|it| !it.is_empty())).flatten().collect()
    }

    fn lines(&mut self) -> Vec<String> {
        let text = |record: Record| match record.value.value {
            Value::Bytes(bytes) => String::from_utf8(bytes.into()).unwrap(),
            other => panic!("{other:?}"),
        };
        self.records().into_iter().map(text).collect()
    }
}

#[test]
fn an_unfinished_line_waits_also_over_a_restart() {
    let mut logs = Logs::new("*.log");
    logs.append("a.log", "one\r\n\ntw");
    assert_eq!(logs.lines(), ["one", ""]);
    logs.restart();
    logs.append("a.log", "o\n");
    assert_eq!(logs.lines(), ["two"]);
}

#[test]
fn a_file_that_is_truncated_and_filled_to_its_old_length_is_read() {
    let mut logs = Logs::new("*.log");
    logs.append("a.log", "one\n");
    assert_eq!(logs.lines(), ["one"]);
    fs::write(logs.path("a.log"), "two\n").unwrap();
    assert_eq!(logs.lines(), ["two"]);
}

#[test]
fn a_file_that_is_renamed_out_of_the_pattern_is_read_to_its_end_first() {
    for restarts in [false, true] {
        let mut logs = Logs::new("*.log");
        logs.append("a.log", "one\n");
        assert_eq!(logs.lines(), ["one"]);
        logs.rename("a.log", "a.old");
        logs.append("a.old", "two\nunfinished");
        logs.append("a.log", "three\n");
        if restarts {
            logs.restart();
        }
        assert_eq!(logs.lines(), ["two", "three"]);
        logs.now += RETIRE_AFTER;
        assert_eq!(logs.lines(), ["unfinished"]);
        logs.now += RETIRE_AFTER;
        assert!(logs.lines().is_empty());
        assert_eq!(serde_json::to_value(logs.files.position()).unwrap()["files"].as_array().unwrap().len(), 1);
    }
}

#[test]
fn files_that_rotate_while_no_task_runs_keep_their_order_and_their_key() {
    let mut logs = Logs::new("*.log*");
    logs.append("a.log", "one\n");
    assert_eq!(logs.lines(), ["one"]);
    logs.rename("a.log", "a.log.2");
    for (name, text) in [("a.log.2", "2\n"), ("a.log.1", "3\n"), ("a.log", "4\n"), ("a.log.3.gz", "packed\n")] {
        logs.append(name, text);
    }
    logs.restart();
    let key = logs.path("a.log").display().to_string();
    assert_eq!(logs.records(), ["2", "3", "4"].map(|line| Record::new("logs", &*key, Value::Bytes(line.into()))));
}

#[test]
fn a_truncated_file_is_read_from_its_start_even_if_it_has_grown_again() {
    for (restarts, new) in [(false, "x"), (false, "much longer"), (true, "x"), (true, "much longer")] {
        let mut logs = Logs::new("*.log");
        logs.append("a.log", "one\n");
        assert_eq!(logs.lines(), ["one"]);
        fs::write(logs.path("a.log"), format!("{new}\n")).unwrap();
        if restarts {
            logs.restart();
        }
        assert_eq!(logs.lines(), [new]);
        logs.restart();
        assert!(logs.lines().is_empty());
    }
}

#[test]
fn a_link_out_of_the_allowed_directory_is_refused() {
    let mut logs = Logs::new("*.log");
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::os::unix::fs::symlink(secret.path(), logs.path("a.log")).unwrap();
    logs.append("b.log", "one\n");
    assert_eq!(logs.lines(), ["one"]);
    assert!(logs.files.health().failures[0].contains("--allow-path"));
}

#[test]
fn the_hole_after_a_truncation_gives_no_lines() {
    let mut logs = Logs::new("*.log");
    logs.append("a.log", "one\n");
    assert_eq!(logs.lines(), ["one"]);
    fs::write(logs.path("a.log"), "\0".repeat(300_000) + "two\n").unwrap();
    assert_eq!([(); 3].map(|()| logs.lines()).concat(), ["two"]);
    assert!(logs.files.health().warnings[0].contains("was truncated"));
}

#[test]
fn more_files_than_may_be_open_are_each_read_once() {
    let mut logs = Logs::new("*.log");
    for round in 0..3 {
        let lines = Vec::from_iter((0..OPEN_MAX + 50).map(|file| format!("{round} {file:03}")));
        lines.iter().for_each(|line| logs.append(&format!("{}.log", &line[2..]), format!("{line}\n")));
        let mut read = [(); 4].map(|()| logs.lines()).concat();
        read.sort();
        assert_eq!(read, lines);
        logs.now += RETIRE_AFTER;
        if round == 1 {
            logs.restart();
        }
    }
}

proptest! {
    #[test]
    fn long_lines_are_split_between_characters_however_the_bytes_arrive(
        lines in prop::collection::vec("[aä€]{1,20}", 1..6),
        end in "\r?\n",
        piece in 1..40usize,
    ) {
let mut logs = Logs::new("*.log");
let mut read = Vec::new();
        for bytes in (lines.join(&end) + &end).as_bytes().chunks(piece) {
            logs.append("a.log", bytes);
            read.extend(logs.lines());
            logs.restart();
        }
        let mut expected = Vec::new();
        for line in lines {
            expected.push(String::new());
            for letter in line.chars() {
                if expected.last().unwrap().len() + letter.len_utf8() > 16 {
                    expected.push(String::new());
                }
                expected.last_mut().unwrap().push(letter);
            }
        }
        prop_assert_eq!(read, expected);
    }
}

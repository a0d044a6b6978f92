//! Rules about the repository's files that no compiler checks.
//!
//! Each test is one rule and names every file that breaks it. Invariant: a rule reads text only, so it may be fooled,
//! but it needs no build.

mod assignments;
mod checks;
mod encodings;
mod files;
mod items;
mod layers;
mod links;

use self::files::{File, repository};
use crate::tables::{self, Page};

/// A longer file probably has more than one subject.
const LINES_MAX: usize = 1000;
/// Larger files do not belong in a source repository.
const BLOB_BYTES_MAX: usize = 1 << 20;

/// Words that the sans-I/O crates may not contain, each with its replacement.
const BANNED_IN_PURE_CODE: [(&str, &str); 10] = [
    ("std::fs", "an effect"),
    ("std::net", "an effect"),
    ("std::thread", "the driver's threads"),
    ("Instant::now", "the `Now` that is handed in"),
    ("SystemTime::now", "the `Now` that is handed in"),
    ("tokio", "an effect"),
    ("thread_rng", "a named stream of rng"),
    ("todo!", "code"),
    ("unimplemented!", "code"),
    ("dbg!", "slog"),
];

/// Words that show a dependence on Linux or macOS.
const PLATFORM_WORDS: [&str; 16] = [
    "target_os",
    "target_vendor",
    "os::linux",
    "os::macos",
    "rustix::",
    "libc::",
    "socket2::",
    "\"/proc",
    "\"/sys",
    "\"/dev/",
    ".sync_all(",
    ".sync_data(",
    "custom_flags",
    "set_reuse",
    ".exec(",
    "process::Command",
];

/// Asserts that no file broke a rule.
fn assert_none(rule: &str, broken: &[String]) {
    assert!(broken.is_empty(), "{rule}:\n  {}", broken.join("\n  "));
}

fn rust_files() -> Vec<File> {
    repository().into_iter().filter(File::is_rust).collect()
}

/// The sans-I/O code: the core, the protocol, and the pure half of the client.
fn pure_files() -> Vec<File> {
    let is_pure = |file: &File| {
        file.is_below("core") && file.has_component("src")
            // Exclude the client's `tokio` module, and lib.rs, which declares that module.
            || file.is_below("client/src") && !file.is_below("client/src/tokio") && !file.is_below("client/src/lib.rs")
    };
    rust_files().into_iter().filter(is_pure).collect()
}

/// Every line of code that contains one of `words`, as `path:line: word, use ...`.
fn lines_with(files: &[File], words: &[(&str, &str)]) -> Vec<String> {
    let mut found = Vec::new();
    for file in files {
        for (number, line) in file.code() {
            for (word, instead) in words.iter().filter(|(word, _)| line.contains(word)) {
                found.push(format!("{}:{number}: {word}; use {instead}", file.path.display()));
            }
        }
    }
    found
}

#[test]
fn pure_code_uses_no_io_clock_or_thread() {
    assert_none("pure code touches the world", &lines_with(&pure_files(), &BANNED_IN_PURE_CODE));
}

#[test]
fn only_the_os_module_depends_on_the_operating_system() {
    let is_portable = |file: &File| {
        let is_shipped = file.is_below_any(&["cli", "client", "node", "platform"]) && file.has_component("src");
        is_shipped && !file.is_test() && !file.is_below("node/src/os.rs")
    };
    let files: Vec<File> = rust_files().into_iter().filter(is_portable).collect();
    let words = PLATFORM_WORDS.map(|word| (word, "node/src/os.rs"));
    assert_none("code depends on the operating system", &lines_with(&files, &words));
}

#[test]
fn broker_has_one_impl_block_and_no_child_modules() {
    let core: Vec<File> = rust_files().into_iter().filter(|file| file.is_below("core/src")).collect();
    let blocks = lines_with(&core, &[("impl Broker {", "a method of an owner"), (" for Broker {", "an owner")]);
    assert!(matches!(&blocks[..], [only] if only.starts_with("core/src/broker.rs:")), "{blocks:#?}");
    assert!(!core.iter().any(|file| file.is_below("core/src/broker")), "core/src/broker/ must have no files");
}

#[test]
fn pure_code_never_sleeps_and_no_test_is_ignored() {
    // Split, so that the rule does not match this file.
    let ignored = (concat!("#[", "ignore"), "a test that runs");
    assert_none("tests are switched off", &lines_with(&rust_files(), &[ignored]));
    let sleeping: Vec<File> =
        rust_files().into_iter().filter(|file| file.is_below_any(&["client", "core", "platform"])).collect();
    assert_none("code sleeps", &lines_with(&sleeping, &[("thread::sleep", "a deadline")]));
}

#[test]
fn no_secret_is_logged() {
    let logs_secret = |statement: &&str| {
        ["debug!(", "info!(", "warn!(", "error!(", "panic!("].iter().any(|call| statement.contains(call))
            && statement.contains(concat!(".expose", "()"))
    };
    let mut found = Vec::new();
    for file in rust_files().iter().filter(|file| !file.is_test()) {
        let statements = file.text.split(";\n").flat_map(|text| text.split("{\n"));
        found.extend(statements.filter(logs_secret).map(|text| format!("{}: {}", file.path.display(), text.trim())));
    }
    assert_none("secrets are logged", &found);
}

#[test]
fn only_replication_depends_on_the_raft_crate() {
    let depends = |file: &File| file.path.ends_with("Cargo.toml") && file.text.contains("\nraft.workspace");
    let users: Vec<String> =
        repository().into_iter().filter(depends).map(|file| file.path.display().to_string()).collect();
    assert_eq!(users, ["core/replication/Cargo.toml"]);
}

#[test]
fn the_node_and_the_sdk_depend_on_no_command_line_and_nothing_in_platform() {
    let files = repository();
    let mut banned = vec!["clap"];
    for manifest in files.iter().filter(|file| file.is_below_any(&["cli", "platform"])) {
        banned.extend(manifest.text.strip_prefix("[package]\nname = \"").and_then(|rest| rest.split('"').next()));
    }
    assert!(banned.contains(&"kauri-console"), "{banned:?}");
    let mut found = Vec::new();
    for manifest in files.iter().filter(|file| file.is_below_any(&["client/Cargo.toml", "node/Cargo.toml"])) {
        let keys = manifest.text.lines().filter_map(|line| line.split([' ', '.']).next());
        found.extend(keys.filter(|key| banned.contains(key)).map(|key| format!("{}: {key}", manifest.path.display())));
    }
    assert_none("libraries depend on what is built on them", &found);
}

#[test]
fn core_modules_use_no_higher_layer() {
    let core: Vec<File> = rust_files()
        .into_iter()
        .filter(|file| file.is_below("core/src") || file.is_below("core/machines/src"))
        .collect();
    assert_none("modules use what lies above them", &layers::violations(&core));
}

#[test]
fn no_encoding_changes_within_a_version() {
    let rule = "code of a stored or peer encoding has changed. If bytes change, add a feature level or raise the version. \
                If none do, replace these lines in the list. See \"Change a format\" in CONTRIBUTING.md";
    assert_none(rule, &encodings::changes(&rust_files()));
}

#[test]
fn files_are_not_too_long() {
    let long: Vec<String> = rust_files()
        .iter()
        .map(|file| (file, file.text.lines().count()))
        .filter(|(_, lines)| *lines > LINES_MAX)
        .map(|(file, lines)| format!("{}: {lines} lines", file.path.display()))
        .collect();
    assert_none("files are too long", &long);
}

#[test]
fn modules_begin_with_a_comment() {
    let silent: Vec<String> = rust_files()
        .iter()
        .filter(|file| file.has_component("src") && !file.is_test() && !file.text.starts_with("//!"))
        .map(|file| file.path.display().to_string())
        .collect();
    assert_none("modules do not open with what they own", &silent);
}

#[test]
fn no_file_has_conflict_markers() {
    let has_marks =
        |file: &&File| file.text.lines().any(|line| line.starts_with("<<<<<<< ") || line.starts_with(">>>>>>> "));
    let marked: Vec<String> =
        repository().iter().filter(has_marks).map(|file| file.path.display().to_string()).collect();
    assert_none("files hold the marks of a merge", &marked);
}

#[test]
fn no_file_is_too_large() {
    let large: Vec<String> = repository()
        .iter()
        .filter(|file| file.bytes > BLOB_BYTES_MAX)
        .map(|file| format!("{}: {} bytes", file.path.display(), file.bytes))
        .collect();
    assert_none("files are too large", &large);
}

#[test]
fn document_links_resolve() {
    let documents: Vec<File> =
        repository().into_iter().filter(|file| file.path.extension().is_some_and(|found| found == "md")).collect();
    assert!(!documents.is_empty());
    assert_none("links lead nowhere", &links::broken(&documents));
}

#[test]
fn generated_pages_are_up_to_date() {
    let files = repository();
    for Page { path, make } in tables::PAGES {
        let page = files.iter().find(|file| file.is_below(path)).map(|file| file.text.as_str());
        assert_eq!(page, Some(&*make()), "{path} is stale; run `cargo run -p kauri-tests -- docs`");
    }
}

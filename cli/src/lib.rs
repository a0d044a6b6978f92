//! The command line: one file per command.
//!
//! Invariant: a command ends with an exit code and, unless it is zero, with one sentence on standard error that says
//! what to change. Results go to standard output, everything else to standard error.
//!
//! Exit codes: 0 success, 1 failure, 2 wrong command line or configuration, 3 refused to protect data.
#![forbid(unsafe_code)]
#![allow(clippy::result_large_err, reason = "a command fails at most once")]

mod access;
mod acl;
mod backup;
mod balance;
mod bench;
mod cluster;
mod configs;
mod console;
mod consume;
mod dev;
mod doctor;
mod failure;
mod fault;
mod fault_test;
mod group;
mod key;
mod log;
mod maintenance;
mod majority;
mod mirror;
mod moves;
mod node;
mod origin;
mod produce;
mod profile;
mod progress;
mod quota;
mod reassign;
mod recover;
mod registry;
mod restarts;
mod running;
mod schema;
mod server;
mod status;
mod storage;
mod table;
mod time;
mod topic;
mod transaction;
mod upgrade;
mod user;

use std::{
    io::{self, Write},
    process::ExitCode,
};

use clap::{CommandFactory, Parser, Subcommand};
use kauri_cli_records::text::{escaped, one_line};
use kauri_manual::{Completions, Man};

use self::failure::Failure;

#[derive(Debug, Parser)]
#[command(
    name = "kauri",
    version = version(),
    about = "A strongly consistent, Kafka-compatible event log",
    after_help = "Examples:\n  kauri dev                            three nodes on this machine, ready for any Kafka client\n  \
                  kauri server --config kauri.toml     one node of a cluster\n  \
                  echo hello | kauri produce greetings\n  \
                  kauri consume greetings --exit",
    max_term_width = 100
)]
struct CommandLine {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Dev(dev::Dev),
    Server(server::Server),
    Profile(profile::ProfileCommand),
    Topic(topic::Topic),
    Group(group::Group),
    Transaction(transaction::Transaction),
    User(user::User),
    Acl(acl::AclCommand),
    Quota(quota::Quota),
    Key(key::Key),
    Ca(key::Ca),
    Produce(produce::Produce),
    Consume(consume::Consume),
    Schema(schema::SchemaCommand),
    Registry(registry::RegistryCommand),
    Bench(bench::Bench),
    Fault(fault::FaultCommand),
    FaultTest(fault_test::FaultTest),
    Mirror(mirror::MirrorCommand),
    Backup(backup::BackupCommand),
    Restore(backup::Restore),
    Storage(storage::StorageCommand),
    Log(log::Log),
    Recover(recover::Recover),
    Cluster(status::ClusterCommand),
    Node(node::NodeCommand),
    Balance(balance::BalanceCommand),
    Upgrade(upgrade::UpgradeCommand),
    Doctor(doctor::Doctor),
    #[command(after_help = Completions::examples("kauri"))]
    Completions(Completions),
    #[command(after_help = Man::examples("kauri"))]
    Man(Man),
}

/// Runs the command in the process's arguments and returns its exit code.
pub fn run() -> ExitCode {
    let line = CommandLine::parse();
    let result = match line.command {
        Command::Dev(dev) if dev.has_command() => return dev.run_command(),
        Command::Dev(dev) => dev.run().map_err(running::restart_if_asked),
        Command::Server(server) => server.run().map_err(running::restart_if_asked),
        Command::Profile(profile) => profile.run(),
        Command::Topic(topic) => topic.run(),
        Command::Group(group) => group.run(),
        Command::Transaction(transaction) => transaction.run(),
        Command::User(user) => user.run(),
        Command::Acl(acl) => acl.run(),
        Command::Quota(quota) => quota.run(),
        Command::Key(key) => key.run(),
        Command::Ca(ca) => ca.run(),
        Command::Produce(produce) => produce.run(),
        Command::Consume(consume) => consume.run(),
        Command::Schema(schema) => schema.run(),
        Command::Registry(registry) => registry.run(),
        Command::Bench(bench) => bench.run(),
        Command::Fault(command) => command.run(),
        Command::FaultTest(test) => test.run(),
        Command::Mirror(mirror) => mirror.run(),
        Command::Backup(backup) => backup.run(),
        Command::Restore(restore) => restore.run(),
        Command::Storage(storage) => storage.run(),
        Command::Log(log) => log.run(),
        Command::Recover(recover) => recover.run(),
        Command::Cluster(cluster) => cluster.run(),
        Command::Node(node) => node.run(),
        Command::Balance(balance) => balance.run(),
        Command::Upgrade(upgrade) => upgrade.run(),
        Command::Doctor(doctor) => doctor.run(),
        Command::Completions(completions) => say_bytes(completions.script(CommandLine::command()).as_bytes()),
        Command::Man(man) => {
            man.write(CommandLine::command()).map_err(|error| Failure::Write { path: man.directory, error })
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        // The reader closed the pipe, as `head` does.
        Err(Failure::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(failure) => {
            print_failure(&failure);
            failure.exit_status().into()
        }
    }
}

fn print_failure(failure: &Failure) {
    // If standard error is closed, the exit code still reports the failure.
    drop(writeln!(io::stderr(), "kauri: {}{}", escaped(&failure.to_string(), LAYOUT), access::hint(failure)));
}

/// The control characters that our own output uses.
const LAYOUT: &[char] = &['\n', '\t'];

fn version() -> String {
    let commit = option_env!("KAURI_COMMIT").unwrap_or("unknown");
    let profile = if cfg!(debug_assertions) { "debug" } else { "release" };
    let (system, processor) = (std::env::consts::OS, std::env::consts::ARCH);
    format!("{} (commit {commit}, {profile}, {system} {processor})", env!("CARGO_PKG_VERSION"))
}

/// Writes to standard output, escaping control characters other than line breaks and tabs.
fn say(text: &str) -> Result<(), Failure> {
    say_bytes(escaped(text, LAYOUT).as_bytes())
}

fn say_bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(Failure::Output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_valid_and_every_command_has_examples() {
        fn check(command: &clap::Command) {
            let help = command.clone().render_long_help().to_string();
            assert!(help.contains("Examples:"), "{} has no examples", command.get_name());
            command.get_subcommands().filter(|command| command.get_name() != "help").for_each(check);
        }
        let mut line = CommandLine::command();
        line.clone().debug_assert();
        line.build();
        check(&line);
    }

    #[test]
    fn completions_and_manual_pages_are_generated() {
        for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
            let line = CommandLine::try_parse_from(["kauri", "completions", shell]).unwrap();
            let Command::Completions(completions) = line.command else { panic!("{line:?}") };
            assert!(completions.script(CommandLine::command()).contains("replication-factor"), "{shell}");
        }
        let directory = tempfile::tempdir().unwrap();
        Man { directory: directory.path().join("man1") }.write(CommandLine::command()).unwrap();
        let page = std::fs::read_to_string(directory.path().join("man1/kauri-topic-create.1")).unwrap();
        assert!(page.contains("replication\\-factor"), "{page}");
    }
}

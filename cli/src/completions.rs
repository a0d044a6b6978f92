//! `kauri completions` and `kauri man`: generate shell completions and manual pages.

use std::{fs, path::PathBuf};

use clap::Args;
use clap_complete::Shell;

use super::{failure::Failure, say_bytes};

/// Prints a completion script for a shell
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri completions bash > /etc/bash_completion.d/kauri\n  \
                        kauri completions zsh > ~/.zfunc/_kauri\n  \
                        kauri completions fish > ~/.config/fish/completions/kauri.fish")]
pub(super) struct Completions {
    shell: Shell,
}

/// Writes a manual page for each command
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri man /usr/local/share/man/man1\n  man kauri-topic-create")]
pub(super) struct Man {
    /// The output directory; created if it does not exist
    directory: PathBuf,
}

impl Completions {
    pub(super) fn run(&self, mut line: clap::Command) -> Result<(), Failure> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut line, "kauri", &mut script);
        say_bytes(&script)
    }
}

impl Man {
    pub(super) fn run(&self, line: clap::Command) -> Result<(), Failure> {
        let written =
            fs::create_dir_all(&self.directory).and_then(|()| clap_mangen::generate_to(line, &self.directory));
        written.map_err(|error| Failure::Write { path: self.directory.clone(), error })
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, ValueEnum as _};

    use super::*;
    use crate::CommandLine;

    #[test]
    fn completions_and_manual_pages_are_generated() {
        for shell in Shell::value_variants() {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut CommandLine::command(), "kauri", &mut script);
            assert!(String::from_utf8(script).unwrap().contains("replication-factor"), "{shell}");
        }
        let directory = tempfile::tempdir().unwrap();
        Man { directory: directory.path().join("man1") }.run(CommandLine::command()).unwrap();
        let page = fs::read_to_string(directory.path().join("man1/kauri-topic-create.1")).unwrap();
        assert!(page.contains("replication\\-factor"), "{page}");
    }
}

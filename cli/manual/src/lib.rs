//! The commands `completions` and `man`, which `kauri`, `kauri-connect` and `kauri-sim` share.
//!
//! Both generate their output from the program's command line. The program reports their errors in its own way.
#![forbid(unsafe_code)]

use std::{fs, io, path::PathBuf};

use clap::{Args, Command};
use clap_complete::Shell;

/// Prints a completion script for a shell
#[derive(Debug, Args)]
pub struct Completions {
    shell: Shell,
}

/// Writes a manual page for each command
#[derive(Debug, Args)]
pub struct Man {
    /// The output directory; created if it does not exist
    pub directory: PathBuf,
}

impl Completions {
    /// The end of this command's help in the program with that name.
    pub fn examples(program: &str) -> String {
        format!(
            "Examples:\n  \
             {program} completions bash > /etc/bash_completion.d/{program}\n  \
             {program} completions zsh > ~/.zfunc/_{program}\n  \
             {program} completions fish > ~/.config/fish/completions/{program}.fish"
        )
    }

    /// The script that completes the program's command line.
    pub fn script(&self, mut program: Command) -> String {
        let name = program.get_name().to_owned();
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut program, &name, &mut script);
        // Works around clap_complete 4.6: its Bash script has wrong case labels if the program name has a hyphen.
        let wrong_label = name.replace('-', "__subcmd__");
        let right_label = name.replace('-', "__");
        String::from_utf8_lossy(&script).replace(&wrong_label, &right_label)
    }
}

impl Man {
    /// The end of this command's help in the program with that name.
    pub fn examples(program: &str) -> String {
        format!("Examples:\n  {program} man /usr/local/share/man/man1\n  man {program}")
    }

    /// Writes the pages of the program and of all its commands.
    ///
    /// # Errors
    /// If [`Self::directory`] cannot be created or written.
    pub fn write(&self, program: Command) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        clap_mangen::generate_to(program, &self.directory)
    }
}

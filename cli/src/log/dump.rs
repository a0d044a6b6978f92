//! `kauri log dump`: every record of the write-ahead log, a line each.

use std::path::PathBuf;

use clap::Args;
use kauri_cli_records::wal::{json_of, scan, text_of};
use kauri_core::{
    ids::GroupId,
    io::{Directory, FileName},
};

use super::directory::NodeDirectory;
use crate::{failure::Failure, say};

/// Prints every record of the write-ahead log, oldest first
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri log dump --data-dir /var/lib/kauri\n  \
                        kauri log dump --data-dir /var/lib/kauri --group 7 --json")]
pub(super) struct Dump {
    /// The data directory of a node that is not running, or of a `kauri dev`
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Only the records of this Raft group
    #[arg(long, value_name = "NUMBER")]
    group: Option<u64>,
    /// Print a JSON object per line
    #[arg(long)]
    json: bool,
}

impl Dump {
    pub(super) fn run(self) -> Result<(), Failure> {
        for node in NodeDirectory::open_all(&self.data_dir)? {
            for name in node.list(Directory::Wal)? {
                let FileName::Wal(sequence) = name else { continue };
                let path = node.path().join(name.path()).display().to_string();
                let mut lines = String::new();
                scan(&node.identity, sequence, &node.read(name)?, &mut |item| {
                    if self.group.is_none_or(|group| item.kind.group() == Some(GroupId(group))) {
                        lines.push_str(&if self.json { json_of(&path, item) } else { text_of(&path, item) });
                        lines.push('\n');
                    }
                });
                say(&lines)?;
            }
        }
        Ok(())
    }
}

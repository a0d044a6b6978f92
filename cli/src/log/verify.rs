//! `kauri log verify`: checks every file of a node against its checksums.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, IsTerminal, Write},
    path::PathBuf,
};

use bytes::Bytes;
use clap::Args;
use kauri_cli_records::wal::scan;
use kauri_core::{
    ids::{CheckpointNumber, GroupId, Offset},
    io::{Directory, FileName, SegmentFile},
    log::{
        checkpoint::CheckpointDone,
        offline::{
            Finding, checkpoint,
            wal::{WalItemKind, damage},
        },
        segment::{CompactedCheck, LogImage, SegmentCheck, SegmentId, SegmentRead, listed_bytes},
    },
};
use serde_json::{Value, json};

use super::directory::{NodeDirectory, names};
use crate::{
    failure::{CommandError, ExitStatus, Failure},
    say,
};

/// Checks the files of a node and names file and byte of any damage
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri log verify --data-dir /var/lib/kauri\n  \
                        kauri log verify --data-dir /var/lib/kauri --json\n\n\
                        Exits with 0 if everything is intact and with 1 if something is damaged.")]
pub(super) struct Verify {
    /// The data directory of a node that is not running, or of a `kauri dev`
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// The totals and findings of a verification.
#[derive(Debug, Default)]
struct Checked {
    files: u64,
    bytes: u64,
    findings: Vec<(String, Finding)>,
}

/// Why `kauri log verify` fails.
#[derive(Debug, thiserror::Error)]
enum VerifyError {
    #[error("damaged places: {0}; restore this directory from a copy, or the node from the other replicas")]
    DamageFound(usize),
}

impl CommandError for VerifyError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }
}

impl Verify {
    pub(super) fn run(self) -> Result<(), Failure> {
        let mut checked = Checked::default();
        let progress = Progress::new();
        for node in NodeDirectory::open_all(&self.data_dir)? {
            let found = check(&node, &mut checked, &progress)?;
            let path = |finding: &Finding| node.path().join(finding.file.path()).display().to_string();
            checked.findings.extend(found.into_iter().map(|finding| (path(&finding), finding)));
        }
        progress.end();
        say(&if self.json { json_of(&checked) } else { text_of(&checked) })?;
        if checked.findings.is_empty() { Ok(()) } else { Err(VerifyError::DamageFound(checked.findings.len()).into()) }
    }
}

fn check(node: &NodeDirectory, checked: &mut Checked, progress: &Progress) -> Result<Vec<Finding>, Failure> {
    let key = node.identity.wal_key;
    let mut wal = Vec::new();
    let mut done: BTreeMap<CheckpointNumber, CheckpointDone> = BTreeMap::new();
    // Segments that a checkpoint lists may have been trimmed since.
    let mut trimmed: BTreeMap<GroupId, (Offset, u64)> = BTreeMap::new();
    for name in node.list(Directory::Wal)? {
        let FileName::Wal(sequence) = name else { continue };
        let bytes = read(node, name, checked, progress)?;
        wal.push(scan(&node.identity, sequence, &bytes, &mut |item| match item.kind {
            WalItemKind::CheckpointDone => {
                if let Ok(record) = CheckpointDone::decode(&item.payload) {
                    done.insert(record.number, record);
                }
            }
            WalItemKind::Trim { group, before, position, .. } => {
                trimmed.insert(group, (before, position));
            }
            // The trims of the previous replica do not apply to a new one.
            WalItemKind::Create { group, .. } => {
                trimmed.remove(&group);
            }
            _ => {}
        }));
    }
    let mut checkpoints = Vec::new();
    for name in node.list(Directory::Checkpoints)? {
        // A checkpoint without a WAL record was interrupted, and nothing relies on it.
        if let FileName::Checkpoint(number) = name
            && let Some(record) = done.get(&number)
        {
            checkpoints.push(checkpoint::check(key, record, &read(node, name, checked, progress)?));
        }
    }
    let base = checkpoint::wal_base(&checkpoints);
    let newest = checkpoints.pop();
    let mut findings = damage(&wal, base, newest.as_ref());
    findings.extend(checkpoints.into_iter().flat_map(|found| found.findings));
    let mut newest = newest.unwrap_or_default();
    findings.extend(newest.findings);
    for (group, (before, position)) in trimmed {
        if let Some(log) = newest.logs.get_mut(&group) {
            log.trim(before, position);
        }
    }
    for (group, image) in &newest.images {
        let name = FileName::Image { group: *group, checkpoint: image.checkpoint };
        let bytes = node.exists(name).then(|| read(node, name, checked, progress)).transpose()?;
        findings.extend(checkpoint::check_image(key, *group, image, bytes.as_ref()));
    }
    for group in groups(node, &newest.logs)? {
        findings.extend(check_group(node, group, newest.logs.get(&group), checked, progress)?);
    }
    Ok(findings)
}

/// Groups that have files, or should have.
fn groups(node: &NodeDirectory, named: &BTreeMap<GroupId, LogImage>) -> Result<BTreeSet<GroupId>, Failure> {
    let names = names(&node.path().join(Directory::Groups.path()))?;
    let present = names.iter().filter_map(|name| name.parse().ok().map(GroupId));
    Ok(present.chain(named.keys().copied()).collect())
}

fn check_group(
    node: &NodeDirectory,
    group: GroupId,
    named: Option<&LogImage>,
    checked: &mut Checked,
    progress: &Progress,
) -> Result<Vec<Finding>, Failure> {
    let mut bases: BTreeSet<Offset> = named.into_iter().flat_map(LogImage::segments).collect();
    let mut compacted = None;
    for name in node.list(Directory::Group(group))? {
        match name {
            FileName::Segment { base, .. } => {
                bases.insert(base);
            }
            // Only the newest compacted file is in use.
            FileName::Compacted { .. } => compacted = compacted.max(Some(name)),
            _ => {}
        }
    }
    // Trimmed segments may survive a crash. The next start removes them.
    let begin = named.map(LogImage::begin);
    bases.retain(|base| begin.is_none_or(|begin| *base >= begin));
    let mut findings =
        compacted.map(|file| check_compacted(node, file, checked, progress)).transpose()?.unwrap_or_default();
    for base in bases {
        let file = |kind| FileName::Segment { group, base, kind };
        let (log, side) = (file(SegmentFile::Log), file(SegmentFile::Checksums));
        let side = node.exists(side).then(|| read(node, side, checked, progress)).transpose()?;
        let length_of = |name| node.exists(name).then(|| node.open_file(name).map(|(_, length)| length)).transpose();
        let reference_bytes = length_of(file(SegmentFile::References))?;
        let listed = reference_bytes.map_or(0, listed_bytes);
        let length = length_of(log)?.map(|length| length.max(listed));
        let mut check = SegmentCheck::new(group, base, side.as_deref(), length, named);
        progress.show(checked.files, log);
        let mut missing: BTreeMap<u64, Vec<FileName>> = BTreeMap::new();
        while let Some((offset, bytes)) = check.wanted() {
            let read = SegmentRead::new(SegmentId { group, base }, listed, offset, bytes);
            check.chunk(&node.read_segment(read, missing.entry(offset).or_default())?);
            checked.bytes += bytes as u64;
        }
        checked.files += u64::from(length.is_some()) + u64::from(reference_bytes.is_some());
        for mut finding in check.finish() {
            // A missing WAL file is no damage by itself, since its chunks may have been copied.
            if let Some(wal) =
                missing.get(&finding.offset).and_then(|files| files.first()).filter(|_| finding.file == log)
            {
                finding.what = format!("{}; its records were in {}, which is missing", finding.what, wal.path());
            }
            findings.push(finding);
        }
    }
    Ok(findings)
}

fn check_compacted(
    node: &NodeDirectory,
    name: FileName,
    checked: &mut Checked,
    progress: &Progress,
) -> Result<Vec<Finding>, Failure> {
    progress.show(checked.files, name);
    let (mut file, length) = node.open_file(name)?;
    let mut check = CompactedCheck::new(name, length);
    while let Some((at, bytes)) = check.wanted() {
        check.take(&node.read_at(name, &mut file, at, bytes)?);
        checked.bytes += bytes as u64;
    }
    checked.files += 1;
    Ok(check.finish())
}

fn read(node: &NodeDirectory, name: FileName, checked: &mut Checked, progress: &Progress) -> Result<Bytes, Failure> {
    progress.show(checked.files, name);
    let bytes = node.read(name)?;
    checked.files += 1;
    checked.bytes += bytes.len() as u64;
    Ok(bytes)
}

fn text_of(checked: &Checked) -> String {
    let mut text = String::new();
    for (path, finding) in &checked.findings {
        let entry =
            finding.entry.map_or_else(String::new, |(group, index)| format!(" (entry {index} of group {group})"));
        text.push_str(&format!("{path} is damaged at byte {}: {}{entry}\n", finding.offset, finding.what));
    }
    let damage = match checked.findings.len() {
        0 => "no damage".to_owned(),
        1 => "1 damaged place".to_owned(),
        count => format!("{count} damaged places"),
    };
    text.push_str(&format!("{} files with {} bytes checked: {damage}\n", checked.files, checked.bytes));
    text
}

fn json_of(checked: &Checked) -> String {
    let findings: Vec<Value> = checked
        .findings
        .iter()
        .map(|(path, finding)| {
            let entry = finding.entry.map(|(group, index)| json!({ "group": group.0, "index": index.0 }));
            json!({ "file": path, "offset": finding.offset, "what": finding.what, "entry": entry })
        })
        .collect();
    format!("{:#}\n", json!({ "files": checked.files, "bytes": checked.bytes, "damage": findings }))
}

/// A progress line on standard error, shown only on a terminal.
struct Progress {
    terminal: bool,
}

impl Progress {
    fn new() -> Self {
        Self { terminal: io::stderr().is_terminal() }
    }

    fn show(&self, files: u64, name: FileName) {
        if self.terminal {
            drop(write!(io::stderr(), "\r{files} files checked; {}\x1b[K", name.path()));
        }
    }

    fn end(&self) {
        if self.terminal {
            drop(write!(io::stderr(), "\r\x1b[K"));
        }
    }
}

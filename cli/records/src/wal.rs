//! Scans a file of the write-ahead log for `kauri log`, and writes its records as lines.

use bytes::Bytes;
use kauri_core::{
    ids::FileSequence,
    log::{
        identity::Identity,
        offline::wal::{self, WalFile, WalItem, WalItemKind},
    },
};
use serde_json::{Value, json};

/// [`wal::scan`], which is generic, compiled in this crate.
#[inline(never)]
pub fn scan(identity: &Identity, file: FileSequence, bytes: &Bytes, each: &mut dyn FnMut(&WalItem)) -> WalFile {
    wal::scan(identity.wal_key, file, bytes, each)
}

/// A record of the file at `path` as a line of text.
pub fn text_of(path: &str, item: &WalItem) -> String {
    let what = match item.kind {
        WalItemKind::Entry { group, index, term } => format!("entry  group {group}  index {index}  term {term}"),
        WalItemKind::Fill { group, index, term } => {
            format!("repaired entry  group {group}  index {index}  term {term}")
        }
        WalItemKind::HardState { group, replica, term, vote, commit } => {
            let vote = if vote.0 == 0 { "none".to_owned() } else { vote.to_string() };
            format!("hard state  group {group}  replica {replica}  term {term}  vote {vote}  commit {commit}")
        }
        WalItemKind::Create { group, replica } => format!("create  group {group}  replica {replica}"),
        WalItemKind::Destroy { group, replica } => format!("destroy  group {group}  replica {replica}"),
        WalItemKind::Trim { group, replica, before, .. } => {
            format!("trim  group {group}  replica {replica}  before {before}")
        }
        WalItemKind::Fetched { group, replica, index } => {
            format!("fetched  group {group}  replica {replica}  index {index}")
        }
        WalItemKind::Switch { group, replica } => format!("switch  group {group}  replica {replica}"),
        WalItemKind::Quarantine { group, replica, index } => {
            format!("quarantine  group {group}  replica {replica}  index {index}")
        }
        WalItemKind::CheckpointDone => "checkpoint done".to_owned(),
    };
    let damaged = if item.intact { "" } else { "  DAMAGED" };
    format!("{path}  byte {}  write {}  {what}  {} bytes{damaged}", item.offset, item.write, item.length)
}

/// A record of the file at `path` as a JSON object.
pub fn json_of(path: &str, item: &WalItem) -> String {
    let mut object = json!({
        "file": path,
        "offset": item.offset,
        "write": item.write.0,
        "bytes": item.length,
        "intact": item.intact,
    });
    let (kind, fields): (&str, &[(&str, u64)]) = match item.kind {
        WalItemKind::Entry { group, index, term } => {
            ("entry", &[("group", group.0), ("index", index.0), ("term", term.0)])
        }
        WalItemKind::Fill { group, index, term } => {
            ("fill", &[("group", group.0), ("index", index.0), ("term", term.0)])
        }
        WalItemKind::HardState { group, replica, term, vote, commit } => (
            "hard state",
            &[("group", group.0), ("replica", replica.0), ("term", term.0), ("vote", vote.0), ("commit", commit.0)],
        ),
        WalItemKind::Create { group, replica } => ("create", &[("group", group.0), ("replica", replica.0)]),
        WalItemKind::Destroy { group, replica } => ("destroy", &[("group", group.0), ("replica", replica.0)]),
        WalItemKind::Switch { group, replica } => ("switch", &[("group", group.0), ("replica", replica.0)]),
        WalItemKind::Quarantine { group, replica, index } => {
            ("quarantine", &[("group", group.0), ("replica", replica.0), ("index", index.0)])
        }
        WalItemKind::CheckpointDone => ("checkpoint done", &[]),
        WalItemKind::Fetched { group, replica, index } => {
            ("fetched", &[("group", group.0), ("replica", replica.0), ("index", index.0)])
        }
        WalItemKind::Trim { group, replica, before, .. } => {
            ("trim", &[("group", group.0), ("replica", replica.0), ("before", before.0.cast_unsigned())])
        }
    };
    object["kind"] = Value::from(kind);
    for (name, value) in fields {
        object[name] = Value::from(*value);
    }
    object.to_string()
}

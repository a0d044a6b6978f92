//! Parses the replication stream of `pgoutput`, version 1, without copies.
//!
//! The source is "Logical Replication Message Formats" in PostgreSQL's manual. Version 1 sends a transaction only after
//! its commit, whole and in the order of commits.

use bytes::Buf;

/// Milliseconds from 1970 to 2000, where PostgreSQL's clock begins.
const EPOCH_MILLIS: i64 = 946_684_800_000;

#[derive(Debug)]
pub(super) enum Message<'a> {
    /// The server has sent every transaction that committed before `end`, unless it is in the middle of one.
    Keepalive {
        end: u64,
    },
    /// `time` is in milliseconds since 1970.
    Begin {
        commit_lsn: u64,
        time: i64,
        xid: u32,
    },
    Commit {
        end: u64,
    },
    /// Precedes the first row of a table, and the first after its columns have changed.
    Relation(Relation),
    /// An insert has only `after`, and a delete only `before`. An update may lack `before`.
    Row {
        lsn: u64,
        relation: u32,
        is_update: bool,
        before: Option<Vec<Cell<'a>>>,
        after: Option<Vec<Cell<'a>>>,
    },
    Truncate {
        lsn: u64,
        relations: Vec<u32>,
    },
    /// Origins and names of types.
    Other,
}

#[derive(Debug)]
pub(super) struct Relation {
    pub(super) oid: u32,
    pub(super) schema: String,
    pub(super) table: String,
    /// `pg_class.relreplident`.
    pub(super) identity: u8,
    pub(super) columns: Vec<Column>,
}

#[derive(Clone, Debug)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) is_key: bool,
    pub(super) type_oid: u32,
    pub(super) type_modifier: i32,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Cell<'a> {
    Null,
    /// A TOAST value that the update left alone.
    Unchanged,
    Text(&'a str),
}

/// Parses the payload of one CopyData message. `None` means that it is malformed.
pub(super) fn parse(mut input: &[u8]) -> Option<Message<'_>> {
    let input = &mut input;
    let kind = input.try_get_u8().ok()?;
    let lsn = input.try_get_u64().ok()?;
    if kind == b'k' {
        return Some(Message::Keepalive { end: lsn });
    }
    // The end of the server's log, and its clock.
    input.split_off(..16).filter(|_| kind == b'w')?;
    Some(match input.try_get_u8().ok()? {
        b'B' => Message::Begin {
            commit_lsn: input.try_get_u64().ok()?,
            time: input.try_get_i64().ok()? / 1000 + EPOCH_MILLIS,
            xid: input.try_get_u32().ok()?,
        },
        b'C' => Message::Commit { end: input.get(9..)?.try_get_u64().ok()? },
        b'R' => {
            let oid = input.try_get_u32().ok()?;
            let schema = string(input)?.to_owned();
            let table = string(input)?.to_owned();
            let identity = input.try_get_u8().ok()?;
            let columns = (0..input.try_get_u16().ok()?).map(|_| {
                let is_key = input.try_get_u8().ok()? & 1 == 1;
                let name = string(input)?.to_owned();
                let type_oid = input.try_get_u32().ok()?;
                let type_modifier = input.try_get_i32().ok()?;
                Some(Column { name, is_key, type_oid, type_modifier })
            });
            Message::Relation(Relation { oid, schema, table, identity, columns: columns.collect::<Option<_>>()? })
        }
        operation @ (b'I' | b'U' | b'D') => {
            let relation = input.try_get_u32().ok()?;
            let mut before = None;
            let mut after = None;
            while let Ok(kind) = input.try_get_u8() {
                *(if kind == b'N' { &mut after } else { &mut before }) = Some(tuple(input)?);
            }
            Message::Row { lsn, relation, is_update: operation == b'U', before, after }
        }
        b'T' => {
            let relations = input.get(5..)?.as_chunks().0.iter().map(|&oid| u32::from_be_bytes(oid));
            Message::Truncate { lsn, relations: relations.collect() }
        }
        b'O' | b'Y' => Message::Other,
        _ => return None,
    })
}

fn string<'a>(input: &mut &'a [u8]) -> Option<&'a str> {
    let length = input.iter().position(|&byte| byte == 0)?;
    str::from_utf8(&input.split_off(..=length)?[..length]).ok()
}

fn tuple<'a>(input: &mut &'a [u8]) -> Option<Vec<Cell<'a>>> {
    let count = input.try_get_u16().ok()?;
    let mut cells = Vec::with_capacity(count.into());
    for _ in 0..count {
        cells.push(match input.try_get_u8().ok()? {
            b'n' => Cell::Null,
            b'u' => Cell::Unchanged,
            b't' => {
                let length = input.try_get_u32().ok()? as usize;
                Cell::Text(str::from_utf8(input.split_off(..length)?).ok()?)
            }
            _ => return None,
        });
    }
    Some(cells)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    proptest! {
        #[test]
        fn no_input_panics(kind in select(&b"BCRIUDT"[..]), rest in vec(select(&b"\0\0\0\x01\x02NKntu\xff"[..]), 0..40)) {
            super::parse(&[&b"w"[..], &[0; 24], &[kind], &rest].concat());
        }
    }
}

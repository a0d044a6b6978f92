//! The record headers of conditional append, which is Kauri's own (docs/design/conditional-append.md).
//!
//! Invariant: a header whose name begins with [`CONDITION_PREFIX`] is a condition or an error, and is never ignored.

use std::{fmt, str::FromStr};

use thiserror::Error;

use super::{
    BatchError, BatchView,
    record::{Parts, header},
    retain::encode,
    varint,
};

/// The names of the headers that hold conditions begin with these bytes.
pub const CONDITION_PREFIX: &[u8] = b"kauri.if.";
pub const IF_KEY_UNCHANGED: &str = "kauri.if.key.unchanged";
pub const IF_PARTITION_UNCHANGED: &str = "kauri.if.partition.unchanged";
/// The value of [`IF_KEY_UNCHANGED`] that always holds.
pub const ANY_POSITION: &str = "*";

/// How far a writer has read a partition. As text it is `PARTITION:OFFSET`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The partition's index, counted from 0.
    pub partition: i32,
    /// The first offset that the writer has not read.
    pub offset: i64,
}

/// When a record may be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Always,
    /// No record with its key lies at or after the position.
    KeyUnchanged(Position),
    /// The record gets exactly this position.
    PartitionUnchanged(Position),
}

/// Why the headers of a record are no condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ConditionError {
    #[error("the value of its condition must be PARTITION:OFFSET in decimal digits, such as 3:1042")]
    Malformed,
    #[error("it has two conditions, and may have one")]
    Repeated,
    #[error(
        "it has a header that begins with kauri.if. and is neither {IF_KEY_UNCHANGED} nor {IF_PARTITION_UNCHANGED}"
    )]
    Unknown,
    #[error("it has the header {IF_KEY_UNCHANGED}, but no key")]
    NoKey,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.partition, self.offset)
    }
}

impl Position {
    fn parse(value: &[u8]) -> Option<Self> {
        let (partition, offset) = str::from_utf8(value).ok()?.split_once(':')?;
        Some(Self { partition: unsigned(partition)?, offset: unsigned(offset)? })
    }
}

/// Refuses a sign, because clients report a position that they do not know as a negative number.
fn unsigned<T: FromStr>(digits: &str) -> Option<T> {
    if digits.starts_with(['+', '-']) { None } else { digits.parse().ok() }
}

impl Condition {
    fn parse(name: &[u8], value: &[u8], key: Option<&[u8]>) -> Result<Self, ConditionError> {
        let position = Position::parse(value).ok_or(ConditionError::Malformed);
        if name == IF_PARTITION_UNCHANGED.as_bytes() {
            position.map(Self::PartitionUnchanged)
        } else if name != IF_KEY_UNCHANGED.as_bytes() {
            Err(ConditionError::Unknown)
        } else if key.is_none() {
            Err(ConditionError::NoKey)
        } else if value == ANY_POSITION.as_bytes() {
            Ok(Self::Always)
        } else {
            position.map(Self::KeyUnchanged)
        }
    }
}

impl BatchView {
    /// The same batch without the headers of conditions, compressed at `level` if its compression has levels. Passes the
    /// key and the condition of each record to `visit`. Fails if it decompresses to more than `limit_bytes`.
    pub fn without_conditions(
        &self,
        level: Option<i32>,
        limit_bytes: usize,
        mut visit: impl FnMut(Option<&[u8]>, Result<Condition, ConditionError>),
    ) -> Result<Vec<u8>, BatchError> {
        let body = self.header().attributes.compression()?.decompress(self.body(), limit_bytes)?;
        let mut rest = &body[..];
        let mut records = Vec::with_capacity(body.len());
        let mut kept = Vec::new();
        for _ in 0..self.header().record_count {
            let record = Parts::read(&mut rest)?;
            let mut headers = record.headers;
            let mut condition = None;
            let mut kept_count = 0;
            while !headers.is_empty() {
                let start = headers;
                let (name, value) = header(&mut headers)?;
                if !name.starts_with(CONDITION_PREFIX) {
                    kept.extend_from_slice(&start[..start.len() - headers.len()]);
                    kept_count += 1;
                } else if condition.is_some() {
                    condition = Some(Err(ConditionError::Repeated));
                } else {
                    condition = Some(Condition::parse(name, value.unwrap_or_default(), record.key));
                }
            }
            visit(record.key, condition.unwrap_or(Ok(Condition::Always)));

            let length = record.before_headers.len() + varint::length(kept_count) + kept.len();
            varint::put(&mut records, length as i64);
            records.extend_from_slice(record.before_headers);
            varint::put(&mut records, kept_count);
            records.append(&mut kept);
        }
        encode(*self.header(), level, &records)
    }
}

//! The loop of `kauri produce`: reads standard input, sends each line as a record, and awaits the results.
//!
//! Invariant: a line that cannot be sent is reported only after all records before it are written.

use std::{
    collections::VecDeque,
    io::{self, BufRead},
    thread::Builder,
};

use futures_util::future::LocalBoxFuture;
use kauri_client::{Client, Delivery, Error, NewRecord};
use tokio::sync::mpsc;

use crate::{
    lines::{Line, LineError},
    schema::Encoder,
};

/// The maximum number of records that await their results.
const WAITING_MAX: usize = 50_000;
/// How many groups of lines are read ahead from standard input.
const GROUPS_MAX: usize = 16;
const GROUP_LINES_MAX: usize = 512;
const GROUP_BYTES_MAX: usize = 256 << 10;

/// Why writing has stopped. Lines and records are counted from 1.
#[derive(Debug)]
pub enum WriteError {
    System(io::Error),
    Input(io::Error),
    Line { number: u64, error: LineError },
    Record { number: u64, error: Error },
    NotDescribed(Error),
    NoPartition { partition: i32, partitions: usize },
}

/// How a line represents a record.
pub enum Syntax {
    Text { key_separator: Option<String> },
    Json,
}

/// Writes lines to one topic.
pub struct Writer<'a> {
    pub topic: &'a str,
    /// Overrides the partition that a line names.
    pub partition: Option<i32>,
    /// Added to every record.
    pub headers: &'a [(String, String)],
    pub syntax: Syntax,
    pub encoder: Encoder,
    /// Asks the cluster how many partitions the topic has now.
    pub count_partitions: &'a dyn Fn() -> LocalBoxFuture<'a, Result<usize, Error>>,
}

impl Writer<'_> {
    /// Ends when all input is written, or at the first record that fails.
    #[inline(never)]
    pub fn write_standard_input<'a>(&'a self, producer: &'a Client) -> LocalBoxFuture<'a, Result<(), WriteError>> {
        Box::pin(self.write(producer))
    }

    async fn write(&self, producer: &Client) -> Result<(), WriteError> {
        let mut groups = standard_input()?;
        let mut number = 0;
        let mut partitions = 0;
        let mut waiting = VecDeque::new();
        while let Some(group) = groups.recv().await {
            for line in group.map_err(WriteError::Input)? {
                number += 1;
                match self.send(producer, &mut partitions, number, &line).await {
                    Ok(None) => {}
                    Ok(Some(delivery)) => waiting.push_back((number, delivery)),
                    // Whoever goes on from this line relies on those before it.
                    Err(failure) => return confirm_all(producer, &mut waiting).await.and(Err(failure)),
                }
                if waiting.len() > WAITING_MAX {
                    confirm(&mut waiting).await?;
                }
            }
        }
        confirm_all(producer, &mut waiting).await
    }

    /// Returns `None` if the record is already confirmed. `partitions` caches the topic's number of partitions.
    async fn send(
        &self,
        producer: &Client,
        partitions: &mut usize,
        number: u64,
        line: &[u8],
    ) -> Result<Option<Delivery>, WriteError> {
        let parsed = match &self.syntax {
            Syntax::Json => Line::from_json(line, self.encoder.parts()),
            Syntax::Text { key_separator } => Line::from_text(line, key_separator.as_deref()),
        };
        let mut record = parsed.map_err(|error| WriteError::Line { number, error })?;
        let encoded = self.encoder.encode([&mut record.key, &mut record.value]);
        encoded.map_err(|error| WriteError::Line { number, error: error.into() })?;
        let mut new = NewRecord::new(record.value.as_deref()).key(record.key.as_deref());
        for (name, value) in &record.headers {
            new = new.header(name, value.as_deref());
        }
        for (name, value) in self.headers {
            new = new.header(name, value.as_bytes());
        }
        if let Some(timestamp) = record.timestamp {
            new = new.timestamp(timestamp);
        }
        if let Some(partition) = self.partition.or(record.partition) {
            self.check(partition, partitions).await?;
            new = new.partition(partition);
        }
        let mut names = record.headers.iter().map(|(name, _)| name).chain(self.headers.iter().map(|(name, _)| name));
        let sending = producer.send(self.topic, new);
        let result = if names.any(|name| name.as_bytes().starts_with(kauri_client::CONDITION_PREFIX)) {
            // No later line is written after a conflict.
            sending.await.map(|_| None)
        } else {
            sending.enqueue().await.map(Some)
        };
        result.map_err(|error| WriteError::Record { number, error })
    }

    /// Refuses a partition that the topic does not have: the producer would wait for somebody to add it.
    async fn check(&self, partition: i32, partitions: &mut usize) -> Result<(), WriteError> {
        let is_known = |partitions: usize| usize::try_from(partition).is_ok_and(|partition| partition < partitions);
        if is_known(*partitions) {
            return Ok(());
        }
        *partitions = match (self.count_partitions)().await {
            Ok(count) => count,
            // The write creates the topic, and the producer reports if it has too few partitions.
            Err(Error::NoTopic(_)) => return Ok(()),
            Err(error) => return Err(WriteError::NotDescribed(error)),
        };
        if is_known(*partitions) {
            return Ok(());
        }
        Err(WriteError::NoPartition { partition, partitions: *partitions })
    }
}

async fn confirm_all(producer: &Client, waiting: &mut VecDeque<(u64, Delivery)>) -> Result<(), WriteError> {
    // Ignore the flush error: the per-record results below identify the record that failed.
    drop(producer.flush().await);
    while !waiting.is_empty() {
        confirm(waiting).await?;
    }
    Ok(())
}

/// Waits for the oldest record.
async fn confirm(waiting: &mut VecDeque<(u64, Delivery)>) -> Result<(), WriteError> {
    let Some((number, delivery)) = waiting.pop_front() else { return Ok(()) };
    delivery.await.map(drop).map_err(|error| WriteError::Record { number, error })
}

/// The lines of standard input, without their newlines, read ahead by a thread of their own.
fn standard_input() -> Result<mpsc::Receiver<io::Result<Vec<Vec<u8>>>>, WriteError> {
    let (sender, receiver) = mpsc::channel(GROUPS_MAX);
    let read = move || {
        let mut input = io::BufReader::with_capacity(GROUP_BYTES_MAX, io::stdin().lock());
        loop {
            let group = read_group(&mut input);
            let (at_end, failed) = (matches!(&group, Ok(lines) if lines.is_empty()), group.is_err());
            if at_end || sender.blocking_send(group).is_err() || failed {
                return;
            }
        }
    };
    Builder::new().name("input".to_owned()).spawn(read).map_err(WriteError::System)?;
    Ok(receiver)
}

/// Reads one line, plus a bounded number of lines that are already buffered. Empty at the end of the input.
fn read_group(input: &mut io::BufReader<impl io::Read>) -> io::Result<Vec<Vec<u8>>> {
    let mut lines = Vec::new();
    let mut bytes = 0;
    loop {
        let mut line = Vec::new();
        if input.read_until(b'\n', &mut line)? == 0 {
            return Ok(lines);
        }
        if line.last() == Some(&b'\n') {
            line.pop();
        }
        bytes += line.len();
        lines.push(line);
        let more = input.buffer().contains(&b'\n');
        if !more || lines.len() >= GROUP_LINES_MAX || bytes >= GROUP_BYTES_MAX {
            return Ok(lines);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_and_a_last_line_without_newline_are_read() {
        let read = |text: &[u8]| {
            let mut input = io::BufReader::with_capacity(8, text);
            let mut lines = Vec::new();
            loop {
                let group = read_group(&mut input).unwrap();
                if group.is_empty() {
                    return lines;
                }
                lines.extend(group);
            }
        };
        assert_eq!(read(b""), Vec::<Vec<u8>>::new());
        assert_eq!(read(b"a\n\nbc\r\n"), [&b"a"[..], b"", b"bc\r"]);
        assert_eq!(
            read(b"a line that is longer than the buffer\nx"),
            [&b"a line that is longer than the buffer"[..], b"x"]
        );
    }
}

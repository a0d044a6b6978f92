//! The loop of `kauri consume`: reads records, and prints them as lines.
//!
//! Invariant: a batch is written to the output before the next one is requested, which lets a group commit it.

mod format;
mod reading;

use std::{
    fs::File,
    future::pending,
    io::{self, Write as _},
    pin::pin,
    time::Duration,
};

use futures_util::future::LocalBoxFuture;
use kauri::os;
use kauri_client::{Error, Record, error::OffsetError};
use tokio::sync::oneshot;

pub use self::{
    format::Format,
    reading::{Ranges, Reading, TopicPartition},
};
use crate::{
    lines::{self, Line},
    schema::Decoder,
};

/// How long a group waits for a pipe's reader before it counts records as written. The wait must end, because some
/// programs read a child's output only after its exit.
const READER_WAIT_MAX: Duration = Duration::from_secs(3);
/// Decoding can make the text of a batch far larger than the batch.
const TEXT_BYTES_MAX: usize = 8 << 20;

/// Why reading or printing has stopped.
#[derive(Debug)]
pub enum ReadError {
    NotRead(Error),
    NotReadInTime { topic: String, partition: i32, timeout: Duration, last: String },
    NoEnd { topic: String, partition: i32, error: OffsetError },
    NotJoined { group: String, error: Error },
    NotCommitted { group: String, error: Error },
    Client(Error),
    Registry(kauri_schema::Error),
    Output(io::Error),
}

impl From<Error> for ReadError {
    fn from(error: Error) -> Self {
        Self::Client(error)
    }
}

/// How a record is printed.
#[derive(PartialEq, Eq)]
pub enum Layout {
    Tabs,
    Json,
    Format(Format),
}

/// Prints records to a file or a pipe.
pub struct Printer {
    pub output: File,
    pub decoder: Decoder,
    pub layout: Layout,
    /// How many more records may be printed.
    pub left: u64,
}

impl Printer {
    /// Prints the newest `count` records of these ranges, oldest first.
    #[inline(never)]
    pub fn print_last<'a>(
        &'a mut self,
        reading: &'a mut Reading,
        ranges: &'a Ranges,
        count: usize,
    ) -> LocalBoxFuture<'a, Result<(), ReadError>> {
        Box::pin(async move {
            let render = async |record| {
                let mut text = Vec::new();
                self.print(record, &mut text).await.map(|()| text)
            };
            let mut newest = reading.last(ranges, count, render).await?;
            newest.truncate(self.left.try_into().unwrap_or(usize::MAX));
            self.left -= newest.len() as u64;
            self.output.write_all(&newest.concat()).map_err(ReadError::Output)
        })
    }

    /// Prints until the reading ends, no more records may be printed, or `signal` completes.
    #[inline(never)]
    pub fn print_all<'a>(
        &'a mut self,
        reading: &'a mut Reading,
        signal: Option<oneshot::Receiver<()>>,
    ) -> LocalBoxFuture<'a, Result<(), ReadError>> {
        Box::pin(self.print_batches(reading, signal))
    }

    async fn print_batches(
        &mut self,
        reading: &mut Reading,
        signal: Option<oneshot::Receiver<()>>,
    ) -> Result<(), ReadError> {
        let mut stopped = pin!(async {
            match signal {
                Some(signal) => drop(signal.await),
                None => pending().await,
            }
        });
        while self.left > 0 {
            let batch = tokio::select! {
                biased;
                () = &mut stopped => None,
                batch = reading.next_batch(self.left) => batch?,
            };
            let Some(batch) = batch else { break };
            self.left -= batch.len() as u64;
            let mut text = Vec::new();
            for record in batch {
                self.print(record, &mut text).await?;
                if text.len() > TEXT_BYTES_MAX {
                    self.output.write_all(&std::mem::take(&mut text)).map_err(ReadError::Output)?;
                }
            }
            self.output.write_all(&text).map_err(ReadError::Output)?;
            if reading.has_group() {
                os::wait_until_read(&self.output, READER_WAIT_MAX).map_err(ReadError::Output)?;
            }
        }
        Ok(())
    }

    async fn print(&mut self, mut record: Record, text: &mut Vec<u8>) -> Result<(), ReadError> {
        let mut decoded = self.decoder.decode(&record).await.map_err(ReadError::Registry)?;
        if self.layout != Layout::Json {
            record.key = decoded[0].take().or(record.key);
            record.value = decoded[1].take().or(record.value);
        }
        if let Layout::Format(format) = &self.layout {
            format.print(&record, text);
            return Ok(());
        }
        let metadata =
            lines::RecordMetadata { partition: record.partition, offset: record.offset, timestamp: record.timestamp };
        let headers = record.headers.iter();
        let line = Line {
            key: record.key,
            value: record.value,
            // Header names are UTF-8 by convention. Others are converted lossily.
            headers: headers.map(|header| (String::from_utf8_lossy(&header.key).into_owned(), header.value)).collect(),
            partition: None,
            timestamp: None,
        };
        if self.layout == Layout::Json {
            line.print_json(&record.topic, metadata, &decoded, text);
        } else {
            line.print(text);
        }
        Ok(())
    }
}

//! A third-party producer that writes continuously, in its own process (tests/clients/python/writer.py).

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader, Write},
    path::PathBuf,
    process::{ChildStdin, ChildStdout, Command, Stdio},
    time::Duration,
};

use kauri_protocol::records::{BatchHeader, BatchView};

use crate::{cluster::Cluster, kafka::Client, polling::until, process::Process};

#[derive(Debug)]
pub(super) struct Writer {
    process: Process,
    commands: ChildStdin,
    reports: BufReader<ChildStdout>,
    acknowledgements: PathBuf,
}

/// The writer's progress on one partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    pub(super) acknowledged: u64,
    /// Longest time without an acknowledgement since the last report.
    pub(super) longest_gap: Duration,
}

/// The record counts of a verified topic.
#[derive(Debug, Default)]
pub(super) struct Verified {
    pub(super) records: u64,
    pub(super) acknowledged: u64,
}

/// The acknowledgements that a writer has received.
#[derive(Debug)]
pub(super) struct Acknowledged {
    /// The record number and offset of each acknowledged record, by partition.
    records: BTreeMap<i32, Vec<(u64, i64)>>,
}

/// How many records were acknowledged, and how many of them are lost.
#[derive(Debug, Default)]
pub(super) struct LossCounts {
    pub(super) acknowledged: u64,
    pub(super) lost: u64,
}

impl Writer {
    pub(super) fn start(cluster: &Cluster, topic: &str, partitions: i32) -> Self {
        let acknowledgements = cluster.directory().join("acknowledged");
        let mut process = Process::spawn(
            Command::new(python())
                .arg("tests/clients/python/writer.py")
                .args([topic, &partitions.to_string()])
                .arg(&acknowledgements)
                .env("KAURI_BOOTSTRAP", cluster.bootstrap())
                .stdin(Stdio::piped())
                .stdout(Stdio::piped()),
        );
        let commands = process.take_stdin();
        let reports = BufReader::new(process.take_stdout());
        Self { process, commands, reports, acknowledgements }
    }

    /// The progress of each partition.
    pub(super) fn report(&mut self) -> Vec<Progress> {
        writeln!(self.commands, "report").expect("the writer runs");
        self.read_report()
    }

    /// Flushes and stops the writer, and compares its acknowledgements with the log.
    pub(super) fn verify(mut self, cluster: &Cluster, topic: &str, partitions: i32) -> Verified {
        writeln!(self.commands, "stop").expect("the writer runs");
        self.read_report();
        let status = self.process.wait();
        assert!(status.success(), "the writer failed with {status}");

        let mut acknowledged = self.acknowledged().records;
        let mut verified = Verified::default();
        let mut client = Client::new(&cluster.bootstrap(), Duration::from_secs(60));
        for partition in 0..partitions {
            let log = numbers(&mut client, topic, partition);
            // Everything was acknowledged in the end, so the log must hold each number once and in order.
            for (offset, number) in (0..).zip(&log) {
                assert_eq!(*number, offset, "{topic}-{partition} holds number {number} at offset {offset}");
            }
            let acknowledged = acknowledged.remove(&partition).unwrap_or_default();
            for (number, offset) in &acknowledged {
                let found = usize::try_from(*offset).ok().and_then(|offset| log.get(offset));
                assert_eq!(found, Some(number), "{topic}-{partition}: number {number} was acknowledged at {offset}");
            }
            assert_eq!(log.len(), acknowledged.len(), "{topic}-{partition}: every stored record was acknowledged");
            verified.records += log.len() as u64;
            verified.acknowledged += acknowledged.len() as u64;
        }
        verified
    }

    /// Kills the writer, and returns its acknowledgements so far.
    pub(super) fn end(mut self) -> Acknowledged {
        // Requesting a report makes the writer flush its file of acknowledgements.
        self.report();
        self.acknowledged()
    }

    fn acknowledged(&self) -> Acknowledged {
        let text = fs::read_to_string(&self.acknowledgements).expect("the acknowledgements file exists");
        let mut records: BTreeMap<i32, Vec<(u64, i64)>> = BTreeMap::new();
        for line in text.lines() {
            let words: Vec<i64> = line.split(' ').map(|word| word.parse().expect("ack fields are numbers")).collect();
            let [partition, number, offset] = words[..] else { panic!("an acknowledgement is three numbers: {line}") };
            let partition = i32::try_from(partition).expect("a partition index fits an i32");
            records.entry(partition).or_default().push((u64::try_from(number).expect("record number >= 0"), offset));
        }
        Acknowledged { records }
    }

    /// Waits for `records` more acks per partition. Returns each partition's longest ack gap since the last report.
    pub(super) fn wait_for(&mut self, records: u64, wait_max: Duration) -> Vec<Duration> {
        let first = self.report();
        let mut gaps: Vec<Duration> = first.iter().map(|partition| partition.longest_gap).collect();
        until("acknowledgements", wait_max, || {
            let now = self.report();
            gaps.iter_mut().zip(&now).for_each(|(gap, partition)| *gap = partition.longest_gap.max(*gap));
            let done = first.iter().zip(&now).all(|(first, now)| now.acknowledged >= first.acknowledged + records);
            done.then_some(())
        });
        gaps
    }

    fn read_report(&mut self) -> Vec<Progress> {
        let mut line = String::new();
        self.reports.read_line(&mut line).expect("the writer sends a report");
        let report = line.trim_end().strip_prefix("report ").unwrap_or_else(|| panic!("the writer ended: {line}"));
        let number = |text: &str| text.parse().expect("reports are numbers");
        let partition = |text: &str| {
            let (acknowledged, gap) = text.split_once(':').expect("a partition's report is ACKNOWLEDGED:GAP");
            Progress { acknowledged: number(acknowledged), longest_gap: Duration::from_millis(number(gap)) }
        };
        report.split(' ').map(partition).collect()
    }
}

impl Acknowledged {
    /// Counts the records that are missing at their acknowledged offset.
    pub(super) fn compare(&self, cluster: &Cluster, topic: &str, partitions: i32) -> LossCounts {
        let mut kept = LossCounts::default();
        let mut client = Client::new(&cluster.bootstrap(), Duration::from_secs(60));
        for partition in 0..partitions {
            let log = numbers(&mut client, topic, partition);
            for (number, offset) in self.records.get(&partition).into_iter().flatten() {
                kept.acknowledged += 1;
                let found = usize::try_from(*offset).ok().and_then(|offset| log.get(offset));
                kept.lost += u64::from(found != Some(number));
            }
        }
        kept
    }
}

/// The numbers in all records of a partition, in the order of the log.
fn numbers(client: &mut Client, topic: &str, partition: i32) -> Vec<u64> {
    let number = |text: String| {
        let mut words = text.split(' ');
        assert_eq!(words.next(), Some(partition.to_string().as_str()), "a record is in the partition it was sent to");
        words.next().expect("values have two numbers").parse().expect("a value's second word is a number")
    };
    values(client, topic, partition).into_iter().map(number).collect()
}

/// The values of all records of a partition, in the order of the log.
pub(super) fn values(client: &mut Client, topic: &str, partition: i32) -> Vec<String> {
    let end = client.end_offset(topic, partition);
    let mut values = Vec::new();
    let mut next = 0;
    while next < end {
        let mut bytes = client.fetch(topic, partition, next, 1 << 20);
        while let Ok(length) = BatchHeader::batch_bytes(&bytes)
            && length <= bytes.len()
        {
            let batch = BatchView::new(bytes.split_to(length)).expect("a broker sends whole batches");
            batch.validate_crc().expect("the batch's checksum is valid");
            for record in batch.records(64 << 20).expect("the batch's records are readable") {
                let record = record.expect("the record is well-formed");
                assert_eq!(record.offset, next, "offsets are dense");
                let value = record.value.expect("every record has a value");
                values.push(String::from_utf8(value.to_vec()).expect("values are text"));
                next += 1;
            }
        }
    }
    values
}

/// The Python with the packages of tests/clients/python/requirements.txt: KAURI_PYTHON, or else `python3`.
pub(super) fn python() -> PathBuf {
    std::env::var_os("KAURI_PYTHON").map_or_else(|| PathBuf::from("python3"), PathBuf::from)
}

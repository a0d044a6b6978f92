//! Producer processes and their delivery reports (tests/clients/README.md).

use std::{
    fs::File,
    io::{BufRead, BufReader, BufWriter, Write},
    path::Path,
    process::{ChildStdin, Command, Stdio},
    sync::{Arc, Mutex, PoisonError},
    thread::{self, JoinHandle},
    time::Instant,
};

use super::{
    Program,
    verdict::{Report, SenderReports, Sent},
};
use crate::process::Process;

pub(super) struct Sender {
    process: Process,
    reader: JoinHandle<SenderReports>,
}

/// The standard inputs of all senders.
#[derive(Clone)]
pub(super) struct SenderInputs(Arc<Mutex<Vec<ChildStdin>>>);

/// Starts the senders, and saves their output in `directory` for debugging.
pub(super) fn start(programs: &[Program], bootstrap: &str, directory: &Path) -> (Vec<Sender>, SenderInputs) {
    let mut inputs = Vec::new();
    let senders = programs.iter().map(|Program { name, command }| {
        let mut process = Process::spawn(
            Command::new("sh")
                .args(["-c", &format!("exec {command}")])
                .env("KAURI_BOOTSTRAP", bootstrap)
                .env("KAURI_SENDER", name)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped()),
        );
        inputs.push(process.take_stdin());
        let lines = BufReader::new(process.take_stdout()).lines();
        let name = name.clone();
        let copy = File::create(directory.join(format!("{name}.sent"))).expect("the temporary directory is writable");
        let mut copy = BufWriter::new(copy);
        let reader = thread::spawn(move || {
            let mut account = SenderReports::default();
            for line in lines.map_while(Result::ok) {
                writeln!(copy, "{line}").expect("the temporary directory is writable");
                account
                    .take(&line, Instant::now())
                    .unwrap_or_else(|| panic!("{name} printed a malformed report: {line}"));
            }
            account
        });
        Sender { process, reader }
    });
    let senders = senders.collect();
    (senders, SenderInputs(Arc::new(Mutex::new(inputs))))
}

impl SenderInputs {
    /// Tells all senders to write to the first `partitions` partitions of a topic.
    pub(super) fn write_to(&self, topic: &str, partitions: i32) {
        for input in self.0.lock().unwrap_or_else(PoisonError::into_inner).iter_mut() {
            // Ignore write errors: if the sender has crashed, `has_ended` reports it.
            drop(writeln!(input, "{topic} {partitions}"));
        }
    }

    /// Tells the senders to stop writing, and to exit after their last delivery report.
    pub(super) fn finish(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }
}

impl Sender {
    /// Whether the process has exited. Panics if it has failed.
    pub(super) fn has_ended(&mut self) -> bool {
        let status = self.process.ended();
        assert!(status.is_none_or(|status| status.success()), "a sender ended with {status:?}");
        status.is_some()
    }

    /// Kills the sender if it still runs, and returns its reports.
    pub(super) fn account(mut self) -> SenderReports {
        self.process.kill();
        self.reader.join().expect("a sender prints only reports")
    }
}

impl SenderReports {
    /// Records one line of output. Returns `None` if the line is invalid.
    fn take(&mut self, line: &str, now: Instant) -> Option<()> {
        let mut words = line.split(' ');
        let kind = words.next()?;
        if kind == "told" {
            self.announced.entry(words.next()?.to_owned()).or_default().push((self.records.len(), now));
            return Some(());
        }
        let number: usize = words.next()?.parse().ok()?;
        let report = match kind {
            "sent" => {
                let partition = (words.next()?.to_owned(), words.next()?.parse().ok()?);
                self.records.push(Sent { partition, at: now, report: None });
                return (number == self.records.len()).then_some(());
            }
            "delivered" => Report::Delivered,
            "failed" => Report::Failed,
            _ => return None,
        };
        self.records.get_mut(number.checked_sub(1)?)?.report.replace((now, report)).is_none().then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_read() {
        let mut account = SenderReports::default();
        let mut take = |line| account.take(line, Instant::now());
        for line in
            ["told orders 3", "sent 1 orders 2", "sent 2 orders 0", "failed 1 it took too long", "delivered 2 7"]
        {
            assert_eq!(take(line), Some(()), "{line}");
        }
        for line in ["sent 5 orders 2", "delivered 9 1", "delivered 2 7", "delivered 0 1", "hello", ""] {
            assert_eq!(take(line), None, "{line}");
        }
        assert_eq!(account.announced["orders"][0].0, 0);
        let reports: Vec<_> = account.records.iter().map(|sent| sent.report.map(|(_, report)| report)).collect();
        assert_eq!(reports[..2], [Some(Report::Failed), Some(Report::Delivered)]);
    }
}

//! Compares delivery reports with the stored records.
//!
//! [The parent module](super) lists the guarantees. Invariant: this module is pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

pub(super) type Partition = (String, i32);

/// The records and delivery reports of one sender.
#[derive(Debug, Default)]
pub(super) struct SenderReports {
    /// Record number N is at index N - 1.
    pub(super) records: Vec<Sent>,
    /// Per topic, one entry for each time the sender was told to write to it: (records sent so far, time).
    pub(super) announced: BTreeMap<String, Vec<(usize, Instant)>>,
}

#[derive(Clone, Debug)]
pub(super) struct Sent {
    pub(super) partition: Partition,
    pub(super) at: Instant,
    /// `None` if the client gave no delivery report.
    pub(super) report: Option<(Instant, Report)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Report {
    Delivered,
    Failed,
}

/// The records in the checked topics.
#[derive(Debug, Default)]
pub(super) struct Stored {
    /// The sender index and record number of each record, in log order.
    pub(super) logs: BTreeMap<Partition, Vec<(usize, usize)>>,
    /// Topics that were deleted and created again.
    pub(super) created_again: BTreeSet<String>,
}

/// The outcomes of one sender's records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) sent: usize,
    pub(super) delivered: usize,
    pub(super) failed: usize,
    pub(super) unreported: usize,
    pub(super) missing: usize,
    pub(super) twice: usize,
    pub(super) out_of_order: usize,
    /// The longest stall: a period in which a partition had pending records but no delivery, although a majority was
    /// up.
    pub(super) silence: Duration,
    /// The partition that stalled the longest.
    pub(super) silent: String,
    /// Descriptions of the first few violations.
    pub(super) examples: Vec<String>,
}

const EXAMPLES_MAX: usize = 5;

impl Verdict {
    pub(super) fn add(&mut self, other: Self) {
        self.sent += other.sent;
        self.delivered += other.delivered;
        self.failed += other.failed;
        self.unreported += other.unreported;
        self.missing += other.missing;
        self.twice += other.twice;
        self.out_of_order += other.out_of_order;
        self.has_silence(other.silence, other.silent);
    }

    fn has_silence(&mut self, silence: Duration, silent: String) {
        if silence > self.silence {
            (self.silence, self.silent) = (silence, silent);
        }
    }

    fn example(&mut self, text: String) {
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(text);
        }
    }
}

/// Checks the sender at index `position`. `majorities` are the intervals in which a majority was up.
pub(super) fn evaluate(
    position: usize,
    account: &SenderReports,
    stored: &Stored,
    majorities: &[(Instant, Instant)],
) -> Verdict {
    let mut verdict = Verdict { sent: account.records.len(), ..Verdict::default() };
    let mut positions: BTreeMap<usize, Vec<(&Partition, usize)>> = BTreeMap::new();
    for (partition, log) in &stored.logs {
        let mut last = 0;
        for (offset, (_, number)) in log.iter().enumerate().filter(|(_, (sender, _))| *sender == position) {
            let copies = positions.entry(*number).or_default();
            copies.push((partition, offset));
            // A duplicate is already reported, so skip its order check.
            if copies.len() == 1 && *number < last && account.must_be_stored(*number, stored) {
                verdict.out_of_order += 1;
                verdict.example(format!("{}-{}: number {number} is stored behind {last}", partition.0, partition.1));
            }
            last = last.max(*number);
        }
    }
    let mut partitions: BTreeMap<&Partition, Vec<&Sent>> = BTreeMap::new();
    for (number, sent) in (1..).zip(&account.records) {
        let Sent { partition: (topic, partition), report, .. } = sent;
        let copies = positions.get(&number).map_or(&[][..], Vec::as_slice);
        match report {
            Some((_, Report::Delivered)) => verdict.delivered += 1,
            Some((_, Report::Failed)) => verdict.failed += 1,
            None => verdict.unreported += 1,
        }
        if !stored.logs.contains_key(&sent.partition) {
            // Skip the record: its topic was not read back, because the outcome of creating or deleting it is unknown.
            continue;
        }
        let is_delivered = matches!(report, Some((_, Report::Delivered)));
        let must_be_stored = account.must_be_stored(number, stored);
        if copies.is_empty() && is_delivered && must_be_stored {
            verdict.missing += 1;
            verdict
                .example(format!("{topic}-{partition}: number {number} was reported as delivered and is not stored"));
        }
        if copies.len() > 1 && must_be_stored {
            verdict.twice += 1;
            let offsets: Vec<usize> = copies.iter().map(|(_, offset)| *offset).collect();
            verdict.example(format!("{topic}-{partition}: number {number} is stored at the offsets {offsets:?}"));
        }
        partitions.entry(&sent.partition).or_default().push(sent);
    }
    for (partition, records) in partitions {
        let announced = account.announced.get(&partition.0).filter(|_| stored.created_again.contains(&partition.0));
        let created: Vec<Instant> = announced.into_iter().flatten().map(|(_, at)| *at).collect();
        let silence = longest_silence(&records, &created, majorities);
        verdict.has_silence(silence, format!("{}-{}", partition.0, partition.1));
    }
    verdict
}

impl SenderReports {
    /// Whether a record was sent to the current incarnation of its topic.
    fn must_be_stored(&self, number: usize, stored: &Stored) -> bool {
        let Some(sent) = self.records.get(number - 1) else { return false };
        let last = self.announced.get(&sent.partition.0).and_then(|announced| announced.last());
        !stored.created_again.contains(&sent.partition.0) || last.is_some_and(|(before, _)| number > *before)
    }
}

/// A partition's longest stall, excluding periods when its topic was deleted. `created` holds the recreation times.
fn longest_silence(records: &[&Sent], created: &[Instant], majorities: &[(Instant, Instant)]) -> Duration {
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    enum Event {
        Created,
        Reported(Report),
        Sent,
    }
    let mut events: Vec<(Instant, Event)> = created.iter().map(|at| (*at, Event::Created)).collect();
    for record in records {
        events.push((record.at, Event::Sent));
        events.extend(record.report.map(|(at, report)| (at, Event::Reported(report))));
    }
    events.sort();
    let (mut waiting, mut longest) = (0_u64, Duration::ZERO);
    let mut since = events.first().map(|(at, _)| *at);
    for (at, event) in events {
        let ends = match event {
            Event::Created => {
                since = Some(at);
                continue;
            }
            Event::Sent => {
                if waiting == 0 {
                    since = Some(at);
                }
                waiting += 1;
                continue;
            }
            Event::Reported(report) => {
                waiting = waiting.saturating_sub(1);
                report == Report::Delivered || waiting == 0
            }
        };
        if ends && let Some(began) = since.replace(at) {
            let common = majorities.iter().map(|(up, down)| at.min(*down).saturating_duration_since(began.max(*up)));
            longest = longest.max(common.max().unwrap_or_default());
        }
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: &str = "orders";

    struct Fixture {
        start: Instant,
        account: SenderReports,
        stored: Stored,
    }

    /// Records 1, 2, ... for one partition, one each second, each reported half a second later.
    fn fixture(reports: &[Option<Report>], log: &[usize]) -> Fixture {
        let start = Instant::now();
        let partition = (TOPIC.to_owned(), 0);
        let at = |half_seconds: usize| start + Duration::from_millis(500) * half_seconds as u32;
        let records = reports.iter().enumerate().map(|(index, report)| Sent {
            partition: partition.clone(),
            at: at(2 * index),
            report: report.map(|report| (at(2 * index + 1), report)),
        });
        let account = SenderReports {
            records: records.collect(),
            announced: BTreeMap::from([(TOPIC.to_owned(), vec![(0, start)])]),
        };
        let log = log.iter().map(|number| (0, *number)).collect();
        Fixture { start, account, stored: Stored { logs: BTreeMap::from([(partition, log)]), ..Stored::default() } }
    }

    impl Fixture {
        fn evaluate(&self) -> Verdict {
            evaluate(0, &self.account, &self.stored, &[(self.start, self.start + Duration::from_secs(3600))])
        }
    }

    const DELIVERED: Option<Report> = Some(Report::Delivered);
    const FAILED: Option<Report> = Some(Report::Failed);

    #[track_caller]
    fn assert_found(fixture: &Fixture, missing: usize, twice: usize, out_of_order: usize) {
        let verdict = fixture.evaluate();
        assert_eq!(
            (verdict.missing, verdict.twice, verdict.out_of_order),
            (missing, twice, out_of_order),
            "{verdict:?}"
        );
    }

    #[test]
    fn delivered_records_are_stored_once_and_in_order() {
        assert_found(&fixture(&[DELIVERED; 3], &[1, 2, 3]), 0, 0, 0);
        assert_found(&fixture(&[DELIVERED; 3], &[1, 3]), 1, 0, 0);
        assert_found(&fixture(&[DELIVERED; 3], &[1, 2, 1, 2, 3]), 0, 2, 0);
        assert_found(&fixture(&[DELIVERED; 3], &[2, 1, 3]), 0, 0, 1);
    }

    #[test]
    fn failed_records_may_be_stored_but_not_twice() {
        assert_found(&fixture(&[FAILED, DELIVERED], &[2]), 0, 0, 0);
        assert_found(&fixture(&[FAILED, DELIVERED], &[1, 2]), 0, 0, 0);
        assert_found(&fixture(&[FAILED, DELIVERED], &[1, 2, 1]), 0, 1, 0);
        let verdict = fixture(&[None, DELIVERED], &[2]).evaluate();
        assert_eq!((verdict.unreported, verdict.missing), (1, 0));
    }

    #[test]
    fn records_for_a_deleted_topic_are_not_checked() {
        let mut fixture = fixture(&[DELIVERED; 4], &[4]);
        assert_found(&fixture, 3, 0, 0);
        fixture.stored.created_again.insert(TOPIC.to_owned());
        fixture.account.announced.get_mut(TOPIC).unwrap().push((2, fixture.start));
        assert_found(&fixture, 1, 0, 0);
        // Records in flight during the deletion have no guarantee, but later records do.
        let log = [2, 1, 2, 4, 3, 4].map(|number| (0, number));
        fixture.stored.logs.insert((TOPIC.to_owned(), 0), log.to_vec());
        assert_found(&fixture, 0, 1, 1);
    }

    #[test]
    fn silence_is_counted_while_records_wait_and_a_majority_is_up() {
        let mut fixture = fixture(&[DELIVERED; 10], &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
        assert_eq!(fixture.evaluate().silence, Duration::from_millis(500));
        let after = |seconds| fixture.start + Duration::from_secs(seconds);
        let (late, majorities) = (after(9), [(after(0), after(4)), (after(6), after(9))]);
        // Everything from the third record on waits until the end.
        fixture.account.records[2..].iter_mut().for_each(|record| record.report = Some((late, Report::Delivered)));
        assert_eq!(fixture.evaluate().silence, Duration::from_secs(7));
        assert_eq!(evaluate(0, &fixture.account, &fixture.stored, &majorities).silence, Duration::from_secs(3));
    }
}

//! The output that the user has stated with `--expect` and `--expect-count`.
//!
//! The runs without faults must have it. They then define the expected output of all other runs, as without these flags.

use std::collections::BTreeMap;

use super::{
    Error, FaultTest,
    case::topic_name,
    input::read_lines,
    output::{Identify, Output, Problem, shortened},
};

pub(super) struct Expected<'a> {
    test: &'a FaultTest,
    /// By topic, how often each line is expected.
    lines: BTreeMap<&'a str, BTreeMap<String, usize>>,
}

impl<'a> Expected<'a> {
    pub(super) fn read(test: &'a FaultTest) -> Result<Self, Error> {
        let mut lines = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (topic, path) in &test.expect {
            for line in read_lines(path)?.values() {
                // The whole line counts, or the user would believe that its other fields are checked.
                *lines.entry(topic.as_str()).or_default().entry(Identify::Value.stated(line)).or_default() += 1;
            }
        }
        Ok(Self { test, lines })
    }

    pub(super) fn mismatch(&self, output: &Output) -> Option<Problem> {
        for (topic, expected) in &self.test.expect_count {
            let count = output.stated(topic).count();
            if count != *expected {
                return Some(
                    format!("{topic} has {count} different records, and --expect-count says {expected}").into(),
                );
            }
        }
        for (topic, lines) in &self.lines {
            let mut left = lines.clone();
            for record in output.stated(topic) {
                match left.get_mut(record) {
                    Some(count @ 1..) => *count -= 1,
                    _ => {
                        return Some(
                            format!("{} is in {topic}, but --expect has no line that is just that", shortened(record))
                                .into(),
                        );
                    }
                }
            }
            if let Some((line, _)) = left.iter().find(|(_, count)| **count > 0) {
                return Some(format!("{} of --expect is missing from {topic}", shortened(line)).into());
            }
        }
        None
    }
}

pub(super) fn topic_and_count(text: &str) -> Result<(String, usize), String> {
    let malformed = "must be TOPIC=N with a number from 1 on, such as invoices=24";
    let (topic, count) = text.split_once('=').ok_or(malformed)?;
    Ok((topic_name(topic)?, count.parse().ok().filter(|count| *count > 0).ok_or(malformed)?))
}

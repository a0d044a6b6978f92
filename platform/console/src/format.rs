//! Numbers, sizes and times as people read and write them.
//!
//! Invariant: no value panics, because clients choose the timestamps of records.

use std::{fmt::Display, time::Duration};

use jiff::{Timestamp, civil::DateTime, tz::TimeZone};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::problem::Problem;

/// Stands for a value that is not known.
pub(crate) const UNKNOWN: &str = "–";
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// A whole number with commas between groups of three digits.
pub(crate) fn number(value: impl Display) -> String {
    let mut text = value.to_string();
    let digits = text.trim_start_matches('-').len();
    let end = text.len();
    for position in (3..digits).step_by(3) {
        text.insert(end - position, ',');
    }
    text
}

/// "1 node" or "3 nodes".
pub(crate) fn count(value: impl Display, noun: &str) -> String {
    let value = number(value);
    format!("{value} {noun}{}", if value == "1" { "" } else { "s" })
}

pub(crate) fn known<T>(value: Option<T>, format: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| UNKNOWN.to_owned(), format)
}

pub(crate) fn list<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

pub(crate) fn size(bytes: u64) -> String {
    scaled(bytes as f64, 1024.0, &[" B", " KiB", " MiB", " GiB", " TiB", " PiB"])
}

/// In powers of ten, so that the ticks of a plot are round.
pub(crate) fn rate(bytes_per_second: f64) -> String {
    scaled(bytes_per_second, 1000.0, &[" B/s", " kB/s", " MB/s", " GB/s"])
}

pub(crate) fn latency(milliseconds: f64) -> String {
    scaled(milliseconds, 1000.0, &[" ms", " s"])
}

/// A count in few characters, such as "1.2k".
pub(crate) fn compact(value: f64) -> String {
    scaled(value, 1000.0, &["", "k", "M", "G", "T"])
}

fn scaled(mut value: f64, step: f64, units: &[&str]) -> String {
    let mut unit = 0;
    while value >= step && unit + 1 < units.len() {
        (value, unit) = (value / step, unit + 1);
    }
    let factor = if value < 1.0 {
        100.0
    } else if value < 100.0 {
        10.0
    } else {
        1.0
    };
    format!("{}{}", (value * factor).round() / factor, units[unit])
}

/// A duration in its two largest units.
pub(crate) fn span(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..60 => format!("{seconds} s"),
        seconds @ 60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}

/// Milliseconds since 1970 as a time in UTC, or as the number if that is not a usual date.
pub(crate) fn time(milliseconds: i64) -> String {
    match Timestamp::from_millisecond(milliseconds) {
        Ok(time) if milliseconds >= 0 => format!("{time:.3}").trim_end_matches('Z').replace('T', " "),
        Ok(_) | Err(_) => milliseconds.to_string(),
    }
}

/// Reads milliseconds since 1970, or a time as in RFC 3339. One without an offset is in UTC.
pub(crate) fn parse_time(text: &str) -> Result<i64, Problem> {
    let in_utc = || TimeZone::UTC.to_timestamp(text.parse::<DateTime>().ok()?).ok();
    let date = || Some(text.parse::<Timestamp>().ok().or_else(in_utc)?.as_millisecond());
    let malformed = || Problem::bad("time must be milliseconds since 1970, or such as 2026-03-01T12:00:00Z");
    text.parse().ok().or_else(date).filter(|time| *time >= 0).ok_or_else(malformed)
}

/// A name as a segment of a path, or as the value of a parameter.
pub(crate) fn encoded(name: &str) -> String {
    utf8_percent_encode(name, RESERVED).to_string()
}

/// The start of a text, with `…` if there is more.
pub(crate) fn cut(text: &str, characters_max: usize) -> String {
    match text.char_indices().nth(characters_max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// A message with a capital letter and a full stop.
pub(crate) fn sentence(text: &str) -> String {
    let mut characters = text.trim_end_matches('.').chars();
    characters.next().into_iter().flat_map(char::to_uppercase).chain(characters).chain(['.']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_sizes_are_readable() {
        assert_eq!([0, 999, 1000, -123_456, 1_234_567].map(number), ["0", "999", "1,000", "-123,456", "1,234,567"]);
        assert_eq!([0, 1536, 5 << 30, u64::MAX].map(size), ["0 B", "1.5 KiB", "5 GiB", "16384 PiB"]);
        assert_eq!(span(Duration::from_secs(3725)), "1 h 2 min");
    }

    #[test]
    fn every_timestamp_can_be_shown_and_usual_ones_can_be_read() {
        assert_eq!([-1, i64::MAX].map(time), ["-1".to_owned(), i64::MAX.to_string()]);
        assert_eq!(time(60_001), "1970-01-01 00:01:00.001");
        for text in ["60000", "1970-01-01T00:01", "1970-01-01T00:01:00Z", "1970-01-01T02:01:00+02:00"] {
            assert_eq!(parse_time(text).ok(), Some(60_000), "{text}");
        }
        assert!(["-1", "yesterday", "1969-01-01"].iter().all(|text| parse_time(text).is_err()));
    }
}

//! Times and durations as people write and read them. jiff parses them, and knows the time zones.
//!
//! Invariant: a command accepts every time and duration that a command prints. JSON output keeps plain numbers.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo, Timestamp, ZonedDateTime, civil::DateTime, tz::TimeZone};
pub(super) use kauri_cli_records::text::date;

const DAY_MS: u128 = 86_400_000;
/// A deadline that is further away would overflow the clocks.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Parses a flag's duration, which must not be zero. A plain number is seconds.
pub(super) fn seconds(text: &str) -> Result<Duration, &'static str> {
    let time = text.parse().ok().map_or_else(|| duration(text), |seconds| bounded(Duration::from_secs(seconds)));
    time.filter(|time| !time.is_zero()).ok_or("must be a duration above zero, such as 500ms, 20s, 5m or 1h30m")
}

/// As [`seconds`], for a flag whose usual unit is days, so that a plain number would be misread.
pub(super) fn with_unit(text: &str) -> Result<Duration, &'static str> {
    duration(text).filter(|time| !time.is_zero()).ok_or("must be a duration with a unit, such as 5m, 36h or 7d")
}

/// Parses a flag's duration, which may be zero. A plain number is milliseconds.
pub(super) fn milliseconds(text: &str) -> Result<Duration, &'static str> {
    let time = text.parse().ok().map_or_else(|| duration(text), |millis| bounded(Duration::from_millis(millis)));
    time.ok_or("must be a duration, such as 0, 5ms or 1s")
}

/// A duration with its units. A day has 24 hours; months and years are refused, because their lengths vary.
pub(super) fn duration(text: &str) -> Option<Duration> {
    // jiff reads 09:00:00 as nine hours, which people would take for a time of day.
    let span = text.parse::<Span>().ok().filter(|_| !text.contains(':'))?;
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    bounded(signed.try_into().ok()?)
}

fn bounded(time: Duration) -> Option<Duration> {
    (time <= DURATION_MAX).then_some(time)
}

/// Parses a flag's time into milliseconds since 1970.
pub(super) fn instant(text: &str) -> Result<i64, &'static str> {
    instant_at(text, Timestamp::now(), &TimeZone::system()).ok_or(
        "must be a time such as 2026-01-31T09:00:00Z, a local one such as 2026-01-31 or \"2026-01-31 09:00\", \
         how long ago such as 15m or 2d, or milliseconds since 1970",
    )
}

fn instant_at(text: &str, now: Timestamp, local: &TimeZone) -> Option<i64> {
    let millis = if let Ok(millis) = text.parse() {
        millis
    } else if let Ok(time) = text.parse::<Timestamp>() {
        time.as_millisecond()
    } else if text.contains('[') {
        // A local time ignores the name of a zone, so it must not get this text.
        text.parse::<ZonedDateTime>().ok()?.timestamp().as_millisecond()
    } else if let Ok(time) = text.parse::<DateTime>() {
        local.to_timestamp(time).ok()?.as_millisecond()
    } else if text == "now" {
        now.as_millisecond()
    } else {
        let ago = duration(text.strip_suffix(" ago").unwrap_or(text))?;
        (now.as_millisecond() - i64::try_from(ago.as_millis()).ok()?).max(0)
    };
    (millis >= 0).then_some(millis)
}

/// A duration to the millisecond, such as `1 d 12 h`. For settings.
pub(super) fn exact(time: Duration) -> String {
    let mut left = time.as_millis();
    let mut parts = Vec::new();
    for (unit, millis) in [("d", DAY_MS), ("h", 3_600_000), ("min", 60_000), ("s", 1000), ("ms", 1)] {
        if left >= millis {
            parts.push(format!("{} {unit}", left / millis));
            left %= millis;
        }
    }
    if parts.is_empty() { "0 s".to_owned() } else { parts.join(" ") }
}

/// A duration in one unit, rounded down. For ages and estimates.
pub(super) fn span(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use jiff::tz::offset;
    use kauri_cli_records::text::date_in;

    use super::*;

    /// 2026-01-31T09:00:00Z.
    const NOW: i64 = 1_769_850_000_000;

    fn parsed(text: &str) -> Option<i64> {
        instant_at(text, Timestamp::from_millisecond(NOW).unwrap(), &TimeZone::fixed(offset(2)))
    }

    #[test]
    fn a_time_is_absolute_local_relative_or_a_number() {
        let same = ["2026-01-31T09:00:00Z", "2026-01-31T04:00:00-05:00", "2026-01-31 11:00", "2026-01-31T09:00[UTC]"];
        for text in same.into_iter().chain(["now", "1769850000000"]) {
            assert_eq!(parsed(text), Some(NOW), "{text}");
        }
        assert_eq!(parsed("2026-01-31"), Some(NOW - 11 * 3_600_000));
        assert_eq!([parsed("15m"), parsed("15 minutes ago")], [Some(NOW - 900_000); 2]);
        assert_eq!(parsed("5000w"), Some(0));
        for text in
            ["", "-1", "-5m", "soon", "09:00:00", "1 month", "2026-02-30", "1969-01-01", "2026-01-31T09:00[Nowhere]"]
        {
            assert_eq!(parsed(text), None, "{text}");
        }
    }

    #[test]
    fn a_plain_number_has_the_unit_of_its_flag() {
        assert_eq!([seconds("90"), seconds("1m30s"), seconds("1.5m")], [Ok(Duration::from_secs(90)); 3]);
        assert_eq!([milliseconds("5"), milliseconds("5ms")], [Ok(Duration::from_millis(5)); 2]);
        assert_eq!([with_unit("7").ok(), with_unit("7d").ok()], [None, Some(Duration::from_secs(7 * 86_400))]);
        assert_eq!(milliseconds("0"), Ok(Duration::ZERO));
        for text in ["", "0", "0s", "-1", "-1s", "1y", "1x", "18446744073709551615", "7000000d"] {
            assert!(seconds(text).is_err(), "{text}");
        }
    }

    #[test]
    fn printed_values_parse_back() {
        let printed = date_in(NOW + 7, &TimeZone::fixed(offset(-5)));
        assert_eq!((printed.as_str(), parsed(&printed)), ("2026-01-31T04:00:00.007-05:00", Some(NOW + 7)));
        assert_eq!([date(-1), date(i64::MAX)], ["-1".to_owned(), i64::MAX.to_string()]);
        for (millis, text) in [(0, "0 s"), (1500, "1 s 500 ms"), (300_000, "5 min"), (129_600_000, "1 d 12 h")] {
            let time = Duration::from_millis(millis);
            assert_eq!((exact(time).as_str(), duration(text)), (text, Some(time)));
        }
        let spans = [119, 120, 7200, 200_000].map(|seconds| span(Duration::from_secs(seconds)));
        assert_eq!(spans, ["119 s", "2 min", "2 h", "2 d"]);
    }
}

//! Dates and times as numbers since 1970 and as text, in the proleptic Gregorian calendar and in UTC.
//!
//! PostgreSQL's dates reach the year 5,874,897, far beyond the range of the usual crates.

/// Days in 400 years, after which the calendar repeats.
const ERA_DAYS: i64 = 146_097;
/// Days from 0000-03-01 to 1970-01-01. Years that begin in March have their leap day last.
const EPOCH_DAYS: i64 = 719_468;

/// What the number of a logical type counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meaning {
    /// Days since 1970.
    Date,
    /// The time since midnight.
    Time,
    /// A length of time.
    Duration,
    /// The time since 1970.
    Timestamp,
}

/// What an integer with a logical type of time stands for. [`Schema::time_unit`](crate::Schema::time_unit) returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeUnit {
    /// What the integer counts.
    pub meaning: Meaning,
    /// The length of one step of the integer.
    pub nanoseconds: i64,
}

/// Kafka Connect's logical types.
pub(crate) const DATE: &str = "org.apache.kafka.connect.data.Date";
pub(crate) const TIME: &str = "org.apache.kafka.connect.data.Time";
pub(crate) const TIMESTAMP: &str = "org.apache.kafka.connect.data.Timestamp";

/// For a logical type of Kafka Connect or Debezium: its meaning, and its unit in nanoseconds.
pub(crate) fn unit(logical: &str) -> Option<(Meaning, i64)> {
    let name =
        logical.strip_prefix("io.debezium.time.").or_else(|| logical.strip_prefix("org.apache.kafka.connect.data."))?;
    let micro = name.strip_prefix("Micro").map(|name| (name, 1000));
    let (name, nanos) = micro.or_else(|| name.strip_prefix("Nano").map(|name| (name, 1))).unwrap_or((name, 1_000_000));
    Some(match name {
        "Date" => (Meaning::Date, 86_400_000_000_000),
        "Time" => (Meaning::Time, nanos),
        "Duration" => (Meaning::Duration, nanos),
        "Timestamp" => (Meaning::Timestamp, nanos),
        _ => return None,
    })
}

/// The year, month and day of a number of days since 1970. The year before 1 is 0.
pub(crate) fn date(days: i64) -> (i64, i64, i64) {
    let era = (days + EPOCH_DAYS).div_euclid(ERA_DAYS);
    let day = (days + EPOCH_DAYS).rem_euclid(ERA_DAYS);
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    (era * 400 + year + i64::from(month >= 10), (month + 2) % 12 + 1, day - (153 * month + 2) / 5 + 1)
}

/// The inverse of [`date`].
pub(crate) fn days(year: i64, month: i64, day: i64) -> i64 {
    let year = year - i64::from(month <= 2);
    let month = (month + 9) % 12;
    let era = year.div_euclid(400);
    let year = year.rem_euclid(400);
    era * ERA_DAYS + 365 * year + year / 4 - year / 100 + (153 * month + 2) / 5 + day - 1 - EPOCH_DAYS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_and_dates_are_inverse() {
        for (number, (year, month, day)) in [(0, (1970, 1, 1)), (11_016, (2000, 2, 29)), (-719_163, (0, 12, 31))] {
            assert_eq!((date(number), days(year, month, day)), ((year, month, day), number));
        }
        for number in (-2_500_000..2_500_000).step_by(97) {
            let (year, month, day) = date(number);
            assert_eq!(days(year, month, day), number);
        }
    }
}

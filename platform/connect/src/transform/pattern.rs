//! The patterns of Java's `SimpleDateFormat`, in UTC and with the names and weeks of the United States.
//!
//! Two common mistakes mean what their authors intend. `YYYY` is the calendar year unless the pattern has a week; Java
//! would write December 31 with the next year. And a `T` needs no quotes.

use super::time::DAY_MILLIS;
use crate::{Error, Result, calendar};

const PATTERN_BYTES_MAX: usize = 100;
const MONTHS: &[&str] = &[
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
const WEEKDAYS: &[&str] = &["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];
const HALF_DAYS: &[&str] = &["AM", "PM"];
/// The index in [`WEEKDAYS`] of 1970-01-01.
const FIRST_WEEKDAY: i64 = 4;

#[derive(Debug)]
pub(super) struct Pattern(Vec<Piece>);

#[derive(Clone, Copy, Debug)]
enum Piece {
    /// With at least so many digits.
    Number(Unit, usize),
    /// The first of the names stands for 1.
    Name {
        unit: Unit,
        names: &'static [&'static str],
        is_short: bool,
    },
    /// With how it writes UTC.
    Zone(&'static str),
    Letter(char),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unit {
    Year,
    YearOfCentury,
    YearOfWeek,
    Month,
    Week,
    Day,
    Weekday,
    HalfDay,
    Hour,
    HourOfHalfDay,
    Minute,
    Second,
    Millisecond,
}

impl Unit {
    /// Its number at this time.
    fn of(self, millis: i64) -> i64 {
        let days = millis.div_euclid(DAY_MILLIS);
        let time = millis.rem_euclid(DAY_MILLIS);
        let hour = time / 3_600_000;
        let (year, month, day) = calendar::date(days);
        let weekday = (days + FIRST_WEEKDAY).rem_euclid(7);
        // A week belongs to the year of its last day.
        let saturday = days + 6 - weekday;
        match self {
            Self::Year => year,
            Self::YearOfCentury => year.rem_euclid(100),
            Self::YearOfWeek => calendar::date(saturday).0,
            Self::Month => month,
            Self::Week => (saturday - calendar::days(Self::YearOfWeek.of(millis), 1, 1)) / 7 + 1,
            Self::Day => day,
            Self::Weekday => weekday + 1,
            Self::HalfDay => hour / 12 + 1,
            Self::Hour => hour,
            Self::HourOfHalfDay => (hour + 11) % 12 + 1,
            Self::Minute => time / 60_000 % 60,
            Self::Second => time / 1000 % 60,
            Self::Millisecond => time % 1000,
        }
    }
}

impl Piece {
    /// For a letter that is repeated `count` times.
    fn new(letter: char, count: usize) -> Option<Self> {
        let number = |unit| Self::Number(unit, count);
        let name = |unit, names| Self::Name { unit, names, is_short: count < 4 };
        Some(match (letter, count) {
            ('y' | 'Y', 2) => number(Unit::YearOfCentury),
            ('y', _) => number(Unit::Year),
            ('Y', _) => number(Unit::YearOfWeek),
            ('M', ..=2) => number(Unit::Month),
            ('M', _) => name(Unit::Month, MONTHS),
            ('w', _) => number(Unit::Week),
            ('d', _) => number(Unit::Day),
            ('E', _) => name(Unit::Weekday, WEEKDAYS),
            ('a', _) => name(Unit::HalfDay, HALF_DAYS),
            ('H', _) => number(Unit::Hour),
            ('h', _) => number(Unit::HourOfHalfDay),
            ('m', _) => number(Unit::Minute),
            ('s', _) => number(Unit::Second),
            // Java would take the six digits of `SSSSSS` for a count of milliseconds.
            ('S', 3) => number(Unit::Millisecond),
            ('X', ..=3) => Self::Zone("Z"),
            ('Z', _) => Self::Zone("+0000"),
            ('z', ..=3) => Self::Zone("UTC"),
            ('T', 1) => Self::Letter('T'),
            _ => return None,
        })
    }
}

impl Pattern {
    pub(super) fn new(setting: &str, mut rest: &str) -> Result<Self> {
        if rest.len() > PATTERN_BYTES_MAX {
            return Err(Error::setting(setting, format!("it is longer than {PATTERN_BYTES_MAX} bytes")));
        }
        let mut pieces = Vec::new();
        let mut is_quoted = false;
        while let Some(letter) = rest.chars().next() {
            let mut length = letter.len_utf8();
            if rest.starts_with("''") {
                length = 2;
                pieces.push(Piece::Letter(letter));
            } else if letter == '\'' {
                is_quoted = !is_quoted;
            } else if is_quoted || !letter.is_ascii_alphabetic() {
                pieces.push(Piece::Letter(letter));
            } else {
                length = rest.len() - rest.trim_start_matches(letter).len();
                let known = "y, Y, M, w, d, E, a, H, h, m, s, SSS, X, Z, z and text in quotes";
                let unknown = || Error::setting(setting, format!("it has `{}`, and can have {known}", &rest[..length]));
                pieces.push(Piece::new(letter, length).ok_or_else(unknown)?);
            }
            rest = &rest[length..];
        }
        if !pieces.iter().any(|piece| matches!(piece, Piece::Number(Unit::Week, _))) {
            for piece in &mut pieces {
                if let Piece::Number(unit @ Unit::YearOfWeek, _) = piece {
                    *unit = Unit::Year;
                }
            }
        }
        Ok(Self(pieces))
    }

    pub(super) fn format(&self, millis: i64) -> String {
        let text = |piece: &Piece| match *piece {
            Piece::Number(unit, width) => format!("{:0width$}", unit.of(millis)),
            Piece::Name { unit, names, is_short } => {
                let name = names[unit.of(millis) as usize - 1];
                if is_short { format!("{name:.3}") } else { name.to_owned() }
            }
            Piece::Zone(utc) => utc.to_owned(),
            Piece::Letter(letter) => letter.to_string(),
        };
        self.0.iter().map(text).collect()
    }

    /// Unlike Java, it takes no 31st of February, no wrong weekday, and no text after the end.
    pub(super) fn parse(&self, mut rest: &str) -> Option<i64> {
        let mut found = Vec::new();
        let mut zone_minutes = 0;
        for piece in &self.0 {
            match *piece {
                Piece::Number(Unit::Year, _) => found.push((Unit::Year, digits(&mut rest, 4)?)),
                Piece::Number(unit, 1) => found.push((unit, digits(&mut rest, 2).or_else(|| digits(&mut rest, 1))?)),
                Piece::Number(unit, width) => found.push((unit, digits(&mut rest, width)?)),
                Piece::Name { unit, names, .. } => found.push((unit, name(&mut rest, names)?)),
                Piece::Zone(_) => zone_minutes = zone(&mut rest)?,
                Piece::Letter(letter) => rest = rest.strip_prefix(letter)?,
            }
        }
        let get = |wanted| found.iter().find(|(unit, _)| *unit == wanted).map(|(_, number)| *number);
        // As in POSIX. Java's century depends on the day on which it runs.
        let short_year = get(Unit::YearOfCentury).map(|year| year + if year < 69 { 2000 } else { 1900 });
        let year = get(Unit::Year).or(short_year).unwrap_or(1970);
        let days = calendar::days(year, get(Unit::Month).unwrap_or(1), get(Unit::Day).unwrap_or(1));
        let clock_hour = get(Unit::HourOfHalfDay).unwrap_or(0) % 12 + 12 * (get(Unit::HalfDay).unwrap_or(1) - 1);
        let minutes = get(Unit::Hour).unwrap_or(clock_hour) * 60 + get(Unit::Minute).unwrap_or(0);
        let seconds = minutes * 60 + get(Unit::Second).unwrap_or(0);
        let local = days * DAY_MILLIS + seconds * 1000 + get(Unit::Millisecond).unwrap_or(0);
        // A number that is out of range has spilled into the next unit.
        let is_valid = rest.is_empty() && found.iter().all(|(unit, number)| unit.of(local) == *number);
        is_valid.then_some(local - zone_minutes * 60_000)
    }
}

/// Takes exactly so many digits.
fn digits(rest: &mut &str, count: usize) -> Option<i64> {
    let (digits, after) =
        rest.split_at_checked(count).filter(|(it, _)| it.bytes().all(|byte| byte.is_ascii_digit()))?;
    *rest = after;
    digits.parse::<u16>().ok().map(i64::from)
}

/// Takes a name or its first three letters, and returns its number.
fn name(rest: &mut &str, names: &[&str]) -> Option<i64> {
    for (number, name) in (1..).zip(names) {
        for form in [name, name.get(..3).unwrap_or(name)] {
            if rest.get(..form.len()).is_some_and(|start| start.eq_ignore_ascii_case(form)) {
                *rest = &rest[form.len()..];
                return Some(number);
            }
        }
    }
    None
}

/// Takes a zone, and returns its minutes east of UTC.
fn zone(rest: &mut &str) -> Option<i64> {
    if name(rest, &["Z", "UTC", "GMT"]).is_some() && !rest.starts_with(['+', '-']) {
        return Some(0);
    }
    let sign = if rest.starts_with('-') { -1 } else { 1 };
    *rest = rest.strip_prefix(['+', '-'])?;
    let hours = digits(rest, 2)?;
    *rest = rest.strip_prefix(':').unwrap_or(rest);
    Some(sign * (hours * 60 + digits(rest, 2).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-12-31 15:04:05 UTC, a Thursday.
    const TIME: i64 = 1_798_729_445_000;

    #[test]
    fn patterns_write_and_read_a_time() {
        for (pattern, text) in [
            ("YYYY-MM-ddTHH:mm:ss", "2026-12-31T15:04:05"),
            ("EEE MMM dd HH:mm:ss zzz yyyy", "Thu Dec 31 15:04:05 UTC 2026"),
            ("EEEE, d MMMM ''yy h:m:s a Z", "Thursday, 31 December '26 3:4:5 PM +0000"),
        ] {
            let pattern = Pattern::new("format", pattern).unwrap();
            assert_eq!(pattern.format(TIME), text);
            assert_eq!(pattern.parse(text), Some(TIME));
        }
        assert_eq!(Pattern::new("format", "YYYY-ww").unwrap().format(TIME), "2027-01");
    }

    #[test]
    fn a_time_that_does_not_exist_is_refused() {
        let pattern = Pattern::new("format", "EEE yyyy-MM-dd HH").unwrap();
        for text in ["Fri 2026-12-31 15", "Tue 2026-02-31 15", "Thu 2026-12-31 24", "Fri 2026-13-01 00"] {
            assert_eq!(pattern.parse(text), None, "{text}");
        }
    }
}

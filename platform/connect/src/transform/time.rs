//! Times in other forms, and Java's patterns for their text. All is in UTC.

use crate::{
    Error, Result, Schema, Settings, Type, Value,
    calendar::{self, Meaning},
};

const DAY_MILLIS: i64 = 86_400_000;
const PATTERN_BYTES_MAX: usize = 100;
const NUMBERS: [&str; 7] = ["yyyy", "MM", "dd", "HH", "mm", "ss", "SSS"];

/// A pattern of Java's `SimpleDateFormat`.
#[derive(Debug)]
pub(super) struct Pattern(Vec<Piece>);

#[derive(Debug)]
enum Piece {
    /// An index into [`NUMBERS`].
    Number(usize),
    /// With how it writes UTC.
    Zone(&'static str),
    Letter(char),
}

/// The change of one value by `TimestampConverter`.
#[derive(Debug)]
pub(super) struct Conversion {
    target: String,
    pattern: Option<Pattern>,
    /// The unit of a plain number.
    nanos: i64,
}

impl Pattern {
    pub(super) fn new(setting: &str, mut rest: &str) -> Result<Self> {
        let mut pieces = Vec::new();
        let mut is_quoted = false;
        if rest.len() > PATTERN_BYTES_MAX {
            return Err(Error::setting(setting, format!("it is longer than {PATTERN_BYTES_MAX} bytes")));
        }
        while let Some(letter) = rest.chars().next() {
            let is_field = letter.is_ascii_alphabetic() && !is_quoted;
            let length = if is_field {
                rest.len() - rest.trim_start_matches(letter).len()
            } else if rest.starts_with("''") {
                2
            } else {
                letter.len_utf8()
            };
            let word = &rest[..length];
            match (word, NUMBERS.iter().position(|it| *it == word)) {
                ("'", _) => is_quoted = !is_quoted,
                _ if !is_field => pieces.push(Piece::Letter(letter)),
                (_, Some(index)) => pieces.push(Piece::Number(index)),
                ("X" | "XX" | "XXX", _) => pieces.push(Piece::Zone("Z")),
                ("Z", _) => pieces.push(Piece::Zone("+0000")),
                _ => {
                    return Err(Error::setting(
                        setting,
                        format!("it has `{word}`, and can have {}, X, Z and text in quotes", NUMBERS.join(", ")),
                    ));
                }
            }
            rest = &rest[length..];
        }
        Ok(Self(pieces))
    }

    pub(super) fn format(&self, millis: i64) -> String {
        let (year, month, day) = calendar::date(millis.div_euclid(DAY_MILLIS));
        let time = millis.rem_euclid(DAY_MILLIS);
        let numbers = [year, month, day, time / 3_600_000, time / 60_000 % 60, time / 1000 % 60, time % 1000];
        let text = |piece: &Piece| match *piece {
            Piece::Number(index) => format!("{:01$}", numbers[index], NUMBERS[index].len()),
            Piece::Zone(utc) => utc.to_owned(),
            Piece::Letter(letter) => letter.to_string(),
        };
        self.0.iter().map(text).collect()
    }

    /// Unlike Java, it takes no 31st of February, and no text after the end.
    fn parse(&self, mut rest: &str) -> Option<i64> {
        fn digits(rest: &mut &str, count: usize) -> Option<i64> {
            let (digits, after) =
                rest.split_at_checked(count).filter(|(digits, _)| digits.bytes().all(|byte| byte.is_ascii_digit()))?;
            *rest = after;
            digits.parse().ok()
        }
        let mut numbers = [1970, 1, 1, 0, 0, 0, 0];
        let mut zone_minutes = 0;
        for piece in &self.0 {
            match *piece {
                Piece::Number(index) => numbers[index] = digits(&mut rest, NUMBERS[index].len())?,
                Piece::Letter(letter) => rest = rest.strip_prefix(letter)?,
                Piece::Zone(_) if rest.starts_with('Z') => rest = &rest[1..],
                Piece::Zone(_) => {
                    let sign = if rest.starts_with('-') { -1 } else { 1 };
                    rest = rest.strip_prefix(['+', '-'])?;
                    let hours = digits(&mut rest, 2)?;
                    rest = rest.strip_prefix(':').unwrap_or(rest);
                    zone_minutes = sign * (hours * 60 + digits(&mut rest, 2).unwrap_or(0));
                }
            }
        }
        let [year, month, day, hours, minutes, seconds, millis] = numbers;
        let days = calendar::days(year, month, day);
        let is_valid =
            rest.is_empty() && calendar::date(days) == (year, month, day) && hours < 24 && minutes < 60 && seconds < 60;
        is_valid.then_some(days * DAY_MILLIS + ((hours * 60 + minutes - zone_minutes) * 60 + seconds) * 1000 + millis)
    }
}

impl Conversion {
    pub(super) fn new(settings: &Settings) -> Result<Self> {
        let target = settings.text("target.type");
        let pattern = settings.optional("format").map(|it| Pattern::new("format", it)).transpose()?;
        if target == "string" && pattern.is_none() {
            return Err(Error::setting("format", "target.type=string needs it"));
        }
        let units = [("seconds", 1_000_000_000), ("microseconds", 1000), ("nanoseconds", 1)];
        let nanos = units
            .into_iter()
            .find(|(name, _)| *name == settings.text("unix.precision"))
            .map_or(1_000_000, |(_, nanos)| nanos);
        Ok(Self { target: target.to_owned(), pattern, nanos })
    }

    pub(super) fn schema(&self) -> Schema {
        match &*self.target {
            "string" => Schema::optional(Type::String),
            "unix" => Schema::optional(Type::Int64),
            "Date" => Schema::optional(Type::Int32).named(calendar::DATE),
            "Time" => Schema::optional(Type::Int32).named(calendar::TIME),
            _ => Schema::optional(Type::Int64).named(calendar::TIMESTAMP),
        }
    }

    /// Java would read one of Debezium's types in the unit of `unix.precision`. Here its own unit holds.
    pub(super) fn value(&self, value: &Value, schema: Option<&Schema>) -> Option<Value> {
        let scale = |number: i64, from: i64, to: i64| {
            i64::try_from((i128::from(number) * i128::from(from)).div_euclid(to.into())).ok()
        };
        let unit = schema
            .and_then(|schema| calendar::unit(schema.name.as_deref()?))
            .filter(|(meaning, _)| *meaning != Meaning::Duration);
        let millis = match value {
            Value::Integer(number) => scale(*number, unit.map_or(self.nanos, |(_, nanos)| nanos), 1_000_000)?,
            value => self.pattern.as_ref()?.parse(value.as_str()?)?,
        };
        Some(match &*self.target {
            "string" => self.pattern.as_ref()?.format(millis).into(),
            "unix" => scale(millis, 1_000_000, self.nanos)?.into(),
            "Date" => i64::from(i32::try_from(millis.div_euclid(DAY_MILLIS)).ok()?).into(),
            "Time" => millis.rem_euclid(DAY_MILLIS).into(),
            _ => millis.into(),
        })
    }
}

//! Debezium's logical types for dates and times, and their text.

pub(super) use crate::calendar::{Meaning, unit};
use crate::{Schema, Type, Value, calendar};

pub(super) const SECOND_MICROS: i64 = 1_000_000;
pub(super) const DAY_MICROS: i64 = 86_400 * SECOND_MICROS;

/// What stands for PostgreSQL's timestamps `infinity` and `-infinity`, in any unit.
pub(super) const INFINITY: i64 = 9_223_372_036_825_200_000;
pub(super) const NEGATIVE_INFINITY: i64 = -9_223_372_036_832_400_000;

/// Days since 1970.
pub(super) const DATE: &str = "io.debezium.time.Date";
/// Milliseconds and microseconds since midnight.
pub(super) const TIME: &str = "io.debezium.time.Time";
pub(super) const MICRO_TIME: &str = "io.debezium.time.MicroTime";
/// Milliseconds and microseconds since 1970.
pub(super) const TIMESTAMP: &str = "io.debezium.time.Timestamp";
pub(super) const MICRO_TIMESTAMP: &str = "io.debezium.time.MicroTimestamp";
pub(super) const MICRO_DURATION: &str = "io.debezium.time.MicroDuration";
/// ISO 8601 in UTC.
pub(super) const ZONED_TIMESTAMP: &str = "io.debezium.time.ZonedTimestamp";

/// The schema of a timestamp without a zone that has so many digits after the point.
pub(super) fn timestamp_schema(digits: u8) -> Schema {
    Schema::optional(Type::Int64).named(if digits <= 3 { TIMESTAMP } else { MICRO_TIMESTAMP })
}

/// A time or a timestamp in the unit that Debezium chooses for so many digits after the point.
pub(super) fn in_unit(micros: i64, digits: u8) -> Value {
    Value::Integer(if digits <= 3 { micros.div_euclid(1000) } else { micros })
}

/// `HH:MM:SS.ffffff` with so many digits after the point. MySQL's times can be negative, and longer than a day.
pub(super) fn time_text(micros: i64, digits: u8) -> String {
    let sign = if micros < 0 { "-" } else { "" };
    let seconds = (micros / SECOND_MICROS).abs();
    let fraction = (micros % SECOND_MICROS).abs();
    let mut text = format!("{sign}{:02}:{:02}:{:02}.{fraction:06}", seconds / 3600, seconds / 60 % 60, seconds % 60);
    text.truncate(text.len() - if digits == 0 { 7 } else { 6 - usize::from(digits.min(6)) });
    text
}

/// A value of [`ZONED_TIMESTAMP`].
pub(super) fn zoned_timestamp(micros: i64, digits: u8) -> Value {
    let (year, month, day) = calendar::date(micros.div_euclid(DAY_MICROS));
    let sign = match year {
        ..0 => "-",
        0..10_000 => "",
        10_000.. => "+",
    };
    let time = time_text(micros.rem_euclid(DAY_MICROS), digits);
    Value::String(format!("{sign}{:04}-{month:02}-{day:02}T{time}Z", year.abs()))
}

/// The microseconds of `P1Y2M3DT4H5M6.5S`. As in Debezium, a month has a twelfth of 365.25 days.
pub(super) fn duration(text: &str) -> Option<i64> {
    const MONTH: i64 = 1461 * DAY_MICROS / 48;
    let (date, clock) = text.strip_prefix('P').map(|text| text.split_once('T').unwrap_or((text, "")))?;
    let units = [
        [('Y', 12 * MONTH), ('M', MONTH), ('D', DAY_MICROS)],
        [('H', 3600 * SECOND_MICROS), ('M', 60 * SECOND_MICROS), ('S', SECOND_MICROS)],
    ];
    let mut micros = 0_i64;
    for (mut rest, units) in [date, clock].into_iter().zip(units) {
        for (letter, unit) in units {
            if let Some((number, after)) = rest.split_once(letter) {
                let millionths = i128::try_from(crate::data::unscale(number, 6)?).ok()?;
                micros = micros.checked_add((millionths * i128::from(unit) / 1_000_000).try_into().ok()?)?;
                rest = after;
            }
        }
    }
    Some(micros)
}

//! Text for a terminal: escaped control characters, dates, and notes on standard error.

use std::io::{self, Write};

use jiff::{Timestamp, tz::TimeZone};

/// Escapes a name that a client chose, including line breaks, so that it cannot forge a line of output.
pub fn one_line(name: &str) -> String {
    escaped(name, &[])
}

/// Writes control characters as JSON does, so a JSON text keeps its meaning. Clients and brokers choose names and
/// messages, and a terminal would obey the escape sequences in them.
pub fn escaped(text: &str, kept: &[char]) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() && !kept.contains(&character) {
            out.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            out.push(character);
        }
    }
    out
}

/// Milliseconds since 1970 as RFC 3339 in the local time zone. A number that is no time stays a number.
pub fn date(millis: i64) -> String {
    date_in(millis, &TimeZone::system())
}

/// As [`date`], in this time zone.
pub fn date_in(millis: i64, zone: &TimeZone) -> String {
    match Timestamp::from_millisecond(millis) {
        Ok(time) if millis >= 0 => format!("{:.3}", time.display_with_offset(zone.to_offset(time))),
        Ok(_) | Err(_) => millis.to_string(),
    }
}

/// Writes a line to standard error.
pub fn note(text: &str) {
    // A closed standard error must not fail a command whose change is made.
    drop(writeln!(io::stderr(), "{text}"));
}

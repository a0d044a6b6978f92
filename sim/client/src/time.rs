//! True simulated time, which nodes never see directly.
//!
//! Invariant: [`Instant`] never decreases. Nodes see only their own clocks, which may be wrong.

use std::{
    fmt,
    ops::{Add, AddAssign, Mul, Sub},
    str::FromStr,
};

/// The true wall clock when a run begins: 2025-01-01 00:00 UTC, in milliseconds.
pub const EPOCH_MILLISECONDS: i64 = 1_735_689_600_000;

/// The correct Unix time in milliseconds. `now` counts from the start of a simulated run, or else from 1970.
pub fn true_wall(now: Instant) -> i64 {
    let milliseconds = i64::try_from(now.0 / 1_000_000).expect("milliseconds fit into i64");
    if milliseconds < EPOCH_MILLISECONDS { EPOCH_MILLISECONDS + milliseconds } else { milliseconds }
}

/// Nanoseconds since the run began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(pub u64);

/// A length of time in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Span(pub u64);

impl Span {
    pub const ZERO: Self = Self(0);

    #[inline]
    pub const fn microseconds(microseconds: u64) -> Self {
        Self(microseconds * 1_000)
    }

    #[inline]
    pub const fn milliseconds(milliseconds: u64) -> Self {
        Self(milliseconds * 1_000_000)
    }

    #[inline]
    pub const fn seconds(seconds: u64) -> Self {
        Self(seconds * 1_000_000_000)
    }
}

impl Instant {
    /// How long ago `earlier` was; zero if it is in the future.
    #[inline]
    pub fn since(self, earlier: Self) -> Span {
        Span(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Span> for Instant {
    type Output = Self;

    #[inline]
    fn add(self, span: Span) -> Self {
        Self(self.0 + span.0)
    }
}

impl Add for Span {
    type Output = Self;

    #[inline]
    fn add(self, other: Self) -> Self {
        Self(self.0 + other.0)
    }
}

impl AddAssign for Span {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.0 += other.0;
    }
}

impl Sub for Span {
    type Output = Self;

    #[inline]
    fn sub(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }
}

impl Mul<u64> for Span {
    type Output = Self;

    #[inline]
    fn mul(self, factor: u64) -> Self {
        Self(self.0.saturating_mul(factor))
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, name) = match self.0 {
            0 => (1, "s"),
            n if n.is_multiple_of(1_000_000_000) => (1_000_000_000, "s"),
            n if n.is_multiple_of(1_000_000) => (1_000_000, "ms"),
            n if n.is_multiple_of(1_000) => (1_000, "us"),
            _ => (1, "ns"),
        };
        write!(f, "{}{name}", self.0 / unit)
    }
}

impl fmt::Display for Instant {
    /// Seconds with six decimals, which [`Span`] parses.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}s", self.0 / 1_000_000_000, self.0 % 1_000_000_000 / 1_000)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not a length of time such as 250us, 10ms or 1.5s")]
pub struct SpanError(String);

impl FromStr for Span {
    type Err = SpanError;

    fn from_str(text: &str) -> Result<Self, SpanError> {
        let error = || SpanError(text.to_owned());
        let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.').ok_or_else(error)?;
        let (number, unit) = text.split_at(digits);
        let factor: u64 = match unit {
            "ns" => 1,
            "us" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            _ => return Err(error()),
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let nanoseconds = || {
            let step = 10_u64.checked_pow(fraction.len().try_into().ok()?).filter(|scale| *scale <= factor)?;
            format!("{whole}{fraction}").parse::<u64>().ok()?.checked_mul(factor / step)
        };
        nanoseconds().map(Self).ok_or_else(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_span_is_read_back() {
        for span in [Span::ZERO, Span(1), Span::microseconds(7), Span::milliseconds(1500), Span::seconds(90)] {
            assert_eq!(span.to_string().parse(), Ok(span));
        }
        assert_eq!(Instant(1_500_001_000).to_string().parse(), Ok(Span::microseconds(1_500_001)));
        for text in ["", ".s", "1.2.3s", "0.5ns", "5", "ms", "5 ms", "5min", "99999999999999999999s"] {
            assert!(text.parse::<Span>().is_err(), "{text}");
        }
    }
}

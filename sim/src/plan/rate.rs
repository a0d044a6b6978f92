//! The line `during 10s..70s 6/min FAULT`, which stands for faults at random times.
//!
//! Invariant: the faults are drawn when the plan is read, so they print, replay and shrink like any others. With the
//! same seed, a higher rate has the times of a lower one and some more.

use super::{
    Fault, LineError, TimedFault,
    limits::TIME_MAX,
    line::{Value, parse_value},
};
use crate::{rng::Rng, time::Span};

const UNITS: [(&str, Span); 3] = [("s", Span::seconds(1)), ("min", Span::seconds(60)), ("h", Span::seconds(3_600))];
const FAULTS_MAX: u128 = 10_000;
const MILLISECOND: u64 = Span::milliseconds(1).0;

pub(super) struct Rate {
    from: Span,
    length: Span,
    /// The expected number of faults, times `unit`.
    expected: u128,
    unit: Span,
    fault: Fault,
}

impl Rate {
    pub(super) fn parse(window: &str, rate: &str, fault: Fault) -> Result<Self, LineError> {
        let (from, until) = <(Span, Span)>::parse(window)
            .filter(|(from, until)| from < until && *until <= TIME_MAX)
            .ok_or(LineError::Refused("\"during\" needs a time span within an hour, such as 10s..70s"))?;
        let (count, unit) = rate.split_once('/').unwrap_or((rate, ""));
        let Some((_, unit)) = UNITS.into_iter().find(|(name, _)| *name == unit) else {
            return Err(LineError::unknown(rate, ["N/s", "N/min", "N/h"]));
        };
        let length = until - from;
        let expected = u128::from(parse_value::<u32>("the rate", count)?) * u128::from(length.0);
        if expected > FAULTS_MAX * u128::from(unit.0) {
            return Err(LineError::Refused("a rate may stand for 10000 faults at most"));
        }
        Ok(Self { from, length, expected, unit, fault })
    }

    /// Draws the faults of this rate, at uniform and independent times. Their count is the expected count, rounded up
    /// or down at random. `number` is the rate's position in the plan, and selects its random stream.
    pub(super) fn draw(&self, seed: u64, number: usize) -> impl Iterator<Item = TimedFault> {
        let mut rng = Rng::new(seed, "plan rate", 0, number);
        let count = (self.expected + u128::from(rng.below(self.unit.0))) / u128::from(self.unit.0);
        (0..count).map(move |_| TimedFault {
            at: self.from + Span(rng.below(self.length.0) / MILLISECOND * MILLISECOND),
            fault: self.fault.clone(),
        })
    }
}

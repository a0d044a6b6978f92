//! Parsing, printing and limits of each value type in a plan.

use std::fmt;

use kauri_core::{
    config::BalanceMode,
    coverage::{Limit, Rare, RareSites, SmallLimits},
};

use super::{
    limits::{DELAY_MAX, LATE_DELAY_MAX, SOCKET_TIMEOUTS, TIME_MAX},
    line::{OutOfRange, Value, within},
};
use crate::{rng::Chance, time::Span, world::network::Delay};

macro_rules! standard_values {
    ($($type:ty),*) => {$(
        impl Value for $type {
            fn parse(text: &str) -> Option<Self> {
                text.parse().ok()
            }

            fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{self}")
            }
        }
    )*};
}

standard_values!(u32, u64, usize, i64, String);

impl Value for bool {
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }

    fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }

    fn words() -> Vec<&'static str> {
        vec!["true", "false"]
    }
}

impl Value for Span {
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }

    fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }

    fn check(&self, key: &str) -> Result<(), OutOfRange> {
        within(key, self, Self::ZERO..=TIME_MAX)
    }

    fn words() -> Vec<&'static str> {
        vec!["times such as 250us, 10ms or 3s"]
    }
}

impl Value for Chance {
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().map(Self)
    }

    fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }

    fn check(&self, key: &str) -> Result<(), OutOfRange> {
        within(key, self, Self::NEVER..=Self::percent(100))
    }
}

impl Value for Delay {
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }

    fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }

    fn check(&self, key: &str) -> Result<(), OutOfRange> {
        let usual = |span: &Span| within(key, span, Span::ZERO..=DELAY_MAX);
        let late = |span: &Span| within("the longest delay", span, Span::ZERO..=LATE_DELAY_MAX);
        match self {
            Self::Constant(span) => usual(span),
            Self::Exponential { least, mean } => usual(least).and(usual(mean)),
            Self::HeavyTail { least, most } => usual(least).and(late(most)),
            Self::Bimodal { fast, slow, chance } => {
                usual(fast).and(late(slow)).and(chance.check("the chance of a longer delay"))
            }
        }
    }

    fn words() -> Vec<&'static str> {
        vec!["constant:TIME", "exponential:LEAST:MEAN", "heavy-tail:LEAST:MOST", "bimodal:FAST:SLOW:PPM"]
    }
}

impl Value for BalanceMode {
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }

    fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }

    fn words() -> Vec<&'static str> {
        [Self::Auto, Self::Suggest, Self::Off].map(Self::name).into()
    }
}

macro_rules! sets_of_sites {
    ($($set:ident of $site:ident),*) => {$(
        impl Value for $set {
            fn parse(text: &str) -> Option<Self> {
                text.split(',').map($site::parse).collect()
            }

            fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{self}")
            }

            fn words() -> Vec<&'static str> {
                $site::ALL.iter().map(|site| site.name()).collect()
            }
        }
    )*};
}

sets_of_sites!(RareSites of Rare, SmallLimits of Limit);

/// A one-way path between two sites, written `from>to`.
impl Value for (usize, usize) {
    fn parse(text: &str) -> Option<Self> {
        let (from, to) = text.split_once('>')?;
        Some((from.parse().ok()?, to.parse().ok()?))
    }

    fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}>{}", self.0, self.1)
    }
}

/// The range of a socket timeout.
impl Value for (Span, Span) {
    fn parse(text: &str) -> Option<Self> {
        let (low, high) = text.split_once("..")?;
        Some((low.parse().ok()?, high.parse().ok()?))
    }

    fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..{}", self.0, self.1)
    }

    fn check(&self, key: &str) -> Result<(), OutOfRange> {
        within(key, &self.0, SOCKET_TIMEOUTS)?;
        within(key, &self.1, self.0..=*SOCKET_TIMEOUTS.end())
    }
}

impl<T: Value> Value for Vec<T> {
    fn parse(text: &str) -> Option<Self> {
        text.split(',').map(T::parse).collect()
    }

    fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, value) in self.iter().enumerate() {
            f.write_str(if index == 0 { "" } else { "," })?;
            value.print(f)?;
        }
        Ok(())
    }

    fn check(&self, key: &str) -> Result<(), OutOfRange> {
        self.iter().try_for_each(|value| value.check(key))
    }

    fn words() -> Vec<&'static str> {
        T::words()
    }
}

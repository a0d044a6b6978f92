//! Draws from the named random streams of a run.
//!
//! Invariant: each component draws from its own named stream, so that removing one fault, node or client from a plan
//! leaves every other draw as it was. It uses only integers: no draw depends on a platform's floating point.

use std::fmt;

use rand_chacha::ChaCha8Rng;
use rand_core::{RngCore, SeedableRng};

use crate::time::Span;

/// One named stream, with the distributions that the simulator uses.
#[derive(Clone, Debug)]
pub struct Rng(ChaCha8Rng);

/// A chance in parts per million.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Chance(pub u32);

impl Chance {
    pub const NEVER: Self = Self(0);

    pub const fn percent(percent: u32) -> Self {
        Self(percent * 10_000)
    }
}

impl fmt::Display for Chance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Rng {
    /// The stream of (seed, purpose, a, b): `a` and `b` are for example the two ends of a link.
    pub fn new(seed: u64, purpose: &str, a: usize, b: usize) -> Self {
        let a = u32::try_from(a).expect("a site index fits into u32");
        // FNV-1a. A collision would make two streams equal, which is harmless.
        let purpose = purpose
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
        let mut key = [0; 32];
        key[..8].copy_from_slice(&seed.to_le_bytes());
        key[8..12].copy_from_slice(&a.to_le_bytes());
        key[12..20].copy_from_slice(&purpose.to_le_bytes());
        key[20..28].copy_from_slice(&(b as u64).to_le_bytes());
        Self(ChaCha8Rng::from_seed(key))
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number below `bound`, which must not be zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    /// A number from `low` to `high`, both included.
    pub fn range(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "cannot draw from an empty range");
        low + self.below(high - low + 1)
    }

    /// A random index below `length`.
    pub fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("an index below a length fits into usize")
    }

    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.index(from.len())]
    }

    pub fn coin(&mut self) -> bool {
        self.below(2) == 0
    }

    pub fn chance(&mut self, chance: Chance) -> bool {
        // A zero chance draws nothing, which keeps fault-free runs cheap. Other streams are unaffected.
        chance.0 > 0 && self.below(1_000_000) < u64::from(chance.0)
    }

    pub fn span(&mut self, low: Span, high: Span) -> Span {
        Span(self.range(low.0, high.0))
    }

    /// Exponentially distributed with mean `mean`, capped at 20 times the mean.
    pub fn exponential(&mut self, mean: Span) -> Span {
        // Computes -ln(u) for u in (0, 1] with 16 fractional bits. The highest set bit gives the integer part of
        // -log2(u), and the lower bits are interpolated linearly (error below 0.09).
        let draw = self.next_u64() | 1;
        let halvings = u64::from(draw.leading_zeros());
        let fraction = if halvings >= 63 { 0 } else { (draw << (halvings + 1)) >> 48 };
        let halvings_16 = (halvings << 16) + (0x1_0000 - fraction);
        // ln 2 = 45426 / 65536.
        let scaled = (u128::from(mean.0) * u128::from(halvings_16) * 45_426) >> 32;
        Span(u64::try_from(scaled).unwrap_or(u64::MAX).min(mean.0.saturating_mul(20)))
    }

    /// Pareto distributed with exponent 1 and minimum `low`, capped at `high`. Half of the draws are below twice `low`,
    /// and 1% exceed 100 times `low`.
    pub fn heavy_tail(&mut self, low: Span, high: Span) -> Span {
        let draw = self.below(1 << 32) + 1;
        let scaled = (u128::from(low.0) << 32) / u128::from(draw);
        Span(u64::try_from(scaled).unwrap_or(u64::MAX).min(high.0))
    }

    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for i in (1..items.len()).rev() {
            items.swap(i, self.index(i + 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exponential_draw_has_its_mean() {
        let mut rng = Rng::new(1, "test", 0, 0);
        let mean = Span::milliseconds(10);
        let total: u64 = (0..20_000).map(|_| rng.exponential(mean).0).sum();
        let measured = total / 20_000;
        assert!((mean.0 * 9 / 10..mean.0 * 11 / 10).contains(&measured), "{measured}");
    }

    #[test]
    fn a_heavy_tail_stays_within_its_bounds_and_has_outliers() {
        let mut rng = Rng::new(1, "test", 0, 1);
        let (low, high) = (Span::microseconds(100), Span::seconds(1));
        let draws: Vec<Span> = (0..10_000).map(|_| rng.heavy_tail(low, high)).collect();
        assert!(draws.iter().all(|span| (low..=high).contains(span)));
        assert!(draws.iter().any(|span| *span > Span::milliseconds(50)));
        let short = draws.iter().filter(|span| **span < Span(low.0 * 2)).count();
        assert!((4_500..5_500).contains(&short), "{short}");
    }

    #[test]
    fn a_zero_chance_consumes_no_randomness() {
        let mut rng = Rng::new(1, "test", 0, 2);
        let mut untouched = rng.clone();
        assert!(!rng.chance(Chance::NEVER));
        assert_eq!(rng.next_u64(), untouched.next_u64());
    }
}

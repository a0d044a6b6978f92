//! Helpers for the tests of all crates. No product code uses them.
//!
//! Long loops and property tests run a sample, unless the environment variable `TEST_EXHAUSTIVE` is set.

#[cfg(feature = "simulation")]
pub mod disk;

use std::sync::LazyLock;

use crate::{ids::NodeId, rng::Rng};

/// The step between the test cases that are run: `sampled`, or 1 in an exhaustive run.
pub fn stride(sampled: usize) -> usize {
    if std::env::var_os("TEST_EXHAUSTIVE").is_some() { 1 } else { sampled }
}

/// Every `step`th case from the first on, or all in an exhaustive run. A prime step avoids patterns such as `seed % 3`.
pub fn sample<I: IntoIterator>(cases: I, step: usize) -> impl Iterator<Item = I::Item> {
    cases.into_iter().step_by(stride(step))
}

/// The number of cases of a property test: a tenth of `full`, or all in an exhaustive run.
pub fn cases(full: u32) -> u32 {
    full.div_ceil(stride(10) as u32)
}

/// Random bytes. They are copied from a pool, because drawing each one is slow without optimisation.
pub fn noise(rng: &mut Rng, length: usize) -> Vec<u8> {
    static POOL: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut rng = Rng::new(0, NodeId(0), "noise", 0);
        (0..1 << 14).map(|_| rng.bytes16()).collect::<Vec<_>>().into_flattened()
    });
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        let rest = &POOL[rng.below(POOL.len() as u64) as usize..];
        bytes.extend_from_slice(&rest[..rest.len().min(length - bytes.len())]);
    }
    bytes
}

//! A run must do a minimum of work, or else passing would prove nothing.

use crate::{failure::Failure, time::Span};

/// The minimum simulated time of a run.
pub const SIMULATED: Span = Span::seconds(120);
/// The minimum number of acknowledged records in a run.
pub const ACKNOWLEDGED: usize = 500;

/// How many more rounds of `records` records per partition are needed to reach [`ACKNOWLEDGED`].
pub fn rounds(acknowledged: usize, partitions: u32, records: u64) -> u64 {
    let missing = ACKNOWLEDGED.saturating_sub(acknowledged) as u64;
    missing.div_ceil(u64::from(partitions) * records)
}

pub fn check(simulated: Span, acknowledged: usize) -> Result<(), Failure> {
    if simulated < SIMULATED || acknowledged < ACKNOWLEDGED {
        let explanation = format!(
            "{acknowledged} records were acknowledged in {} simulated seconds; {ACKNOWLEDGED} in {SIMULATED} are the least",
            simulated.0 / 1_000_000_000
        );
        return Err(Failure::new("floor", explanation));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_little_time_or_too_few_records_fail() {
        assert_eq!(check(SIMULATED, ACKNOWLEDGED), Ok(()));
        assert!(check(SIMULATED - Span(1), ACKNOWLEDGED).is_err());
        assert!(check(SIMULATED, ACKNOWLEDGED - 1).is_err());
    }

    #[test]
    fn missing_records_are_spread_over_all_partitions() {
        assert_eq!((rounds(ACKNOWLEDGED, 11, 10), rounds(ACKNOWLEDGED - 1, 11, 10), rounds(0, 11, 10)), (0, 1, 5));
    }
}

//! Quorum loss recovery keeps, at its offset, every record that clients saw and that is durable on a surviving disk.

use super::Log;
use crate::{failure::Failure, history::History};

pub fn check(history: &History, log: &Log) -> Result<(), Failure> {
    for (partition, offset, value) in history.kept() {
        let found = log.at(*partition, *offset);
        if found != Some(*value) {
            let now = found.map_or("nothing".to_owned(), |found| found.to_string());
            let explanation = format!(
                "{value} was at offset {offset} of {partition} and on a disk that was left; now there is {now}"
            );
            return Err(Failure::new("recovered_keeps_best_copy", explanation));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{
        super::{
            acknowledged_lost,
            fixtures::{HistoryBuilder, value},
        },
        *,
    };

    /// Two records were acknowledged, and the first was read. The records in `left` survive the disaster.
    fn builder(left: &[u32]) -> HistoryBuilder {
        let mut builder =
            HistoryBuilder::default().acknowledged(1, 1, 0).acknowledged(1, 2, 1).read(1, 0, &[(1, 1)], 1);
        let left: BTreeSet<_> = left.iter().map(|number| value(1, *number)).collect();
        builder.history.restart_from(&left);
        builder
    }

    #[test]
    fn losing_a_record_of_a_surviving_disk_is_caught() {
        let explanation = "p1-2 was at offset 1 of partition #3 and on a disk that was left; now there is nothing";
        builder(&[1, 2]).read(2, 0, &[(1, 1)], 1).caught_by(check, explanation);
    }

    #[test]
    fn a_record_on_no_surviving_disk_may_be_lost_and_its_offset_reused() {
        let after = builder(&[1]).acknowledged(2, 1, 1).read(2, 0, &[(1, 1), (2, 1)], 2);
        after.clone().passes(check);
        after.passes(acknowledged_lost::check);
    }
}

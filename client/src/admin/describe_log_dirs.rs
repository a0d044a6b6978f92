//! Describes the disk of one broker: what partitions take there, and whether there is room.

use std::collections::BTreeMap;

use kauri_protocol::{messages::DescribeLogDirsResponse, wire::Str};

use super::AdminError;

/// A directory that a broker keeps partitions in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogDirectory {
    pub path: Str,
    /// Bytes on disk, by topic and partition.
    pub partitions: BTreeMap<(Str, i32), u64>,
    /// Bytes that can still be written there, if the broker says so. Kauri says 0 when its writes fail for lack of space.
    pub usable_bytes: Option<u64>,
}

pub(super) fn take(response: DescribeLogDirsResponse) -> Result<Vec<LogDirectory>, AdminError> {
    let mut errors = std::iter::once(response.error_code).chain(response.results.iter().map(|told| told.error_code));
    if let Some(error) = errors.find(|error| error.is_error()) {
        return Err(AdminError::Refused { error, message: None });
    }
    let directories = response.results.into_iter().map(|told| {
        let partitions = told.topics.into_iter().flat_map(|topic| {
            let name = topic.name.detached();
            let size = |bytes| u64::try_from(bytes).unwrap_or(0);
            topic
                .partitions
                .into_iter()
                .map(move |partition| ((name.clone(), partition.partition_index), size(partition.partition_size)))
        });
        LogDirectory {
            path: told.log_dir.detached(),
            partitions: partitions.collect(),
            usable_bytes: u64::try_from(told.usable_bytes).ok(),
        }
    });
    Ok(directories.collect())
}

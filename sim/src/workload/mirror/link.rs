//! The connections of one process, and the raw requests with which it reads partitions.
//!
//! Invariant: nothing here uses `kauri-mirror`, so the checks do not depend on the code that they check.

use std::collections::BTreeMap;

use kauri_client::{Admin, Client, sans_io::RawAdmin};
use kauri_protocol::{
    ErrorCode, Uuid,
    messages::{
        ImportRequest,
        import::{ImportPartition, ImportPartitionResponse, ImportTopic},
    },
    records::Batches,
};

use super::{
    Attempt,
    ledger::{Log, Offsets, Scan},
};
use crate::workload::raw::requests;

/// How often a request is repeated after a retriable error, or after a fetch that ended before the tier had loaded.
const RETRIES_MAX: u32 = 10;

/// The `from_offset` of an import that only asks for the position.
const POSITION: i64 = -1;

pub(super) struct Link {
    pub(super) client: Client,
    pub(super) admin: Admin,
    /// The leader and the topic id of each partition, until something fails.
    leaders: BTreeMap<Log, (i32, Uuid)>,
}

impl Link {
    pub(super) fn new(client: Client) -> Self {
        Self { admin: client.admin(), client, leaders: BTreeMap::new() }
    }

    pub(super) fn forget_leaders(&mut self) {
        self.leaders.clear();
    }

    pub(super) async fn leader(&mut self, log: &Log) -> Attempt<(i32, Uuid)> {
        if !self.leaders.contains_key(log) {
            let metadata = self.admin.refresh_metadata(&[log.0.clone()].into()).await?;
            let node = metadata.leader(&log.0, log.1).ok_or_else(|| format!("{log:?} has no leader"))?;
            self.leaders.insert(log.clone(), (node, metadata.topics[&log.0].id));
        }
        Ok(self.leaders[log])
    }

    /// Sends an import without batches.
    pub(super) async fn import(&mut self, log: &Log, from_offset: i64) -> Attempt<ImportPartitionResponse> {
        let (node, topic_id) = self.leader(log).await?;
        let partitions = vec![ImportPartition { partition: log.1, from_offset, ..Default::default() }];
        let request = ImportRequest { timeout_ms: 3_000, topics: vec![ImportTopic { topic_id, partitions }] };
        let mut retries = 0;
        loop {
            let topics = self.admin.request_once(node, request.clone()).await?.topics;
            let response =
                topics.into_iter().flat_map(|it| it.partitions).next().ok_or("a response names no partition")?;
            // A busy leader refuses some reads, and one inspection needs many in a row.
            if response.error_code != ErrorCode::OffsetNotAvailable || retries == RETRIES_MAX {
                return Ok(response);
            }
            retries += 1;
        }
    }

    /// The offsets of a group, under the names of the topics without `prefix`.
    pub(super) async fn group_offsets(&self, prefix: &str, group: &str) -> Attempt<Offsets> {
        let offsets = self.admin.group_offsets(&format!("{prefix}{group}")).await?.into_iter();
        let renamed =
            offsets.filter_map(|((topic, index), it)| Some(((topic.strip_prefix(prefix)?.into(), index), it)));
        Ok(renamed.collect())
    }

    /// Reads a source partition, or with a prefix its copy. `None` if the topic lacks the partition.
    pub(super) async fn scan(&mut self, prefix: &str, source: &Log) -> Attempt<Option<Scan>> {
        let log: Log = (format!("{prefix}{}", source.0).into(), source.1);
        if !self.admin.describe_topic(&log.0).await?.partitions.contains_key(&log.1) {
            return Ok(None);
        }
        let mut scan = Scan { log: log.clone(), source: None, offsets: 0..0, batches: Vec::new(), is_whole: false };
        if !prefix.is_empty() {
            let position = self.import(&log, POSITION).await?;
            succeeded(position.error_code)?;
            scan.source = Some((source.clone(), position.end_offset));
        }
        scan.offsets = self.admin.offsets(&log.0).await?.remove(&log.1).ok_or("a node lacks the partition")?;
        let (mut next, mut empty) = (scan.offsets.start, 0);
        while next < scan.offsets.end {
            let (node, topic_id) = self.leader(&log).await?;
            let mut request = requests::fetch(log.0.clone(), topic_id, next);
            request.topics[0].partitions[0].partition = log.1;
            let topics = self.admin.request_once(node, request).await?.responses;
            let data = topics.into_iter().flat_map(|it| it.partitions).next().ok_or("a response names no partition")?;
            if matches!(data.error_code, ErrorCode::NotLeaderOrFollower | ErrorCode::OffsetNotAvailable)
                && empty < RETRIES_MAX
                && !scan.batches.is_empty()
            {
                // A scan through the tier may take longer than any leadership lasts.
                self.leaders.remove(&log);
                empty += 1;
                continue;
            }
            succeeded(data.error_code)?;
            scan.offsets.start = scan.offsets.start.max(data.log_start_offset);
            for batch in Batches::new(data.records.unwrap_or_default().to_bytes()) {
                scan.batches.push(batch?);
            }
            let reached = scan.batches.last().map(|batch| batch.header().next_offset());
            (next, empty) = reached.filter(|it| *it > next).map_or((next, empty + 1), |reached| (reached, 0));
            if empty > RETRIES_MAX {
                return Err(format!("{log:?} serves nothing at offset {next}").into());
            }
        }
        Ok(Some(scan))
    }
}

pub(super) fn succeeded(error: ErrorCode) -> Attempt {
    if error.is_ok() { Ok(()) } else { Err(error.to_string().into()) }
}

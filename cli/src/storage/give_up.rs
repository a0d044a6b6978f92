//! `kauri storage give-up`: lets readers skip the lost records among some offsets of a tiered partition.
//!
//! It fetches those offsets, so that the leader finds and records each loss. Invariant: nothing outside of the given
//! offsets is given up, and nothing that can be read.

use std::{ops::Range, time::Duration};

use clap::Args;
use kauri_client::{Admin, Error, error::AdminError, sans_io::RawAdmin};
use kauri_core::{
    ids::Offset,
    partition::{AbortScan, Losses, Scanned},
};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        FetchRequest, GiveUpOffsetsRequest,
        fetch::{FetchPartition, FetchTopic},
        give_up_offsets::{Consent, DescribedLoss, ScannedAbort},
    },
    records::{BatchView, Batches},
    wire::Uuid,
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{Manifests, accepted};
use crate::{
    cluster::{Cluster, failed},
    failure::{CommandError, ExitStatus, Failure},
    moves::count,
    progress::ProgressLine,
    say,
};

const FETCH_WAIT_MS: i32 = 250;
const FETCH_BYTES: i32 = 1 << 20;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Lets consumers and backups go on around records whose objects are lost for good
#[derive(Debug, Args)]
#[command(
    after_help = "First try to put the objects back, for example from the bucket's versions: this command cannot be \
                        undone. `kauri storage verify` and `kauri doctor` name the offsets. Intact records among them \
                        stay readable.\n\n\
                        Examples:\n  \
                        kauri storage give-up orders --partition 0 --offsets 800-899\n  \
                        kauri storage give-up orders --partition 0 --offsets 800-899 --yes\n\n\
                        Exits with 0 if it was done, or nothing is lost there; with 1 if it failed; with 3 if it is \
                        refused, or --yes was not given."
)]
pub(super) struct GiveUp {
    topic: String,
    /// The partition's index
    #[arg(long)]
    partition: i32,
    /// The first and the last offset
    #[arg(long, value_name = "FIRST-LAST", value_parser = parse_offsets)]
    offsets: Range<i64>,
    /// Apply the change
    #[arg(long)]
    yes: bool,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// One pass through the offsets, on the partition's leader.
struct Walk<'a> {
    command: &'a GiveUp,
    admin: Admin,
    topic_id: Uuid,
    leader: i32,
    /// The offsets that only the store has.
    remote: Range<i64>,
    /// The offsets that were given up before.
    gaps: Vec<Range<i64>>,
    found: Vec<Found>,
    line: ProgressLine,
}

struct Found {
    loss: DescribedLoss,
    /// The first offsets of the transactions whose outcome went with it.
    undecided: Vec<i64>,
}

enum Content {
    Batches(Vec<BatchView>),
    Lost(DescribedLoss),
}

#[derive(Debug, thiserror::Error)]
enum GiveUpError {
    #[error("the partition is not tiered; only records in remote storage can be given up")]
    NotTiered,
    #[error("the partition has no leader; `kauri doctor` shows why")]
    NoLeader,
    #[error("offset {0} cannot be read, but is not known to be lost; `kauri doctor` shows what the store says")]
    NotLost(i64),
    #[error(
        "the offsets {first} to {last} are lost too, and are needed; put their object back, or add them to --offsets"
    )]
    MoreIsLost { first: i64, last: i64 },
    #[error("{0}")]
    Refused(String),
    #[error("nothing was changed; give --yes if the objects cannot be put back")]
    NoConsent,
    #[error("nothing was changed, and the offsets from {0} on were not examined; --yes gives up all lost ones")]
    NoConsentToMore(i64),
}

impl CommandError for GiveUpError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::NotTiered | Self::NoLeader => ExitStatus::Failed,
            Self::NotLost(_)
            | Self::MoreIsLost { .. }
            | Self::Refused(_)
            | Self::NoConsent
            | Self::NoConsentToMore(_) => ExitStatus::Refused,
        }
    }
}

fn parse_offsets(text: &str) -> Result<Range<i64>, &'static str> {
    let parse = |(first, last): (&str, &str)| Some(first.parse().ok()?..last.parse::<i64>().ok()?.saturating_add(1));
    let offsets = text.split_once('-').and_then(parse).filter(|offsets| !offsets.is_empty());
    offsets.ok_or("give the first and the last offset, as in 800-899")
}

impl GiveUp {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let mut walk = Walk::begin(&self).await?;
        let result = walk.run().await;
        drop(walk.line);
        // What was given up before a failure is shown too.
        if result.is_ok() || !walk.found.is_empty() {
            say(&if self.json { format!("{:#}\n", self.json_of(&walk.found)) } else { self.text_of(&walk.found) })?;
        }
        result?;
        if self.yes || walk.found.is_empty() { Ok(()) } else { Err(GiveUpError::NoConsent.into()) }
    }

    fn text_of(&self, found: &[Found]) -> String {
        let partition = format!("{}-{}", self.topic, self.partition);
        if found.is_empty() {
            return format!("{partition}: no loss at these offsets stops a reader\n");
        }
        let verb = if self.yes { "gave up" } else { "would give up" };
        let mut text = String::new();
        for Found { loss, undecided } in found {
            let last = loss.end_offset - 1;
            text += &format!("{partition}: {verb} the offsets {} to {last}, of {}\n", loss.start_offset, loss.name);
            if loss.is_page {
                text += "  that object only lists others, which may be intact: `kauri restore --tier --skip-lost` copies \
                         their records into a new topic\n";
            }
            if let Some(first) = undecided.iter().min() {
                text += &format!(
                    "  the outcome of {} from offset {first} on is lost too: read_committed consumers skip the part \
                     before the loss\n",
                    count(undecided.len(), "transaction")
                );
            }
        }
        text
    }

    fn json_of(&self, found: &[Found]) -> Value {
        let lost = found.iter().map(|Found { loss, undecided }| {
            json!({
                "first_offset": loss.start_offset, "last_offset": loss.end_offset - 1, "name": loss.name.as_str(),
                "is_page": loss.is_page, "undecided_transactions_at": undecided,
            })
        });
        json!({ "topic": self.topic, "partition": self.partition, "dry_run": !self.yes, "lost": Value::from_iter(lost) })
    }
}

impl<'a> Walk<'a> {
    async fn begin(command: &'a GiveUp) -> Result<Self, Failure> {
        let GiveUp { cluster, topic, partition, .. } = command;
        cluster.partitions(topic, &[*partition]).await?;
        let described = cluster.topic(topic).await?;
        let admin = cluster.admin()?;
        let mut manifests = Manifests::fetch(&admin, Some(topic)).await?.partitions.into_values();
        let manifest = manifests.find(|it| it.partition_index == *partition).ok_or(GiveUpError::NotTiered)?;
        let leader = described.partitions.get(partition).and_then(|it| it.leader).filter(|_| manifest.is_leader);
        Ok(Self {
            command,
            admin,
            topic_id: described.id,
            leader: leader.ok_or(GiveUpError::NoLeader)?,
            remote: manifest.kept_start..manifest.local_start,
            gaps: manifest.gaps.iter().map(|gap| gap.start_offset..gap.end_offset).collect(),
            found: Vec::new(),
            line: ProgressLine::new(),
        })
    }

    async fn run(&mut self) -> Result<(), Failure> {
        let allowed = self.command.offsets.clone();
        let mut offset = self.skip_known(allowed.start.max(self.remote.start));
        while offset < allowed.end.min(self.remote.end) {
            // A leader records further losses only as the first ones are given up.
            if !self.command.yes && self.found.len() >= Losses::MAX {
                return Err(GiveUpError::NoConsentToMore(offset).into());
            }
            match self.read(offset).await? {
                Content::Batches(batches) => offset = batches.last().map_or(offset, |it| it.header().next_offset()),
                Content::Lost(loss) => {
                    if loss.start_offset.max(self.remote.start) < allowed.start || loss.end_offset > allowed.end {
                        return Err(self.more_is_lost(&loss));
                    }
                    self.give_up(offset, loss).await?;
                }
            }
            offset = self.skip_known(offset);
        }
        Ok(())
    }

    async fn give_up(&mut self, offset: i64, loss: DescribedLoss) -> Result<(), Failure> {
        let Scanned { aborted, undecided } = self.scan(&loss).await?;
        let rows = aborted.iter().chain(&undecided).map(|row| ScannedAbort {
            producer_id: row.producer.0,
            first_offset: row.first.0,
            marker_offset: row.marker.0,
        });
        let consent = Consent { start_offset: loss.start_offset, end_offset: loss.end_offset, aborted: rows.collect() };
        // If the object has just come back, the walk reads it next.
        if !self.command.yes || self.request(offset, Some(consent)).await?.is_some() {
            self.found.push(Found { loss, undecided: undecided.iter().map(|row| row.first.0).collect() });
        }
        Ok(())
    }

    /// Finds the aborted transactions before a loss that only the lost records have listed.
    async fn scan(&mut self, loss: &DescribedLoss) -> Result<Scanned, Failure> {
        let mut scan = AbortScan::new(Offset(loss.scan_from)..Offset(loss.start_offset), Offset(loss.markers_from));
        loop {
            scan.skip_to(Offset(self.skip_known(scan.remaining().start.0)));
            if scan.remaining().is_empty() {
                return Ok(scan.finish());
            }
            match self.read(scan.remaining().start.0).await? {
                Content::Batches(batches) => batches.iter().for_each(|batch| scan.push(batch)),
                Content::Lost(earlier) => return Err(self.more_is_lost(&earlier)),
            }
        }
    }

    /// The first offset from `offset` on that is not given up, by this walk or before it.
    fn skip_known(&self, mut offset: i64) -> i64 {
        let found = self.found.iter().map(|it| it.loss.start_offset..it.loss.end_offset);
        let known = found.chain(self.gaps.iter().cloned());
        while let Some(gap) = known.clone().find(|gap| gap.contains(&offset)) {
            offset = gap.end;
        }
        offset
    }

    fn more_is_lost(&self, loss: &DescribedLoss) -> Failure {
        GiveUpError::MoreIsLost { first: loss.start_offset.max(self.remote.start), last: loss.end_offset - 1 }.into()
    }

    /// Waits until the leader serves the offset, or has found it lost.
    async fn read(&mut self, offset: i64) -> Result<Content, Failure> {
        self.line.show(&format!("reading offset {offset}"));
        let began = Instant::now();
        while began.elapsed() < self.command.cluster.timeout() {
            let batches = self.fetch(offset).await?;
            // The leader may still have the batches of a lost object in memory.
            match self.request(offset, None).await? {
                Some(loss) => return Ok(Content::Lost(loss)),
                None if batches.is_empty() => tokio::time::sleep(RETRY_PAUSE).await,
                None => return Ok(Content::Batches(batches)),
            }
        }
        Err(GiveUpError::NotLost(offset).into())
    }

    /// Reads uncommitted records too. Empty while the store does not return them.
    async fn fetch(&self, fetch_offset: i64) -> Result<Vec<BatchView>, Failure> {
        let partition = self.command.partition;
        let partitions =
            vec![FetchPartition { partition, fetch_offset, partition_max_bytes: FETCH_BYTES, ..Default::default() }];
        let topics =
            vec![FetchTopic { topic: self.command.topic.as_str().into(), topic_id: self.topic_id, partitions }];
        let request = FetchRequest { max_wait_ms: FETCH_WAIT_MS, min_bytes: 1, topics, ..Default::default() };
        let records = self.admin.request_once(self.leader, request).await.and_then(|response| {
            accepted(response.error_code, None)?;
            let data = response.responses.into_iter().flat_map(|topic| topic.partitions).next().unwrap_or_default();
            if data.error_code != ErrorCode::KafkaStorageError {
                accepted(data.error_code, None)?;
            }
            Ok(data.records.unwrap_or_default())
        });
        let records =
            records.map_err(failed(format!("offset {fetch_offset} was not read; the same command goes on")))?;
        Ok(Batches::new(records.to_bytes()).map_while(Result::ok).collect())
    }

    async fn request(&self, offset: i64, consent: Option<Consent>) -> Result<Option<DescribedLoss>, Failure> {
        let topic = self.command.topic.as_str().into();
        let request = GiveUpOffsetsRequest { topic, partition_index: self.command.partition, offset, consent };
        let response = self.admin.request_once(self.leader, request).await;
        match response.and_then(|it| accepted(it.error_code, it.error_message).map(|()| it.loss)) {
            Err(Error::Admin(AdminError::Refused { error: ErrorCode::PolicyViolation, message: Some(why) })) => {
                Err(GiveUpError::Refused(why.to_string()).into())
            }
            result => {
                result.map_err(failed(format!("the request for offset {offset} failed; the same command goes on")))
            }
        }
    }
}

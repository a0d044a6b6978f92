//! Moves the local start of the partitions that this node leads, and spills the rows before it into pages.
//!
//! Invariant: replicas drop batches, or the rows of a page, only after their copy was read back from the store, and a
//! later listing of the claims has shown that this is the cluster's own store.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use slog::warn;

use super::{
    Context,
    ownership::{Ownership, Ticket},
    store::{Backoff, Failure},
};
use crate::{
    ids::{GroupId, Offset, OperationId},
    io::{StoreAction, StoreError, StoreOutput, StoreResult, StoreUser},
    log::segment::Row,
    partition::{PartitionCommand, PartitionState},
    rng::Rng,
    time::Monotonic,
};

/// The objects that one page lists.
const PAGE_ROWS: usize = 128;
const REQUESTS_MAX: usize = 32;
/// A command is prepared again if the state lacks it after this long.
const REPEAT_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct LocalStarts {
    partitions: BTreeMap<GroupId, Progress>,
    /// At most one for each partition.
    requests: BTreeMap<OperationId, (GroupId, Row)>,
}

#[derive(Debug, Default)]
struct Progress {
    /// Local retention needs no batch before this offset.
    wanted: Offset,
    /// The objects from the local start to here were read back.
    verified: Offset,
    /// An object that was not intact. Its batches are being uploaded again.
    bad: Option<Row>,
    page: Option<Page>,
    command: Command,
    /// A request is in flight.
    is_busy: bool,
    backoff: Backoff,
}

#[derive(Debug)]
struct Page {
    row: Row,
    content: Bytes,
    stage: PageStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PageStage {
    Built,
    Stored,
    Verified,
}

/// The command that lets the replicas drop what was read back.
#[derive(Debug, Default)]
enum Command {
    #[default]
    None,
    /// Waits for a listing of the claims.
    Checking(PartitionCommand, Ticket),
    Proposed(PartitionCommand, Monotonic),
}

impl Progress {
    /// Builds a page once enough rows wait for one. A page is dropped when its first row has left the manifest.
    fn prepare_page(&mut self, group: GroupId, state: &PartitionState, random: &mut Rng) {
        let manifest = state.manifest();
        self.page.take_if(|page| manifest.unpaged().next().is_none_or(|first| first.start != page.row.start));
        let page_rows = limit!(TierPage, PAGE_ROWS);
        if self.page.is_none() && manifest.unpaged().nth(page_rows - 1).is_some() {
            let objects = Vec::from_iter(manifest.unpaged().take(page_rows).copied());
            let (row, content) = Row::page(group, random.next_u64(), &objects);
            self.page = Some(Page { row, content, stage: PageStage::Built });
        }
    }

    /// The command that the reads so far allow.
    fn due_command(&self, state: &PartitionState) -> Option<PartitionCommand> {
        match &self.page {
            Some(page) if page.stage == PageStage::Verified => Some(PartitionCommand::AddPage(page.row)),
            _ if self.verified > state.local_start() => Some(PartitionCommand::AdvanceLocalStart { to: self.verified }),
            Some(_) | None => None,
        }
    }

    /// Takes the due command through the check of the claims. Returns it when it may be proposed.
    fn confirm_command(
        &mut self,
        context: &Context<'_, '_>,
        ownership: &mut Ownership,
        state: &PartitionState,
    ) -> Option<PartitionCommand> {
        let due = self.due_command(state);
        let is_applied = |command: &PartitionCommand| match command {
            PartitionCommand::AdvanceLocalStart { to } => *to <= state.local_start(),
            _ => due.as_ref() != Some(command),
        };
        match &self.command {
            Command::Checking(command, ticket) if !is_applied(command) => {
                if ownership.verdict(context.host, *ticket)? {
                    let command = command.clone();
                    self.command = Command::Proposed(command.clone(), context.now);
                    return Some(command);
                }
                // What was read back may have come from a directory that is not the shared one.
                self.verified = Offset(0);
                self.page = None;
                self.command = Command::None;
            }
            Command::Proposed(command, at) if !is_applied(command) && context.now.since(*at) < REPEAT_AFTER => {}
            Command::None | Command::Checking(..) | Command::Proposed(..) => {
                self.command = due.map_or(Command::None, |command| Command::Checking(command, ownership.check()));
            }
        }
        None
    }
}

impl LocalStarts {
    pub(super) fn lead(&mut self, group: GroupId) {
        self.partitions.entry(group).or_default();
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.partitions.remove(&group);
        self.requests.retain(|_, (of, _)| *of != group);
    }

    /// Lets the local start move up to `offset`.
    pub(super) fn want(&mut self, group: GroupId, offset: Offset) {
        self.partitions.entry(group).and_modify(|progress| progress.wanted = offset);
    }

    pub(super) fn failure(&self, group: GroupId) -> Option<&Failure> {
        self.partitions.get(&group)?.backoff.failure()
    }

    /// The partitions that wait for a listing of the claims.
    pub(super) fn unconfirmed(&self) -> impl Iterator<Item = GroupId> {
        let waits = |progress: &Progress| matches!(progress.command, Command::Checking(..));
        self.partitions.iter().filter(move |(_, progress)| waits(progress)).map(|(group, _)| *group)
    }

    /// Proposes what was read back, and starts the partition's next request.
    pub(super) fn step(&mut self, context: &mut Context<'_, '_>, ownership: &mut Ownership, group: GroupId) {
        let Some(progress) = self.partitions.get_mut(&group) else { return };
        let Some(state) = context.host.replicas.partition_state(group) else { return };
        let now = context.now;
        progress.prepare_page(group, state, context.random);
        let next = state.manifest().rows_after(progress.verified.max(state.local_start())).next().copied();
        progress.bad.take_if(|bad| next != Some(*bad));
        let next = next.filter(|row| row.end <= progress.wanted && progress.bad.is_none());
        if let Some(command) = progress.confirm_command(context, ownership, state) {
            context.propose(group, command);
        }
        let page = progress.page.as_ref().filter(|page| page.stage != PageStage::Verified);
        let Some(row) = page.map(|page| page.row).or(next) else {
            if progress.bad.is_none() {
                progress.backoff.succeed();
            }
            return;
        };
        if progress.is_busy || progress.backoff.is_paused(now) || self.requests.len() >= REQUESTS_MAX {
            return;
        }
        let Some(name) = context.name(group, &row).filter(|_| context.is_owner) else { return };
        let action = match page.filter(|page| page.stage == PageStage::Built) {
            Some(page) => StoreAction::Put { name, slices: vec![page.content.clone()] },
            None => StoreAction::Get { name, range: row.index_range() },
        };
        progress.is_busy = true;
        self.requests.insert(context.start(StoreUser::LocalStart, action), (group, row));
    }

    /// Returns the partition, which needs a [`Self::step`], and an object that must be uploaded again.
    pub(super) fn on_result(
        &mut self,
        context: &Context<'_, '_>,
        id: OperationId,
        result: StoreResult,
    ) -> Option<(GroupId, Option<Row>)> {
        let (group, row) = self.requests.remove(&id)?;
        let progress = self.partitions.get_mut(&group).expect("the requests of a partition end with its leadership");
        progress.is_busy = false;
        let page = progress.page.as_mut().filter(|page| page.row == row);
        match (result, page) {
            (Ok(StoreOutput::Done), page) => page.into_iter().for_each(|page| page.stage = PageStage::Stored),
            (Ok(StoreOutput::Bytes(index)), page) if row.children(&index).is_some() => {
                progress.backoff.succeed();
                let follows = context.host.replicas.partition_state(group).is_some_and(|state| {
                    state.manifest().rows_after(progress.verified.max(state.local_start())).next() == Some(&row)
                });
                match page {
                    Some(page) => page.stage = PageStage::Verified,
                    None if follows => progress.verified = row.end,
                    None => {}
                }
            }
            (Ok(_) | Err(StoreError::NotFound), _) => {
                sometimes!(ObjectReplaced);
                warn!(context.host.logger, "an object cannot be read back from remote storage, and is uploaded again";
                    "group" => group.0, "name" => row.name(), "offsets" => format!("{}..{}", row.start, row.end));
                progress.backoff.fail(context.now, format!("the object {} cannot be read back", row.name()));
                progress.page.take_if(|page| page.row == row);
                progress.bad = Some(row).filter(|row| !row.is_page()).or(progress.bad);
                return Some((group, progress.bad));
            }
            (Err(error), _) => drop(progress.backoff.fail(context.now, error)),
        }
        Some((group, None))
    }
}

//! Moves the local start of the partitions that this node leads, and spills the rows before it into pages.
//!
//! Invariant: replicas drop batches, or the rows of a page, only after a [`Proof`] of their copy in the store, and after a
//! later listing of the claims has shown that this is the cluster's own store.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use slog::warn;

use super::{
    Context,
    cache::Part,
    ownership::{Ownership, Ticket},
    proof::{Proof, Verdict},
    read_back::{Outcome, Request},
    store::{Backoff, Failure},
};
use crate::{
    ids::{GroupId, NodeId, Offset, OperationId},
    io::{StoreAction, StoreResult, StoreUser},
    log::segment::Row,
    partition::{PartitionCommand, PartitionState},
    rng::Rng,
    time::Monotonic,
};

/// The objects that one page lists.
const PAGE_ROWS: usize = 128;
const PROOFS_MAX: usize = 32;
/// So that the proofs of a partition keep up with its uploads.
const PARTITION_PROOFS_MAX: usize = 4;
/// A shorter difference between two nodes may be a fault on the way from the store.
const DIFFERENT_AFTER: Duration = Duration::from_secs(5);
/// A command is prepared again if the state lacks it after this long.
const REPEAT_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct LocalStarts {
    partitions: BTreeMap<GroupId, Progress>,
    proofs: Vec<Proof>,
    /// The partitions that wait for room among the proofs, in the order of their arrival.
    waiting: VecDeque<GroupId>,
    page_uploads: BTreeMap<OperationId, GroupId>,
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
    difference: Option<Difference>,
    is_waiting: bool,
    backoff: Backoff,
}

/// Another node does not find what the leader finds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Difference {
    pub(super) node: NodeId,
    pub(super) since: Monotonic,
    is_reported: bool,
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
    Uploading(OperationId),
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

    /// The page, and then the next objects, that need a proof.
    fn unproven(&self, state: &PartitionState) -> Vec<Row> {
        let page = self.page.as_ref().filter(|page| page.stage == PageStage::Stored).map(|page| page.row);
        let objects = self.unverified(state).take_while(|row| row.end <= self.wanted && self.bad.is_none());
        page.into_iter().chain(objects.take(PARTITION_PROOFS_MAX).copied()).collect()
    }

    fn unverified<'a>(&self, state: &'a PartitionState) -> impl Iterator<Item = &'a Row> + use<'a> {
        state.manifest().rows_after(self.verified.max(state.local_start()))
    }

    /// Takes the verdict on the page, or on the first unverified object.
    fn conclude(&mut self, context: &Context<'_, '_>, group: GroupId, row: Row, verdict: Verdict) {
        let now = context.now;
        let earlier = self.difference.take();
        match verdict {
            Verdict::Intact => {
                self.backoff.succeed();
                match self.page.as_mut().filter(|page| page.row == row) {
                    Some(page) => page.stage = PageStage::Verified,
                    None => self.verified = row.end,
                }
            }
            Verdict::Bad => {
                sometimes!(ObjectReplaced);
                warn!(context.host.logger, "an object cannot be read back from remote storage, and is uploaded again";
                    "group" => group.0, "name" => row.name(), "offsets" => format!("{}..{}", row.start, row.end));
                self.backoff.fail(now, format!("the object {} cannot be read back", row.name()));
                if row.is_page() {
                    self.page = None;
                } else {
                    self.bad = Some(row);
                }
            }
            Verdict::Differs(node) => {
                let since = earlier.map_or(now, |earlier| earlier.since);
                let is_reported = now.since(since) >= DIFFERENT_AFTER;
                if is_reported && !earlier.is_some_and(|earlier| earlier.is_reported) {
                    warn!(context.host.logger, "another node has other content in its remote storage, so records stay local";
                        "group" => group.0, "other_node" => node.0, "name" => row.name());
                }
                self.difference = Some(Difference { node, since, is_reported });
                self.backoff.fail(now, format!("node {node} does not find the object {}", row.name()));
            }
            Verdict::Failed(reason) => {
                self.backoff.fail(now, reason);
            }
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
        self.proofs.retain(|proof| proof.group() != group);
        self.waiting.retain(|waiting| *waiting != group);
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

    pub(super) fn difference(&self, group: GroupId) -> Option<Difference> {
        self.partitions.get(&group)?.difference.filter(|difference| difference.is_reported)
    }

    /// An object that must be uploaded again.
    pub(super) fn bad(&self, group: GroupId) -> Option<Row> {
        self.partitions.get(&group)?.bad
    }

    /// Proposes what is proven, stores a new page, and queues the partition if it needs further proofs.
    pub(super) fn step(&mut self, context: &mut Context<'_, '_>, ownership: &mut Ownership, group: GroupId) {
        self.end_proofs(context, group);
        let Some(progress) = self.partitions.get_mut(&group) else { return };
        let Some(state) = context.host.replicas.partition_state(group) else { return };
        let command = progress.confirm_command(context, ownership, state);
        let unproven = progress.unproven(state);
        if let Some(command) = command {
            context.propose(group, command);
        }
        if unproven.is_empty() && progress.bad.is_none() && progress.page.is_none() {
            progress.backoff.succeed();
            progress.difference = None;
        }
        if progress.backoff.is_paused(context.now) || !context.is_owner {
            return;
        }
        if let Some(page) = progress.page.as_mut().filter(|page| page.stage == PageStage::Built)
            && let Some(name) = context.name(group, &page.row).filter(|_| self.page_uploads.len() < PROOFS_MAX)
        {
            let id =
                context.start(StoreUser::LocalStart, StoreAction::Put { name, slices: vec![page.content.clone()] });
            page.stage = PageStage::Uploading(id);
            self.page_uploads.insert(id, group);
        }
        if !unproven.is_empty() && !std::mem::replace(&mut progress.is_waiting, true) {
            self.waiting.push_back(group);
        }
    }

    /// Drops the proofs that the manifest has overtaken, and takes the verdicts of the others in their order.
    fn end_proofs(&mut self, context: &mut Context<'_, '_>, group: GroupId) {
        let Some(progress) = self.partitions.get_mut(&group) else { return };
        let Some(state) = context.host.replicas.partition_state(group) else { return };
        progress.prepare_page(group, state, context.random);
        let next = progress.unverified(state).next();
        progress.bad.take_if(|bad| next != Some(bad));
        let unproven = progress.unproven(state);
        self.proofs.retain(|proof| proof.group() != group || unproven.contains(&proof.row()));
        let mut is_first = true;
        for row in unproven {
            let Some(proof) = self.proofs.iter_mut().find(|proof| proof.group() == group && proof.row() == row) else {
                // Later objects must not keep the room that this one needs.
                if is_first && !row.is_page() {
                    self.proofs.retain(|proof| proof.group() != group || proof.row().is_page());
                }
                is_first &= row.is_page();
                continue;
            };
            let Some(verdict) = proof.poll(context).filter(|_| is_first) else {
                // No object waits for the page.
                is_first &= row.is_page();
                continue;
            };
            let is_intact = matches!(verdict, Verdict::Intact);
            // After a failure the later proofs go too, because they would grow old during the pause.
            self.proofs.retain(|proof| proof.group() != group || is_intact && proof.row() != row);
            progress.conclude(context, group, row, verdict);
        }
    }

    /// Begins the proofs that have room.
    pub(super) fn poll(&mut self, context: &mut Context<'_, '_>) {
        while self.proofs.len() < PROOFS_MAX
            && let Some(group) = self.waiting.pop_front()
        {
            let progress = self.partitions.get_mut(&group).expect("a partition waits only while it is led here");
            progress.is_waiting = false;
            let state = context.host.replicas.partition_state(group);
            let Some(state) = state.filter(|_| !progress.backoff.is_paused(context.now)) else { continue };
            let mut rows = progress.unproven(state);
            // A failure that lasts should not cost many reads.
            if progress.backoff.failure().is_some() {
                rows.truncate(1);
            }
            rows.retain(|row| !self.proofs.iter().any(|proof| proof.group() == group && proof.row() == *row));
            let Some(directory) = context.directory(group) else { continue };
            self.proofs
                .extend(rows.into_iter().map(|row| Proof::of_object(context, group, Part::index(&directory, row))));
        }
    }

    /// The request's partition then needs a [`Self::step`].
    pub(super) fn on_response(&mut self, from: NodeId, request: &Request, outcome: &Outcome) {
        self.proofs.iter_mut().for_each(|proof| proof.on_response(from, request, outcome));
    }

    /// Completes the PUT of a page. Returns its partition, which needs a [`Self::step`].
    pub(super) fn on_result(&mut self, now: Monotonic, id: OperationId, result: StoreResult) -> Option<GroupId> {
        let group = self.page_uploads.remove(&id)?;
        let progress = self.partitions.get_mut(&group)?;
        let page = progress.page.as_mut().filter(|page| page.stage == PageStage::Uploading(id))?;
        match result {
            Ok(_) => page.stage = PageStage::Stored,
            Err(error) => {
                page.stage = PageStage::Built;
                progress.backoff.fail(now, error);
            }
        }
        Some(group)
    }
}

//! The damage budget: decides which damage leaves an intact copy of all data, and which groups may stop otherwise.
//!
//! A cluster must serve all data after the chaos if two rules hold. (1) Every damaged entry or segment batch has an
//! intact durable copy on another node, except entries that can never commit. (2) At most the plan's `disks` nodes may
//! have lost votes or acknowledgements: through damage to hard state or identity, a wipe, a rollback or a faked sync.
//! Such nodes are *lost*, and their copies no longer count.
//!
//! Ordinary runs skip damage that would break a rule, and damage to the last WAL write, which looks like a torn write.
//! Runs over budget inject it anyway, and record the affected groups as *lost*, with the reason. Only these groups
//! may stop, and none may return wrong data.
//!
//! While replicas move, rule (1) counts only voters in the target assignment. A move does not verify the WAL, so a
//! learner with a damaged entry may replace an intact voter. Each such learner therefore cancels one intact copy.
//!
//! Invariant: every query examines the disks' current durable bytes, so a repair counts as soon as it is durable. This
//! module injects no damage itself.

mod checkpoint;
mod compacted;
mod follower;
mod records;
#[cfg(test)]
mod tests;
mod wal;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    rc::Rc,
};

use bytes::Bytes;
use kauri_core::{
    ids::{FileSequence, GroupId, LogIndex, Offset},
    io::{Directory, FileName, SegmentFile},
    limits::{segment_chunk_bytes, segment_stripe_bytes},
    log::segment::SegmentId,
};
use kauri_protocol::records::Batches;

pub(crate) use self::follower::WalTail;
use self::wal::{Entry, Item, Log, ParsedFiles, Write};
use crate::{
    check::inside::log_matching::LoggedEntry,
    plan::{DiskBudget, Plan},
    rng::Rng,
    world::{
        disk::{Disk, damage::UNREADABLE_BYTES, queue::Queue, segments::LIST_BYTES},
        node::node_id,
    },
};

/// The header size of a WAL write, from the format reference.
pub(crate) const HEADER_BYTES: u64 = 128;
/// Sizes in checksum files, from the format reference.
const SIDE_HEADER_BYTES: u64 = 32;
const SIDE_ENTRY_BYTES: u64 = 32;
/// How many of a WAL's last payloads count as recent.
const NEW_PAYLOADS: usize = 12;

/// Data that must stay readable on some node.
#[derive(Clone, Debug, PartialEq, Eq)]
enum DamagedData {
    Entry(Entry),
    /// Bytes of a segment, with their content before the damage.
    Segment {
        group: GroupId,
        file: FileName,
        offset: u64,
        bytes: Bytes,
        /// A replica that has compacted up to this offset does not need these bytes.
        next: Offset,
    },
    /// The records before `until` that compaction kept.
    Compacted {
        group: GroupId,
        until: Offset,
    },
}

/// How a position on disk is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DamageKind {
    Flipped,
    Unreadable,
}

/// The consequence of damaging a position on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
enum DamageImpact {
    /// No needed data is there.
    Nothing,
    Data(Vec<DamagedData>),
    /// Durable data would be lost without a trace.
    Undetectable(&'static str),
    /// The node may lose votes or acknowledgements.
    Node(&'static str),
}

/// Why some damage exceeds the budget, and the groups that it would break.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OverBudget {
    pub(crate) groups: BTreeSet<GroupId>,
    pub(crate) reason: String,
}

impl fmt::Display for OverBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups: Vec<String> = self.groups.iter().map(ToString::to_string).collect();
        write!(f, "groups {}: {}", groups.join(", "), self.reason)
    }
}

/// Tracks injected damage and decides whether more fits the budget.
#[derive(Debug, Default)]
pub(crate) struct DamageBudget {
    budget: DiskBudget,
    /// For each node, the first node on its host. The budget counts hosts. Empty: each node is its own.
    hosts: Vec<usize>,
    lost_nodes: BTreeSet<usize>,
    /// Nodes with injected damage of any kind.
    damaged_nodes: BTreeSet<usize>,
    /// The data hit by localized damage, with its node.
    pieces: Vec<(usize, DamagedData)>,
    lost_groups: BTreeMap<GroupId, String>,
    /// While replicas move: the (group, node) pairs that count as copies. Other replicas may be deleted at any time.
    retained_replicas: Option<BTreeSet<(GroupId, usize)>>,
}

/// The durable contents of all disks at one moment.
pub(crate) struct DurableBytes<'a> {
    disks: Vec<&'a Disk>,
    logs: Vec<Rc<Log>>,
}

/// Caches a disk's parsed WAL: one fault may query it many times, and few files change between queries.
#[derive(Debug, Default)]
pub(crate) struct WalCache {
    files: RefCell<ParsedFiles>,
    /// The last result, with the disk's change count at that time.
    newest: RefCell<Option<(u64, Rc<Log>)>>,
}

impl WalCache {
    fn read(&self, queue: &Queue) -> Rc<Log> {
        let mut known = self.newest.borrow_mut();
        if let Some((_, log)) = known.as_ref().filter(|(changes, _)| *changes == queue.changes()) {
            return log.clone();
        }
        let log = Rc::new(Log::read(queue.disk(), &mut self.files.borrow_mut()));
        *known = Some((queue.changes(), log.clone()));
        log
    }
}

/// Rounds a byte range out to pages, the unit in which data becomes unreadable.
fn pages(offset: u64, length: usize) -> std::ops::Range<u64> {
    offset / UNREADABLE_BYTES * UNREADABLE_BYTES..(offset + length as u64).next_multiple_of(UNREADABLE_BYTES)
}

/// Whether one of the two copies in the `identity` file is intact: bytes 12..16 hold the CRC of the rest.
fn is_identity(copy: &[u8]) -> bool {
    let Some((head, rest)) = copy.split_first_chunk::<16>() else { return false };
    crc32c::crc32c_append(crc32c::crc32c(&head[..12]), rest).to_le_bytes() == head[12..]
}

impl<'a> DurableBytes<'a> {
    pub(crate) fn read(disks: Vec<&'a Disk>) -> Self {
        let logs = disks.iter().map(|disk| Rc::new(Log::read(disk, &mut ParsedFiles::default()))).collect();
        Self { disks, logs }
    }

    /// Reads the disks of a running simulation, using each node's cache.
    pub(crate) fn of(nodes: impl Iterator<Item = (&'a Queue, &'a WalCache)>) -> Self {
        let (disks, logs) = nodes.map(|(queue, known)| (queue.disk(), known.read(queue))).unzip();
        Self { disks, logs }
    }

    /// The consequence of damaging byte `at` of a node's file.
    fn impact_at(&self, node: usize, file: FileName, at: u64) -> DamageImpact {
        let sector = at / 512 * 512..(at / 512 + 1) * 512;
        match file {
            FileName::Wal(sequence) => {
                let log = &self.logs[node];
                let touched =
                    log.writes.iter().enumerate().find(|(_, write)| {
                        write.file == sequence && write.offset < sector.end && sector.start < write.end
                    });
                let impact = match touched {
                    Some((position, write)) => self.impact_on_write(node, log, position, write, &sector),
                    None => DamageImpact::Nothing,
                };
                let chunks = self.chunks_in_wal(node, sequence, &pages(at, 1));
                match impact {
                    DamageImpact::Nothing if !chunks.is_empty() => DamageImpact::Data(chunks),
                    DamageImpact::Data(entries) => DamageImpact::Data([entries, chunks].concat()),
                    other => other,
                }
            }
            FileName::Segment { group, base, kind: SegmentFile::Log } => {
                DamageImpact::Data(vec![self.part_of_segment(
                    node,
                    SegmentId { group, base },
                    sector.start as usize,
                    512,
                )])
            }
            FileName::Segment { group, base, kind: SegmentFile::Checksums } => {
                // Count the whole segment as damaged, because rebuilding its checksums needs an intact copy of it.
                DamageImpact::Data(vec![self.part_of_segment(node, SegmentId { group, base }, 0, usize::MAX)])
            }
            FileName::Segment { group, base, kind: SegmentFile::References } => {
                let offset = at as usize / LIST_BYTES * segment_stripe_bytes();
                DamageImpact::Data(vec![self.part_of_segment(
                    node,
                    SegmentId { group, base },
                    offset,
                    segment_stripe_bytes(),
                )])
            }
            FileName::Compacted { group, .. } => match compacted::newest(self.disks[node], group) {
                Some((newest, until)) if newest == file => {
                    DamageImpact::Data(vec![DamagedData::Compacted { group, until }])
                }
                // The file is still being written, or is awaiting deletion.
                Some(_) | None => DamageImpact::Nothing,
            },
            // The node might fall back to an older checkpoint, but the budget does not model that.
            FileName::Checkpoint(_) | FileName::Image { .. } => DamageImpact::Node("a checkpoint is damaged"),
            FileName::Diverged(_) | FileName::Reserve => DamageImpact::Nothing,
            FileName::Identity | FileName::IdentityNew => {
                let half = self.disks[node].durable_content(file, 0, usize::MAX).map_or(0, |bytes| bytes.len() / 2);
                let other = if at < half as u64 { half as u64 } else { 0 };
                let has_copy = self.disks[node].readable(file, other, half).is_some_and(|copy| is_identity(&copy));
                if has_copy {
                    DamageImpact::Nothing
                } else {
                    DamageImpact::Undetectable(
                        "both copies of its identity would be damaged, and a person would have to help",
                    )
                }
            }
        }
    }

    fn part_of_segment(&self, node: usize, segment: SegmentId, offset: usize, length: usize) -> DamagedData {
        let file = segment.file(SegmentFile::Log);
        let offset = offset as u64;
        let bytes = self.disks[node].durable_segment(file, offset, length).unwrap_or_default();
        let next = self.next_base(node, segment.group, segment.base);
        DamagedData::Segment { group: segment.group, file, offset, bytes, next }
    }

    /// The chunks that have bytes in a part of a WAL file.
    fn chunks_in_wal(&self, node: usize, file: FileSequence, range: &std::ops::Range<u64>) -> Vec<DamagedData> {
        let disk = self.disks[node];
        let mut found = Vec::new();
        for log in disk.names() {
            let FileName::Segment { group, base, kind: SegmentFile::Log } = log else { continue };
            let chunks = (0..disk.lists_of(log)).filter_map(|stripe| disk.list_of(log, stripe)).flatten();
            for chunk in chunks.filter(|chunk| chunk.lies_in(file, range)) {
                found.push(self.part_of_segment(
                    node,
                    SegmentId { group, base },
                    chunk.position,
                    segment_chunk_bytes(),
                ));
            }
        }
        found
    }

    /// The base offset of the segment after `base` on a node.
    fn next_base(&self, node: usize, group: GroupId, base: Offset) -> Offset {
        let files = self.disks[node].list(Directory::Group(group)).into_iter();
        let bases = files.filter_map(|(file, _)| match file {
            FileName::Segment { base: next, .. } if next > base => Some(next),
            _ => None,
        });
        bases.min().unwrap_or(Offset(i64::MAX))
    }

    /// Whether a node has an intact compacted file that covers all offsets below `before`.
    fn has_compacted(&self, node: usize, group: GroupId, before: Offset) -> bool {
        compacted::newest(self.disks[node], group).is_some_and(|(_, until)| until >= before)
    }

    fn impact_on_write(
        &self,
        node: usize,
        log: &Log,
        position: usize,
        write: &Write,
        sector: &std::ops::Range<u64>,
    ) -> DamageImpact {
        let Some(next) = log.writes.get(position + 1) else {
            return DamageImpact::Undetectable(
                "the last write of its log would look as if the power had interrupted it",
            );
        };
        let is_head = sector.start < write.head_end;
        if write.offset == 0 && sector.start < HEADER_BYTES {
            return DamageImpact::Node(
                "the header of the first write of a file is damaged, which nothing else repeats",
            );
        }
        if is_head && next.number != write.number + 1 {
            return DamageImpact::Node("both copies of a directory are damaged");
        }
        let overlaps = |range: &std::ops::Range<u64>| range.start < sector.end && sector.start < range.end;
        let mut pieces = Vec::new();
        for item in &write.items {
            match item {
                Item::Entry(entry) | Item::Fill(entry) => {
                    if log.is_live(entry) && (is_head || overlaps(entry.payload())) && entry.is_intact(self.disks[node])
                    {
                        pieces.push(DamagedData::Entry(entry.clone()));
                    }
                }
                Item::Other { payload, .. } => {
                    if overlaps(payload) {
                        return DamageImpact::Node("the payload of a record that is no entry is damaged");
                    }
                }
            }
        }
        // Each WAL write repeats the previous write's record directory, so damaging both writes' heads loses it.
        let before = position.checked_sub(1).map(|before| &log.writes[before]);
        if is_head && before.is_some_and(|before| before.number + 1 != write.number) {
            return DamageImpact::Node("both copies of a directory are damaged");
        }
        if pieces.is_empty() { DamageImpact::Nothing } else { DamageImpact::Data(pieces) }
    }

    /// Picks a byte in an entry's payload, within an aligned unit of `unit_bytes` and not in the last WAL write.
    /// Prefers recent entries, because checkpoints cover old ones.
    pub(crate) fn pick_payload(&self, node: usize, unit_bytes: u64, rng: &mut Rng) -> Option<(FileName, u64)> {
        self.pick_payload_of(node, unit_bytes, rng, |_| true)
    }

    /// Like [`DurableBytes::pick_payload`], but only for entries that conflict with another node's log.
    pub(crate) fn pick_fork(&self, node: usize, unit_bytes: u64, rng: &mut Rng) -> Option<(FileName, u64)> {
        self.pick_payload_of(node, unit_bytes, rng, |entry| {
            let mut terms = self.logs.iter().filter_map(|log| log.term(entry.group, entry.index));
            terms.any(|term| term != entry.term)
        })
    }

    /// Picks the header positions of two consecutive writes in one file, excluding the WAL's last write.
    pub(crate) fn pick_heads(&self, node: usize, rng: &mut Rng) -> Option<(FileName, [u64; 2])> {
        let writes = &self.logs[node].writes;
        let proven = &writes[..writes.len().saturating_sub(1)];
        let new = &proven[proven.len().saturating_sub(NEW_PAYLOADS)..];
        let pairs: Vec<&[Rc<Write>]> = new.windows(2).filter(|pair| pair[0].file == pair[1].file).collect();
        let pair = pairs.get(rng.index(pairs.len().max(1)))?;
        Some((FileName::Wal(pair[0].file), [pair[0].offset, pair[1].offset]))
    }

    fn pick_payload_of(
        &self,
        node: usize,
        unit_bytes: u64,
        rng: &mut Rng,
        is_wanted: impl Fn(&Entry) -> bool,
    ) -> Option<(FileName, u64)> {
        let log = &self.logs[node];
        let proven = log.writes.len().saturating_sub(1);
        let payloads: Vec<(FileName, std::ops::Range<u64>)> = log.writes[..proven]
            .iter()
            .flat_map(|write| write.items.iter().map(|item| (write.file, item)))
            .filter_map(|(file, item)| match item {
                Item::Entry(entry) | Item::Fill(entry) if log.is_live(entry) && is_wanted(entry) => {
                    let start = entry.payload().start.next_multiple_of(unit_bytes);
                    let end = entry.payload().end / unit_bytes * unit_bytes;
                    (start < end).then_some((FileName::Wal(file), start..end))
                }
                Item::Entry(_) | Item::Fill(_) | Item::Other { .. } => None,
            })
            .collect();
        if payloads.is_empty() {
            return None;
        }
        let from = if rng.below(4) > 0 { payloads.len().saturating_sub(NEW_PAYLOADS) } else { 0 };
        let (file, payload) = rng.pick(&payloads[from..]);
        Some((*file, payload.start + rng.below(payload.end - payload.start)))
    }

    /// Whether the checksum file of a segment on this node has an entry for the chunk that holds the byte.
    pub(crate) fn names_chunk(&self, node: usize, file: FileName, at: u64) -> bool {
        let FileName::Segment { group, base, .. } = file else { return false };
        let side = FileName::Segment { group, base, kind: SegmentFile::Checksums };
        let end = SIDE_HEADER_BYTES + (at / segment_chunk_bytes() as u64 + 1) * SIDE_ENTRY_BYTES;
        self.disks[node].durable_content(side, 0, usize::MAX).is_some_and(|side| side.len() as u64 >= end)
    }

    /// Extends a damaged range to whole pages, because a bad sector makes its whole page unreadable.
    fn widen(&self, node: usize, piece: &mut DamagedData) {
        if let DamagedData::Segment { file, offset, bytes, .. } = piece {
            let pages = pages(*offset, bytes.len());
            let length = usize::try_from(pages.end - pages.start).expect("simulated files fit into memory");
            *offset = pages.start;
            *bytes = self.disks[node].durable_segment(*file, pages.start, length).unwrap_or_default();
        }
    }

    /// Extends a damaged range to batch boundaries within its chunk, because replicas repair batch by batch. If earlier
    /// damage hides the boundaries, the range extends to the chunk's edges.
    fn widen_to_batches(&self, node: usize, piece: &mut DamagedData) {
        let DamagedData::Segment { file, offset, bytes, .. } = piece else { return };
        let content = self.disks[node].durable_segment(*file, 0, usize::MAX).unwrap_or_default();
        let range = *offset..*offset + bytes.len() as u64;
        let chunk = segment_chunk_bytes() as u64;
        let (mut start, mut end) = (range.start / chunk * chunk, range.end.next_multiple_of(chunk));
        let mut boundary = 0;
        for batch in Batches::new(content).map_while(Result::ok) {
            boundary += batch.header().batch_bytes as u64;
            if boundary <= range.start {
                start = start.max(boundary);
            } else if boundary >= range.end {
                end = end.min(boundary);
                break;
            }
        }
        let length = usize::try_from(end - start).expect("simulated files fit into memory");
        *offset = start;
        *bytes = self.disks[node].durable_segment(*file, start, length).unwrap_or_default();
    }

    /// Whether the group could be recovered from this node's copy alone.
    pub(crate) fn has_whole_group(&self, node: usize, group: GroupId) -> bool {
        self.logs[node].is_whole(group)
    }

    /// The current extent of a damaged piece. Bytes appended to an unreadable page are lost too.
    fn now(&self, node: usize, piece: &DamagedData) -> DamagedData {
        let mut piece = piece.clone();
        if let DamagedData::Segment { file, offset, bytes, .. } = &piece {
            let pages = pages(*offset, bytes.len());
            let length = usize::try_from(pages.end - pages.start).expect("simulated files fit into memory");
            if self.disks[node].readable(*file, pages.start, length).is_none() {
                self.widen(node, &mut piece);
            }
        }
        piece
    }

    /// Whether `piece` is a segment range that is now unreadable on this node's disk.
    fn is_unreadable(&self, node: usize, piece: &DamagedData) -> bool {
        let DamagedData::Segment { file, offset, bytes, .. } = piece else { return false };
        !bytes.is_empty() && self.disks[node].readable(*file, *offset, bytes.len()).is_none()
    }

    /// The last index of a group that would survive a power loss on this node.
    pub(crate) fn end(&self, node: usize, group: GroupId) -> Option<LogIndex> {
        self.logs[node].end(group)
    }

    /// Whether a node holds an intact copy of `piece` that a restart would not discard.
    fn has(&self, node: usize, piece: &DamagedData) -> bool {
        let is_known = match piece {
            DamagedData::Entry(_) => true,
            DamagedData::Segment { group, .. } | DamagedData::Compacted { group, .. } => {
                self.can_catch_up(node, *group)
            }
        };
        is_known && self.holds(node, piece)
    }

    /// Whether a node's disk holds an intact copy.
    fn holds(&self, node: usize, piece: &DamagedData) -> bool {
        match piece {
            DamagedData::Entry(entry) => {
                let (disk, log) = (self.disks[node], &self.logs[node]);
                log.has_intact(disk, entry) || log.covers_index(entry.group, entry.index)
            }
            DamagedData::Segment { group, file, offset, bytes, next } => {
                let pages = pages(*offset, bytes.len());
                let length = usize::try_from(pages.end - pages.start).expect("simulated files fit into memory");
                let exists = self.disks[node].readable(*file, pages.start, length).is_some()
                    && self.disks[node]
                        .durable_segment(*file, *offset, bytes.len())
                        .is_some_and(|found| found == *bytes);
                exists || self.has_compacted(node, *group, *next)
            }
            DamagedData::Compacted { group, until } => self.has_compacted(node, *group, *until),
        }
    }

    /// Whether a replica can catch up without a snapshot. If not, a restart may discard partly transferred segments.
    fn can_catch_up(&self, node: usize, group: GroupId) -> bool {
        let newest = self.logs.iter().map(|log| log.covered(group)).max();
        self.logs[node].end(group) >= newest
    }

    /// Whether this node's entry can never commit: no other node has it, and all other logs end in later terms, so this
    /// node cannot win an election.
    fn is_outvoted(&self, node: usize, piece: &DamagedData) -> bool {
        let DamagedData::Entry(Entry { group, .. }) = piece else { return false };
        let own = self.logs[node].last_term(*group);
        let mut others = self.holders(*group).filter(|other| *other != node).peekable();
        others.peek().is_some()
            && others.all(|other| !self.has(other, piece) && self.logs[other].last_term(*group) > own)
    }

    /// The identity and checksum of every entry in every WAL.
    pub(crate) fn named(&self) -> impl Iterator<Item = LoggedEntry> + '_ {
        self.logs.iter().enumerate().flat_map(|(node, log)| {
            log.entries().map(move |Entry { group, index, term, crc, .. }| LoggedEntry {
                node,
                group: *group,
                index: *index,
                term: *term,
                crc: *crc,
            })
        })
    }

    /// The number of nodes that hold the most common entry at this index.
    pub(crate) fn copies(&self, group: GroupId, index: LogIndex) -> usize {
        self.copies_among(group, index, |_| true)
    }

    /// Like [`DurableBytes::copies`], but only on the nodes that `counts` selects.
    pub(crate) fn copies_among(&self, group: GroupId, index: LogIndex, counts: impl Fn(usize) -> bool) -> usize {
        let mut behind = 0;
        let mut held: BTreeMap<_, usize> = BTreeMap::new();
        for (_, (disk, log)) in self.disks.iter().zip(&self.logs).enumerate().filter(|(node, _)| counts(*node)) {
            if log.covers_index(group, index) {
                behind += 1;
            } else if let Some(entry) = log.intact(disk, group, index).next() {
                *held.entry(entry).or_default() += 1;
            }
        }
        behind + held.into_values().max().unwrap_or_default()
    }

    /// Nodes whose disks hold a replica of the group.
    fn holders(&self, group: GroupId) -> impl Iterator<Item = usize> + '_ {
        (0..self.disks.len()).filter(move |node| {
            self.logs[*node].holds_group(group) || !self.disks[*node].list(Directory::Group(group)).is_empty()
        })
    }
}

impl DamagedData {
    fn is_same_entry(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Entry(one), Self::Entry(other)) if (one.group, one.index) == (other.group, other.index))
    }

    fn group(&self) -> GroupId {
        match self {
            Self::Entry(entry) => entry.group,
            Self::Segment { group, .. } | Self::Compacted { group, .. } => *group,
        }
    }
}

impl fmt::Display for DamagedData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Entry(entry) => write!(f, "entry {} of group {}", entry.index, entry.group),
            Self::Compacted { group, until } => write!(f, "what is left of group {group} before offset {until}"),
            Self::Segment { file, offset, bytes, .. } => {
                write!(f, "{} from byte {offset} to {}", file.path(), offset + bytes.len() as u64)
            }
        }
    }
}

impl DamageBudget {
    pub(crate) fn new(budget: DiskBudget) -> Self {
        Self { budget, ..Self::default() }
    }

    pub(crate) fn of(plan: &Plan) -> Self {
        Self { hosts: (0..plan.nodes.len()).map(|node| plan.first_on_host(node)).collect(), ..Self::new(plan.budget) }
    }

    /// Records damage to one byte of a file. Fails if that exceeds the damage budget, unless the plan allows it.
    pub(crate) fn charge_position(
        &mut self,
        durable_bytes: &DurableBytes<'_>,
        node: usize,
        (file, at): (FileName, u64),
        damage_kind: DamageKind,
    ) -> Result<(), OverBudget> {
        let mut impact = durable_bytes.impact_at(node, file, at);
        if let DamageImpact::Data(pieces) = &mut impact {
            for piece in pieces {
                if damage_kind == DamageKind::Unreadable {
                    durable_bytes.widen(node, piece);
                }
                durable_bytes.widen_to_batches(node, piece);
            }
        }
        let is_settled = matches!(impact, DamageImpact::Node(_) | DamageImpact::Undetectable(_));
        if damage_kind == DamageKind::Unreadable && matches!(file, FileName::Wal(_)) && !is_settled {
            // Once this WAL file is recycled, the bad sector could hide a later write, so the node may lose state.
            self.charge_node(durable_bytes, node, "a sector of its log cannot be read")?;
        }
        match impact {
            DamageImpact::Nothing => Ok(()),
            DamageImpact::Data(pieces) => {
                self.admit(self.missing(durable_bytes, node, &pieces))?;

                self.damaged_nodes.insert(node);
                self.pieces.extend(pieces.into_iter().map(|piece| (node, piece)));
                Ok(())
            }
            DamageImpact::Undetectable(reason) if !self.budget.over => {
                Err(OverBudget { groups: BTreeSet::new(), reason: format!("node {}: {reason}", node_id(node)) })
            }
            DamageImpact::Undetectable(reason) | DamageImpact::Node(reason) => {
                self.charge_node(durable_bytes, node, reason)
            }
        }
    }

    /// Like [`DamageBudget::charge_position`], for damage that may cost a node its hard state or identity.
    pub(crate) fn charge_node(
        &mut self,
        durable_bytes: &DurableBytes<'_>,
        node: usize,
        reason: &str,
    ) -> Result<(), OverBudget> {
        // A node that lost its state earlier may have been refilled, and now hold the last copy of some data.
        let may_have_lost_state = self.lost_nodes.contains(&node);
        let over_budget = if may_have_lost_state {
            self.last_copies(durable_bytes, node, reason)
        } else {
            self.exceeds_budget(durable_bytes, node, reason)
        };
        self.admit(over_budget)?;
        self.lost_nodes.insert(node);
        self.damaged_nodes.insert(node);
        Ok(())
    }

    /// Forgets the damage on a disk that was wiped.
    pub(crate) fn wiped(&mut self, node: usize) {
        assert!(self.lost_nodes.contains(&node), "a node is charged to the damage budget before its disk is wiped");
        self.forget(node);
    }

    /// Forgets the damage on a node whose disk is now empty.
    pub(crate) fn forget(&mut self, node: usize) {
        self.damaged_nodes.remove(&node);
        self.pieces.retain(|(damaged, _)| *damaged != node);
    }

    pub(crate) fn set_retained_replicas(&mut self, retained_replicas: BTreeSet<(GroupId, usize)>) {
        self.retained_replicas = Some(retained_replicas);
    }

    fn is_retained(&self, node: usize, group: GroupId) -> bool {
        self.retained_replicas.as_ref().is_none_or(|retained_replicas| retained_replicas.contains(&(group, node)))
    }

    /// Counts the intact copies that will remain, excluding node `lost`. Subtracts one for each learner with a damaged
    /// copy of the entry, because a move may promote it in place of an intact voter.
    fn copies_left(&self, durable_bytes: &DurableBytes<'_>, lost: usize, piece: &DamagedData) -> usize {
        let group = piece.group();
        let is_damaged = |node: usize| {
            let mut damage =
                self.pieces.iter().filter(|(damaged, other)| *damaged == node && other.is_same_entry(piece));
            damage.any(|(_, other)| !durable_bytes.holds(node, other))
        };
        let others = (0..durable_bytes.disks.len()).filter(|node| *node != lost && !self.lost_nodes.contains(node));
        let intact = others.filter(|node| self.is_retained(*node, group) && durable_bytes.has(*node, piece)).count();
        let learners = durable_bytes.holders(group).filter(|node| *node != lost && !self.is_retained(*node, group));
        intact.saturating_sub(learners.filter(|node| is_damaged(*node)).count())
    }

    fn admit(&mut self, over_budget: Option<OverBudget>) -> Result<(), OverBudget> {
        match over_budget {
            None => Ok(()),
            Some(OverBudget { groups, reason }) if self.budget.over => {
                for group in groups {
                    self.lost_groups.entry(group).or_insert_with(|| reason.clone());
                }
                Ok(())
            }
            Some(over_budget) => Err(over_budget),
        }
    }

    /// Reports damaged data of which no other node is sure to keep an intact copy.
    fn missing(&self, durable_bytes: &DurableBytes<'_>, node: usize, pieces: &[DamagedData]) -> Option<OverBudget> {
        let is_missing = |piece: &&DamagedData| {
            let needed =
                if self.is_retained(node, piece.group()) || !matches!(piece, DamagedData::Entry(_)) { 1 } else { 2 };
            self.copies_left(durable_bytes, node, piece) < needed && !durable_bytes.is_outvoted(node, piece)
        };
        let missing: Vec<&DamagedData> = pieces.iter().filter(is_missing).collect();
        let first = missing.first()?;
        Some(OverBudget {
            groups: missing.iter().map(|piece| piece.group()).collect(),
            reason: format!("no other node keeps an intact copy of {first}"),
        })
    }

    fn exceeds_budget(&self, durable_bytes: &DurableBytes<'_>, node: usize, reason: &str) -> Option<OverBudget> {
        let mut groups = BTreeSet::new();
        let mut why = String::new();
        let is_lost = |other: usize| other == node || self.lost_nodes.contains(&other);
        for group in durable_bytes.logs[node].groups() {
            let holders: Vec<usize> = durable_bytes.holders(group).collect();
            let left = holders.iter().filter(|holder| !is_lost(**holder)).count();
            if left * 2 <= holders.len() {
                groups.insert(group);
                why = format!(
                    "node {node}: {reason}, and {left} of {} replicas are left",
                    holders.len(),
                    node = node_id(node)
                );
            }
        }
        if let Some(last) = self.last_copies(durable_bytes, node, reason) {
            groups.extend(last.groups);
            why = last.reason;
        }
        let hosts = self.lost_nodes.iter().chain([&node]).map(|node| self.hosts.get(*node).unwrap_or(node));
        let count = hosts.collect::<BTreeSet<_>>().len();
        if count > self.budget.disks as usize && groups.is_empty() && !self.budget.over {
            why = format!(
                "node {node}: {reason}, and it would be number {count} of {}",
                self.budget.disks,
                node = node_id(node)
            );
            return Some(OverBudget { groups, reason: why });
        }
        (!groups.is_empty()).then_some(OverBudget { groups, reason: why })
    }

    /// Finds the groups for which this node holds the last intact copy of data damaged elsewhere.
    fn last_copies(&self, durable_bytes: &DurableBytes<'_>, node: usize, reason: &str) -> Option<OverBudget> {
        let mut groups = BTreeSet::new();
        let mut why = String::new();
        for (damaged, piece) in &self.pieces {
            let piece = &durable_bytes.now(*damaged, piece);
            // Even if this node's segment ends within the unreadable page, its WAL may hold the remaining bytes.
            let may_hold = durable_bytes.holds(node, piece)
                || durable_bytes.is_unreadable(*damaged, piece)
                    && durable_bytes.holders(piece.group()).any(|holder| holder == node);
            if *damaged != node && may_hold && self.copies_left(durable_bytes, node, piece) == 0 {
                groups.insert(piece.group());
                why = format!("node {}: {reason}, and it has the last intact copy of {piece}", node_id(node));
            }
        }
        (!groups.is_empty()).then_some(OverBudget { groups, reason: why })
    }

    /// Whether this node may have lost its hard state or identity.
    pub(crate) fn may_have_lost_state(&self, node: usize) -> bool {
        self.lost_nodes.contains(&node)
    }

    /// Whether a process of this node may find its disk damaged.
    pub(crate) fn is_node_damaged(&self, node: usize) -> bool {
        self.damaged_nodes.contains(&node)
    }

    /// Whether a node has damage outside its segments, or the run is over budget.
    pub(crate) fn has_damage_beyond_segments(&self, node: usize) -> bool {
        let is_entry =
            |(damaged, piece): &(usize, DamagedData)| *damaged == node && matches!(piece, DamagedData::Entry(_));
        self.budget.over || self.lost_nodes.contains(&node) || self.pieces.iter().any(is_entry)
    }

    /// Whether anything but segments was damaged anywhere.
    pub(crate) fn any_damage_beyond_segments(&self) -> bool {
        self.damaged_nodes.iter().chain(&self.lost_nodes).any(|node| self.has_damage_beyond_segments(*node))
    }

    pub(crate) fn is_over_budget(&self) -> bool {
        self.budget.over
    }

    /// Groups that may stop, and why.
    pub(crate) fn lost_groups(&self) -> &BTreeMap<GroupId, String> {
        &self.lost_groups
    }
}

//! Assembles a chunk that is damaged in every copy, batch by batch.
//!
//! Each batch is taken from a copy in which its offset and CRC are correct. Batch CRCs cannot verify leader epochs, nor
//! batches that cross the chunk's boundaries. Where copies differ in those bytes, the chunk's checksum decides.
//!
//! Invariant: the result has the chunk's recorded checksum. Does not read or fetch anything.

use bytes::Bytes;
use kauri_base::{ids::Offset, limits::SEGMENT_SALVAGE_BYTES};
use kauri_protocol::records::BatchView;

use crate::segment::format::BatchHeader;

/// Assembles an intact chunk. `copies` start at the chunk's first byte, may end early, and hold zeros for unreadable
/// pages. `first` is the position and base offset of the first batch that starts in the chunk. `None` if a batch is
/// intact in no copy.
pub(crate) fn merge(
    copies: &[&[u8]],
    length: usize,
    first: Option<(usize, Offset)>,
    is_intact: impl Fn(&[u8]) -> bool,
) -> Option<Vec<u8>> {
    let mut sources: Vec<Bytes> = copies.iter().map(|copy| fill_gaps(copy, copies, length)).collect();
    // A page of zeros may be real data rather than an unreadable page, so also try each copy with its zeros kept.
    sources.extend(copies.iter().map(|copy| fill_gaps(copy, &[], length)));
    let sources = distinct(sources);
    let (start, offset) = first.filter(|(start, _)| *start < length).unwrap_or((length, Offset(0)));
    let heads = distinct(sources.iter().map(|source| &source[..start]));
    for batches in distinct(sources.iter().map(|preferred| whole_batches(preferred, &sources, start, offset))) {
        for tail in distinct(sources.iter().map(|source| &source[start + batches.len()..])) {
            let mut chunks = heads.iter().map(|head| [head, &batches[..], tail].concat());
            if let Some(chunk) = chunks.find(|chunk| is_intact(chunk)) {
                return Some(chunk);
            }
        }
    }
    None
}

/// The copy at full length, with each missing page taken from another copy.
fn fill_gaps(copy: &[u8], others: &[&[u8]], length: usize) -> Bytes {
    let mut filled = copy.to_vec();
    filled.resize(length, 0);
    for start in (0..length).step_by(SEGMENT_SALVAGE_BYTES) {
        let page = start..(start + SEGMENT_SALVAGE_BYTES).min(length);
        let mut pages = std::iter::once(&copy).chain(others).filter_map(|copy| copy.get(page.clone()));
        if let Some(found) = pages.find(|found| found.iter().any(|byte| *byte != 0)) {
            filled[page].copy_from_slice(found);
        }
    }
    filled.into()
}

/// Collects consecutive batches from `start` on. Stops at a batch that is complete and intact in none of `sources`.
fn whole_batches(preferred: &Bytes, sources: &[Bytes], start: usize, mut offset: Offset) -> Vec<u8> {
    let mut batches = Vec::new();
    loop {
        let at = start + batches.len();
        let found = std::iter::once(preferred).chain(sources).find_map(|source| intact_batch(source, at, offset));
        let Some((batch, next_offset)) = found else { return batches };
        batches.extend_from_slice(&batch);
        offset = next_offset;
    }
}

pub(super) fn intact_batch(source: &Bytes, at: usize, offset: Offset) -> Option<(Bytes, Offset)> {
    let header = BatchHeader::read(&source[at..]).ok()??;
    if header.base_offset != offset || header.bytes > source.len() - at {
        return None;
    }
    let batch = source.slice(at..at + header.bytes);
    BatchView::new(batch.clone()).ok()?.validate_crc().ok()?;
    Some((batch, header.next_offset))
}

pub(super) fn distinct<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut distinct = Vec::new();
    for item in items {
        if !distinct.contains(&item) {
            distinct.push(item);
        }
    }
    distinct
}

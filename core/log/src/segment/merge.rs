//! A chunk that is damaged in every copy, but not everywhere in the same places.
//!
//! Copies are compared block by block; where they differ, at least one is wrong. Pages of zeros stand for what could not
//! be read, so anything else is tried before them, and what most copies say before what few say: damage does not agree
//! with itself. Invariant: what comes out has the checksum that was recorded, and is the only choice of its attempt that
//! has it. The number of choices is bounded, and with it the chance that a wrong one has the checksum: 1,024 of 2^32 for
//! each attempt.

use std::collections::BTreeMap;

use kauri_base::limits::SEGMENT_SALVAGE_BYTES;

/// What a disk reads and writes at least.
const BLOCK_BYTES: usize = 512;
/// What is missing of a copy is missing by the page.
const PAGE_BYTES: usize = SEGMENT_SALVAGE_BYTES;
const CHOICES_MAX: usize = 1024;

/// One content of a block.
#[derive(Clone, Copy, Debug)]
struct Choice {
    /// A copy that has it.
    copy: usize,
    /// How many have it.
    votes: usize,
    /// What it changes in the checksum of the first whole copy.
    change: u32,
    is_blank: bool,
}

/// The contents of each block in which copies differ, by where it begins.
type Blocks = BTreeMap<usize, Vec<Choice>>;

/// So many bytes with this CRC-32C that consist of blocks of the copies; `None` if there are none, or more than one, or
/// too many to try. Copies begin at the same byte and may be shorter, but for one.
pub(super) fn merge(copies: &[&[u8]], length: usize, crc: u32) -> Option<Vec<u8>> {
    assert!(copies.iter().all(|copy| copy.len() <= length), "copies are of the same bytes");
    let first = *copies.iter().find(|copy| copy.len() == length)?;
    let whole = crc32c::crc32c(first);
    let blocks = choices(first, whole, copies);
    let readable = without_blanks(&blocks);
    let attempts = [outvoted(&readable), outvoted(&blocks), readable, blocks];
    let chosen = attempts.iter().find_map(|blocks| find(blocks, whole ^ crc))?;
    let mut merged = first.to_vec();
    for (start, choice) in chosen {
        let block = start..(start + BLOCK_BYTES).min(first.len());
        merged[block.clone()].copy_from_slice(&copies[choice.copy][block]);
    }
    assert_eq!(crc32c::crc32c(&merged), crc, "a checksum changes with each block by itself");
    Some(merged)
}

fn choices(first: &[u8], whole: u32, copies: &[&[u8]]) -> Blocks {
    let mut blocks = BTreeMap::new();
    for start in (0..first.len()).step_by(BLOCK_BYTES) {
        let block = start..(start + BLOCK_BYTES).min(first.len());
        let mut choices: Vec<Choice> = Vec::new();
        for (copy, bytes) in copies.iter().enumerate() {
            let Some(found) = bytes.get(block.clone()) else { continue };
            if let Some(known) = choices.iter_mut().find(|known| copies[known.copy][block.clone()] == *found) {
                known.votes += 1;
                continue;
            }
            let replaced = crc32c::crc32c_append(crc32c::crc32c(&first[..start]), found);
            let change = crc32c::crc32c_append(replaced, &first[block.end..]) ^ whole;
            let page = start / PAGE_BYTES * PAGE_BYTES;
            let is_blank = bytes[page..(page + PAGE_BYTES).min(bytes.len())].iter().all(|byte| *byte == 0);
            choices.push(Choice { copy, votes: 1, change, is_blank });
        }
        if choices.len() > 1 {
            blocks.insert(start, choices);
        }
    }
    blocks
}

/// Without pages of zeros, where some copy has something else.
fn without_blanks(blocks: &Blocks) -> Blocks {
    let readable =
        |choices: &Vec<Choice>| choices.iter().filter(|choice| !choice.is_blank).copied().collect::<Vec<_>>();
    blocks.iter().map(|(start, choices)| (*start, readable(choices))).collect()
}

/// Without the contents that fewer copies have than another one.
fn outvoted(blocks: &Blocks) -> Blocks {
    let most = |choices: &Vec<Choice>| choices.iter().map(|choice| choice.votes).max();
    let left = blocks.iter().map(|(start, choices)| {
        let best = choices.iter().filter(|choice| Some(choice.votes) == most(choices));
        (*start, best.copied().collect())
    });
    left.collect()
}

/// The only combination with this change of the checksum.
fn find(blocks: &Blocks, wanted: u32) -> Option<BTreeMap<usize, Choice>> {
    let number = blocks.values().try_fold(1usize, |number, choices| number.checked_mul(choices.len()));
    number.filter(|number| *number <= CHOICES_MAX)?;
    let mut found = None;
    let mut chosen = vec![0; blocks.len()];
    loop {
        let changes = blocks.values().zip(&chosen).map(|(choices, choice)| choices[*choice].change);
        if changes.fold(0, |sum, change| sum ^ change) == wanted && found.replace(chosen.clone()).is_some() {
            return None;
        }
        if !advance(&mut chosen, blocks) {
            break;
        }
    }
    let combination = blocks.iter().zip(found?);
    Some(combination.map(|((start, choices), choice)| (*start, choices[choice])).collect())
}

/// The next combination; false after the last one.
fn advance(chosen: &mut [usize], blocks: &Blocks) -> bool {
    for (place, choices) in chosen.iter_mut().zip(blocks.values()) {
        *place += 1;
        if *place < choices.len() {
            return true;
        }
        *place = 0;
    }
    false
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sound(bytes: usize) -> Vec<u8> {
        (0..bytes as u32).map(|n| (n.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect()
    }

    fn damaged(sound: &[u8], places: &[usize]) -> Vec<u8> {
        let mut bytes = sound.to_vec();
        places.iter().for_each(|place| bytes[*place] ^= 0x40);
        bytes
    }

    fn merged(copies: &[Vec<u8>], crc: u32) -> Option<Vec<u8>> {
        let length = copies.iter().map(Vec::len).max().unwrap_or_default();
        merge(&copies.iter().map(Vec::as_slice).collect::<Vec<_>>(), length, crc)
    }

    #[test]
    fn each_block_that_is_sound_somewhere_is_found() {
        let sound = sound(65_536);
        let crc = crc32c::crc32c(&sound);
        let copies = [
            damaged(&sound, &[173, 3_133]),
            damaged(&sound, &[1_876, 65_535]),
            damaged(&sound, &[173, 30_000, 30_001, 40_000]),
        ];
        assert_eq!(merged(&copies, crc).as_ref(), Some(&sound));
        assert_eq!(merged(&copies[..2], crc).as_ref(), Some(&sound));
        assert_eq!(merged(&[copies[0].clone(), copies[2].clone()], crc), None, "one block is sound nowhere");
        assert_eq!(merged(&copies[..1], crc), None);
        assert_eq!(merged(std::slice::from_ref(&sound), crc).as_ref(), Some(&sound));
        assert_eq!(merged(&[], crc), None);
    }

    #[test]
    fn a_copy_may_end_early() {
        let sound = sound(20_000);
        let crc = crc32c::crc32c(&sound);
        let short = damaged(&sound, &[1_000])[..5_000].to_vec();
        let early = damaged(&sound, &[600, 3_000]);
        assert_eq!(merged(&[short.clone(), damaged(&sound, &[3_000, 4_500])], crc).as_ref(), Some(&sound));
        assert_eq!(merged(&[short.clone(), early], crc), None, "that block is damaged in both");
        assert_eq!(merged(&[short.clone(), damaged(&sound, &[5_000])], crc), None, "it does not reach so far");
        assert_eq!(merge(&[&short], 20_000, crc), None);
    }

    #[test]
    fn copies_that_differ_almost_everywhere_are_not_tried() {
        let sound = sound(65_536);
        let odd: Vec<usize> = (0..11).map(|block| block * 1024).collect();
        let copies = [damaged(&sound, &odd), damaged(&sound, &[512])];
        assert_eq!(merged(&copies, crc32c::crc32c(&sound)), None);
        let copies = [damaged(&sound, &odd[..9]), damaged(&sound, &[512])];
        assert_eq!(merged(&copies, crc32c::crc32c(&sound)).as_ref(), Some(&sound));
    }

    #[test]
    fn two_copies_that_agree_outvote_the_third_however_often() {
        let sound = sound(65_536);
        let crc = crc32c::crc32c(&sound);
        let hits = |copy: usize| (0..40).map(|hit| (3 * hit + copy) * 512).collect::<Vec<_>>();
        let copies = [0, 1, 2].map(|copy| damaged(&sound, &hits(copy)));
        assert_eq!(merged(&copies, crc).as_ref(), Some(&sound));
        // Two that are damaged alike are no proof.
        let alike = [damaged(&sound, &[700]), damaged(&sound, &[700]), damaged(&sound, &[9_000])];
        assert_eq!(merged(&alike, crc).as_ref(), Some(&sound));
    }

    #[test]
    fn what_cannot_be_read_is_taken_from_any_copy_that_has_it() {
        let mut sound = sound(65_536);
        sound[9_000..12_000].fill(0);
        let crc = crc32c::crc32c(&sound);
        let blank = |pages: &[usize]| {
            let mut bytes = sound.clone();
            pages.iter().for_each(|page| bytes[page * 4096..(page + 1) * 4096].fill(0));
            bytes
        };
        // Far more blocks differ than could be tried.
        assert_eq!(merged(&[blank(&[0, 5, 6]), blank(&[1, 8, 15])], crc).as_ref(), Some(&sound));
        assert_eq!(
            merged(&[blank(&[3]), blank(&[3]), blank(&[7])], crc).as_ref(),
            Some(&sound),
            "two agree on nothing"
        );
        assert_eq!(merged(&[blank(&[3]), damaged(&sound, &[9_500])], crc).as_ref(), Some(&sound), "these were zeros");
        assert_eq!(merged(&[blank(&[3]), blank(&[3])], crc), None);
        let garbage: Vec<usize> = (18..23).map(|block| block * 512).chain([60_000]).collect();
        let copies = [damaged(&sound, &garbage), damaged(&sound, &[600]), damaged(&sound, &[700, 30_000])];
        assert_eq!(merged(&copies, crc).as_ref(), Some(&sound), "zeros that most copies have are no gap");
    }

    proptest! {
        #[test]
        fn whatever_is_lost_in_one_copy_only_comes_back(
            length in 1..9_000usize,
            hits in proptest::collection::vec((0..3usize, any::<prop::sample::Index>()), 0..9),
        ) {
            let sound = sound(length);
            let mut copies = vec![sound.clone(), sound.clone(), sound.clone()];
            let mut hit: BTreeMap<usize, usize> = BTreeMap::new();
            for (copy, place) in hits {
                let place = place.index(length);
                if *hit.entry(place / BLOCK_BYTES).or_insert(copy) == copy {
                    copies[copy][place] ^= 1;
                }
            }
            prop_assert_eq!(merged(&copies, crc32c::crc32c(&sound)), Some(sound));
        }
    }
}

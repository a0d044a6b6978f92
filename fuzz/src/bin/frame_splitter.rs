//! Fuzzes the frame splitter. However the stream is chunked, it must yield the frames of a simple reference parser. The
//! first byte of the input selects the limits, and the second the chunks.
#![no_main]

use bytes::Bytes;
use kauri_fuzz::peak_of;
use kauri_protocol::frame::{FrameLimits, FrameSplitter};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let [limits, cuts, stream @ ..] = input else {
        return;
    };
    let limits = match limits % 3 {
        0 => FrameLimits::Fixed { bytes_max: 1 << 30 },
        1 => FrameLimits::ByApi { produce_bytes_max: 1 << 20, other_bytes_max: 1 << 10 },
        _ => FrameLimits::ByApi { produce_bytes_max: 100, other_bytes_max: 10 },
    };
    let (expected, fails) = plainly(stream, limits);

    let mut splitter = FrameSplitter::new(limits);
    let mut frames: Vec<Bytes> = Vec::new();
    let mut rest = stream;
    let mut failed = false;
    while !rest.is_empty() && !failed {
        let turn = (stream.len() - rest.len()) as u32 % 8;
        let (chunk, tail) = rest.split_at(rest.len().min(1 + usize::from(cuts.rotate_left(turn)) % 100));
        let (result, peak) = peak_of(|| splitter.push(chunk, &mut frames));
        // The list of frames counts too: an empty frame is 4 bytes of input and 32 bytes of memory.
        assert!(peak <= (2 << 20) + (128 << 10) + 32 * stream.len(), "{peak} bytes for {}", stream.len());
        failed = result.is_err();
        rest = tail;
    }
    assert_eq!(frames, expected);
    assert_eq!(failed, fails);
});

/// The reference parser. Returns the frames, and whether the stream ends in an error.
fn plainly(mut stream: &[u8], limits: FrameLimits) -> (Vec<&[u8]>, bool) {
    let mut frames = Vec::new();
    while let Some((length, rest)) = stream.split_first_chunk::<4>() {
        let length = i32::from_be_bytes(*length);
        let bytes_max = match limits {
            FrameLimits::Fixed { bytes_max } => bytes_max,
            FrameLimits::ByApi { produce_bytes_max, other_bytes_max } => match rest {
                [0, 0, ..] => produce_bytes_max,
                [_, _, ..] => other_bytes_max,
                _ if length <= other_bytes_max as i32 => other_bytes_max,
                // The API key has not arrived yet, so only a length above the limit of every API is an error.
                _ => produce_bytes_max,
            },
        };
        if length < 0 || length as usize > bytes_max.max(fits_anyway(limits)) {
            return (frames, true);
        }
        let Some((frame, after)) = rest.split_at_checked(length as usize) else {
            break;
        };
        frames.push(frame);
        stream = after;
    }
    (frames, false)
}

/// A frame length that every API allows.
fn fits_anyway(limits: FrameLimits) -> usize {
    match limits {
        FrameLimits::Fixed { bytes_max } => bytes_max,
        FrameLimits::ByApi { other_bytes_max, .. } => other_bytes_max,
    }
}

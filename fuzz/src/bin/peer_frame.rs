//! Fuzzes the decoder of peer frames. Checksums are recomputed, so that mutations reach the sections.
#![no_main]

use bytes::Bytes;
use kauri_core::replication::peer::{
    frame::{Frame, FrameBuilder, FrameError},
    section::{RaftSection, Section},
};
use kauri_fuzz::{peak_of, seal_around};
use libfuzzer_sys::fuzz_target;

/// The checksum follows magic, version, lane and flags.
const CHECKSUM_AT: usize = 8;

fuzz_target!(|input: &[u8]| {
    let mut frame = input.to_vec();
    if frame.len() >= CHECKSUM_AT + 4 {
        seal_around(&mut frame, CHECKSUM_AT, u32::to_be_bytes);
    }
    let frame = Bytes::from(frame);
    let (decoded, peak) = peak_of(|| decode(&frame));
    assert!(peak <= 64 * input.len() + 4096, "{peak} bytes for {}", input.len());
    let Ok((frame, sections)) = decoded else { return };
    let mut builder = FrameBuilder::new();
    let mut expected = Vec::new();
    for section in sections {
        match &section {
            Section::Hello(hello) => hello.encode(&mut builder),
            Section::Raft(envelope, message) => {
                let Some(section) = RaftSection::new(*envelope, message.clone()) else { continue };
                section.encode(&mut builder);
            }
            // Other modules encode the control messages.
            Section::Control(..) => continue,
        }
        expected.push(section);
    }
    let bytes = builder.finish(&frame.header).concat();
    // Skip the length prefix.
    let (again, sections) = decode(&Bytes::from(bytes).slice(4..)).expect("it was built");
    assert_eq!((again.header, sections), (frame.header, expected));
});

fn decode(frame: &Bytes) -> Result<(Frame, Vec<Section>), FrameError> {
    let frame = Frame::decode(frame.clone())?;
    let sections = frame.sections().collect::<Result<_, _>>()?;
    Ok((frame, sections))
}

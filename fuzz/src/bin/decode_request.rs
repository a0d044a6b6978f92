//! Requests as a listener receives them.
#![no_main]

use bytes::Bytes;
use kauri_fuzz::{assert_same, peak_of};
use kauri_protocol::messages::Request;
use kauri_protocol::{DecodeError, EncodeError, Reader, RequestHeader, Writer};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let frame = Bytes::copy_from_slice(input);
    let (decoded, peak) = peak_of(|| decode(&frame));
    assert!(peak <= 16 * input.len() + Reader::BUDGET_BASE_BYTES + 256, "{peak} bytes for {}", input.len());
    let Ok((header, request)) = decoded else {
        return;
    };
    let mut writer = Writer::new();
    header.encode(&mut writer).expect("its version is supported");
    match request.encode(&mut writer, header.api_version) {
        Ok(()) => match decode(&writer.into_bytes()) {
            // Allowed: the memory budget scales with input size, and re-encoding may have made the input shorter.
            Err(DecodeError::OverBudget { .. }) => {}
            again => assert_same(&again, &Ok((header, request))),
        },
        // Like Kafka, the encoder refuses long strings even where the wire format could hold them.
        Err(EncodeError::TooLong { .. }) => {}
        Err(error) => panic!("{error}: {request:?}"),
    }
});

fn decode(frame: &Bytes) -> Result<(RequestHeader, Request), DecodeError> {
    let mut reader = Reader::new(frame.clone());
    let header = RequestHeader::decode(&mut reader)?;
    let request = Request::decode(header.api_key, &mut reader, header.api_version)?;
    Ok((header, request))
}

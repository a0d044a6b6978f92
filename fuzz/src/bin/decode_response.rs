//! Responses as a client receives them. The input begins with the API key and version of the request.
#![no_main]

use bytes::Bytes;
use kauri_fuzz::{assert_same, peak_of};
use kauri_protocol::messages::Response;
use kauri_protocol::{ApiKey, DecodeError, EncodeError, Reader, Writer};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let Some((prefix, body)) = input.split_first_chunk::<4>() else {
        return;
    };
    let Ok(api_key) = ApiKey::try_from(i16::from_be_bytes([prefix[0], prefix[1]])) else {
        return;
    };
    let version = i16::from_be_bytes([prefix[2], prefix[3]]);
    let frame = Bytes::copy_from_slice(body);
    let (decoded, peak) = peak_of(|| Response::decode(api_key, &mut Reader::new(frame.clone()), version));
    assert!(peak <= 16 * body.len() + Reader::BUDGET_BASE_BYTES + 256, "{peak} bytes for {}", body.len());
    let Ok(response) = decoded else {
        return;
    };
    let mut writer = Writer::new();
    match response.encode(&mut writer, version) {
        Ok(()) => {
            match Response::decode(api_key, &mut Reader::new(writer.into_bytes()), version) {
                // Allowed: the memory budget scales with input size, and re-encoding may have made the input shorter.
                Err(DecodeError::OverBudget { .. }) => {}
                again => assert_same(&again, &Ok(response)),
            }
        }
        // Like Kafka, the encoder refuses long strings even where the wire format could hold them.
        Err(EncodeError::TooLong { .. }) => {}
        Err(error) => panic!("{error}: {response:?}"),
    }
});

//! Fuzzes the SASL messages of unauthenticated clients. The byte 255 separates the first message from the second.
#![no_main]

use kauri_fuzz::peak_of;
use kauri_protocol::sasl::{
    self, Secret,
    scram::{Client, ClientFirst, Hash, Keys},
};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let mut messages = input.split(|byte| *byte == u8::MAX);
    let (first, second) = (messages.next().unwrap_or_default(), messages.next().unwrap_or_default());
    let ((), peak) = peak_of(|| {
        let _ = (sasl::parse_plain(first), sasl::parse_bearer(first));
        let salted = Secret::new([7; 32]);
        if let Some(first) = ClientFirst::parse(first) {
            let (_, challenge) = first.challenge(Hash::Sha256, b"salt", 4096, "server");
            assert!(challenge.verify(second, &Keys::new(Hash::Sha256, &salted)).is_none(), "nobody guesses a proof");
        }
        let _ = Client::start(Hash::Sha256, "bob", "client").0.prove(first, |_, _| salted.clone());
    });
    assert!(peak <= (4 << 10) + 32 * input.len(), "{peak} bytes for {}", input.len());
});

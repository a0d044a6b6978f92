//! Parses the subscribed topics from a consumer's metadata.
//!
//! The metadata is otherwise opaque, but offsets of subscribed topics must be neither deleted nor expired (KIP-211,
//! KIP-496). Every version of Kafka's `ConsumerProtocolSubscription` begins with a version and the names of the topics.

use kauri_base::codec::{CodecError, Decoder};

/// The protocol type of consumers.
pub(super) const CONSUMER: &str = "consumer";

/// The topics of a subscription; `None` if the bytes are malformed.
pub(super) fn topics(metadata: &[u8]) -> Option<Vec<&str>> {
    let mut from = Decoder::new(metadata);
    let mut read = || {
        from.i16()?;
        from.list(2, Decoder::text)
    };
    let topics: Result<Vec<&str>, CodecError> = read();
    topics.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topics_come_first_in_every_version() {
        let subscription = [&[0, 3][..], &[0, 0, 0, 2, 0, 1], b"a", &[0, 2], b"bc", &[0xff; 9]].concat();
        assert_eq!(topics(&subscription), Some(vec!["a", "bc"]));
        assert_eq!(topics(&subscription[..10]), None);
        assert_eq!(topics(&[]), None);
    }
}

//! Kafka's rules for the name of a topic, which the broker and its clients share.

/// The length of the longest topic name, in bytes.
pub const TOPIC_NAME_BYTES_MAX: usize = 249;

/// Whether a topic name may contain this character: one of `[a-zA-Z0-9._-]`.
#[inline]
pub fn is_topic_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '.' | '_' | '-')
}

//! The header by which Connect, Streams and the registry version the records of their own topics.

/// Names the format of a record. A record without it has the format of Kauri 0.1.0 (docs/design/formats.md).
pub const FORMAT_HEADER: &str = "__format";

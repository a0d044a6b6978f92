//! Entry repair: a replica with damaged payloads in its WAL fetches them from other members, one by one, and keeps its
//! replica id.
//!
//! [`message`] owns the encoding, and [`asking`] the order of requests. [`super::group::Group::repair`] verifies the
//! payloads.

pub mod asking;
pub mod message;

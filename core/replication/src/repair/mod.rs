//! Entry repair: a replica fetches its damaged WAL payloads from other members, one by one, and keeps its id.
//!
//! [`message`] owns the encoding and [`asking`] the request order. [`super::group::Group::repair`] verifies payloads.

pub mod asking;
pub mod message;

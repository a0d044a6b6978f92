//! Entry repair: a replica fetches intact copies of its damaged WAL payloads from other members, one by one. It keeps
//! its replica id.
//!
//! [`message`] owns the encoding and [`asking`] the request order. [`super::group::Group::repair`] verifies payloads.

pub mod message;
pub mod payload_search;

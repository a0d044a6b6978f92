//! Clients log in, and their sessions end.

use crate::security::{Proof, Verified};

pub(super) fn verify(_: Proof) -> Verified {
    Verified::Token(Err("no"))
}

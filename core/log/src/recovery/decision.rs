//! Recovery's decision table for one WAL write.
//!
//! A write is *proven* if a later write shows that it was synced. Invariant: a proven write is either kept whole or
//! reported as damaged. Only an unproven, incomplete write may be dropped.

/// Whether the write is known to have been synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proof {
    /// A later write exists or refers to this one. Each write is issued only after the previous one was synced.
    Proven,
    /// No valid write follows, so it is unknown whether this write was synced and acknowledged.
    Last,
}

/// The contents of a block where a header is expected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Header {
    /// A header written for this file sequence and offset.
    Valid,
    /// Zeros, garbage, or stale data in a recycled file.
    Absent,
}

/// The result of a checksum. A part that cannot be located counts as failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Checksum {
    Matches,
    Mismatch,
}

/// The part of a write that is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Header,
    Directory,
    Payload,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Replay the write in place.
    Keep,
    /// Nothing was written here: the log ends before it.
    Seal,
    /// The write is complete but may be only in the page cache, so it is rewritten and synced in the next file.
    CopyForward,
    /// A crash interrupted the write before it was acknowledged. The log ends before it.
    DiscardTorn,
    /// Durable data is no longer readable.
    Damage(Part),
}

/// The decision for one WAL write. `directory` covers its record directory and its copy of the previous write's.
pub(super) fn decide(proof: Proof, header: Header, directory: Checksum, payload: Checksum) -> Decision {
    match (proof, header, directory, payload) {
        (Proof::Proven, Header::Absent, _, _) => Decision::Damage(Part::Header),
        (Proof::Proven, Header::Valid, Checksum::Mismatch, _) => Decision::Damage(Part::Directory),
        (Proof::Proven, Header::Valid, Checksum::Matches, Checksum::Mismatch) => Decision::Damage(Part::Payload),
        (Proof::Proven, Header::Valid, Checksum::Matches, Checksum::Matches) => Decision::Keep,
        (Proof::Last, Header::Absent, _, _) => Decision::Seal,
        (Proof::Last, Header::Valid, Checksum::Matches, Checksum::Matches) => Decision::CopyForward,
        (Proof::Last, Header::Valid, Checksum::Mismatch, _) | (Proof::Last, Header::Valid, _, Checksum::Mismatch) => {
            Decision::DiscardTorn
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Checksum::*, Decision::*, Header::*, Part::*, Proof::*, decide};

    /// Generates one test per table row.
    macro_rules! cells {
        ($($name:ident: $proof:ident, $header:ident, $directory:ident, $payload:ident => $decision:expr;)*) => {
            $(
                #[test]
                fn $name() {
                    assert_eq!(decide($proof, $header, $directory, $payload), $decision);
                }
            )*
        };
    }

    cells! {
        proven_and_intact_is_kept: Proven, Valid, Matches, Matches => Keep;
        proven_with_a_bad_payload_is_damage: Proven, Valid, Matches, Mismatch => Damage(Payload);
        proven_with_a_bad_directory_is_damage: Proven, Valid, Mismatch, Matches => Damage(Directory);
        proven_with_directory_and_payload_bad_is_damage: Proven, Valid, Mismatch, Mismatch => Damage(Directory);
        proven_without_header_is_damage: Proven, Absent, Matches, Matches => Damage(Header);
        proven_without_header_and_payload_is_damage: Proven, Absent, Matches, Mismatch => Damage(Header);
        proven_without_header_and_directory_is_damage: Proven, Absent, Mismatch, Matches => Damage(Header);
        proven_with_nothing_readable_is_damage: Proven, Absent, Mismatch, Mismatch => Damage(Header);
        last_and_intact_is_copied_forward: Last, Valid, Matches, Matches => CopyForward;
        last_with_a_bad_payload_is_torn: Last, Valid, Matches, Mismatch => DiscardTorn;
        last_with_a_bad_directory_is_torn: Last, Valid, Mismatch, Matches => DiscardTorn;
        last_with_directory_and_payload_bad_is_torn: Last, Valid, Mismatch, Mismatch => DiscardTorn;
        last_without_header_ends_the_log: Last, Absent, Matches, Matches => Seal;
        last_without_header_and_payload_ends_the_log: Last, Absent, Matches, Mismatch => Seal;
        last_without_header_and_directory_ends_the_log: Last, Absent, Mismatch, Matches => Seal;
        last_with_nothing_readable_ends_the_log: Last, Absent, Mismatch, Mismatch => Seal;
    }
}

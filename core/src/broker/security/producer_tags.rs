//! Ties a producer id to whoever got it.
//!
//! A batch with another writer's producer id could fence that writer, or make its next batches look like duplicates, which are
//! acknowledged and dropped. So the high bits of an id are a tag of its user. Any node can check the tag, and none stores it.
//!
//! Invariant: a tagged id is as unique as the number in its low bits. An id without a tag comes from a time without logins, and
//! everybody may use it.

use crate::{
    codec,
    ids::{ProducerId, UserId},
};

/// `kauri recover` skips 2^32 numbers, so this is room for 2,000 recoveries.
const NUMBER_BITS: u32 = 43;
const TAGS: u64 = 1 << (i64::BITS - 1 - NUMBER_BITS);
/// The tag of all transactional producers. Several users may share a transactional id, and its coordinator checks the producer.
const TRANSACTIONAL: u64 = 1;

/// Who gets a producer id, or writes with one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Holder {
    Idempotent(UserId),
    Transactional,
}

impl Holder {
    pub(crate) fn new(user: UserId, is_transactional: bool) -> Self {
        if is_transactional { Self::Transactional } else { Self::Idempotent(user) }
    }

    /// The id for a number that the metadata group has given out. `None` if the number leaves no room for a tag.
    pub(crate) fn tagged(self, ProducerId(number): ProducerId) -> Option<ProducerId> {
        (number >> NUMBER_BITS == 0).then(|| ProducerId((self.tag(number) << NUMBER_BITS).cast_signed() | number))
    }

    /// Whether it may write a batch with this id. About one in a million ids of other users passes.
    pub(crate) fn may_use(self, id: ProducerId) -> bool {
        let number = ProducerId(id.0 & ((1 << NUMBER_BITS) - 1));
        id.0 < 0 || id == number || Some(id) == self.tagged(number)
    }

    /// It depends on the number too, so that no two users have the same tag for all their ids.
    fn tag(self, number: i64) -> u64 {
        let Self::Idempotent(user) = self else { return TRANSACTIONAL };
        let hash = codec::hash([user.0.to_be_bytes(), number.to_be_bytes()].as_flattened());
        TRANSACTIONAL + 1 + hash % (TAGS - TRANSACTIONAL - 1)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_id_is_positive_keeps_its_number_and_fits_its_holder(user: u64, number in 0..1i64 << NUMBER_BITS) {
            let (own, other) = (Holder::Idempotent(UserId(user)), Holder::Transactional);
            for (holder, other) in [(own, other), (other, own)] {
                let id = holder.tagged(ProducerId(number)).unwrap();
                prop_assert!(id.0 > number && id.0 % (1 << NUMBER_BITS) == number);
                prop_assert!(holder.may_use(id) && !other.may_use(id) && other.may_use(ProducerId(number)));
            }
        }
    }
}

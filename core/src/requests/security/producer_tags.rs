//! Ties a producer id to the user or transactional id that it was issued to.
//!
//! A batch with another writer's producer id could fence that writer, or get its next batches acknowledged and dropped
//! as duplicates. So an id's high bits are a tag of its holder. Any node can check the tag, and none stores it.
//!
//! Invariant: a tagged id is as unique as the number in its low bits. An id without a tag was issued without a login,
//! and any client may use it.

use crate::{
    codec,
    ids::{ProducerId, UserId},
};

/// The low bits of a producer id hold a counter. Each `kauri recover` skips 2^32 values, so 2,000 recoveries fit.
const NUMBER_BITS: u32 = 43;
const TAGS: u64 = 1 << (i64::BITS - 1 - NUMBER_BITS);

/// The user or transactional id that owns a producer id.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Holder(u64);

impl Holder {
    /// A transactional producer belongs to its transactional id, which ACLs protect and several users may share.
    pub(crate) fn new(user: UserId, transactional_id: Option<&str>) -> Self {
        Self(transactional_id.map_or(user.0, |id| !codec::hash(id.as_bytes())))
    }

    /// Adds this holder's tag to a producer id from the metadata group. `None` if the id is too large to fit a tag.
    pub(crate) fn tagged(self, ProducerId(number): ProducerId) -> Option<ProducerId> {
        (number >> NUMBER_BITS == 0).then(|| ProducerId((self.tag(number) << NUMBER_BITS).cast_signed() | number))
    }

    /// Whether this holder may write a batch with this id. About one in a million ids of other users passes.
    pub(crate) fn may_use(self, id: ProducerId) -> bool {
        let number = ProducerId(id.0 & ((1 << NUMBER_BITS) - 1));
        id.0 < 0 || id == number || Some(id) == self.tagged(number)
    }

    /// The tag depends on the number too, so that no two users have the same tag for all their ids.
    fn tag(self, number: i64) -> u64 {
        1 + codec::hash([self.0.to_be_bytes(), number.to_be_bytes()].as_flattened()) % (TAGS - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tagged_id_is_positive_keeps_its_number_and_is_valid_only_for_its_holder() {
        let holders = [("bob", None), ("eve", None), ("bob", Some("bob")), ("bob", Some("other"))];
        let holders = holders.map(|(user, id)| Holder::new(UserId::of(user), id));
        for number in (0..1000).chain([1 << 32, (1 << NUMBER_BITS) - 1]) {
            for holder in holders {
                let id = holder.tagged(ProducerId(number)).unwrap();
                assert!(id.0 > number && id.0 % (1 << NUMBER_BITS) == number);
                assert!(holder.may_use(id) && holder.may_use(ProducerId(number)));
                assert_eq!(holders.iter().filter(|other| other.may_use(id)).count(), 1);
            }
        }
        assert_eq!(holders[0].tagged(ProducerId(1 << NUMBER_BITS)), None);
    }
}

//! Named streams of random numbers.
//!
//! Every consumer of randomness owns a stream derived from (seed, node, purpose, number), so that drawing more from
//! one, or removing one altogether, never shifts another. That is what makes a simulated run shrinkable.

use rand_chacha::ChaCha8Rng;
use rand_core::{RngCore, SeedableRng};

use crate::{codec, ids::NodeId};

#[derive(Clone, Debug)]
pub struct Rng(ChaCha8Rng);

impl Rng {
    /// The stream of `purpose` (a short constant name) and `number` (for example a group id) on `node`.
    pub fn new(seed: u64, node: NodeId, purpose: &str, number: u64) -> Self {
        // Only `purpose` is hashed into the key (FNV-1a). A collision would make two streams equal, which is harmless.
        let mut key = [0u8; 32];
        key[..8].copy_from_slice(&seed.to_le_bytes());
        key[8..12].copy_from_slice(&node.0.to_le_bytes());
        key[12..20].copy_from_slice(&codec::hash(purpose.as_bytes()).to_le_bytes());
        key[20..28].copy_from_slice(&number.to_le_bytes());
        Self(ChaCha8Rng::from_seed(key))
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number below `bound`. The bias of the modulo is below 2^-32 for the bounds used here (all below 2^32).
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the bound of a random number is positive");
        self.0.next_u64() % bound
    }

    pub fn bytes16(&mut self) -> [u8; 16] {
        let mut bytes = [0u8; 16];
        self.0.fill_bytes(&mut bytes);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_with_different_names_differ() {
        let mut a = Rng::new(1, NodeId(1), "election", 7);
        let mut b = Rng::new(1, NodeId(1), "election", 8);
        let mut c = Rng::new(1, NodeId(1), "dial", 7);
        let mut again = Rng::new(1, NodeId(1), "election", 7);
        let first = a.next_u64();
        assert_ne!(first, b.next_u64());
        assert_ne!(first, c.next_u64());
        assert_eq!(first, again.next_u64());
    }
}

//! The memory that one record may take while it is decoded and transformed.
//!
//! Invariant: whatever can multiply a record's size is charged before it grows, and a text costs at least its length
//! in JSON. So the charge also bounds what a sink serializes.

/// What an allocation takes besides its contents.
const ALLOCATION_BYTES: usize = 16;

/// The bytes that one record may take in memory. Each method fails once they are exceeded.
#[derive(Debug)]
pub struct Budget {
    bytes_max: usize,
    used: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(Self::DEFAULT_BYTES)
    }
}

impl Budget {
    /// The limit of [`Budget::default`].
    pub const DEFAULT_BYTES: usize = 32 << 20;

    /// A budget of which nothing is used.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, used: 0 }
    }

    /// The bytes that were charged.
    pub fn used(&self) -> usize {
        self.used
    }

    /// Fails if these bytes, or earlier ones, exceed the budget.
    pub fn charge(&mut self, bytes: usize) -> Result<(), String> {
        self.used = self.used.saturating_add(bytes);
        if self.used <= self.bytes_max {
            return Ok(());
        }
        let limit = self.bytes_max;
        Err(format!("the record takes more than {limit} bytes in memory"))
    }

    pub(crate) fn charge_allocation(&mut self, bytes: usize) -> Result<(), String> {
        self.charge(ALLOCATION_BYTES + bytes)
    }

    /// Charges a copy of the text, with its escapes in JSON.
    pub fn charge_text(&mut self, text: &str) -> Result<(), String> {
        let escape = |byte| match byte {
            b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 1,
            ..b' ' => 5,
            _ => 0,
        };
        self.charge_allocation(text.len() + text.bytes().map(escape).sum::<usize>())
    }

    /// Appends an item, and charges the growth of the vector.
    pub(crate) fn push<T>(&mut self, all: &mut Vec<T>, item: T) -> Result<(), String> {
        if all.len() == all.capacity() {
            let more = all.len().max(2);
            self.charge_allocation(more * size_of::<T>())?;
            all.reserve_exact(more);
        }
        all.push(item);
        Ok(())
    }
}

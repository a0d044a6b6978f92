//! An allocator that counts the bytes of the node and of the console apart from those of the test.
//!
//! Invariant: an allocation counts for the account that made it, whoever frees it. Each thread has its own accounts.

use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
};

use mimalloc::MiMalloc;

/// Beyond this, allocations fail, so that a fault ends the test and not the machine.
const LIVE_BYTES_MAX: isize = 4 << 30;

#[derive(Clone, Copy)]
pub(super) enum Account {
    Test,
    Node,
    Console,
}

/// In bytes.
#[derive(Clone, Copy)]
pub(super) struct Usage {
    pub(super) live: isize,
    /// The most that was live since the last [`Account::read`].
    pub(super) peak: isize,
    /// The sum of all allocations since then.
    pub(super) allocated: usize,
}

thread_local! {
    static CURRENT: Cell<Account> = const { Cell::new(Account::Test) };
    static USAGE: [Cell<Usage>; 3] = const { [const { Cell::new(Usage { live: 0, peak: 0, allocated: 0 }) }; 3] };
}

impl Account {
    /// Further allocations of this thread count for this account.
    pub(super) fn enter(self) {
        CURRENT.set(self);
    }

    pub(super) fn run<T>(self, work: impl FnOnce() -> T) -> T {
        let outer = CURRENT.replace(self);
        let result = work();
        outer.enter();
        result
    }

    pub(super) fn read(self) -> Usage {
        USAGE.with(|all| {
            let live = all[self as usize].get().live;
            all[self as usize].replace(Usage { live, peak: live, allocated: 0 })
        })
    }

    /// Returns the live bytes.
    fn count(self, change: isize) -> isize {
        USAGE.with(|all| {
            let Usage { live, peak, allocated } = all[self as usize].get();
            let (live, allocated) = (live + change, allocated + change.max(0).unsigned_abs());
            all[self as usize].set(Usage { live, peak: peak.max(live), allocated });
            live
        })
    }
}

struct Meter;

#[global_allocator]
static METER: Meter = Meter;

/// Adds a byte for the account.
fn tagged(layout: Layout) -> Option<Layout> {
    Layout::from_size_align(layout.size() + 1, layout.align()).ok()
}

// SAFETY: `MiMalloc` gets the same layout for both calls, and the account lies behind the bytes that the caller may use.
unsafe impl GlobalAlloc for Meter {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let account = CURRENT.get();
        let Some(whole) = tagged(layout).filter(|_| account.count(layout.size().cast_signed()) < LIVE_BYTES_MAX) else {
            return std::ptr::null_mut();
        };
        let pointer = unsafe { MiMalloc.alloc(whole) };
        if !pointer.is_null() {
            unsafe { pointer.add(layout.size()).cast::<Account>().write(account) };
        }
        pointer
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        unsafe {
            pointer.add(layout.size()).cast::<Account>().read().count(-layout.size().cast_signed());
            MiMalloc.dealloc(pointer, tagged(layout).unwrap_unchecked());
        }
    }
}

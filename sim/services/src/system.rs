//! Replaces five functions of the C library. The linker prefers a program's own definitions.
//!
//! Invariant: each keeps the C function's contract, and behaves like the original outside a run's child process.
#![allow(unsafe_code)]

use std::{
    cell::Cell,
    ffi::{CStr, c_int, c_uint, c_void},
    ptr,
};

use kauri_sim_client::{
    digest::Digest,
    time::{EPOCH_MILLISECONDS, Span},
};

use crate::{child::SEED_VARIABLE, host, journal, process};

thread_local! {
    static RANDOM_BYTES: Cell<u64> = const { Cell::new(0) };
}

/// Returns seeded bytes even during test setup, because `HashMap` and rand may fetch their per-thread seed then.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: c_uint) -> isize {
    // SAFETY: the name is a C string. Unlike `std::env` this does not allocate, so an allocator may be the caller.
    let seed = unsafe { libc::getenv(SEED_VARIABLE.as_ptr()) };
    if seed.is_null() {
        // SAFETY: these are the caller's arguments.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    }
    let mut stream = Digest::default();
    // SAFETY: `getenv` has returned a C string.
    stream.bytes(unsafe { CStr::from_ptr(seed) }.to_bytes());
    for index in 0..length {
        stream.number(RANDOM_BYTES.replace(RANDOM_BYTES.get() + 1));
        // SAFETY: the caller's buffer has `length` bytes.
        unsafe { buffer.add(index).write(stream.value() as u8) };
    }
    length as isize
}

/// Inside a service instance, every clock id returns the simulated wall time, without skew.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    let Some(turn) = host::turn() else {
        // SAFETY: these are the caller's arguments.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    };
    let nanoseconds = EPOCH_MILLISECONDS * 1_000_000 + turn.now.0 as i64;
    // SAFETY: the caller passes room for the result.
    unsafe { time.write(libc::timespec { tv_sec: nanoseconds / 1_000_000_000, tv_nsec: nanoseconds % 1_000_000_000 }) };
    0
}

/// An idle tokio runtime sleeps here until its next timer. A zero timeout only polls for events.
#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(
    epoll: c_int,
    events: *mut libc::epoll_event,
    count: c_int,
    timeout_ms: c_int,
) -> c_int {
    let Some(turn) = host::turn() else {
        // SAFETY: these are the caller's arguments. Without a signal mask the two functions are the same.
        return unsafe { libc::epoll_pwait(epoll, events, count, timeout_ms, ptr::null()) };
    };
    if timeout_ms != 0 {
        process::become_idle(u64::try_from(timeout_ms).ok().map(|timeout| turn.now + Span::milliseconds(timeout)));
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int {
    if host::turn().is_none() {
        // SAFETY: the call takes no pointers.
        return unsafe { libc::syscall(libc::SYS_socket, domain, kind, protocol) } as c_int;
    }
    journal::fail(
        "a service opened a real socket",
        "Only kauri_client reaches the simulated network. Put the other system behind a trait, and model it with Outside.",
    );
    // SAFETY: every thread has an errno.
    unsafe { libc::__errno_location().write(libc::EPERM) };
    -1
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    thread: *mut c_void,
    attributes: *const c_void,
    start: *const c_void,
    argument: *mut c_void,
) -> c_int {
    type Create = unsafe extern "C" fn(*mut c_void, *const c_void, *const c_void, *mut c_void) -> c_int;
    if host::turn().is_some() {
        journal::fail(
            "a service started a thread",
            "spawn_blocking, tokio::fs and lookups of host names do that too. Use tokio::spawn, and model files and \
             other systems with Outside.",
        );
        return libc::EPERM;
    }
    // SAFETY: the next definition is the C library's, which has this signature and gets the caller's arguments.
    unsafe {
        let next = libc::dlsym(libc::RTLD_NEXT, c"pthread_create".as_ptr());
        let create = std::mem::transmute::<*mut c_void, Option<Create>>(next);
        create.expect("glibc is linked dynamically")(thread, attributes, start, argument)
    }
}

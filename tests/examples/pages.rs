//! Compiles the Rust code of the pages that build.rs lists, and runs its tests.
#![expect(dead_code, reason = "the `main` functions of the pages are only compiled")]

include!(concat!(env!("OUT_DIR"), "/pages.rs"));

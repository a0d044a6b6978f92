//! Compiles and tests the Rust code blocks of the Markdown files that build.rs lists.
#![expect(dead_code, reason = "the `main` functions of the pages are only compiled")]

include!(concat!(env!("OUT_DIR"), "/pages.rs"));

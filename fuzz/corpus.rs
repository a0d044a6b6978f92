//! Runs each fuzz target on its corpus, as an ordinary test of the package kauri-tests.
//!
//! This crate stands in for libFuzzer, so the targets compile unchanged and need no instrumented build.

extern crate self as kauri_fuzz;
extern crate self as libfuzzer_sys;

#[path = "src/lib.rs"]
pub mod shared;

use std::{fs, panic, path::Path};

use shared::{assert_same, peak_of, seal_around};

macro_rules! fuzz_target {
    ($target:expr) => {
        #[test]
        fn passes_its_corpus() {
            crate::replay(module_path!(), $target);
        }
    };
}
pub(crate) use fuzz_target;

fn replay(module: &str, target: fn(&[u8])) {
    let name = module.rsplit("::").next().unwrap();
    for file in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus").join(name)).unwrap() {
        let path = file.unwrap().path();
        let input = fs::read(&path).unwrap();
        assert!(panic::catch_unwind(|| target(&input)).is_ok(), "{name} fails on {}", path.display());
    }
}

#[path = "src/bin"]
#[allow(unused_attributes, unused_imports, reason = "each target is written as a program of its own")]
mod targets {
    mod checkpoint_file;
    mod decode_request;
    mod decode_response;
    mod frame_splitter;
    mod import;
    mod peer_frame;
    mod record_batch;
    mod sasl_message;
    mod wal_file;
}

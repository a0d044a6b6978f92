//! Copies the Rust code blocks of Markdown files into modules, because doc tests would not run their `#[test]`s.

use std::{env, fs, io, path::Path};

/// The module, its page, and the first line of its code blocks.
const PAGES: [(&str, &str, &str); 6] = [
    ("readme", "../../../README.md", "rust\n"),
    ("readme_streams", "../../../README.md", "rust,streams\n"),
    ("schemas", "../../../docs/guide/schemas.md", "rust\n"),
    ("sdk_readme", "../../../client/README.md", "rust\n"),
    ("streams", "../../../docs/guide/streams.md", "rust\n"),
    ("testing_your_service", "../../../docs/guide/testing-your-service.md", "rust\n"),
];

fn main() -> io::Result<()> {
    let mut modules = String::new();
    for (module, page, fence) in PAGES {
        println!("cargo::rerun-if-changed={page}");
        let code: String = fs::read_to_string(page)?.split("```").filter_map(|it| it.strip_prefix(fence)).collect();
        assert!(!code.is_empty(), "{page} has no Rust block");
        modules += &format!("mod {module} {{\n{code}}}\n");
    }
    fs::write(Path::new(&env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR")).join("pages.rs"), modules)
}

//! Copies the Rust code blocks of Markdown files into modules, because doc tests would not run their `#[test]`s.

use std::{env, fs, io, path::Path};

/// Each module, with its page.
const PAGES: [(&str, &str); 5] = [
    ("first_service", "../../../docs/guide/first-service.md"),
    ("schemas", "../../../docs/guide/schemas.md"),
    ("sdk_readme", "../../../client/README.md"),
    ("streams", "../../../docs/guide/streams.md"),
    ("testing_your_service", "../../../docs/guide/testing-your-service.md"),
];

fn main() -> io::Result<()> {
    let mut modules = String::new();
    for (module, page) in PAGES {
        println!("cargo::rerun-if-changed={page}");
        let code: String = fs::read_to_string(page)?.split("```").filter_map(|it| it.strip_prefix("rust\n")).collect();
        assert!(!code.is_empty(), "{page} has no Rust block");
        modules += &format!("mod {module} {{\n{code}}}\n");
    }
    fs::write(Path::new(&env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR")).join("pages.rs"), modules)
}

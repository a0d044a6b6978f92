//! `kauri-sim new`: creates a crate with a service, its simulated test and a CI workflow from `sim/template`.
//!
//! Invariant: it writes into a new or empty directory only.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{Failed, print::say};

const MANIFEST: &str = include_str!("../../template/manifest.toml");
const MAIN: &str = include_str!("../../template/main.rs");
const WORKFLOW: &str = include_str!("../../template/workflow.yml");
/// The directories of the crates that the manifest template refers to with `@DIRECTORY@` placeholders.
const CRATES: [&str; 2] = ["client", "sim/services"];

/// Where the new crate finds Kauri.
enum Source {
    Checkout(PathBuf),
    Git(String),
}

/// Writes a crate with a service, its simulated test and a CI workflow
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim new my-tests && cd my-tests && cargo test")]
pub(super) struct Options {
    /// A new or empty directory, which also names the crate
    directory: PathBuf,
    /// Depend on this checkout of Kauri [default: the one that this program was built from]
    #[arg(long, value_name = "CHECKOUT")]
    path: Option<String>,
    /// Depend on this repository instead
    #[arg(long, value_name = "URL", conflicts_with = "path")]
    git: Option<String>,
}

pub(super) fn run(Options { directory, path, git }: Options) -> Result<(), Failed> {
    let name = package_name(&directory)?;
    let source = match (path, git) {
        (_, Some(address)) => Source::Git(address),
        (path, None) => checkout(path.as_deref().unwrap_or(concat!(env!("CARGO_MANIFEST_DIR"), "/..")))?,
    };
    let shown = directory.display();
    if fs::read_dir(&directory).is_ok_and(|mut files| files.next().is_some()) {
        return Err(Failed::Usage(format!("{shown} is not empty: name a new directory")));
    }
    if let Err(error) = write(&directory, &name, &source) {
        eprintln!("kauri-sim: cannot write {shown}: {error}");
        return Err(Failed::Verdict);
    }
    say!("Created {shown} with a service in src/main.rs. To test it:\n  cd {shown} && cargo test");
    Ok(())
}

fn package_name(directory: &Path) -> Result<String, Failed> {
    let absolute = std::path::absolute(directory).unwrap_or_default();
    let name = absolute.file_name().unwrap_or_default().to_string_lossy();
    let is_legal = name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter));
    if !is_legal {
        return Err(Failed::Usage(format!(
            "\"{name}\" cannot name a crate: begin with a letter, and use letters, digits, - and _"
        )));
    }
    Ok(name.into_owned())
}

fn checkout(path: &str) -> Result<Source, Failed> {
    let has_crates = |root: &PathBuf| CRATES.iter().all(|name| root.join(name).join("Cargo.toml").is_file());
    fs::canonicalize(path)
        .ok()
        .filter(has_crates)
        .map(Source::Checkout)
        .ok_or_else(|| Failed::Usage(format!("{path} is not a checkout of Kauri: name one with --path, or use --git")))
}

fn write(directory: &Path, name: &str, source: &Source) -> io::Result<()> {
    let mut manifest = MANIFEST.replace("@NAME@", name);
    for name in CRATES {
        let (key, value) = match source {
            Source::Checkout(root) => ("path", root.join(name).display().to_string()),
            Source::Git(address) => ("git", address.clone()),
        };
        let value = value.replace('\\', "\\\\").replace('"', "\\\"");
        manifest = manifest.replace(&format!("@{name}@"), &format!("{key} = \"{value}\""));
    }
    fs::create_dir_all(directory.join("src"))?;
    fs::create_dir_all(directory.join(".github/workflows"))?;
    fs::write(directory.join("Cargo.toml"), manifest)?;
    fs::write(directory.join("src/main.rs"), MAIN)?;
    fs::write(directory.join(".github/workflows/simulation.yml"), WORKFLOW)?;
    fs::write(directory.join(".gitignore"), "/target\n")?;
    if let Source::Checkout(root) = source {
        // The crate starts with the versions of dependencies that Kauri is tested with.
        fs::write(directory.join("Cargo.lock"), fs::read(root.join("Cargo.lock"))?)?;
    }
    Ok(())
}

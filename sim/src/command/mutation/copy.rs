//! The copy of the source that holds all mutants at once, and its build.
//!
//! Invariant: only files whose content differs are written, so that cargo compiles only what changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use super::{Failed, Mutant, SWITCH, failed_on};

/// The environment variable that selects a mutant in a program that was built from the copy.
pub(in crate::command) const VARIABLE: &str = "KAURI_MUTANT";
/// The value of [`VARIABLE`] with which a program selects no mutant, and names those that it reaches.
pub(super) const SURVEY: &str = "?";
/// Precedes each of those names on standard error.
pub(super) const REACHED: &str = "reached mutant ";

/// Whether this program was itself built from a copy.
pub(in crate::command) fn is_a_copy() -> bool {
    option_env!("KAURI_MUTATED").is_some()
}

#[derive(clap::Args)]
pub(in crate::command) struct Directories {
    /// Kauri's source
    #[arg(long, value_name = "DIRECTORY", default_value = ".")]
    pub(in crate::command) source: PathBuf,
    /// Where the copy (source/) and its build (build/) are kept
    #[arg(long, value_name = "DIRECTORY", default_value = "target/mutants")]
    pub(in crate::command) work: PathBuf,
}

/// The source's files in memory, by their relative paths.
#[derive(Clone)]
pub(in crate::command) struct SourceCopy {
    files: BTreeMap<String, Vec<u8>>,
}

/// The compiler's errors, and the mutants that are closest to them.
pub(in crate::command) struct BuildError {
    messages: String,
    pub(in crate::command) suspects: BTreeSet<String>,
}

impl BuildError {
    pub(in crate::command) fn report(&self) -> Failed {
        eprintln!(
            "{}\nkauri-sim: the copy does not compile; mutants near the errors: {:?}",
            self.messages, self.suspects
        );
        Failed::Verdict
    }
}

impl SourceCopy {
    pub(in crate::command) fn read(root: &Path) -> Result<Self, Failed> {
        if !root.join("sim/mutants").is_dir() {
            return Err(Failed::Usage(format!("{} is not Kauri's source: name it with --source", root.display())));
        }
        let mut files = BTreeMap::new();
        read_below(root, "", &mut files)?;
        Ok(Self { files })
    }

    /// The Rust files whose paths begin with `prefix`.
    pub(super) fn rust_files(&self, prefix: &str) -> impl Iterator<Item = (&str, &str)> {
        let files = self.files.iter().filter(move |(path, _)| path.starts_with(prefix) && path.ends_with(".rs"));
        files.filter_map(|(path, bytes)| Some((path.as_str(), str::from_utf8(bytes).ok()?)))
    }

    /// Makes the mutant's edits, with `switch` as its condition. After an error, some of them may have been made.
    pub(super) fn apply(&mut self, mutant: &Mutant, switch: &str) -> Result<(), String> {
        for edit in &mutant.edits {
            let file = self.files.get_mut(&edit.path).ok_or_else(|| format!("there is no file {}", edit.path))?;
            let text = String::from_utf8_lossy(file);
            let count = text.matches(&edit.text).count();
            if count != 1 {
                return Err(format!("{} must contain this once, not {count} times:\n{}", edit.path, edit.text));
            }
            *file = text.replacen(&edit.text, &edit.replacement.replace(SWITCH, switch), 1).into_bytes();
        }
        Ok(())
    }

    /// A copy with all mutants except those named in `without`. The others keep their switches whichever are left out.
    pub(in crate::command) fn with(&self, mutants: &[Mutant], without: &BTreeSet<String>) -> Result<Self, Failed> {
        let mut copy = self.clone();
        let mut crates = BTreeSet::new();
        for (number, mutant) in mutants.iter().enumerate().filter(|(_, mutant)| !without.contains(&mutant.name)) {
            let mismatch =
                |error| Failed::Usage(format!("the mutant {} does not fit the source: {error}", mutant.name));
            copy.apply(mutant, &switch(number)).map_err(mismatch)?;
            crates.extend(mutant.edits.iter().filter_map(|edit| Some(edit.path.split_once("src/")?.0)));
        }
        let names: Vec<&str> = mutants.iter().map(|mutant| mutant.name.as_str()).collect();
        let module = include_str!("switch.rs.in").replace("$NAMES", &format!("{names:?}"));
        let module = module.replace("$VARIABLE", VARIABLE).replace("$SURVEY", SURVEY).replace("$REACHED", REACHED);
        for root in crates {
            copy.files.entry(format!("{root}src/lib.rs")).or_default().extend(module.as_bytes());
        }
        Ok(copy)
    }

    /// Makes `work/source` equal to this copy, and returns that directory.
    pub(in crate::command) fn write(&self, work: &Path) -> Result<PathBuf, Failed> {
        let root = work.join("source");
        // Without the marker, the directory may be somebody's own, and files would be removed from it.
        let marker = root.join(".mutated");
        if root.exists() && !marker.exists() {
            return Err(Failed::Usage(format!("{} is not a copy that kauri-sim made: change --work", root.display())));
        }
        fs::create_dir_all(&root).and_then(|()| fs::write(&marker, "")).map_err(failed_on(&root))?;
        let mut old = BTreeMap::new();
        read_below(&root, "", &mut old)?;
        for stale in old.keys().filter(|path| !self.files.contains_key(*path)).map(|path| root.join(path)) {
            fs::remove_file(&stale).map_err(failed_on(&stale))?;
        }
        for (path, bytes) in self.files.iter().filter(|(path, bytes)| old.get(*path) != Some(bytes)) {
            let file = root.join(path);
            let directory = file.parent().expect("a file has a parent directory");
            fs::create_dir_all(directory).and_then(|()| fs::write(&file, bytes)).map_err(failed_on(&file))?;
        }
        Ok(root)
    }

    /// Writes the copy and builds its [`Self::program`] and the cluster tests, like [`Self::cargo_build`].
    ///
    /// The tests enable other features of the simulator's dependencies, so a build without them would share nothing.
    pub(in crate::command) fn build(
        &self,
        mutants: &[Mutant],
        work: &Path,
    ) -> Result<Result<String, BuildError>, Failed> {
        let targets = ["--package=kauri-sim", "--bin=kauri-sim", "--package=kauri-cluster-tests", "--test=cluster"];
        self.cargo_build(&targets, mutants, work)
    }

    pub(in crate::command) fn program(work: &Path) -> PathBuf {
        work.join("build/release/kauri-sim")
    }

    /// The names of the packages that these mutants edit.
    pub(in crate::command) fn packages(&self, mutants: &[Mutant]) -> BTreeSet<&str> {
        let package = |edit: &super::Edit| {
            let manifest = self.files.get(&format!("{}Cargo.toml", edit.path.split_once("src/")?.0))?;
            str::from_utf8(manifest).ok()?.split_once("name = \"")?.1.split('"').next()
        };
        mutants.iter().flat_map(|mutant| &mutant.edits).filter_map(package).collect()
    }

    /// Writes the copy and builds the targets that `arguments` select. Returns Cargo's artifacts as lines of JSON.
    pub(in crate::command) fn cargo_build(
        &self,
        arguments: &[&str],
        mutants: &[Mutant],
        work: &Path,
    ) -> Result<Result<String, BuildError>, Failed> {
        let root = self.write(work)?;
        eprintln!("building {}, which takes some minutes after a change", root.display());
        let mut cargo = Command::new("cargo");
        cargo.args(["build", "--release", "--locked", "--quiet"]).args(arguments);
        cargo.arg("--message-format=json-render-diagnostics,json-diagnostic-short");
        cargo.arg("--manifest-path").arg(root.join("Cargo.toml")).arg("--target-dir").arg(work.join("build"));
        let output = cargo.env("KAURI_MUTATED", "").output().map_err(failed_on(Path::new("cargo")))?;
        if output.status.success() {
            return Ok(Ok(String::from_utf8_lossy(&output.stdout).into_owned()));
        }
        let messages = String::from_utf8_lossy(&output.stderr).into_owned();
        let errors = messages.lines().filter_map(|line| line.split_once(": error"));
        let suspects = errors.filter_map(|(location, _)| self.nearest(mutants, location)).collect();
        Ok(Err(BuildError { messages, suspects }))
    }

    /// The mutant whose switch is closest to `PATH:LINE:COLUMN`, in the same file.
    fn nearest(&self, mutants: &[Mutant], location: &str) -> Option<String> {
        let mut words = location.split(':');
        let (file, line) = (self.files.get(words.next()?)?, words.next()?.parse::<usize>().ok()?);
        let text = String::from_utf8_lossy(file);
        let distance = |number| Some(text[..text.find(&switch(number))?].lines().count().abs_diff(line));
        let distances =
            mutants.iter().enumerate().filter_map(|(number, mutant)| Some((distance(number)?, &mutant.name)));
        distances.min().map(|(_, name)| name.clone())
    }
}

fn switch(number: usize) -> String {
    format!("crate::mutation::is_on({number})")
}

/// Leaves out hidden files, links, installed packages, builds and other copies.
fn read_below(directory: &Path, prefix: &str, files: &mut BTreeMap<String, Vec<u8>>) -> Result<(), Failed> {
    for entry in fs::read_dir(directory).map_err(failed_on(directory))? {
        let entry = entry.map_err(failed_on(directory))?;
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        let kind = entry.file_type().map_err(failed_on(&path))?;
        let is_generated = ["CACHEDIR.TAG", ".mutated"].iter().any(|marker| path.join(marker).exists());
        if name.starts_with('.') || name == "target" || name == "node_modules" || is_generated {
            continue;
        }
        if kind.is_dir() {
            read_below(&path, &format!("{prefix}{name}/"), files)?;
        } else if kind.is_file() {
            files.insert(format!("{prefix}{name}"), fs::read(&path).map_err(failed_on(&path))?);
        }
    }
    Ok(())
}

#[cfg(test)]
impl SourceCopy {
    pub(super) fn of(path: &str, text: &str) -> Self {
        Self { files: BTreeMap::from([(path.to_owned(), text.into())]) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_planted_bug_fits_the_source() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mutants = Mutant::read_all(&root.join("sim/mutants")).unwrap();
        assert!(mutants.len() >= 100);
        let source = SourceCopy::read(&root).unwrap();
        // Each also fits alone, so it does not depend on another one's edit.
        for mutants in mutants.chunks(1).chain([&mutants[..]]) {
            let paths = mutants.iter().flat_map(|mutant| &mutant.edits).map(|edit| &edit.path);
            let files = paths.filter_map(|path| Some((path.clone(), source.files.get(path)?.clone()))).collect();
            if let Err(error) = (SourceCopy { files }).with(mutants, &BTreeSet::new()) {
                panic!("{error}\nAdapt its file in sim/mutants.");
            }
        }
    }

    #[test]
    fn an_error_is_blamed_on_the_nearest_switch() {
        let mutant = |name| Mutant::parse(name, &format!("\n@@ src/a.rs\n<{name}>\n=>\nplanted!()")).unwrap();
        let mutants = [mutant("one"), mutant("two")];
        let copy = SourceCopy::of("src/a.rs", " <one>\n\n\n\n <two>\n").with(&mutants, &BTreeSet::new()).unwrap();
        let blamed = |location| copy.nearest(&mutants, location);
        assert_eq!((blamed("src/a.rs:2:1"), blamed("src/a.rs:4:9")), (Some("one".into()), Some("two".into())));
        assert_eq!(blamed("src/b.rs:2:1"), None);
    }
}

//! Mutation testing: wrong edits of the product's source, compiled into a copy of it behind switches.
//!
//! Invariant: the source itself is never changed, and a copy without a selected mutant behaves like the source.

mod candidates;
mod copy;
mod named_test;
mod trial;

use std::{fmt, fs, io, path::Path};

pub(super) use self::{
    candidates::draw,
    copy::{Directories, SourceCopy, VARIABLE, is_a_copy},
    named_test::{Test, TestName},
    trial::{Input, Limits, Runner, Search},
};
use super::Failed;

/// Stands in a replacement for a condition that is true if the mutant is selected.
const SWITCH: &str = "planted!()";
const EXTENSION: &str = "mutant";

/// One deliberate defect. Its file has the description, the optional lines `group: NAME`, `test: PACKAGE TEST` and
/// `fails with: TEXT`, and then each edit as `@@ PATH`, the text, `=>` and the replacement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Mutant {
    pub(super) name: String,
    pub(super) description: String,
    /// The name by which `--group` selects this defect and related ones.
    pub(super) group: Option<String>,
    /// The test that must find the defect. Without one, the simulator's seeds must.
    pub(super) test: Option<TestName>,
    /// A text that the failing test must print. Without one, any panic counts.
    fails_with: Option<String>,
    edits: Vec<Edit>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Edit {
    /// Relative to the root of the source.
    path: String,
    /// Occurs exactly once in the file.
    text: String,
    replacement: String,
}

impl Mutant {
    fn parse(name: &str, file: &str) -> Result<Self, String> {
        let mut parts = file.split("\n@@ ");
        let mut lines = Vec::new();
        let mut group = None;
        let mut test = None;
        let mut fails_with = None;
        for line in parts.next().unwrap_or_default().lines() {
            match line.split_once(':') {
                Some(("group", value)) => {
                    if group.is_some() || value.split_whitespace().count() != 1 {
                        return Err("write one line `group: NAME`, with one name".to_owned());
                    }
                    group = Some(value.trim().to_owned());
                }
                Some(("test", value)) => {
                    let (package, function) = value.trim().split_once(' ').ok_or("write `test: PACKAGE TEST`")?;
                    test = Some(TestName { package: package.into(), function: function.into() });
                }
                Some(("fails with", text)) => fails_with = Some(text.trim().to_owned()),
                _ => lines.push(line),
            }
        }
        if fails_with.is_some() && test.is_none() {
            return Err("`fails with:` needs a line `test: PACKAGE TEST`".to_owned());
        }
        let edit = |part: &str| {
            let (path, rest) = part.split_once('\n')?;
            let (text, replacement) = rest.split_once("\n=>\n")?;
            Some(Edit { path: path.trim().into(), text: text.into(), replacement: replacement.trim_end().into() })
        };
        let edits: Option<Vec<Edit>> = parts.map(edit).collect();
        let edits = edits.ok_or("an edit is a line `@@ PATH`, the text, a line `=>` and the replacement")?;
        if !edits.iter().any(|edit| edit.replacement.contains(SWITCH)) {
            return Err(format!("no replacement contains {SWITCH}, so the mutant could not be switched off"));
        }
        let description = lines.join("\n").trim().to_owned();
        Ok(Self { name: name.to_owned(), description, group, test, fails_with, edits })
    }

    /// Reads the files `NAME.mutant` of a directory, in the order of their names.
    pub(super) fn read_all(directory: &Path) -> Result<Vec<Self>, Failed> {
        let read = |file: std::path::PathBuf| {
            let text = fs::read_to_string(&file).map_err(failed_on(&file))?;
            let name = file.file_stem().unwrap_or_default().to_string_lossy();
            Self::parse(&name, &text).map_err(|error| Failed::Usage(format!("{}: {error}", file.display())))
        };
        files_of(directory, EXTENSION)?.into_iter().map(read).collect()
    }

    /// Replaces the mutants of a directory.
    pub(super) fn write_all(mutants: &[Self], directory: &Path) -> Result<(), Failed> {
        fs::create_dir_all(directory).map_err(failed_on(directory))?;
        for old in files_of(directory, EXTENSION)? {
            fs::remove_file(&old).map_err(failed_on(&old))?;
        }
        mutants.iter().try_for_each(|mutant| {
            let file = directory.join(format!("{}.{EXTENSION}", mutant.name));
            fs::write(&file, mutant.to_string()).map_err(failed_on(&file))
        })
    }
}

impl fmt::Display for Mutant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.description)?;
        if self.group.is_some() || self.test.is_some() {
            writeln!(f)?;
        }
        self.group.iter().try_for_each(|group| writeln!(f, "group: {group}"))?;
        self.test.iter().try_for_each(|test| writeln!(f, "test: {} {}", test.package, test.function))?;
        self.fails_with.iter().try_for_each(|text| writeln!(f, "fails with: {text}"))?;
        self.edits
            .iter()
            .try_for_each(|edit| writeln!(f, "\n@@ {}\n{}\n=>\n{}", edit.path, edit.text, edit.replacement))
    }
}

/// The files of a directory that have this extension, sorted.
pub(super) fn files_of(directory: &Path, extension: &str) -> Result<Vec<std::path::PathBuf>, Failed> {
    let entries = fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut files: Vec<std::path::PathBuf> = entries.map_err(failed_on(directory))?;
    files.retain(|file| file.extension().is_some_and(|found| found == extension));
    files.sort();
    Ok(files)
}

fn failed_on(path: &Path) -> impl Fn(io::Error) -> Failed {
    move |error| Failed::Usage(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mutant_is_read_as_it_was_written() {
        let file = "It is wrong.\n\n@@ a/src/b.rs\n  if x {\n=>\n  if x && !planted!() {\n\n@@ c.rs\n1\n\n2\n=>\n3\n";
        let mutant = Mutant::parse("wrong", file).unwrap();
        assert_eq!((mutant.edits.len(), mutant.edits[1].text.as_str()), (2, "1\n\n2"));
        assert_eq!(mutant.to_string(), file);

        let file = file.replacen('\n', "\n\ntest: shop sums::add_up\nfails with: wrong: 3\n", 1);
        let with_test = Mutant::parse("wrong", &file).unwrap();
        assert_eq!((with_test.to_string(), with_test.description), (file, mutant.description));
    }

    #[test]
    fn a_mutant_names_at_most_one_group() {
        let file = |header: &str| format!("It is wrong.\n\n{header}\n\n@@ a.rs\nfalse\n=>\nplanted!()\n");
        for header in ["group: tier", "group: tier\ntest: shop add_up"] {
            let mutant = Mutant::parse("wrong", &file(header)).unwrap();
            assert_eq!(mutant.group.as_deref(), Some("tier"));
            assert_eq!(mutant.description, "It is wrong.");
            assert_eq!(mutant.to_string(), file(header));
        }
        assert_eq!(Mutant::parse("wrong", &file("")).unwrap().group, None);
        for header in ["group:", "group: tier host", "group: tier\ngroup: host"] {
            assert!(Mutant::parse("wrong", &file(header)).is_err(), "{header}");
        }
    }

    #[test]
    fn a_mutant_without_a_switch_or_a_replacement_is_refused() {
        for file in ["It is wrong.\n", "It is wrong.\n@@ a.rs\n1\n=>\n2\n", "It is wrong.\n@@ a.rs\nplanted!()\n"] {
            assert!(Mutant::parse("wrong", file).is_err(), "{file}");
        }
    }
}

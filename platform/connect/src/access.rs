//! What configurations may read on the worker's machine, and the references that read it.
//!
//! Invariant: whoever writes a configuration reaches only variables that begin with `CONNECT_`, and files below the
//! allowed directories.

use std::{
    fs::File,
    io::{Read, read_to_string},
    path::{Path, PathBuf},
    sync::Arc,
};

const VARIABLE_PREFIX: &str = "CONNECT_";
const REFERENCE_PREFIXES: [&str; 2] = ["${env:", "${file:"];
/// The limit for a file of secrets, and for a setting with its references replaced.
const BYTES_MAX: usize = 1 << 20;

/// The allowed directories, without symbolic links.
#[derive(Clone, Debug, Default)]
pub(crate) struct Access(Arc<Vec<PathBuf>>);

impl Access {
    pub(crate) fn allow(&mut self, directory: &Path) -> std::io::Result<()> {
        Arc::make_mut(&mut self.0).push(directory.canonicalize()?);
        Ok(())
    }

    pub(crate) fn allows(&self, canonical: &Path) -> bool {
        self.0.iter().any(|directory| canonical.starts_with(directory))
    }

    pub(crate) fn has_reference(text: &str) -> bool {
        REFERENCE_PREFIXES.iter().any(|opening| text.contains(opening))
    }

    /// Replaces the references in `text`, and adds their values to `secrets`.
    pub(crate) fn resolve(&self, mut text: &str, secrets: &mut Vec<String>) -> Result<String, String> {
        let mut resolved = String::new();
        while let Some(start) = REFERENCE_PREFIXES.iter().filter_map(|opening| text.find(opening)).min() {
            let (reference, rest) = text[start + 2..].split_once('}').ok_or("a reference lacks its closing brace")?;
            let value = match reference.split_once(':').expect("every prefix of a reference ends with a colon") {
                ("env", name) => variable(name)?,
                (_, file) => self.file(file)?,
            };
            resolved.extend([&text[..start], &value]);
            if resolved.len() > BYTES_MAX {
                return Err(format!("its references have more than {BYTES_MAX} bytes"));
            }
            secrets.push(value);
            text = rest;
        }
        Ok(resolved + text)
    }

    /// A whole file for `path`, or the value of its line `key=value` for `path:key`, as Java's provider reads it.
    fn file(&self, reference: &str) -> Result<String, String> {
        let (path, key) = reference.split_once(':').map_or((reference, None), |(path, key)| (path, Some(key)));
        // One message for both causes, so that it does not tell which files exist elsewhere.
        let canonical = Path::new(path).canonicalize().ok().filter(|canonical| self.allows(canonical));
        let canonical = canonical.ok_or(format!("there is no file {path} below a directory of --allow-path"))?;
        let text = File::open(canonical).and_then(|file| read_to_string(file.take(BYTES_MAX as u64 + 1)));
        let text = text.map_err(|error| format!("cannot read {path}: {error}"))?;
        if text.len() > BYTES_MAX {
            return Err(format!("{path} has more than {BYTES_MAX} bytes; put the secret into a file of its own"));
        }
        let Some(key) = key else { return Ok(text.trim_end_matches(['\r', '\n']).to_owned()) };
        let found = text.lines().filter_map(|line| line.split_once('=')).find(|(name, _)| name.trim() == key);
        found.map(|(_, value)| value.trim().to_owned()).ok_or(format!("{path} has no line `{key}=...`"))
    }
}

fn variable(name: &str) -> Result<String, String> {
    if !name.starts_with(VARIABLE_PREFIX) {
        return Err(format!("only variables that begin with {VARIABLE_PREFIX} can be read, and {name} does not"));
    }
    std::env::var(name).map_err(|_| format!("the worker's variable {name} is not set to text"))
}

//! The variables of a bucket that `remote_storage_credentials` holds.
//!
//! Invariant: no message contains a value or a malformed line, because either may be a secret.

use std::{collections::BTreeMap, fs, io, path::Path};

use super::LocationError;

const PREFIXES: [&str; 3] = ["AWS_", "GOOGLE_", "AZURE_"];

/// Values by name.
pub(super) type Variables = BTreeMap<String, String>;

/// Reads a file of `NAME=VALUE` lines, or a directory with a file for each name, as Kubernetes mounts a Secret.
pub(super) fn read(path: &Path) -> Result<Variables, LocationError> {
    let variables =
        if path.is_dir() { read_directory(path) } else { fs::read_to_string(path).and_then(|it| parse(&it)) };
    variables.map_err(|error| LocationError::Credentials { path: path.to_owned(), error })
}

fn read_directory(path: &Path) -> io::Result<Variables> {
    let mut variables = Variables::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if let Some(name) = entry.file_name().to_str().filter(|name| is_name(name)) {
            variables.insert(name.to_owned(), fs::read_to_string(entry.path())?.trim().to_owned());
        }
    }
    Ok(variables)
}

fn parse(text: &str) -> io::Result<Variables> {
    let mut variables = Variables::new();
    for (line, number) in text.lines().map(str::trim).zip(1_u64..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((name, value)) = line.split_once('=').filter(|(name, _)| is_name(name)) else {
            let prefixes = PREFIXES.join(" or ");
            return Err(io::Error::other(format!("line {number} must be NAME=VALUE, and begin with {prefixes}")));
        };
        variables.insert(name.to_owned(), value.trim_matches(['"', '\'']).to_owned());
    }
    Ok(variables)
}

fn is_name(name: &str) -> bool {
    let is_word = name.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_');
    is_word && PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_and_a_directory_give_the_same_variables() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("lines");
        fs::write(&file, "# new\n\nAWS_SESSION_TOKEN=\"ab==\"\n").unwrap();
        fs::write(directory.path().join("AWS_SESSION_TOKEN"), "ab==\n").unwrap();
        let expected = Variables::from([("AWS_SESSION_TOKEN".to_owned(), "ab==".to_owned())]);
        assert_eq!(read(&file).unwrap(), expected);
        assert_eq!(read(directory.path()).unwrap(), expected);
    }

    #[test]
    fn a_malformed_line_is_not_quoted() {
        let message = parse("AWS_REGION=x\nsecret=").unwrap_err().to_string();
        assert!(message.contains("line 2") && !message.contains("secret"), "{message}");
    }
}

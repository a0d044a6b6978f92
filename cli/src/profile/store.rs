//! The files of profiles: `NAME.toml` in `kauri/profiles` of the user's configuration directory.
//!
//! A key is a flag with `_` for `-`, and clap checks it like that flag. The file `current` names the profile in use.
//! Invariant: a profile holds the paths of secrets, never a secret, and no error repeats an unknown key's value.

use std::{
    env,
    fs::{self, DirBuilder},
    io::{self, ErrorKind, Write},
    os::unix::fs::DirBuilderExt,
    path::{self, Path, PathBuf},
};

use clap::{Args, Command, FromArgMatches};
use kauri::settings::{did_you_mean, nearest};
use toml::de::{DeTable, DeValue};

use super::Profile;
use crate::{
    failure::{CommandError, ExitStatus, Failure},
    schema::RegistryAddress,
};

const CURRENT: &str = "current";

#[derive(Debug, thiserror::Error)]
pub(crate) enum ProfileError {
    #[error("profiles have no directory: set HOME or XDG_CONFIG_HOME")]
    NoHome,
    #[error("\"{0}\" cannot name a profile: use letters, digits, - and _")]
    Name(String),
    #[error("there is no profile {0}; `kauri profile list` shows those that exist")]
    Missing(String),
    #[error("{}: {message}", path.display())]
    Malformed { path: PathBuf, message: String },
    #[error("{0}: {1}")]
    Variable(&'static str, String),
    #[error("KAURI_BOOTSTRAP and KAURI_PROFILE are both set: unset one, or choose with --bootstrap or --profile")]
    BothVariables,
}

impl CommandError for ProfileError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Usage
    }
}

pub(super) struct Store(PathBuf);

impl Store {
    pub(super) fn find() -> Result<Self, ProfileError> {
        let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let base = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")));
        Ok(Self(base.ok_or(ProfileError::NoHome)?.join("kauri/profiles")))
    }

    pub(super) fn path(&self, name: &str) -> Result<PathBuf, ProfileError> {
        let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_".contains(character);
        if name.is_empty() || !name.chars().all(is_allowed) {
            return Err(ProfileError::Name(name.to_owned()));
        }
        Ok(self.0.join(format!("{name}.toml")))
    }

    pub(super) fn names(&self) -> Result<Vec<String>, Failure> {
        let entries = found(&self.0, fs::read_dir(&self.0))?.into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".toml")?.to_owned()));
        let mut names: Vec<String> = names.filter(|name| self.path(name).is_ok()).collect();
        names.sort();
        Ok(names)
    }

    pub(super) fn read(&self, name: &str) -> Result<Profile, Failure> {
        let path = self.path(name)?;
        let text = found(&path, fs::read_to_string(&path))?.ok_or_else(|| ProfileError::Missing(name.to_owned()))?;
        Ok(parse(&text, &self.0).map_err(|message| ProfileError::Malformed { path, message })?)
    }

    pub(super) fn write(&self, name: &str, profile: &Profile) -> Result<(), Failure> {
        let mut text = String::new();
        for (key, mut value) in profile.entries() {
            if let Some(file) = value.as_str().filter(|_| is_file(&flags(), key)) {
                // The profile is used from other directories.
                let file = path::absolute(file).map_err(|error| Failure::File { path: file.into(), error })?;
                value = file.to_string_lossy().into();
            }
            // JSON writes texts and booleans as TOML does.
            text += &format!("{key} = {value}\n");
        }
        self.replace(self.path(name)?, &text)
    }

    pub(super) fn delete(&self, name: &str) -> Result<(), Failure> {
        if !remove(self.path(name)?)? {
            return Err(ProfileError::Missing(name.to_owned()).into());
        }
        if self.current()?.as_deref() == Some(name) { self.set_current(None) } else { Ok(()) }
    }

    pub(super) fn current(&self) -> Result<Option<String>, Failure> {
        let path = self.0.join(CURRENT);
        match fs::read_to_string(&path) {
            // With `sudo -u`, HOME may still be the directory of another user.
            Err(error) if error.kind() == ErrorKind::PermissionDenied && fs::metadata(&path).is_err() => Ok(None),
            read => Ok(found(&path, read)?.map(|text| text.trim().to_owned())),
        }
    }

    pub(super) fn set_current(&self, name: Option<&str>) -> Result<(), Failure> {
        match name {
            Some(name) => self.replace(self.0.join(CURRENT), &format!("{name}\n")),
            None => remove(self.0.join(CURRENT)).map(drop),
        }
    }

    /// Replaces a file in one step. Only its owner can read or change it.
    fn replace(&self, path: PathBuf, text: &str) -> Result<(), Failure> {
        let write = || -> io::Result<()> {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
            let mut file = tempfile::NamedTempFile::new_in(&self.0)?;
            file.write_all(text.as_bytes())?;
            file.persist(&path)?;
            Ok(())
        };
        write().map_err(|error| Failure::Write { path, error })
    }
}

/// `None` if the file does not exist.
fn found<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>, Failure> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some).map_err(|error| Failure::File { path: path.to_owned(), error }),
    }
}

/// Whether the file existed.
fn remove(path: PathBuf) -> Result<bool, Failure> {
    match fs::remove_file(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        result => result.map(|()| true).map_err(|error| Failure::Write { path, error }),
    }
}

/// The flags that a profile can hold.
fn flags() -> Command {
    let command = Profile::augment_args(Command::new("profile").no_binary_name(true));
    RegistryAddress::augment_args(command).mut_arg("bootstrap", |flag| flag.required(true))
}

fn is_file(flags: &Command, key: &str) -> bool {
    let flag = flags.get_arguments().find(|flag| flag.get_id() == key);
    flag.and_then(|flag| flag.get_value_names()).is_some_and(|names| names.iter().any(|name| name == "FILE"))
}

/// Relative paths start at `directory`.
fn parse(text: &str, directory: &Path) -> Result<Profile, String> {
    let at = |position: usize, message: &str| {
        format!("line {}: {message}", 1 + text.bytes().take(position).filter(|byte| *byte == b'\n').count())
    };
    let table = DeTable::parse(text).map_err(|error| at(error.span().map_or(0, |span| span.start), error.message()))?;
    let (flags, mut words) = (flags(), Vec::new());
    let keys: Vec<&str> = flags.get_arguments().map(|flag| flag.get_id().as_str()).collect();
    for (key, value) in table.get_ref() {
        let invalid = |message: String| Err(at(key.span().start, &message));
        let key: &str = key.get_ref().as_ref();
        let flag = format!("--{}", key.replace('_', "-"));
        match value.get_ref() {
            _ if ["password", "token"].contains(&key) => {
                return invalid(format!(
                    "a profile holds no secret: put the {key} into a file, and name it in {key}_file"
                ));
            }
            _ if !keys.contains(&key) => {
                return invalid(format!(
                    "there is no key \"{key}\"{}",
                    did_you_mean(nearest(key, keys.iter().copied()))
                ));
            }
            DeValue::String(file) if is_file(&flags, key) && file.starts_with('~') => {
                return invalid("~ is not expanded: write the whole path".to_owned());
            }
            DeValue::String(file) if is_file(&flags, key) => {
                words.push(format!("{flag}={}", directory.join(&**file).display()));
            }
            DeValue::String(value) => words.push(format!("{flag}={value}")),
            DeValue::Boolean(is_set) => words.extend(is_set.then_some(flag)),
            _ => return invalid(format!("{key} must be a text in quotes, or true")),
        }
    }
    let profile = flags.try_get_matches_from(words).and_then(|matches| {
        Ok(Profile { registry: RegistryAddress::from_arg_matches(&matches)?, ..Profile::from_arg_matches(&matches)? })
    });
    profile.map_err(|error| {
        // The first paragraph has the mistake, and the others the usage of a command line.
        let error = error.to_string();
        let parse_error = error.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
        parse_error.split_whitespace().collect::<Vec<_>>().join(" ")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error(more: &str) -> String {
        parse(&format!("bootstrap = \"a:1\"\n{more}"), Path::new("/profiles")).unwrap_err()
    }

    #[test]
    fn keys_match_flags_and_paths_are_relative_to_the_profile() {
        let text = "bootstrap = \"a:1,b:2\"\ntls = true\nplaintext = false\nuser = \"-x\"\npassword_file = \"pw\"\nca = \"/ca\"";
        let entries = parse(text, Path::new("/profiles")).unwrap().entries();
        let entries: Vec<String> = entries.iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!(
            entries.join(" "),
            r#"bootstrap="a:1,b:2" tls=true ca="/ca" user="-x" password_file="/profiles/pw""#
        );
    }

    #[test]
    fn errors_do_not_quote_secrets() {
        assert_eq!(
            parse_error("password = \"hunter2\""),
            "line 2: a profile holds no secret: put the password into a file, and name it in password_file"
        );
        assert!(!parse_error("password = hunter2").contains("hunter2"));
        assert_eq!(parse_error("usr = \"bob\""), "line 2: there is no key \"usr\"; did you mean user?");
        assert_eq!(parse_error("user = 5"), "line 2: user must be a text in quotes, or true");
        assert_eq!(parse_error("ca = \"~/ca.pem\""), "line 2: ~ is not expanded: write the whole path");
        assert!(parse_error("ca = \"a\"\ncluster_key = \"b\"").contains("cannot be used with"));
        assert!(parse("", Path::new("/")).unwrap_err().contains("--bootstrap"));
    }
}

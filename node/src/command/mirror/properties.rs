//! Reads TLS and the login from the properties file of a Java or librdkafka client. Other keys are ignored.
//!
//! Invariant: an error names a key, and never shows the value of one that may hold a secret.

use std::{collections::BTreeMap, fs, io, path::Path};

use kauri_client::{ClientCertificate, Hash, Login, Secret, Tls, error::AccessError};
use regex_lite::Regex;

use crate::command::{access::Credentials, failure::Failure};

#[derive(Debug, thiserror::Error)]
pub(crate) enum PropertiesError {
    #[error("it cannot be read: {0}")]
    Unreadable(io::Error),
    #[error("{key} names a file that cannot be read: {error}")]
    File { key: &'static str, error: io::Error },
    #[error("{key} is {value}; it must be one of {allowed}")]
    Value { key: &'static str, value: String, allowed: &'static str },
    #[error("a login needs username and password in sasl.jaas.config, or sasl.username and sasl.password")]
    NoLogin,
    #[error(
        "{0} is no PEM file; convert JKS to PKCS12 with `keytool -importkeystore`, and that with `openssl pkcs12 -nodes`"
    )]
    NoPem(&'static str),
    #[error("a client certificate needs both the certificate and its key")]
    HalfCertificate,
    #[error("{0}")]
    Tls(AccessError),
}

pub(super) fn read(path: &Path) -> Result<Credentials, Failure> {
    let text = fs::read_to_string(path).map_err(PropertiesError::Unreadable);
    let credentials = text.and_then(|text| Properties::parse(&text).credentials());
    credentials.map_err(|error| Failure::Properties { path: path.to_owned(), error })
}

struct Properties(BTreeMap<String, String>);

impl Properties {
    /// The format of `java.util.Properties`, without escapes in keys.
    fn parse(text: &str) -> Self {
        let (mut values, mut lines) =
            (BTreeMap::new(), text.trim_start_matches('\u{feff}').lines().map(str::trim_start));
        while let Some(first) = lines.next() {
            if first.is_empty() || first.starts_with(['#', '!']) {
                continue;
            }
            let mut line = first.to_owned();
            while (line.len() - line.trim_end_matches('\\').len()) % 2 == 1 {
                line.pop();
                line.push_str(lines.next().unwrap_or_default());
            }
            let (key, rest) = line.split_at(line.find(['=', ':', ' ', '\t']).unwrap_or(line.len()));
            let value = rest.trim_start().strip_prefix(['=', ':']).unwrap_or(rest);
            values.insert(key.to_owned(), unescape(value.trim()));
        }
        Self(values)
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn credentials(&self) -> Result<Credentials, PropertiesError> {
        let (has_tls, has_login) = match self.get("security.protocol").map(str::to_ascii_uppercase).as_deref() {
            None | Some("PLAINTEXT") => (false, false),
            Some("SSL") => (true, false),
            Some("SASL_PLAINTEXT") => (false, true),
            Some("SASL_SSL") => (true, true),
            Some(other) => return Err(invalid("security.protocol", other, "PLAINTEXT, SSL, SASL_PLAINTEXT, SASL_SSL")),
        };
        let tls = has_tls.then(|| self.tls()).transpose()?;
        Ok(Credentials { tls, login: has_login.then(|| self.login()).transpose()?, node: None })
    }

    fn tls(&self) -> Result<Tls, PropertiesError> {
        let ca_pem =
            self.pem(["ssl.truststore.certificates", "ssl.ca.pem"], ["ssl.truststore.location", "ssl.ca.location"])?;
        let chain = self.pem(
            ["ssl.keystore.certificate.chain", "ssl.certificate.pem"],
            ["ssl.keystore.location", "ssl.certificate.location"],
        )?;
        let key = self.pem(["ssl.keystore.key", "ssl.key.pem"], ["ssl.keystore.location", "ssl.key.location"])?;
        let certificate = match (chain, key) {
            (Some(chain_pem), Some(key)) => Some(ClientCertificate { chain_pem, key_pem: Secret::new(key) }),
            (None, None) => None,
            _ => return Err(PropertiesError::HalfCertificate),
        };
        let tls = Tls { ca_pem, certificate, server_name: None };
        tls.check().map_err(PropertiesError::Tls)?;
        Ok(tls)
    }

    /// The PEM text that one of the `inline` keys holds, or that is in the file of one of the `files` keys.
    fn pem(&self, inline: [&str; 2], files: [&'static str; 2]) -> Result<Option<Vec<u8>>, PropertiesError> {
        if let Some(text) = inline.into_iter().find_map(|key| self.get(key)) {
            // Continued lines have lost the line breaks that PEM needs around its boundaries.
            let boundary = Regex::new("-----(BEGIN|END) [A-Z ]+-----").expect("the PEM pattern is a valid regex");
            return Ok(Some(boundary.replace_all(text, "\n$0\n").into_owned().into_bytes()));
        }
        let Some((key, path)) = files.into_iter().find_map(|key| Some((key, self.get(key)?))) else { return Ok(None) };
        let bytes = fs::read(path).map_err(|error| PropertiesError::File { key, error })?;
        let is_pem = str::from_utf8(&bytes).is_ok_and(|text| text.contains("-----BEGIN "));
        if is_pem { Ok(Some(bytes)) } else { Err(PropertiesError::NoPem(key)) }
    }

    fn login(&self) -> Result<Login, PropertiesError> {
        let hash = match self.get("sasl.mechanism").or(self.get("sasl.mechanisms")).unwrap_or("GSSAPI") {
            "PLAIN" => None,
            "SCRAM-SHA-256" => Some(Hash::Sha256),
            "SCRAM-SHA-512" => Some(Hash::Sha512),
            other => return Err(invalid("sasl.mechanism", other, "PLAIN, SCRAM-SHA-256, SCRAM-SHA-512")),
        };
        let field =
            |name: &str| self.get(&format!("sasl.{name}")).map(str::to_owned).or_else(|| self.jaas_option(name));
        let (user, password) =
            field("username").zip(field("password").map(Secret::new)).ok_or(PropertiesError::NoLogin)?;
        Ok(match hash {
            Some(hash) => Login::Scram { hash, user, password },
            None => Login::Plain { user, password },
        })
    }

    fn jaas_option(&self, name: &str) -> Option<String> {
        let option = Regex::new(r#"([\w.]+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|'((?:[^'\\]|\\.)*)'|([^\s;]+))"#);
        let option = option.expect("the PEM pattern is a valid regex");
        let found = option.captures_iter(self.get("sasl.jaas.config")?).find(|found| &found[1] == name)?;
        Some(unescape(found.iter().skip(2).flatten().next()?.as_str()))
    }
}

fn invalid(key: &'static str, value: &str, allowed: &'static str) -> PropertiesError {
    PropertiesError::Value { key, value: value.to_owned(), allowed }
}

fn unescape(text: &str) -> String {
    let (mut out, mut rest) = (String::new(), text.chars());
    while let Some(character) = rest.next() {
        out.extend(match (character == '\\').then(|| rest.next()) {
            None => Some(character),
            Some(Some('n')) => Some('\n'),
            Some(Some('r')) => Some('\r'),
            Some(Some('t')) => Some('\t'),
            Some(Some('u')) => {
                u32::from_str_radix(&rest.by_ref().take(4).collect::<String>(), 16).ok().and_then(char::from_u32)
            }
            Some(other) => other,
        });
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(text: &str) -> (Option<Hash>, String, String) {
        let (hash, user, password) = match Properties::parse(text).credentials().unwrap().login.unwrap() {
            Login::Scram { hash, user, password } => (Some(hash), user, password),
            Login::Plain { user, password } => (None, user, password),
            _ => unreachable!("properties files have no OAuth login"),
        };
        (hash, user, String::from_utf8(password.expose().to_vec()).unwrap())
    }

    #[test]
    fn logins_of_java_and_librdkafka_are_read() {
        let java = "# a comment \\\nsecurity.protocol = SASL_PLAINTEXT\nsasl.mechanism: SCRAM-SHA-512\n\
                    sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \\\n  \
                    password=\"a username=x;\\\\\"\\u00e9\" \\\n  username='bob';\n";
        assert_eq!(login(java), (Some(Hash::Sha512), "bob".into(), "a username=x;\"é".into()));
        let librdkafka = "security.protocol=sasl_plaintext\nsasl.mechanisms=PLAIN\nsasl.username=al\nsasl.password=a=b";
        assert_eq!(login(librdkafka), (None, "al".into(), "a=b".into()));
    }

    #[test]
    fn an_error_names_the_key_and_no_password() {
        let store = tempfile::NamedTempFile::new().unwrap();
        fs::write(&store, b"\xfe\xed\xfe\xed").unwrap();
        for (text, key) in [
            ("security.protocol=TLS".to_owned(), "security.protocol"),
            ("security.protocol=SASL_PLAINTEXT".to_owned(), "sasl.mechanism"),
            ("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN".to_owned(), "sasl.username"),
            (format!("security.protocol=SSL\nssl.truststore.location={}", store.path().display()), "keytool"),
        ] {
            let error = Properties::parse(&format!("sasl.password=hunter2\n{text}")).credentials().unwrap_err();
            assert!(error.to_string().contains(key) && !error.to_string().contains("hunter2"), "{error}");
        }
    }
}

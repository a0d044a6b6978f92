//! Reads TLS and the login from the properties file of a Java or librdkafka client. Other keys are ignored.
//!
//! Invariant: an error names a key, and never shows the value of one that may hold a secret.

use std::{collections::BTreeMap, fs, io, path::Path};

use kauri_client::{ClientCertificate, Hash, Login, Secret, Tls, Verification, error::AccessError};
use regex_lite::Regex;

use super::{
    error::MirrorError,
    key_store::{self, Store, StoreError},
};
use crate::{access::Credentials, failure::Failure};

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
    #[error("{key} cannot be used: {error}")]
    Store { key: &'static str, error: StoreError },
    #[error("a client certificate needs both the certificate and its key")]
    HalfCertificate,
    #[error("{0}")]
    Tls(AccessError),
}

pub(super) fn read(path: &Path) -> Result<Credentials, Failure> {
    let text = fs::read_to_string(path).map_err(PropertiesError::Unreadable);
    let credentials = text.and_then(|text| Properties::parse(&text).credentials());
    credentials.map_err(|error| MirrorError::Properties { path: path.to_owned(), error }.into())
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

    /// The file is that of a Java or librdkafka client, so their rules for certificates apply.
    fn tls(&self) -> Result<Tls, PropertiesError> {
        let trusted = self
            .content(["ssl.truststore.certificates", "ssl.ca.pem"], ["ssl.truststore.location", "ssl.ca.location"])?;
        let ca_pem = match trusted {
            Some((key, bytes)) if !is_pem(&bytes) => {
                let store = Store::read(&bytes, self.get("ssl.truststore.password"));
                Some(store.map_err(|error| PropertiesError::Store { key, error })?.trusted_pem())
            }
            pem => pem.map(|(_, bytes)| bytes),
        };
        let key = "ssl.endpoint.identification.algorithm";
        let verification = match self.0.get(key).map(|value| value.to_ascii_lowercase()).as_deref() {
            // The system's authorities sign for anyone, so with them only the host name authenticates a broker.
            Some("" | "none") if ca_pem.is_some() => Verification::AnyHost,
            None | Some("" | "none" | "https") => Verification::Compatible,
            Some(other) => return Err(invalid(key, other, "https, none, or empty")),
        };
        let tls = Tls { ca_pem, certificate: self.client_certificate()?, server_name: None, verification };
        tls.check().map_err(PropertiesError::Tls)?;
        Ok(tls)
    }

    fn client_certificate(&self) -> Result<Option<ClientCertificate>, PropertiesError> {
        let chain = self.content(
            ["ssl.keystore.certificate.chain", "ssl.certificate.pem"],
            ["ssl.keystore.location", "ssl.certificate.location"],
        )?;
        let private =
            self.content(["ssl.keystore.key", "ssl.key.pem"], ["ssl.keystore.location", "ssl.key.location"])?;
        let ((_, chain), (key, private)) = match (chain, private) {
            (None, None) => return Ok(None),
            (chain, private) => chain.zip(private).ok_or(PropertiesError::HalfCertificate)?,
        };
        let password = self.get("ssl.keystore.password");
        let key_password = self.get("ssl.key.password").or(password).unwrap_or_default();
        let certificate = if is_pem(&private) {
            key_store::from_pem(chain, private, key_password).map(Some)
        } else {
            Store::read(&private, password).and_then(|store| store.client_certificate(key_password))
        };
        certificate.map_err(|error| PropertiesError::Store { key, error })
    }

    /// One of the `inline` keys with its PEM text, or one of the `files` keys with the bytes of its file.
    fn content(
        &self,
        inline: [&'static str; 2],
        files: [&'static str; 2],
    ) -> Result<Option<(&'static str, Vec<u8>)>, PropertiesError> {
        let first = |keys: [&'static str; 2]| keys.into_iter().find_map(|key| Some((key, self.get(key)?)));
        if let Some((key, text)) = first(inline) {
            // Continued lines have lost the line breaks that PEM needs around its boundaries.
            let boundary = Regex::new("-----(BEGIN|END) [A-Z ]+-----").expect("the PEM pattern is a valid regex");
            return Ok(Some((key, boundary.replace_all(text, "\n$0\n").into_owned().into_bytes())));
        }
        let Some((key, path)) = first(files) else { return Ok(None) };
        Ok(Some((key, fs::read(path).map_err(|error| PropertiesError::File { key, error })?)))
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

fn is_pem(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok_and(|text| text.contains("-----BEGIN "))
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

    #[test]
    fn stores_are_read_and_host_names_are_checked_unless_that_is_turned_off() {
        let store = concat!(env!("CARGO_MANIFEST_DIR"), "/src/mirror/key_store/samples/java.jks");
        let text = format!(
            "ssl.truststore.location={store}\nssl.keystore.location={store}\n\
             ssl.keystore.password=secret\nssl.key.password=key-secret\n"
        );
        let tls = |more: &str| Properties::parse(&format!("{text}{more}")).tls().unwrap();
        assert!(tls("").certificate.is_some());
        assert_eq!(tls("").verification, Verification::Compatible);
        assert_eq!(tls("ssl.endpoint.identification.algorithm=").verification, Verification::AnyHost);
    }
}

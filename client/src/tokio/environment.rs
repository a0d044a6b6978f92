//! A client's settings from environment variables, and from the files that they name.
//!
//! Invariant: errors name the variable, never a secret. A credential enables TLS unless TLS is explicitly disabled.

use std::{env, fs};

use crate::{
    Builder, Client, Error, Result,
    security::{ClientCertificate, Hash, Login, Secret, Tls, TokenSource, Verification},
};

impl Builder {
    /// Reads the settings from `KAURI_SDK_*` environment variables. Empty variables count as unset.
    ///
    /// | Variable | Meaning |
    /// |---|---|
    /// | `KAURI_SDK_BOOTSTRAP` | `host:port,...`; the default is `127.0.0.1:9092` |
    /// | `KAURI_SDK_CLIENT_ID`, `KAURI_SDK_RACK` | see [`Builder::client_id`] and [`Builder::rack`] |
    /// | `KAURI_SDK_TLS` | `true` or `false`; the default is `true` if any variable below is set |
    /// | `KAURI_SDK_CA` | a PEM file of certificate authorities, instead of the system's |
    /// | `KAURI_SDK_TLS_VERIFY` | `strict` (the default), `compatible` or `any-host`: see [`Verification`] |
    /// | `KAURI_SDK_CERTIFICATE`, `KAURI_SDK_CERTIFICATE_KEY` | PEM files of the client's certificate |
    /// | `KAURI_SDK_USER`, with `KAURI_SDK_PASSWORD` or `KAURI_SDK_PASSWORD_FILE` | a login |
    /// | `KAURI_SDK_MECHANISM` | `scram-sha-256` (the default), `scram-sha-512` or `plain` |
    /// | `KAURI_SDK_TOKEN_FILE` | an OAuth token; the file is read again for every login |
    ///
    /// # Errors
    /// [`Error::Config`] if a variable is malformed, does not fit the others, or names a file that cannot be read.
    pub fn from_env() -> Result<Self> {
        from_variables(&|name| match env::var(name) {
            Ok(value) => Ok(Some(value).filter(|value| !value.is_empty())),
            Err(env::VarError::NotPresent) => Ok(None),
            Err(env::VarError::NotUnicode(_)) => Err(Error::Config(format!("{name} is not UTF-8"))),
        })
    }
}

type Variables<'a> = &'a dyn Fn(&str) -> Result<Option<String>>;

fn from_variables(variable: Variables<'_>) -> Result<Builder> {
    let mut builder = Client::builder(variable("KAURI_SDK_BOOTSTRAP")?.as_deref().unwrap_or("127.0.0.1:9092"));
    if let Some(id) = variable("KAURI_SDK_CLIENT_ID")? {
        builder = builder.client_id(&id);
    }
    if let Some(rack) = variable("KAURI_SDK_RACK")? {
        builder = builder.rack(&rack);
    }
    let certificate = match (file(variable, "KAURI_SDK_CERTIFICATE")?, file(variable, "KAURI_SDK_CERTIFICATE_KEY")?) {
        (Some(chain_pem), Some(key)) => Some(ClientCertificate { chain_pem, key_pem: Secret::new(key) }),
        (None, None) => None,
        _ => return wrong("set both KAURI_SDK_CERTIFICATE and KAURI_SDK_CERTIFICATE_KEY, or neither"),
    };
    let rules = variable("KAURI_SDK_TLS_VERIFY")?.map(|name| name.parse::<Verification>()).transpose();
    let rules = rules.map_err(|why| Error::Config(format!("KAURI_SDK_TLS_VERIFY {why}")))?;
    let verification = rules.unwrap_or_default();
    let tls = Tls { ca_pem: file(variable, "KAURI_SDK_CA")?, certificate, server_name: None, verification };
    let (login, has_files) = (login(variable)?, tls.ca_pem.is_some() || tls.certificate.is_some());
    let uses_tls = match variable("KAURI_SDK_TLS")?.as_deref() {
        None => has_files || rules.is_some() || login.is_some(),
        Some("true" | "1") => true,
        Some("false" | "0") if has_files => {
            return wrong("KAURI_SDK_TLS is false; unset KAURI_SDK_CA and KAURI_SDK_CERTIFICATE");
        }
        Some("false" | "0") => false,
        Some(other) => return wrong(&format!("KAURI_SDK_TLS is `{other}`; set it to true or false")),
    };
    Ok(builder.cluster_config(|config| (config.tls, config.login) = (uses_tls.then_some(tls), login)))
}

fn login(variable: Variables<'_>) -> Result<Option<Login>> {
    let password = match (variable("KAURI_SDK_PASSWORD")?, file(variable, "KAURI_SDK_PASSWORD_FILE")?) {
        (Some(_), Some(_)) => return wrong("set KAURI_SDK_PASSWORD or KAURI_SDK_PASSWORD_FILE, not both"),
        (text, file) => text.map(Secret::new).or(file.map(line)),
    };
    let (user, password) = match (variable("KAURI_SDK_USER")?, password, variable("KAURI_SDK_TOKEN_FILE")?) {
        (None, None, None) => return Ok(None),
        (Some(user), Some(password), None) => (user, password),
        (None, None, Some(path)) => {
            let token = move || read("KAURI_SDK_TOKEN_FILE", &path).map(line);
            token().map_err(Error::Config)?;
            return Ok(Some(Login::OAuthBearer(TokenSource::new(token))));
        }
        (_, _, Some(_)) => return wrong("set KAURI_SDK_TOKEN_FILE or a user with a password, not both"),
        (_, _, None) => {
            return wrong("set both KAURI_SDK_USER and KAURI_SDK_PASSWORD or KAURI_SDK_PASSWORD_FILE, or neither");
        }
    };
    match variable("KAURI_SDK_MECHANISM")?.map(|name| name.to_ascii_lowercase()).as_deref() {
        None | Some("scram-sha-256") => Ok(Some(Login::Scram { hash: Hash::Sha256, user, password })),
        Some("scram-sha-512") => Ok(Some(Login::Scram { hash: Hash::Sha512, user, password })),
        Some("plain") => Ok(Some(Login::Plain { user, password })),
        Some(other) => {
            wrong(&format!("KAURI_SDK_MECHANISM is `{other}`; set it to scram-sha-256, scram-sha-512 or plain"))
        }
    }
}

fn file(variable: Variables<'_>, name: &str) -> Result<Option<Vec<u8>>> {
    variable(name)?.map(|path| read(name, &path).map_err(Error::Config)).transpose()
}

fn read(name: &str, path: &str) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|error| format!("{name} names the file {path}, which cannot be read: {error}"))
}

/// Strips the trailing line break that editors add.
fn line(mut bytes: Vec<u8>) -> Secret {
    while bytes.pop_if(|byte| matches!(byte, b'\n' | b'\r')).is_some() {}
    Secret::new(bytes)
}

fn wrong<T>(message: &str) -> Result<T> {
    Err(Error::Config(message.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ClusterConfig;

    fn config(variables: &[(&str, &str)]) -> Result<ClusterConfig> {
        let find = |name: &str| Ok(variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned()));
        let mut found = None;
        drop(from_variables(&find)?.cluster_config(|config| found = Some(config.clone())));
        Ok(found.unwrap())
    }

    #[test]
    fn a_login_turns_tls_on_unless_it_is_turned_off() {
        let plain = config(&[]).unwrap();
        assert_eq!(plain.bootstrap, [("127.0.0.1".to_owned(), 9092)]);
        assert!(plain.tls.is_none() && plain.login.is_none());
        let login =
            [("KAURI_SDK_USER", "bob"), ("KAURI_SDK_PASSWORD", "hunter2"), ("KAURI_SDK_MECHANISM", "SCRAM-SHA-512")];
        let secured = config(&login).unwrap();
        assert!(secured.tls.is_some() && matches!(secured.login, Some(Login::Scram { hash: Hash::Sha512, .. })));
        assert!(config(&[&login[..], &[("KAURI_SDK_TLS", "false")]].concat()).unwrap().tls.is_none());
    }

    #[test]
    fn an_error_names_the_variable_and_no_secret() {
        for variable in [
            "KAURI_SDK_USER",
            "KAURI_SDK_PASSWORD",
            "KAURI_SDK_TLS",
            "KAURI_SDK_TLS_VERIFY",
            "KAURI_SDK_CA",
            "KAURI_SDK_TOKEN_FILE",
        ] {
            let value = if variable == "KAURI_SDK_PASSWORD" { "hunter2" } else { "nowhere" };
            let message = config(&[(variable, value)]).unwrap_err().to_string();
            assert!(message.contains(variable) && !message.contains("hunter2"), "{message}");
        }
    }
}

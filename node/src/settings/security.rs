//! The settings for security. They name files, and hold no secret.
//!
//! Invariant: a setting that would have no effect is an error, because the operator would wrongly rely on it.

use std::{path::PathBuf, time::Duration};

use kauri_core::{
    config::{Listener, NodeConfig},
    security::{Mode, OAuthConfig, SecurityConfig},
};

use super::{
    Key,
    server::{SettingsError, Values},
};
use crate::security::{CertificateFiles, ClientCertificate, ClusterKey, Jwks, JwksSource, MappingRules, NodeSecurity};

const PATH: &str = "a path";

/// The security settings of a node with a cluster key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecuritySettings {
    pub cluster_key: PathBuf,
    /// Its `keys` are empty. [`Self::load`] reads them.
    pub config: SecurityConfig,
    pub certificates: CertificateFiles,
    /// The rules as text, already validated.
    pub mapping_rules: Option<String>,
    pub jwks: Option<JwksSource>,
    pub audit_log: Option<PathBuf>,
    /// The operator accepts listeners without TLS.
    pub allow_unencrypted: bool,
}

impl SecuritySettings {
    /// The defaults for a node with these listeners. Its certificate names their advertised hosts, and loopback.
    pub fn new(cluster_key: PathBuf, listeners: &[Listener]) -> Self {
        let advertised = listeners.iter().map(|listener| listener.advertised.host.as_str());
        let names = advertised.chain(["localhost", "127.0.0.1", "::1"]).map(str::to_owned).collect();
        Self {
            cluster_key,
            config: SecurityConfig::new(Mode::On, Vec::new()),
            certificates: CertificateFiles { names, ..CertificateFiles::default() },
            mapping_rules: None,
            jwks: None,
            audit_log: None,
            allow_unencrypted: false,
        }
    }

    pub(super) fn from_values(values: &Values, listeners: &[Listener]) -> Result<Option<Self>, SettingsError> {
        let needs = |key: Key, other: Key| SettingsError::Needs {
            origin: values.origin(key),
            key: key.name(),
            needs: other.name(),
        };
        for key in Key::ALL.into_iter().filter(|key| values.has(*key)) {
            if let Some(other) = key.setting().needs.iter().find(|other| !values.has(**other)) {
                return Err(needs(key, *other));
            }
        }
        let client_certificate = values.checked(Key::ClientCertificate)?.map(|mode: String| match &*mode {
            "off" => None,
            "accept" => Some(ClientCertificate::Accept),
            _ => Some(ClientCertificate::Require),
        });
        if client_certificate.flatten().is_some() && !values.has(Key::ClientCa) {
            return Err(needs(Key::ClientCertificate, Key::ClientCa));
        }
        let Some(cluster_key) = values.optional(Key::ClusterKey, PATH)? else { return Ok(None) };
        let Self { mut config, mut certificates, .. } = Self::new(PathBuf::new(), listeners);

        if values.checked(Key::Security)?.is_some_and(|mode: String| mode == "migrate") {
            config.mode = Mode::Migrate;
        }
        let lifetime = values.checked(Key::ReauthenticateAfter)?;
        config.session_lifetime = lifetime.map_or(config.session_lifetime, Duration::from_millis);
        let users =
            |text: &str| text.split(';').map(|user| Some(user.trim().strip_prefix("User:")?.to_owned())).collect();
        config.super_users =
            values.with(Key::SuperUsers, "User:NAME, several with ; between them", users)?.unwrap_or_default();
        config.allow_without_acl = values.checked(Key::AllowWithoutAcl)? == Some(true);
        config.audits_all = values.checked(Key::AuditAll)? == Some(true);
        let oauth = values.optional(Key::OAuthIssuer, "a text")?.zip(values.optional(Key::OAuthAudience, "a text")?);
        config.oauth = oauth.map(|(issuer, audience)| OAuthConfig { issuer, audience });

        let list = |text: &str| {
            text.split(',').map(|it| Some(it.trim().to_owned()).filter(|it| !it.is_empty())).collect::<Option<Vec<_>>>()
        };
        let chains = values.with(Key::Certificate, "paths with commas between them", list)?.unwrap_or_default();
        let one_per_chain = |text: &str| list(text).filter(|keys| keys.len() == chains.len());
        let keys =
            values.with(Key::CertificateKey, "one path for each certificate", one_per_chain)?.unwrap_or_default();
        certificates.pairs = chains.into_iter().zip(keys).map(|(chain, key)| (chain.into(), key.into())).collect();
        certificates
            .names
            .extend(values.with(Key::CertificateNames, "hosts with commas between them", list)?.unwrap_or_default());
        certificates.client_ca =
            values.optional(Key::ClientCa, PATH)?.zip(client_certificate.unwrap_or(Some(ClientCertificate::Accept)));

        let rules = |text: &str| text.parse::<MappingRules>().ok().map(|_| text.to_owned());
        Ok(Some(Self {
            cluster_key,
            config,
            certificates,
            mapping_rules: values.with(
                Key::PrincipalMappingRules,
                "DEFAULT or RULE:pattern/replacement/, several with commas",
                rules,
            )?,
            jwks: values.with(Key::OAuthJwks, "an https address or a path", |text| text.parse().ok())?,
            audit_log: values.optional(Key::AuditLog, PATH)?,
            allow_unencrypted: values.checked(Key::AllowUnencrypted)? == Some(true),
        }))
    }

    /// Reads the files, stores the core's settings in `node`, and returns the driver's.
    pub fn load(&self, node: &mut NodeConfig) -> Result<NodeSecurity, SettingsError> {
        let unusable =
            |key: Key, reason: &dyn ToString| SettingsError::Unusable { key: key.name(), reason: reason.to_string() };
        let key = ClusterKey::read(&self.cluster_key).map_err(|error| unusable(Key::ClusterKey, &error))?;
        let jwks = self.jwks.clone().map(Jwks::new).transpose().map_err(|error| unusable(Key::OAuthJwks, &error))?;
        let rules = self
            .mapping_rules
            .as_ref()
            .map_or_else(MappingRules::default, |text| text.parse().expect("the mapping rules were validated"));
        node.security = Some(SecurityConfig { keys: key.keys().to_vec(), ..self.config.clone() });
        let security = NodeSecurity::new(node.node, self.config.mode, key, self.certificates.clone(), rules, jwks);
        security.map_err(|error| unusable(Key::Certificate, &error))
    }
}

//! The certificates that a node shows to clients, and the authorities whose client certificates it accepts.
//!
//! Invariant: a [`Certificates`] is complete and consistent, or is not built at all.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use kauri_protocol::sasl::Secret;
use rcgen::ExtendedKeyUsagePurpose;
use tokio_rustls::rustls::{
    self, RootCertStore, ServerConfig, SupportedProtocolVersion,
    client::verify_server_name,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier, danger::ClientCertVerifier},
};
use x509_cert::{Certificate, der::Decode};

use super::{
    key::{ClusterKey, SecretError, read_secret},
    provider,
};

/// The configured certificate files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateFiles {
    /// Chain and private key, in PEM. The first is the default. Without any, the cluster key signs a certificate.
    pub pairs: Vec<(PathBuf, PathBuf)>,
    /// The host names and addresses in the certificate that the cluster key signs.
    pub names: Vec<String>,
    /// `None`: clients are not asked for a certificate.
    pub client_ca: Option<(PathBuf, ClientCertificate)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCertificate {
    Accept,
    Require,
}

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("{0}")]
    Secret(#[from] SecretError),
    #[error("{} cannot be used: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    #[error("advertised and certificate_names must be IP addresses or host names in ASCII: {0}")]
    Names(#[from] rcgen::Error),
}

pub(super) struct Certificates {
    configs: Vec<(CertificateDer<'static>, Arc<ServerConfig>)>,
}

impl CertificateFiles {
    /// The contents of all files, to detect changes.
    pub(super) fn contents(&self) -> Vec<Option<Secret>> {
        let paths =
            self.pairs.iter().flat_map(|(chain, key)| [chain, key]).chain(self.client_ca.iter().map(|(path, _)| path));
        paths.map(|path| fs::read(path).ok().map(Secret::new)).collect()
    }
}

impl Certificates {
    pub(super) fn load(files: &CertificateFiles, cluster: Option<&ClusterKey>) -> Result<Self, CertificateError> {
        let verifier = match &files.client_ca {
            None => WebPkiClientVerifier::no_client_auth(),
            Some((path, mode)) => {
                let mut roots = RootCertStore::empty();
                chain(path)?
                    .into_iter()
                    .try_for_each(|root| roots.add(root))
                    .map_err(|error| unusable(path, &error))?;
                let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider());
                let builder =
                    if *mode == ClientCertificate::Accept { builder.allow_unauthenticated() } else { builder };
                builder.build().map_err(|error| unusable(path, &error))?
            }
        };
        let config = |chain: Vec<CertificateDer<'static>>, key| {
            Ok((chain[0].clone(), server_config(rustls::ALL_VERSIONS, Arc::clone(&verifier), (chain, key))?))
        };
        let mut configs = Vec::new();
        for (chain_path, key_path) in &files.pairs {
            let key = PrivateKeyDer::from_pem_slice(read_secret(key_path)?.expose());
            // Discard the parser's error, which could quote the private key.
            let key = key.map_err(|_| unusable(key_path, &"it holds no unencrypted private key in PEM"))?;
            configs.push(config(chain(chain_path)?, key).map_err(|error: rustls::Error| unusable(chain_path, &error))?);
        }
        if let Some(cluster) = cluster.filter(|_| configs.is_empty()) {
            let (chain, key) =
                cluster.issue("Kauri node", files.names.clone(), vec![ExtendedKeyUsagePurpose::ServerAuth])?;
            configs.push(config(chain, key).expect("a generated certificate matches its key"));
        }
        Ok(Self { configs })
    }

    /// The TLS configuration for the server name that the client sent (SNI). Clients that dial an IP address send none.
    pub(super) fn config_for(&self, name: Option<&str>) -> Arc<ServerConfig> {
        let name = name.and_then(|name| ServerName::try_from(name).ok());
        let has_name = |certificate: &CertificateDer<'_>| {
            let parsed = ParsedCertificate::try_from(certificate).ok();
            name.as_ref().zip(parsed).is_some_and(|(name, parsed)| verify_server_name(&parsed, name).is_ok())
        };
        Arc::clone(&self.configs.iter().find(|(certificate, _)| has_name(certificate)).unwrap_or(&self.configs[0]).1)
    }

    /// The earliest expiry of the certificates.
    pub(super) fn expire(&self) -> Option<SystemTime> {
        self.configs.iter().filter_map(|(der, _)| Certificate::from_der(der).ok()).map(|parsed| expiry(&parsed)).min()
    }
}

/// TLS for a server other than a node. Without a given chain and key, the cluster key signs a certificate for `names`.
pub fn single_certificate(
    pair: Option<(PathBuf, PathBuf)>,
    cluster: Option<&ClusterKey>,
    names: &[String],
) -> Result<Option<Arc<ServerConfig>>, CertificateError> {
    let files = CertificateFiles { pairs: pair.into_iter().collect(), names: names.to_vec(), client_ca: None };
    Ok(Certificates::load(&files, cluster)?.configs.pop().map(|(_, config)| config))
}

pub(super) fn expiry(certificate: &Certificate) -> SystemTime {
    SystemTime::UNIX_EPOCH + certificate.tbs_certificate().validity().not_after.to_unix_duration()
}

pub(super) fn server_config(
    versions: &[&'static SupportedProtocolVersion],
    verifier: Arc<dyn ClientCertVerifier>,
    (chain, key): (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>),
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(versions)?;
    let mut config = builder.with_client_cert_verifier(verifier).with_single_cert(chain, key)?;
    // A resumed session would skip the check of the client's certificate.
    (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
    Ok(Arc::new(config))
}

/// Reads a chain of at least one certificate.
fn chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let pem = fs::read(path).map_err(|error| unusable(path, &error))?;
    let chain = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>().ok();
    chain.filter(|chain| !chain.is_empty()).ok_or_else(|| unusable(path, &"it holds no certificate in PEM"))
}

fn unusable(path: &Path, reason: &dyn ToString) -> CertificateError {
    CertificateError::File { path: path.to_owned(), reason: reason.to_string() }
}

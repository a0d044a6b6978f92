//! TLS on a connection, by rustls.
//!
//! Invariant: the certificate of every broker is verified. A configuration that cannot be used fails every connection;
//! nothing falls back to plain text.

use std::{fmt::Display, io, sync::Arc};

use ::tokio::net::TcpStream;
use tokio_rustls::{
    TlsConnector,
    client::TlsStream,
    rustls::{
        self, CertificateError, ClientConfig, RootCertStore,
        pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
        sign::{CertifiedKey, SingleCertAndKey},
    },
};

use super::verifier::{Certificate, Verifier};
use crate::security::{AccessError, Tls, Verification};

#[derive(Clone, Debug)]
pub(super) struct Connector {
    config: Arc<ClientConfig>,
    server_name: Option<ServerName<'static>>,
}

impl Connector {
    pub(super) fn new(tls: &Tls) -> Result<Self, AccessError> {
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but it needs only a C compiler")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|error| unusable("protocol versions", error))?;
        let (roots, trusted) = roots(tls)?;
        let builder = match tls.verification {
            Verification::Strict => builder.with_root_certificates(roots),
            lenient => {
                let verifier = Verifier::new(roots, &trusted, lenient, provider.signature_verification_algorithms);
                builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
        };
        let config = match &tls.certificate {
            None => builder.with_no_client_auth(),
            Some(own) => {
                let chain = certificates("the client certificate", &own.chain_pem)?;
                // Discard the parser's error, because it may quote the private key.
                let key = PrivateKeyDer::from_pem_slice(own.key_pem.expose())
                    .map_err(|_| unusable("the client certificate's key", "no unencrypted private key in PEM"))?;
                let refuse = |error| unusable("the client certificate", error);
                let own = CertifiedKey::new(chain, provider.key_provider.load_private_key(key).map_err(refuse)?);
                // rustls parses no certificate of version 1. Whether that is acceptable is the broker's decision.
                if !Certificate::parse(&own.cert[0])
                    .is_ok_and(|it| own.key.public_key().is_some_and(|key| *key == *it.key))
                {
                    own.keys_match().map_err(refuse)?;
                }
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own)))
            }
        };
        Ok(Self { config: Arc::new(config), server_name: tls.server_name.as_deref().map(server_name).transpose()? })
    }

    pub(super) async fn connect(&self, host: &str, stream: TcpStream) -> Result<TlsStream<TcpStream>, AccessError> {
        let name = self.server_name.clone().map_or_else(|| server_name(host), Ok)?;
        let connected = TlsConnector::from(Arc::clone(&self.config)).connect(name, stream).await;
        connected.map_err(|error| rejection(&error).unwrap_or(AccessError::MayExpectPlaintext))
    }
}

/// The rejection behind an error, if it is one. In TLS 1.3 a refused client certificate shows only at the first read.
pub(super) fn rejection(error: &io::Error) -> Option<AccessError> {
    match error.get_ref()?.downcast_ref()? {
        rustls::Error::Other(other) => other.0.downcast_ref().cloned(),
        error @ rustls::Error::InvalidCertificate(
            CertificateError::Other(_) | CertificateError::NotValidForNameContext { .. },
        ) => Some(AccessError::BrokerNotTrusted(format!(
            "{error}; if Java accepts it, set --tls-verify or KAURI_SDK_TLS_VERIFY to compatible or any-host"
        ))),
        error @ (rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented) => {
            Some(AccessError::BrokerNotTrusted(error.to_string()))
        }
        // These alerts mean corrupted data or a broker fault, not a rejection.
        rustls::Error::AlertReceived(
            rustls::AlertDescription::BadRecordMac | rustls::AlertDescription::InternalError,
        ) => None,
        error @ (rustls::Error::AlertReceived(_) | rustls::Error::PeerIncompatible(_)) => {
            Some(AccessError::TlsRefused(error.to_string()))
        }
        _ => None,
    }
}

fn roots(tls: &Tls) -> Result<(RootCertStore, Vec<CertificateDer<'static>>), AccessError> {
    let (what, mut roots) = ("the certificate authorities", RootCertStore::empty());
    let trusted = match &tls.ca_pem {
        Some(pem) => certificates(what, pem)?,
        None if tls.verification == Verification::AnyHost => {
            return Err(unusable(what, "with any-host, those of the system would let anyone in; name the cluster's"));
        }
        None => rustls_native_certs::load_native_certs().certs,
    };
    for certificate in &trusted {
        if let (Err(error), Some(_)) = (roots.add(certificate.clone()), &tls.ca_pem) {
            return Err(unusable(what, error));
        }
    }
    if roots.is_empty() { Err(unusable(what, "this system has none; name one")) } else { Ok((roots, trusted)) }
}

fn certificates(what: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, AccessError> {
    let all: Option<Vec<_>> = CertificateDer::pem_slice_iter(pem).map(Result::ok).collect();
    all.filter(|all| !all.is_empty()).ok_or_else(|| unusable(what, "no well-formed certificate in PEM"))
}

fn server_name(name: &str) -> Result<ServerName<'static>, AccessError> {
    ServerName::try_from(name.to_owned()).map_err(|error| unusable(name, error))
}

fn unusable(what: &str, why: impl Display) -> AccessError {
    AccessError::TlsConfig(format!("{what}: {why}"))
}

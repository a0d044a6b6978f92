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
        self, ClientConfig, RootCertStore,
        pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    },
};

use crate::security::{AccessError, Tls};

#[derive(Clone, Debug)]
pub(super) struct Connector {
    config: Arc<ClientConfig>,
    server_name: Option<ServerName<'static>>,
}

impl Connector {
    pub(super) fn new(tls: &Tls) -> Result<Self, AccessError> {
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but it needs only a C compiler")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| unusable("protocol versions", error))?
            .with_root_certificates(roots(tls)?);
        let config = match &tls.certificate {
            None => builder.with_no_client_auth(),
            Some(own) => {
                let chain = certificates("the client certificate", &own.chain_pem)?;
                // Discard the parser's error, because it may quote the private key.
                let key = PrivateKeyDer::from_pem_slice(own.key_pem.expose())
                    .map_err(|_| unusable("the client certificate's key", "no unencrypted private key in PEM"))?;
                builder.with_client_auth_cert(chain, key).map_err(|error| unusable("the client certificate", error))?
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

fn roots(tls: &Tls) -> Result<RootCertStore, AccessError> {
    let (what, mut roots) = ("the certificate authorities", RootCertStore::empty());
    match &tls.ca_pem {
        Some(pem) => {
            for certificate in certificates(what, pem)? {
                roots.add(certificate).map_err(|error| unusable(what, error))?;
            }
        }
        None => {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
    }
    if roots.is_empty() { Err(unusable(what, "this system has none; name one")) } else { Ok(roots) }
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

//! Verifies the certificates of brokers by the rules of Java and OpenSSL, for [`Verification`] other than `Strict`.
//!
//! Invariant: the broker proves that it has the key of a current certificate that is trusted itself, or that a chain of
//! certificate authorities links to a trusted one. A restriction that this module cannot check refuses the certificate.

use std::{net::IpAddr, sync::Arc};

use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime},
    server::ParsedCertificate,
};
use x509_cert::{
    Version,
    der::{
        self, Decode, Encode,
        asn1::AnyRef,
        oid::{AssociatedOid, db::rfc5280},
    },
    ext::pkix::{
        BasicConstraints, CertificatePolicies, ExtendedKeyUsage, KeyUsage, NameConstraints, SubjectAltName,
        name::GeneralName,
    },
    name::Name,
};

use crate::security::{AccessError, Verification};

/// Bounds the signatures that one handshake checks.
const INTERMEDIATES_MAX: usize = 10;

#[derive(Debug)]
pub(super) struct Verifier {
    roots: RootCertStore,
    trusted: Vec<Certificate>,
    checks_host: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

/// What verification needs of a certificate of any version.
#[derive(Debug)]
pub(super) struct Certificate {
    fields: x509_cert::Certificate,
    /// The bytes that the signature covers.
    signed: Vec<u8>,
    signature_algorithm: Vec<u8>,
    key_algorithm: Vec<u8>,
    pub(super) key: SubjectPublicKeyInfoDer<'static>,
    /// How many authorities may lie between it and a broker. `None` if it may sign no certificates.
    depth_max: Option<usize>,
    is_for_servers: bool,
    names: Vec<GeneralName>,
}

impl Verifier {
    pub(super) fn new(
        roots: RootCertStore,
        trusted: &[CertificateDer<'_>],
        verification: Verification,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Self {
        let trusted = trusted.iter().filter_map(|it| Certificate::parse(it).ok()).collect();
        Self { roots, trusted, checks_host: verification != Verification::AnyHost, algorithms }
    }

    /// Searches breadth first, because brokers send their chains in any order.
    fn verify_chain(&self, broker: &Certificate, sent: &[CertificateDer<'_>], now: UnixTime) -> Result<(), String> {
        broker.check(now)?;
        if self.trusted.iter().any(|it| it.signed == broker.signed) {
            return Ok(());
        }
        let sent: Vec<_> = sent.iter().take(INTERMEDIATES_MAX).filter_map(|it| Certificate::parse(it).ok()).collect();
        let mut unused: Vec<_> = sent.iter().filter(|it| !it.is_version_1()).collect();
        let mut reason = format!("its issuer {} leads to no trusted authority", broker.issuer());
        let mut reached = vec![broker];
        for depth in 0..=sent.len() {
            let mut has_issued = |issuer: &Certificate| {
                reached.iter().filter(|it| it.issuer() == issuer.subject()).any(|issued| {
                    self.verify_link(issued, issuer, depth, now).map_err(|failure| reason = failure).is_ok()
                })
            };
            if self.trusted.iter().any(&mut has_issued) {
                return Ok(());
            }
            (reached, unused) = unused.into_iter().partition(|it| has_issued(it));
        }
        Err(reason)
    }

    fn verify_link(
        &self,
        issued: &Certificate,
        issuer: &Certificate,
        depth: usize,
        now: UnixTime,
    ) -> Result<(), String> {
        issuer.check(now)?;
        if issuer.depth_max < Some(depth) {
            return Err(format!("{} may not sign the certificate of {}", issuer.subject(), issued.subject()));
        }
        let mut algorithms =
            self.algorithms.all.iter().filter(|it| *it.signature_alg_id() == *issued.signature_algorithm);
        if algorithms.any(|it| issuer.has_signed(*it, &issued.signed, issued.fields.signature().raw_bytes())) {
            return Ok(());
        }
        Err(format!("the signature on {} is wrong, or uses SHA-1, DSA or RSA below 2048 bits", issued.subject()))
    }
}

impl Certificate {
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, Error> {
        Self::decode(bytes).map_err(|_| CertificateError::BadEncoding.into())
    }

    fn decode(bytes: &[u8]) -> der::Result<Self> {
        let fields = x509_cert::Certificate::from_der(bytes)?;
        let signed = AnyRef::decode(&mut der::SliceReader::new(AnyRef::from_der(bytes)?.value())?)?;
        let content = |sequence: Vec<u8>| AnyRef::from_der(&sequence).map(|it| it.value().to_vec());
        let tbs = fields.tbs_certificate();
        let depth_max = match tbs.get_extension::<BasicConstraints>()? {
            Some((_, it)) => it.ca.then(|| it.path_len_constraint.map_or(usize::MAX, usize::from)),
            // Version 1 has no extensions. Such a root counts only if it is trusted.
            None => (tbs.version() == Version::V1 && tbs.issuer() == tbs.subject()).then_some(usize::MAX),
        };
        let signs_certificates = tbs.get_extension::<KeyUsage>()?.is_none_or(|(_, it)| it.key_cert_sign());
        let purposes = tbs.get_extension::<ExtendedKeyUsage>()?;
        let for_servers = [rfc5280::ID_KP_SERVER_AUTH, rfc5280::ANY_EXTENDED_KEY_USAGE];
        Ok(Self {
            signed: signed.to_der()?,
            signature_algorithm: content(tbs.signature().to_der()?)?,
            key_algorithm: content(tbs.subject_public_key_info().algorithm.to_der()?)?,
            key: tbs.subject_public_key_info().to_der()?.into(),
            depth_max: depth_max.filter(|_| signs_certificates),
            is_for_servers: purposes.is_none_or(|(_, all)| all.0.iter().any(|it| for_servers.contains(it))),
            names: tbs.get_extension::<SubjectAltName>()?.map(|(_, names)| names.0).unwrap_or_default(),
            fields,
        })
    }

    fn subject(&self) -> &Name {
        self.fields.tbs_certificate().subject()
    }

    fn issuer(&self) -> &Name {
        self.fields.tbs_certificate().issuer()
    }

    fn is_version_1(&self) -> bool {
        self.fields.tbs_certificate().version() == Version::V1
    }

    /// The checks for every certificate of a chain.
    fn check(&self, now: UnixTime) -> Result<(), String> {
        let (tbs, subject) = (self.fields.tbs_certificate(), self.subject());
        let (from, until) = (tbs.validity().not_before, tbs.validity().not_after);
        if !(from.to_unix_duration().as_secs()..=until.to_unix_duration().as_secs()).contains(&now.as_secs()) {
            return Err(format!("{subject} is valid only from {from} to {until}"));
        }
        if !self.is_for_servers {
            return Err(format!("the extended key usage of {subject} excludes servers"));
        }
        let known = [
            BasicConstraints::OID,
            KeyUsage::OID,
            ExtendedKeyUsage::OID,
            SubjectAltName::OID,
            CertificatePolicies::OID,
        ];
        let mut extensions = tbs.extensions().into_iter().flatten();
        match extensions.find(|it| it.extn_id == NameConstraints::OID || it.critical && !known.contains(&it.extn_id)) {
            Some(it) => {
                Err(format!("the extension {} of {subject} needs a chain that passes strict verification", it.extn_id))
            }
            None => Ok(()),
        }
    }

    fn has_signed(&self, algorithm: &dyn SignatureVerificationAlgorithm, message: &[u8], signature: &[u8]) -> bool {
        let key = self.fields.tbs_certificate().subject_public_key_info().subject_public_key.raw_bytes();
        *algorithm.public_key_alg_id() == *self.key_algorithm
            && algorithm.verify_signature(key, message, signature).is_ok()
    }

    /// The common name counts only without alternative DNS names (RFC 2818).
    fn names_host(&self, host: &str) -> bool {
        let address = host.parse().ok().map(|address| match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        });
        let domain = host.split_once('.').map(|(_, domain)| domain).filter(|_| address.is_none());
        let fits = |name: &str| match name.strip_prefix("*.") {
            Some(parent) => domain.is_some_and(|domain| domain.eq_ignore_ascii_case(parent)),
            None => name.eq_ignore_ascii_case(host),
        };
        let common_name = self.subject().common_name().ok().flatten();
        let has_dns_name = self.names.iter().any(|name| matches!(name, GeneralName::DnsName(_)));
        !has_dns_name && common_name.is_some_and(|name| fits(&name.value()))
            || self.names.iter().any(|name| match name {
                GeneralName::DnsName(name) => fits(name.as_str()),
                GeneralName::IpAddress(octets) => address.as_deref() == Some(octets.as_bytes()),
                _ => false,
            })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        broker: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let strict = ParsedCertificate::try_from(broker).and_then(|broker| {
            verify_server_cert_signed_by_trust_anchor(&broker, &self.roots, sent, now, self.algorithms.all)?;
            if self.checks_host { verify_server_name(&broker, host) } else { Ok(()) }
        });
        if strict.is_err() {
            let refuse = |reason| Error::Other(OtherError(Arc::new(AccessError::BrokerNotTrusted(reason))));
            let (broker, host) = (Certificate::parse(broker)?, host.to_str());
            self.verify_chain(&broker, sent, now).map_err(refuse)?;
            if self.checks_host && !broker.names_host(host.trim_end_matches('.')) {
                return Err(refuse(format!(
                    "{} does not name the host {host}; `--tls-verify any-host`, or an empty \
                     ssl.endpoint.identification.algorithm with a trust store, accepts that",
                    broker.subject()
                )));
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        broker: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let broker = Certificate::parse(broker)?;
        let mut algorithms = self.algorithms.mapping.iter().filter(|it| it.0 == signed.scheme).flat_map(|it| it.1);
        let is_valid = algorithms.any(|it| broker.has_signed(*it, message, signed.signature()));
        if is_valid { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        broker: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &Certificate::parse(broker)?.key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use ::tokio::net::{TcpListener, TcpStream};
    use rcgen::{
        BasicConstraints::{Constrained, Unconstrained},
        CertificateParams, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair,
    };
    use tokio_rustls::{
        TlsAcceptor,
        rustls::{
            self, ServerConfig,
            pki_types::{PrivateKeyDer, pem::PemObject},
            sign::{CertifiedKey, SingleCertAndKey},
        },
    };

    use super::*;
    use crate::{ClientCertificate, Secret, Tls, tokio::tls::Connector};

    /// The numbers of modes that accept a broker, from the most lenient one on.
    const NONE: usize = 0;
    const ANY_HOST: usize = 1;
    const COMPATIBLE: usize = 2;

    struct Party {
        chain: String,
        key: String,
        issuer: Issuer<'static, KeyPair>,
    }

    fn party(name: &str, parent: Option<&Party>, change: impl FnOnce(&mut CertificateParams)) -> Party {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.distinguished_name.push(DnType::CommonName, name);
        change(&mut params);
        let chain = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer).unwrap().pem() + &parent.chain,
            None => params.self_signed(&key).unwrap().pem(),
        };
        Party { chain, key: key.serialize_pem(), issuer: Issuer::new(params, key) }
    }

    fn authority(params: &mut CertificateParams) {
        params.is_ca = IsCa::Ca(Unconstrained);
    }

    /// How many modes connect to the host `one.kafka`. TLS 1.2 and 1.3 must agree.
    #[allow(deprecated, reason = "ring is the only provider here")]
    async fn modes(trusted: &str, chain: &str, key: &str) -> usize {
        let key =
            rustls::crypto::ring::sign::any_supported_type(&PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap());
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).map(Result::unwrap).collect();
        let own = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key.unwrap())));
        let (listener, mut results) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Vec::new());
        for &version in rustls::ALL_VERSIONS {
            let config = ServerConfig::builder_with_protocol_versions(&[version]).with_no_client_auth();
            let acceptor = TlsAcceptor::from(Arc::new(config.with_cert_resolver(own.clone())));
            for verification in [Verification::Strict, Verification::Compatible, Verification::AnyHost] {
                let connector =
                    Connector::new(&Tls { ca_pem: Some(trusted.into()), verification, ..Tls::default() }).unwrap();
                let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
                let accepting = acceptor.accept(listener.accept().await.unwrap().0);
                let (result, _) = ::tokio::join!(connector.connect("one.kafka", stream), accepting);
                assert!(matches!(result, Ok(_) | Err(AccessError::BrokerNotTrusted(_))), "{result:?}");
                results.push(usize::from(result.is_ok()));
            }
        }
        assert!(results[..3] == results[3..] && results[3..].is_sorted(), "{results:?}");
        results[..3].iter().sum()
    }

    #[::tokio::test]
    async fn certificates_of_version_1_need_the_setting_and_their_key() {
        let parts: Vec<_> = include_str!("version-1.pem").split("\n\n").collect();
        let [_, root, broker, key] = parts[..] else { panic!("{parts:?}") };
        let other_key = party("other", None, |_| {}).key;
        assert_eq!(modes(root, broker, key).await, COMPATIBLE);
        assert_eq!(modes(root, broker, &other_key).await, NONE);
        let as_client = |key: &str| {
            let certificate =
                Some(ClientCertificate { chain_pem: broker.into(), key_pem: Secret::new(key.to_owned()) });
            Tls { ca_pem: Some(root.into()), certificate, ..Tls::default() }.check()
        };
        assert!(as_client(key).is_ok() && as_client(&other_key).is_err());
    }

    #[::tokio::test]
    async fn lenient_modes_still_authenticate_the_broker() {
        let root = party("root", None, authority);
        let below = |parent: &Party| party("one.kafka", Some(parent), |_| {});
        let broker = |change: fn(&mut CertificateParams)| party("one.kafka", Some(&root), change);
        let last = party("last", Some(&root), |it| it.is_ca = IsCa::Ca(Constrained(0)));
        let limited = party("limited", Some(&root), |it| {
            let permitted_subtrees = vec![GeneralSubtree::DnsName("elsewhere".to_owned())];
            it.name_constraints = Some(rcgen::NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
            authority(it);
        });
        let cases = [
            (below(&root), COMPATIBLE),
            (below(&last), COMPATIBLE),
            (broker(authority), COMPATIBLE),
            (party("*.KAFKA", Some(&root), |_| {}), COMPATIBLE),
            (party("two.kafka", Some(&root), |_| {}), ANY_HOST),
            (broker(|it| it.subject_alt_names = vec![rcgen::SanType::DnsName("two".try_into().unwrap())]), ANY_HOST),
            (below(&limited), ANY_HOST),
            (broker(|it| it.not_after = rcgen::date_time_ymd(2001, 1, 1)), NONE),
            (broker(|it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]), NONE),
            (below(&party("root", None, authority)), NONE),
            (below(&party("no authority", Some(&root), |_| {})), NONE),
            (below(&party("too deep", Some(&last), authority)), NONE),
            (party("one.kafka", None, authority), NONE),
        ];
        for (index, (broker, expected)) in cases.into_iter().enumerate() {
            assert_eq!(modes(&root.chain, &broker.chain, &broker.key).await, expected, "case {index}");
        }
        assert_eq!(modes(&root.chain, &root.chain, &root.key).await, ANY_HOST);
        assert!(Tls { verification: Verification::AnyHost, ..Tls::default() }.check().is_err());
    }
}

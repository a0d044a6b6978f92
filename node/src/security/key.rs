//! The cluster key, and the certificates and the password that are derived from it.
//!
//! Each line of the file is one key. The first signs, and all are trusted: that is how a key is rotated.
//! Invariant: a key always yields the same certificate authority (CA), so nodes share nothing but the file.
//! All certificates use ECDSA with P-256, because Java before 15 has no Ed25519.

use std::{
    fs::File,
    io::{self, Read},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use kauri_core::security::{ADMIN, admin_password};
use kauri_protocol::sasl::Secret;
use p256::ecdsa::{Signature, SigningKey, signature::Signer};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm,
};
use tokio_rustls::rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer},
};

/// A client that sends this SNI name gets the cluster's certificate, and must present one signed by the cluster key.
pub const ADMIN_SERVER_NAME: &str = "admin.kauri.internal";

const SECRET_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error("{} cannot be read: {error}", path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error("{0} holds a secret, and every user of this machine has access to it: run chmod 600 {0}")]
    Exposed(String),
    #[error("{0} is empty")]
    Empty(String),
    #[error("{0} is not a cluster key: each line must be one that `kauri key new` has printed")]
    NotAKey(String),
}

/// The keys of a key file, at least one. The first signs, and all are trusted.
#[derive(Clone, Debug)]
pub struct ClusterKey(Vec<Secret>);

impl ClusterKey {
    /// Generates a key, as a line for the key file.
    pub fn new_line() -> Secret {
        Secret::new(BASE64_STANDARD.encode(random_bytes()) + "\n")
    }

    /// Empty lines and those that begin with `#` are skipped.
    pub fn read(path: &Path) -> Result<Self, SecretError> {
        Self::parse(&read_secret(path)?).ok_or_else(|| SecretError::NotAKey(path.display().to_string()))
    }

    pub(super) fn parse(text: &Secret) -> Option<Self> {
        let lines = str::from_utf8(text.expose()).ok()?.lines().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let keys = lines.map(|line| BASE64_STANDARD.decode(line).ok().filter(|key| key.len() == 32).map(Secret::new));
        keys.collect::<Option<Vec<_>>>().filter(|keys| !keys.is_empty()).map(Self)
    }

    pub fn keys(&self) -> &[Secret] {
        &self.0
    }

    pub fn admin_password(&self) -> Secret {
        admin_password(&self.0[0])
    }

    /// One bearer token for `/metrics` per key.
    pub fn metrics_tokens(&self) -> Vec<Secret> {
        let token = |key: &Secret| kauri_protocol::sasl::scram::printable(key.derive("metrics token", &[]).expose());
        self.0.iter().map(|key| Secret::new(token(key))).collect()
    }

    /// The CA certificates of all keys, for the trust stores of clients.
    pub fn ca_pem(&self) -> String {
        self.0.iter().map(|key| authority(key).pem()).collect()
    }

    /// A new certificate with which a client logs in as the administrator, and its private key.
    pub fn admin_certificate_pem(&self) -> (String, Secret) {
        let (certificate, key) = self
            .sign(ADMIN, Vec::new(), vec![ExtendedKeyUsagePurpose::ClientAuth])
            .expect("an empty list of host names is valid");
        (certificate.pem(), Secret::new(key.serialize_pem()))
    }

    /// A password for a service's user. Whoever has the key computes the same one.
    pub fn password_of(&self, user: &str) -> Secret {
        Secret::new(kauri_protocol::sasl::scram::printable(
            self.0[0].derive("service password", user.as_bytes()).expose(),
        ))
    }

    /// A new certificate for a server with these host names, and its private key. It is no login. `None` if a name is
    /// not ASCII.
    pub fn server_certificate_pem(&self, names: Vec<String>) -> Option<(String, Secret)> {
        let (certificate, key) = self.sign("Kauri service", names, vec![ExtendedKeyUsagePurpose::ServerAuth]).ok()?;
        Some((certificate.pem(), Secret::new(key.serialize_pem())))
    }

    pub(super) fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        self.0.iter().for_each(|key| roots.add(authority(key).der().clone()).expect("a generated CA is a valid root"));
        roots
    }

    /// A new certificate for these host names and addresses, and its private key. It fails if a name is not ASCII.
    pub(super) fn issue(
        &self,
        subject: &str,
        names: Vec<String>,
        purposes: Vec<ExtendedKeyUsagePurpose>,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), rcgen::Error> {
        let (certificate, key) = self.sign(subject, names, purposes)?;
        Ok((vec![certificate.into()], PrivatePkcs8KeyDer::from(key.serialize_der()).into()))
    }

    fn sign(
        &self,
        subject: &str,
        names: Vec<String>,
        purposes: Vec<ExtendedKeyUsagePurpose>,
    ) -> Result<(Certificate, KeyPair), rcgen::Error> {
        let mut parameters = parameters(subject, names)?;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = purposes;
        parameters.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Ok((parameters.signed_by(&key, &authority(&self.0[0]))?, key))
    }
}

/// Valid from 1975 to 4096, so that a node with a wrong clock is not cut off.
fn parameters(subject: &str, names: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = CertificateParams::new(names)?;
    (parameters.not_before, parameters.not_after) =
        (rcgen::date_time_ymd(1975, 1, 1), rcgen::date_time_ymd(4096, 1, 1));
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, subject);
    Ok(parameters)
}

fn authority(key: &Secret) -> CertifiedIssuer<'static, AuthorityKey> {
    let name: String = key.derive("ca name", &[]).expose()[..4].iter().map(|byte| format!("{byte:02x}")).collect();
    let mut parameters =
        parameters(&format!("Kauri cluster CA {name}"), Vec::new()).expect("an empty list of host names is valid");
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    CertifiedIssuer::self_signed(parameters, AuthorityKey::derive(key)).expect("the CA's parameters are valid")
}

/// The CA's key. It signs deterministically (RFC 6979), so the CA certificate has the same bytes every time.
struct AuthorityKey {
    private: SigningKey,
    public: Vec<u8>,
}

impl AuthorityKey {
    fn derive(key: &Secret) -> Self {
        // About one derived value in 2^32 is too large for a P-256 private key, so retry with a counter.
        let private =
            (0..=u8::MAX).find_map(|attempt| SigningKey::from_slice(key.derive("ca", &[attempt]).expose()).ok());
        let private = private.expect("one of 256 random values is a private key");
        Self { public: private.verifying_key().to_sec1_point(false).as_bytes().to_vec(), private }
    }
}

impl PublicKeyData for AuthorityKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for AuthorityKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature: Signature = self.private.sign(message);
        Ok(signature.to_der().as_bytes().to_vec())
    }
}

/// Reads a file without its final newline. The file may be group-readable, like secrets that Kubernetes mounts.
pub fn read_secret(path: &Path) -> Result<Secret, SecretError> {
    let unreadable = |error| SecretError::Unreadable { path: path.to_owned(), error };
    let file = File::open(path).map_err(unreadable)?;
    if file.metadata().map_err(unreadable)?.permissions().mode() & 0o006 != 0 {
        return Err(SecretError::Exposed(path.display().to_string()));
    }
    let mut bytes = Vec::new();
    file.take(SECRET_BYTES_MAX).read_to_end(&mut bytes).map_err(unreadable)?;
    for end in *b"\n\r" {
        bytes.pop_if(|last| *last == end);
    }
    if bytes.is_empty() { Err(SecretError::Empty(path.display().to_string())) } else { Ok(Secret::new(bytes)) }
}

/// Random bytes from the operating system.
pub fn random_bytes() -> [u8; 32] {
    crate::os::random().expect("every supported system provides random numbers")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_authority_is_determined_by_the_key() {
        let [first, second] = [(); 2].map(|()| ClusterKey::new_line());
        let pem = |lines: &[&[u8]]| ClusterKey::parse(&Secret::new(lines.concat())).unwrap().ca_pem();
        assert_ne!(pem(&[first.expose()]), pem(&[second.expose()]));
        assert_eq!(
            pem(&[first.expose(), b"# new\n\n", second.expose()]),
            pem(&[first.expose()]) + &pem(&[second.expose()])
        );
    }

    #[test]
    fn world_readable_files_and_passwords_are_refused_as_keys() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "correct horse battery staple\n").unwrap();
        assert!(matches!(ClusterKey::read(file.path()), Err(SecretError::NotAKey(_))));
        fs::write(file.path(), ClusterKey::new_line().expose()).unwrap();
        assert!(ClusterKey::read(file.path()).is_ok());
        fs::set_permissions(file.path(), PermissionsExt::from_mode(0o644)).unwrap();
        assert!(matches!(ClusterKey::read(file.path()), Err(SecretError::Exposed(_))));
    }
}

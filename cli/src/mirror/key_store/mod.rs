//! Reads Java's trust stores and key stores, JKS and PKCS#12 (RFC 7292), into the PEM that the SDK takes.
//!
//! Invariant: the content tells the format, whatever `ssl.keystore.type` says. A store is checked against its password
//! if one is given, as in Java. No error shows a password or a key.

mod password;

use base64::{Engine, engine::general_purpose::STANDARD};
use kauri_client::{ClientCertificate, Secret};
use x509_cert::{
    Certificate,
    der::{self, Decode, Encode, Reader, SliceReader, Tag, TagNumber, asn1::AnyRef, oid::ObjectIdentifier},
};

const JKS_MAGIC_AND_VERSION: &[u8] = b"\xfe\xed\xfe\xed\0\0\0\x02";
const DATA: &str = "1.2.840.113549.1.7.1";
const KEY_BAG: &str = "1.2.840.113549.1.12.10.1.1";
const ENCRYPTED_KEY_BAG: &str = "1.2.840.113549.1.12.10.1.2";
const CERTIFICATE_BAG: &str = "1.2.840.113549.1.12.10.1.3";
const LOCAL_KEY_ID: &str = "1.2.840.113549.1.9.21";
const TRUSTED_BY_JAVA: &str = "2.16.840.1.113894.746875.1.1";
const EC_KEY: &str = "1.2.840.10045.2.1";
const CONVERT: &str = "write it again with `keytool -importkeystore -deststoretype PKCS12`";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("it is no well-formed PEM, JKS or PKCS#12 file; {CONVERT}")]
    Malformed,
    #[error("it uses the unsupported algorithm {0}; {CONVERT}")]
    Algorithm(String),
    #[error(
        "its password is wrong or missing, or it is damaged; check ssl.truststore.password or ssl.keystore.password"
    )]
    Password,
    #[error("the password of its key is wrong or missing; check ssl.key.password")]
    KeyPassword,
    #[error("it has {0} keys; copy the client's into a store of its own with `keytool -importkeystore -srcalias`")]
    SeveralKeys(usize),
}

impl From<der::Error> for StoreError {
    fn from(_: der::Error) -> Self {
        Self::Malformed
    }
}

type Result<T> = std::result::Result<T, StoreError>;

/// Certificates and keys in DER.
#[derive(Default)]
pub(super) struct Store {
    trusted: Vec<Vec<u8>>,
    keys: Vec<Key>,
}

struct Key {
    pkcs8: Vec<u8>,
    is_encrypted: bool,
    /// Its own certificate is the first.
    chain: Vec<Vec<u8>>,
}

impl Store {
    pub(super) fn read(bytes: &[u8], password: Option<&str>) -> Result<Self> {
        if !bytes.starts_with(JKS_MAGIC_AND_VERSION) {
            return Self::pkcs12(bytes, password);
        }
        let (body, digest) = bytes.split_last_chunk().ok_or(StoreError::Malformed)?;
        password.map_or(Ok(()), |password| password::check_jks(body, digest, password))?;
        Self::jks(body).ok_or(StoreError::Malformed)
    }

    /// Java also trusts the certificate of each key, but not the rest of its chain.
    pub(super) fn trusted_pem(&self) -> Vec<u8> {
        let own = self.keys.iter().filter_map(|key| key.chain.first());
        self.trusted.iter().chain(own).flat_map(|it| pem("CERTIFICATE", it)).collect()
    }

    pub(super) fn client_certificate(&self, key_password: &str) -> Result<Option<ClientCertificate>> {
        let key = match &self.keys[..] {
            [] => return Ok(None),
            [key] => key,
            keys => return Err(StoreError::SeveralKeys(keys.len())),
        };
        let plain = if key.is_encrypted { decrypt_key(&key.pkcs8, key_password)? } else { key.pkcs8.clone() };
        Ok(Some(ClientCertificate {
            chain_pem: key.chain.iter().flat_map(|it| pem("CERTIFICATE", it)).collect(),
            key_pem: key_pem(&plain, key.chain.first().ok_or(StoreError::Malformed)?)?,
        }))
    }

    fn jks(mut body: &[u8]) -> Option<Self> {
        fn number(rest: &mut &[u8], width: usize) -> Option<usize> {
            Some(rest.split_off(..width)?.iter().fold(0, |sum, byte| (sum << 8) | usize::from(*byte)))
        }
        fn field(rest: &mut &[u8], width: usize) -> Option<Vec<u8>> {
            let length = number(rest, width)?;
            rest.split_off(..length).map(<[u8]>::to_vec)
        }
        let certificate = |rest: &mut &[u8]| field(rest, 2).and_then(|_type| field(rest, 4));
        let (rest, mut store) = (&mut body, Self::default());
        rest.split_off(..JKS_MAGIC_AND_VERSION.len())?;
        for _ in 0..number(rest, 4)? {
            let (kind, _alias, _date) = (number(rest, 4)?, field(rest, 2)?, rest.split_off(..8)?);
            match kind {
                1 => {
                    let pkcs8 = field(rest, 4)?;
                    let chain = (0..number(rest, 4)?).map(|_| certificate(rest)).collect::<Option<_>>()?;
                    store.keys.push(Key { pkcs8, is_encrypted: true, chain });
                }
                2 => store.trusted.push(certificate(rest)?),
                _ => return None,
            }
        }
        Some(store)
    }

    fn pkcs12(bytes: &[u8], password: Option<&str>) -> Result<Self> {
        let file = AnyRef::from_der(bytes)?;
        let safes = at(file, &[1, 1, 0])?.value();
        if let (Some(password), Ok(mac)) = (password, at(file, &[2])) {
            password::check_pkcs12(safes, mac, password)?;
        }
        // A private key and its certificate carry the same local key id.
        let (mut store, mut keys, mut certificates) = (Self::default(), Vec::new(), Vec::new());
        for safe in children(AnyRef::from_der(safes)?)? {
            let content = at(safe, &[1, 0])?;
            let bags = match kind(safe)?.as_str() {
                DATA => content.value().to_vec(),
                _ => password::decrypt(at(content, &[1, 1])?, at(content, &[1, 2])?.value(), password.unwrap_or(""))?
                    .ok_or(StoreError::Password)?,
            };
            for bag in children(AnyRef::from_der(&bags)?)? {
                let (value, attributes) = (at(bag, &[1, 0])?, at(bag, &[2]).and_then(children).unwrap_or_default());
                let attribute = |name: &str| attributes.iter().find(|it| kind(**it).is_ok_and(|it| it == name));
                let id = attribute(LOCAL_KEY_ID).map(|it| it.value().to_vec());
                match kind(bag)?.as_str() {
                    name @ (KEY_BAG | ENCRYPTED_KEY_BAG) => keys.push((id, value.to_der()?, name != KEY_BAG)),
                    CERTIFICATE_BAG => {
                        let certificate = at(value, &[1, 0])?.value().to_vec();
                        store.trusted.extend(attribute(TRUSTED_BY_JAVA).map(|_| certificate.clone()));
                        certificates.push((id, certificate));
                    }
                    _ => {}
                }
            }
        }
        let (ids, certificates): (Vec<_>, Vec<_>) = certificates.into_iter().unzip();
        for (id, pkcs8, is_encrypted) in keys {
            let own = ids.iter().position(|it| *it == id).unwrap_or(0);
            store.keys.push(Key { pkcs8, is_encrypted, chain: chain(&certificates, own) });
        }
        // OpenSSL marks no certificate as trusted.
        if store.keys.is_empty() && store.trusted.is_empty() {
            store.trusted = certificates;
        }
        Ok(store)
    }
}

/// A client certificate from PEM, whose key may be encrypted as PKCS#8.
pub(super) fn from_pem(chain_pem: Vec<u8>, key: Vec<u8>, key_password: &str) -> Result<ClientCertificate> {
    let decrypted = section(&key, "ENCRYPTED PRIVATE KEY").map(|it| decrypt_key(&it, key_password)).transpose()?;
    let key_pem = match decrypted.or_else(|| section(&key, "PRIVATE KEY")).zip(section(&chain_pem, "CERTIFICATE")) {
        Some((plain, certificate)) => key_pem(&plain, &certificate)?,
        None => Secret::new(key),
    };
    Ok(ClientCertificate { chain_pem, key_pem })
}

/// The certificate at `first`, followed by its issuers.
fn chain(all: &[Vec<u8>], first: usize) -> Vec<Vec<u8>> {
    let mut unused: Vec<_> = all.iter().map(|it| Certificate::from_der(it).ok()).collect();
    let (mut chain, mut next) = (Vec::new(), Some(first));
    while let Some((index, certificate)) = next.and_then(|index| Some((index, unused.get_mut(index)?.take()?))) {
        chain.push(all[index].clone());
        let tbs = certificate.tbs_certificate();
        let is_issuer = |it: &Certificate| it.tbs_certificate().subject() == tbs.issuer();
        next = unused.iter().position(|it| it.as_ref().is_some_and(is_issuer)).filter(|_| !is_issuer(&certificate));
    }
    chain
}

fn decrypt_key(encrypted: &[u8], password: &str) -> Result<Vec<u8>> {
    let key = AnyRef::from_der(encrypted)?;
    password::decrypt(at(key, &[0])?, at(key, &[1])?.value(), password)?.ok_or(StoreError::KeyPassword)
}

/// Java leaves the public half out of an elliptic-curve key, and ring needs it. The certificate has it.
fn key_pem(pkcs8: &[u8], certificate: &[u8]) -> Result<Secret> {
    let key = AnyRef::from_der(pkcs8)?;
    if kind(at(key, &[1])?)? != EC_KEY {
        return Ok(Secret::new(pem("PRIVATE KEY", pkcs8)));
    }
    let (private, certificate) = (AnyRef::from_der(at(key, &[2])?.value())?, Certificate::from_der(certificate)?);
    let public = certificate.tbs_certificate().subject_public_key_info().subject_public_key.to_der()?;
    let public = AnyRef::new(Tag::ContextSpecific { constructed: true, number: TagNumber(1) }, &public)?;
    Ok(Secret::new(pem("EC PRIVATE KEY", &[at(private, &[0])?, at(private, &[1])?, public].to_der()?)))
}

fn pem(label: &str, der: &[u8]) -> Vec<u8> {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der)).into_bytes()
}

fn section(pem: &[u8], label: &str) -> Option<Vec<u8>> {
    let (_, rest) = str::from_utf8(pem).ok()?.split_once(&format!("-----BEGIN {label}-----"))?;
    STANDARD.decode(rest.split_once('-')?.0.split_whitespace().collect::<String>()).ok()
}

fn children(parent: AnyRef<'_>) -> Result<Vec<AnyRef<'_>>> {
    let (mut reader, mut all) = (SliceReader::new(parent.value())?, Vec::new());
    while !reader.is_finished() {
        all.push(AnyRef::decode(&mut reader)?);
    }
    Ok(all)
}

/// Descends into a value, by the index of one child at each level.
fn at<'a>(value: AnyRef<'a>, path: &[usize]) -> Result<AnyRef<'a>> {
    path.iter().try_fold(value, |parent, index| children(parent)?.get(*index).copied().ok_or(StoreError::Malformed))
}

/// The object identifier with which a sequence begins.
fn kind(sequence: AnyRef<'_>) -> Result<String> {
    Ok(at(sequence, &[0])?.decode_as::<ObjectIdentifier>()?.to_string())
}

#[cfg(test)]
mod tests {
    use kauri_client::Tls;

    use super::*;

    /// `samples/make` wrote these, all with the same key and certificates. Each has the password of its key.
    const STORES: [(&[u8], &str); 3] = [
        (include_bytes!("samples/java.jks"), "key-secret"),
        (include_bytes!("samples/java-8.p12"), "secret"),
        (include_bytes!("samples/java-17.p12"), "secret"),
    ];

    #[test]
    fn stores_of_java_and_encrypted_pem_give_a_usable_key() {
        let count = |pem: &[u8]| String::from_utf8_lossy(pem).matches("BEGIN").count();
        let text = include_bytes!("samples/openssl.pem");
        let expected = from_pem(text.to_vec(), text.to_vec(), "secret").unwrap();
        for (bytes, key_password) in STORES {
            let store = Store::read(bytes, Some("secret")).unwrap();
            let (trusted, own) = (store.trusted_pem(), store.client_certificate(key_password).unwrap().unwrap());
            assert_eq!((count(&trusted), count(&own.chain_pem)), (2, 2));
            assert_eq!(own.key_pem.expose(), expected.key_pem.expose());
            Tls { ca_pem: Some(trusted), certificate: Some(own), ..Tls::default() }.check().unwrap();
            assert_eq!(store.client_certificate("wrong").err(), Some(StoreError::KeyPassword));
            assert_eq!(Store::read(bytes, Some("wrong")).err(), Some(StoreError::Password));
        }
        assert!(Store::read(STORES[0].0, None).is_ok());
        assert_eq!(Store::read(STORES[2].0, None).err(), Some(StoreError::Password));
    }

    #[test]
    fn damaged_stores_never_panic() {
        for (bytes, key_password) in STORES {
            for at in (0..bytes.len()).step_by(7) {
                assert!(Store::read(&bytes[..at], Some("secret")).is_err());
                let mut flipped = bytes.to_vec();
                flipped[at] ^= 0x81;
                Store::read(&flipped, None).and_then(|store| store.client_certificate(key_password)).ok();
            }
        }
    }
}

//! How stores use passwords: PBES2 (RFC 8018), the older schemes of PKCS#12 (RFC 7292), and those of JKS.
//!
//! Invariant: it only reads. Several of these ciphers are weak, and nothing is ever encrypted with them.

use std::num::NonZeroU32;

use aes::cipher::{Block, BlockCipherDecrypt, KeyInit};
use ring::{
    digest::{self, SHA1_FOR_LEGACY_USE_ONLY as SHA1, SHA1_OUTPUT_LEN, digest},
    hmac, pbkdf2,
};
use x509_cert::der::{Decode, Tag, Tagged, asn1::AnyRef};

use super::{Result, StoreError, at, children, kind};

/// Java's limit.
const ITERATIONS_MAX: u32 = 5_000_000;
const JKS_KEY: &str = "1.3.6.1.4.1.42.2.17.1.1";
const PBES2: &str = "1.2.840.113549.1.5.13";
const PBKDF2: &str = "1.2.840.113549.1.5.12";

/// Takes a key, an initialization vector and the encrypted bytes.
type Cipher = fn(&[u8], &[u8], &[u8]) -> Option<Vec<u8>>;

#[derive(Clone, Copy)]
enum Purpose {
    Key = 1,
    Vector = 2,
    Mac = 3,
}

pub(super) fn check_jks(body: &[u8], stored: &[u8; SHA1_OUTPUT_LEN], password: &str) -> Result<()> {
    let computed = digest(&SHA1, &[&utf16(password)[..], b"Mighty Aphrodite", body].concat());
    if computed.as_ref() == stored { Ok(()) } else { Err(StoreError::Password) }
}

pub(super) fn check_pkcs12(content: &[u8], mac: AnyRef<'_>, password: &str) -> Result<()> {
    let algorithm = match kind(at(mac, &[0, 0])?)?.as_str() {
        "1.3.14.3.2.26" => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
        "2.16.840.1.101.3.4.2.1" => hmac::HMAC_SHA256,
        "2.16.840.1.101.3.4.2.2" => hmac::HMAC_SHA384,
        "2.16.840.1.101.3.4.2.3" => hmac::HMAC_SHA512,
        other => return Err(StoreError::Algorithm(other.to_owned())),
    };
    let (hash, rounds) = (algorithm.digest_algorithm(), at(mac, &[2]).map_or(Ok(NonZeroU32::MIN), iterations)?);
    let key = derive(hash, password, at(mac, &[1])?.value(), rounds, Purpose::Mac, hash.output_len());
    hmac::verify(&hmac::Key::new(algorithm, &key), content, at(mac, &[0, 1])?.value()).map_err(|_| StoreError::Password)
}

/// Decrypts a value in DER. `None` if the password is wrong.
pub(super) fn decrypt(algorithm: AnyRef<'_>, encrypted: &[u8], password: &str) -> Result<Option<Vec<u8>>> {
    let pkcs12 = |cipher: Cipher, key_bytes| -> Result<_> {
        let (salt, rounds) = (at(algorithm, &[1, 0])?.value(), iterations(at(algorithm, &[1, 1])?)?);
        let derive = |purpose, bytes| derive(&SHA1, password, salt, rounds, purpose, bytes);
        Ok(cipher(&derive(Purpose::Key, key_bytes), &derive(Purpose::Vector, 8), encrypted))
    };
    let plain = match kind(algorithm)?.as_str() {
        JKS_KEY => jks_key(encrypted, password),
        PBES2 => pbes2(at(algorithm, &[1, 0])?, at(algorithm, &[1, 1])?, encrypted, password)?,
        "1.2.840.113549.1.12.1.3" => pkcs12(cbc::<des::TdesEde3>, 24)?,
        "1.2.840.113549.1.12.1.5" => pkcs12(cbc::<rc2::Rc2>, 16)?,
        "1.2.840.113549.1.12.1.6" => pkcs12(cbc::<rc2::Rc2>, 5)?,
        other => return Err(StoreError::Algorithm(other.to_owned())),
    };
    Ok(plain.filter(|plain| AnyRef::from_der(plain).is_ok()))
}

fn pbes2(derivation: AnyRef<'_>, scheme: AnyRef<'_>, encrypted: &[u8], password: &str) -> Result<Option<Vec<u8>>> {
    let (cipher, key_bytes): (Cipher, usize) = match (kind(derivation)?.as_str(), kind(scheme)?.as_str()) {
        (PBKDF2, "2.16.840.1.101.3.4.1.2") => (cbc::<aes::Aes128>, 16),
        (PBKDF2, "2.16.840.1.101.3.4.1.22") => (cbc::<aes::Aes192>, 24),
        (PBKDF2, "2.16.840.1.101.3.4.1.42") => (cbc::<aes::Aes256>, 32),
        (PBKDF2, "1.2.840.113549.3.7") => (cbc::<des::TdesEde3>, 24),
        (PBKDF2, other) | (other, _) => return Err(StoreError::Algorithm(other.to_owned())),
    };
    let parameters = at(derivation, &[1])?;
    let hash = children(parameters)?.into_iter().find(|it| it.tag() == Tag::Sequence);
    let hash = match hash.map(kind).transpose()?.as_deref() {
        None | Some("1.2.840.113549.2.7") => pbkdf2::PBKDF2_HMAC_SHA1,
        Some("1.2.840.113549.2.9") => pbkdf2::PBKDF2_HMAC_SHA256,
        Some("1.2.840.113549.2.10") => pbkdf2::PBKDF2_HMAC_SHA384,
        Some("1.2.840.113549.2.11") => pbkdf2::PBKDF2_HMAC_SHA512,
        Some(other) => return Err(StoreError::Algorithm(other.to_owned())),
    };
    let (salt, mut key) = (at(parameters, &[0])?.value(), vec![0; key_bytes]);
    pbkdf2::derive(hash, iterations(at(parameters, &[1])?)?, salt, password.as_bytes(), &mut key);
    Ok(cipher(&key, at(scheme, &[1])?.value(), encrypted))
}

fn jks_key(encrypted: &[u8], password: &str) -> Option<Vec<u8>> {
    let hash = |bytes: &[u8]| digest(&SHA1, &[&utf16(password)[..], bytes].concat()).as_ref().to_vec();
    let (salt, rest) = encrypted.split_at_checked(SHA1_OUTPUT_LEN)?;
    let (key, check) = rest.split_last_chunk::<SHA1_OUTPUT_LEN>()?;
    let stream = std::iter::successors(Some(hash(salt)), |last| Some(hash(last))).flatten();
    let plain: Vec<u8> = key.iter().zip(stream).map(|(byte, mask)| byte ^ mask).collect();
    (hash(&plain) == check).then_some(plain)
}

fn cbc<C: BlockCipherDecrypt + KeyInit>(key: &[u8], vector: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
    let (cipher, mut plain, mut previous) = (C::new_from_slice(key).ok()?, Vec::<u8>::new(), vector);
    for chunk in encrypted.chunks(C::block_size()) {
        let mut block = Block::<C>::try_from(chunk).ok()?;
        cipher.decrypt_block(&mut block);
        plain.extend(block.iter().zip(previous).map(|(byte, mask)| byte ^ mask));
        previous = chunk;
    }
    let padding = *plain.last()?;
    let length = plain.len().checked_sub(padding.into())?;
    plain.split_off(length).iter().all(|byte| *byte == padding).then_some(plain)
}

/// Appendix B.2 of RFC 7292.
fn derive(
    hash: &'static digest::Algorithm,
    password: &str,
    salt: &[u8],
    rounds: NonZeroU32,
    purpose: Purpose,
    bytes: usize,
) -> Vec<u8> {
    let width = hash.block_len();
    let fill = |part: &[u8]| part.iter().copied().cycle().take(part.len().next_multiple_of(width)).collect::<Vec<_>>();
    let mut input = [vec![purpose as u8; width], fill(salt), fill(&utf16(&format!("{password}\0")))].concat();
    let mut output = Vec::new();
    while output.len() < bytes {
        let piece = (1..rounds.get()).fold(digest(hash, &input), |last, _| digest(hash, last.as_ref()));
        output.extend_from_slice(piece.as_ref());
        for block in input[width..].chunks_mut(width) {
            let mut carry = 1u8;
            for (byte, added) in block.iter_mut().zip(fill(piece.as_ref())).rev() {
                [carry, *byte] = (u16::from(*byte) + u16::from(added) + u16::from(carry)).to_be_bytes();
            }
        }
    }
    output.truncate(bytes);
    output
}

fn iterations(count: AnyRef<'_>) -> Result<NonZeroU32> {
    NonZeroU32::new(count.decode_as::<u32>()?).filter(|it| it.get() <= ITERATIONS_MAX).ok_or(StoreError::Malformed)
}

fn utf16(password: &str) -> Vec<u8> {
    password.encode_utf16().flat_map(u16::to_be_bytes).collect()
}

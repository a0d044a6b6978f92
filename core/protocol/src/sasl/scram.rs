//! SCRAM (RFC 5802, RFC 7677) as Kafka speaks it: no channel binding, and passwords are UTF-8 without SASLprep.
//!
//! Invariant: a proof covers both nonces, so no recorded message is valid in another exchange.

use std::ops::RangeInclusive;

use base64::{Engine, prelude::BASE64_STANDARD as BASE64};
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256, Sha512};

use super::Secret;

/// The iterations of PBKDF2 that Kafka accepts.
pub const ITERATIONS: RangeInclusive<u32> = 4096..=16384;

/// The hash function of a SCRAM mechanism, numbered as in KIP-554.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hash {
    Sha256 = 1,
    Sha512 = 2,
}

impl Hash {
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    #[must_use]
    pub fn from_code(code: i8) -> Option<Self> {
        Self::ALL.into_iter().find(|hash| *hash as i8 == code)
    }

    /// The length of a digest in bytes.
    #[must_use]
    pub const fn bytes(self) -> usize {
        32 * self as usize
    }

    /// PBKDF2. It takes milliseconds.
    #[must_use]
    pub fn salt_password(self, password: &Secret, salt: &[u8], iterations: u32) -> Secret {
        let mut salted = vec![0; self.bytes()];
        match self {
            Self::Sha256 => pbkdf2::pbkdf2_hmac::<Sha256>(password.expose(), salt, iterations, &mut salted),
            Self::Sha512 => pbkdf2::pbkdf2_hmac::<Sha512>(password.expose(), salt, iterations, &mut salted),
        }
        Secret::new(salted)
    }

    pub(super) fn hmac(self, key: &[u8], parts: &[&[u8]]) -> Secret {
        fn of<M: Mac + KeyInit>(key: &[u8], parts: &[&[u8]]) -> Secret {
            let mut mac = M::new_from_slice(key).expect("HMAC takes keys of any length");
            parts.iter().for_each(|part| mac.update(part));
            Secret::new(&mac.finalize().into_bytes()[..])
        }
        match self {
            Self::Sha256 => of::<Hmac<Sha256>>(key, parts),
            Self::Sha512 => of::<Hmac<Sha512>>(key, parts),
        }
    }

    fn digest(self, bytes: &[u8]) -> Secret {
        match self {
            Self::Sha256 => Secret::new(&Sha256::digest(bytes)[..]),
            Self::Sha512 => Secret::new(&Sha512::digest(bytes)[..]),
        }
    }

    fn client_key(self, salted_password: &Secret) -> Secret {
        self.hmac(salted_password.expose(), &[b"Client Key"])
    }
}

/// The keys that a server stores for a password. They are not sufficient to log in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    pub stored: Secret,
    pub server: Secret,
}

impl Keys {
    #[must_use]
    pub fn new(hash: Hash, salted_password: &Secret) -> Self {
        let stored = hash.digest(hash.client_key(salted_password).expose());
        Self { stored, server: hash.hmac(salted_password.expose(), &[b"Server Key"]) }
    }
}

/// Formats 130 bits of `random` in base 36, as Kafka's Java tools do for a salt or nonce.
///
/// # Panics
///
/// If there are fewer than 17 bytes.
#[must_use]
pub fn printable(random: &[u8]) -> String {
    let mut number = random[..17].to_vec();
    number[0] &= 3;
    let mut digits = Vec::new();
    while digits.is_empty() || number.iter().any(|byte| *byte != 0) {
        let mut rest = 0;
        for byte in &mut number {
            let value = rest << 8 | u32::from(*byte);
            (*byte, rest) = ((value / 36) as u8, value % 36);
        }
        digits.extend(char::from_digit(rest, 36));
    }
    digits.into_iter().rev().collect()
}

/// The first message of a client, as a server reads it.
#[derive(Debug)]
pub struct ClientFirst<'a> {
    pub user: String,
    header: &'a str,
    bare: &'a str,
    nonce: &'a str,
}

impl<'a> ClientFirst<'a> {
    /// `None` if the message is malformed, or asks for channel binding or to act as another user.
    #[must_use]
    pub fn parse(message: &'a [u8]) -> Option<Self> {
        let message = str::from_utf8(message).ok()?;
        let (acts_as, bare) = message.strip_prefix("n,")?.split_once(',')?;
        // Split only at commas, because a nonce may contain `=` and `;`.
        let mut fields = bare.split(',');
        let (name, nonce) = (fields.next()?.strip_prefix("n=")?, fields.next()?.strip_prefix("r=")?);
        let is_escaped = name.split('=').skip(1).all(|rest| rest.starts_with("2C") || rest.starts_with("3D"));
        let is_valid =
            is_escaped && !nonce.is_empty() && (acts_as.is_empty() || acts_as.strip_prefix("a=") == Some(name));
        let user = name.replace("=2C", ",").replace("=3D", "=");
        is_valid.then(|| Self { user, header: &message[..message.len() - bare.len()], bare, nonce })
    }

    /// The server's first message, and the state for verifying the proof. `nonce` is fresh, printable and has no comma.
    #[must_use]
    pub fn challenge(self, hash: Hash, salt: &[u8], iterations: u32, nonce: &str) -> (String, Challenge) {
        let nonce = format!("{}{nonce}", self.nonce);
        let message = format!("r={nonce},s={},i={iterations}", BASE64.encode(salt));
        let transcript = format!("{},{message},", self.bare);
        (message, Challenge { hash, user: self.user, binding: BASE64.encode(self.header), nonce, transcript })
    }
}

/// A server that waits for the client's proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Challenge {
    pub hash: Hash,
    pub user: String,
    binding: String,
    nonce: String,
    transcript: String,
}

impl Challenge {
    /// Verifies the proof in the client's final message against `keys`. If it is valid, returns the server's reply.
    #[must_use]
    pub fn verify(&self, message: &[u8], keys: &Keys) -> Option<String> {
        let (unproven, proof) = str::from_utf8(message).ok()?.rsplit_once(",p=")?;
        let mut fields = unproven.split(',');
        let (binding, nonce) = (fields.next()?.strip_prefix("c=")?, fields.next()?.strip_prefix("r=")?);
        let proof = BASE64.decode(proof).ok().filter(|proof| proof.len() == self.hash.bytes())?;
        let sign = |key: &Secret| self.hash.hmac(key.expose(), &[self.transcript.as_bytes(), unproven.as_bytes()]);
        let is_proven = self.hash.digest(xor(&proof, &sign(&keys.stored)).expose()) == keys.stored;
        // librdkafka before 2.6.1 prepends its own nonce to the combined nonce, so compare only the suffix.
        let is_this_exchange = binding == self.binding && nonce.ends_with(&self.nonce);
        (is_proven && is_this_exchange).then(|| format!("v={}", BASE64.encode(sign(&keys.server).expose())))
    }
}

/// A client that waits for the server's first message.
#[derive(Clone, Debug)]
pub struct Client {
    hash: Hash,
    nonce: String,
    bare: String,
}

impl Client {
    /// The client and its first message. `nonce` is fresh, printable and has no comma.
    #[must_use]
    pub fn start(hash: Hash, user: &str, nonce: &str) -> (Self, String) {
        let bare = format!("n={},r={nonce}", user.replace('=', "=3D").replace(',', "=2C"));
        let message = format!("n,,{bare}");
        (Self { hash, nonce: nonce.to_owned(), bare }, message)
    }

    /// The client's last message, and the server's expected last message. `salt_password` gets salt and iterations.
    /// `None` if the server's message is malformed, has another nonce, or names iterations outside [`ITERATIONS`].
    pub fn prove(&self, message: &[u8], salt_password: impl FnOnce(&[u8], u32) -> Secret) -> Option<(String, Secret)> {
        let message = str::from_utf8(message).ok()?;
        let mut fields = message.split(',');
        let nonce = fields.next()?.strip_prefix("r=").filter(|nonce| nonce.starts_with(&self.nonce))?;
        let salt = BASE64.decode(fields.next()?.strip_prefix("s=")?).ok()?;
        let iterations = fields.next()?.strip_prefix("i=")?.parse().ok().filter(|count| ITERATIONS.contains(count))?;
        let salted = salt_password(&salt, iterations);
        let (keys, unproven) = (Keys::new(self.hash, &salted), format!("c=biws,r={nonce}"));
        let transcript = format!("{},{message},{unproven}", self.bare);
        let sign = |key: &Secret| self.hash.hmac(key.expose(), &[transcript.as_bytes()]);
        let proof = xor(self.hash.client_key(&salted).expose(), &sign(&keys.stored));
        let expected = Secret::new(format!("v={}", BASE64.encode(sign(&keys.server).expose())));
        Some((format!("{unproven},p={}", BASE64.encode(proof.expose())), expected))
    }
}

fn xor(bytes: &[u8], mask: &Secret) -> Secret {
    Secret::new(bytes.iter().zip(mask.expose()).map(|(byte, mask)| byte ^ mask).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: Hash = Hash::Sha256;

    #[test]
    fn messages_match_rfc_7677_and_a_replayed_proof_is_refused() {
        let (password, salt) = (Secret::new("pencil"), BASE64.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap());
        let keys = Keys::new(HASH, &HASH.salt_password(&password, &salt, 4096));
        let (client, first) = Client::start(HASH, "user", "rOprNGfwEbeRWgbNEkqO");
        let challenge = |nonce| ClientFirst::parse(first.as_bytes()).unwrap().challenge(HASH, &salt, 4096, nonce);
        let (second, server) = challenge("%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0");
        let (third, expected) =
            client.prove(second.as_bytes(), |salt, count| HASH.salt_password(&password, salt, count)).unwrap();
        assert!(third.ends_with(",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="), "{third}");
        assert_eq!(expected, Secret::new("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="));
        assert_eq!(server.verify(third.as_bytes(), &keys).map(Secret::new), Some(expected));
        assert_eq!(server.verify(third.as_bytes(), &Keys::new(HASH, &password)), None);
        assert_eq!(challenge("fresh").1.verify(third.as_bytes(), &keys), None);
    }

    #[test]
    fn names_are_escaped() {
        let (_, first) = Client::start(HASH, "a=2C,b", "x=;y");
        assert_eq!(ClientFirst::parse(first.as_bytes()).unwrap().user, "a=2C,b");
        for malformed in
            ["n,,n=a=b,r=x", "n,a=admin,n=bob,r=x", "p=tls-unique,,n=bob,r=x", "n,,m=1,n=bob,r=x", "n,,n=bob,r="]
        {
            assert!(ClientFirst::parse(malformed.as_bytes()).is_none(), "{malformed}");
        }
    }

    #[test]
    fn salts_match_the_java_format() {
        // new BigInteger(130 one bits).toString(36) has 26 digits.
        assert_eq!((printable(&[0xff; 17]).len(), printable(&[0; 17])), (26, "0".to_owned()));
        assert_eq!(printable(&[&[0; 15][..], &[5, 15]].concat()), "zz");
    }
}

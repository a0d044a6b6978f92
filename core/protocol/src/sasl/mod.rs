//! The messages of SASL mechanisms, as they travel in SaslAuthenticate.
//!
//! Has no users, sessions or randomness: broker and client bring their own.

pub mod scram;

use std::fmt;

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// How a client logs in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    Scram(scram::Hash),
    /// RFC 4616.
    Plain,
    /// RFC 7628.
    OAuthBearer,
}

impl Mechanism {
    pub const ALL: [Self; 4] =
        [Self::Scram(scram::Hash::Sha256), Self::Scram(scram::Hash::Sha512), Self::Plain, Self::OAuthBearer];

    /// The mechanism's name in SaslHandshake.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Scram(scram::Hash::Sha256) => "SCRAM-SHA-256",
            Self::Scram(scram::Hash::Sha512) => "SCRAM-SHA-512",
            Self::Plain => "PLAIN",
            Self::OAuthBearer => "OAUTHBEARER",
        }
    }
}

/// A password, key or token. It is never printed, is compared in constant time, and is overwritten when it is dropped.
#[derive(Clone)]
pub struct Secret(Zeroizing<Vec<u8>>);

impl Secret {
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Self(Zeroizing::new(bytes.into()))
    }

    #[must_use]
    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    /// Derives a 32-byte secret for one purpose. It reveals neither this secret nor other derived secrets.
    #[must_use]
    pub fn derive(&self, purpose: &str, subject: &[u8]) -> Self {
        scram::Hash::Sha256.hmac(self.expose(), &[purpose.as_bytes(), b"\0", subject])
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.expose().ct_eq(other.expose()).into()
    }
}

impl Eq for Secret {}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The one message of a client that logs in with PLAIN.
#[must_use]
pub fn plain_message(user: &str, password: &Secret) -> Vec<u8> {
    [b"\0", user.as_bytes(), b"\0", password.expose()].concat()
}

/// User and password. `None` if the message is malformed, or asks to act as another user.
#[must_use]
pub fn parse_plain(message: &[u8]) -> Option<(&str, Secret)> {
    let mut parts = str::from_utf8(message).ok()?.split('\0');
    let (acts_as, user, password) = (parts.next()?, parts.next()?, parts.next()?);
    let is_valid = parts.next().is_none() && !password.is_empty() && (acts_as.is_empty() || acts_as == user);
    is_valid.then(|| (user, Secret::new(password)))
}

/// The first message of a client that logs in with OAUTHBEARER.
#[must_use]
pub fn bearer_message(token: &Secret) -> Vec<u8> {
    [b"n,,\x01auth=Bearer ", token.expose(), b"\x01\x01"].concat()
}

/// Returns the authorization id, which may be empty, and the token. Extensions (KIP-342) are ignored.
#[must_use]
pub fn parse_bearer(message: &[u8]) -> Option<(&str, Secret)> {
    let (header, pairs) = str::from_utf8(message).ok()?.strip_suffix("\x01\x01")?.split_once(",\x01")?;
    let acts_as = match header.strip_prefix("n,")? {
        "" => "",
        named => named.strip_prefix("a=")?,
    };
    let (scheme, token) = pairs.split('\x01').find_map(|pair| pair.strip_prefix("auth="))?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| (acts_as, Secret::new(token.trim_start())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_names_one_user_and_a_password() {
        let password = Secret::new("pw");
        assert_eq!(parse_plain(&plain_message("bob", &password)), Some(("bob", password.clone())));
        assert_eq!(parse_plain(b"bob\0bob\0pw"), Some(("bob", password)));
        for malformed in [&b"admin\0bob\0pw"[..], b"\0bob\0", b"\0bob", b"\0bob\0pw\0", b"\0\xff\0pw"] {
            assert_eq!(parse_plain(malformed), None);
        }
    }

    #[test]
    fn a_bearer_token_is_found_among_extensions() {
        let token = Secret::new("a.b.c");
        assert_eq!(parse_bearer(&bearer_message(&token)), Some(("", token.clone())));
        assert_eq!(parse_bearer(b"n,a=bob,\x01auth=Bearer a.b.c\x01trace=1\x01\x01"), Some(("bob", token)));
        assert_eq!(parse_bearer(b"n,,\x01auth=Basic a.b.c\x01\x01"), None);
        assert_eq!(parse_bearer(b"\x01"), None);
    }

    #[test]
    fn a_secret_is_not_printed() {
        assert_eq!(format!("{:?}", Some(Secret::new("pw"))), "Some(Secret)");
    }
}

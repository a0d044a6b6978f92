//! JSON Web Tokens (RFC 7519), and the key set of the provider that signs them (RFC 7517).
//!
//! Invariant: nothing of a token's payload is read before a key of the set has verified its signature, with that key's
//! own algorithm. The core judges the claims.

use std::{error::Error, fs, path::PathBuf, str::FromStr, sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::{Request, Uri, body::Bytes, client::conn::http1, header::HOST};
use hyper_util::rt::TokioIo;
use kauri_core::{security::Claims, time::Wall};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde_json::Value;
use slog::{Logger, warn};
use tokio::{
    net::TcpStream,
    sync::Mutex,
    time::{Instant, timeout},
};
use tokio_rustls::{
    TlsConnector,
    rustls::{ClientConfig, RootCertStore, pki_types::ServerName},
};

const REFRESH_AFTER: Duration = Duration::from_secs(3600);
/// The minimum interval between refetches of the key set triggered by tokens with an unknown key.
const FETCH_PAUSE: Duration = Duration::from_secs(60);
/// The timeout of a fetch, and the retry interval while there are no keys.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const KEY_SET_BYTES_MAX: usize = 1 << 20;

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JwksSource {
    File(PathBuf),
    Https(Uri),
}

/// The provider's keys, as they were read last.
pub struct Jwks {
    source: JwksSource,
    state: Mutex<State>,
}

struct State {
    keys: Vec<(Option<String>, Key)>,
    stale_at: Instant,
    may_fetch_at: Instant,
}

enum Key {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    P256(Vec<u8>),
    Ed25519(Vec<u8>),
}

impl FromStr for JwksSource {
    type Err = ();

    /// Refuses plain HTTP, because an attacker who replaces the keys could log in as any user.
    fn from_str(text: &str) -> Result<Self, ()> {
        match text.split_once("://") {
            Some(("https", _)) => text.parse().ok().filter(|uri: &Uri| uri.host().is_some()).map(Self::Https).ok_or(()),
            None if !text.is_empty() => Ok(Self::File(text.into())),
            _ => Err(()),
        }
    }
}

impl Jwks {
    /// Reads a file at once. A URL is fetched at the first login: the provider may be down when the node starts.
    pub fn new(source: JwksSource) -> Result<Self, Failure> {
        let keys = if let JwksSource::File(path) = &source { parse_keys(&fs::read(path)?)? } else { Vec::new() };
        let now = Instant::now();
        let stale_at = if keys.is_empty() { now } else { now + REFRESH_AFTER };
        Ok(Self { source, state: Mutex::new(State { keys, stale_at, may_fetch_at: now }) })
    }

    /// The error says why the token is refused.
    pub(crate) async fn verify(&self, token: &[u8], logger: &Logger) -> Result<Claims, &'static str> {
        const MALFORMED: &str = "the token is not a signed JSON Web Token";
        let (signed, signature) =
            str::from_utf8(token).ok().and_then(|token| token.rsplit_once('.')).ok_or(MALFORMED)?;
        let (header, payload) = signed.split_once('.').ok_or(MALFORMED)?;
        // `crit` lists extensions that must be understood, and none is supported.
        let header = json(header).filter(|header| header.get("crit").is_none()).ok_or(MALFORMED)?;
        let (id, signature) = (header["kid"].as_str(), decode(signature).ok_or(MALFORMED)?);
        let is_named = |(own, _): &&(Option<String>, Key)| id.is_none() || own.as_deref() == id;
        let (mut state, now) = (self.state.lock().await, Instant::now());
        if state.may_fetch_at <= now && (state.stale_at <= now || !state.keys.iter().any(|key| is_named(&key))) {
            match timeout(FETCH_TIMEOUT, self.fetch()).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(keys) => (state.keys, state.stale_at) = (keys, now + REFRESH_AFTER),
                Err(reason) => {
                    warn!(logger, "the keys of oauth_jwks cannot be read, and the old ones stay"; "reason" => %reason);
                }
            }
            state.may_fetch_at = Instant::now() + if state.keys.is_empty() { FETCH_TIMEOUT } else { FETCH_PAUSE };
        }
        let mut keys = state.keys.iter().filter(is_named).filter(|(_, key)| header["alg"] == key.algorithm());
        if !keys.any(|(_, key)| key.verifies(signed.as_bytes(), &signature)) {
            return Err("no key of oauth_jwks has signed the token with RS256, ES256 or EdDSA");
        }
        json(payload).as_ref().and_then(claims).ok_or("the token lacks one of sub, iss, aud, iat and exp")
    }

    async fn fetch(&self) -> Result<Vec<(Option<String>, Key)>, Failure> {
        let uri = match &self.source {
            JwksSource::File(path) => return parse_keys(&fs::read(path)?),
            JwksSource::Https(uri) => uri,
        };
        let host = uri.host().expect("a validated JWKS URL has a host").trim_matches(['[', ']']);
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let builder = ClientConfig::builder_with_provider(super::provider()).with_safe_default_protocol_versions()?;
        let connector = TlsConnector::from(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()));
        let stream = TcpStream::connect((host, uri.port_u16().unwrap_or(443))).await?;
        let stream = connector.connect(ServerName::try_from(host.to_owned())?, stream).await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let request = Request::get(uri.path_and_query().map_or("/", |path| path.as_str()));
        let request = request
            .header(HOST, uri.authority().expect("a validated JWKS URL has a host").as_str())
            .body(Empty::<Bytes>::new())?;
        let read = async move {
            let response = sender.send_request(request).await?;
            if !response.status().is_success() {
                return Err(format!("the server responded with {}", response.status()).into());
            }
            parse_keys(&Limited::new(response.into_body(), KEY_SET_BYTES_MAX).collect().await?.to_bytes())
        };
        // The HTTP connection ends once its request sender is dropped. Its errors surface through `read`.
        tokio::join!(read, connection).0
    }
}

impl Key {
    fn parse(key: &Value) -> Option<Self> {
        let number = |name: &str| decode(key[name].as_str()?);
        // Some providers put a zero in front of the modulus.
        let unpadded = |name| number(name).map(|bytes| bytes.into_iter().skip_while(|byte| *byte == 0).collect());
        let parsed = match (key["kty"].as_str()?, key["crv"].as_str()) {
            ("RSA", _) => Self::Rsa(RsaPublicKeyComponents { n: unpadded("n")?, e: unpadded("e")? }),
            ("EC", Some("P-256")) => Self::P256([vec![4], number("x")?, number("y")?].concat()),
            ("OKP", Some("Ed25519")) => Self::Ed25519(number("x")?),
            _ => return None,
        };
        let allows = |name: &str, wanted: &str| key.get(name).is_none_or(|value| value == wanted);
        (allows("use", "sig") && allows("alg", parsed.algorithm())).then_some(parsed)
    }

    fn algorithm(&self) -> &'static str {
        match self {
            Self::Rsa(_) => "RS256",
            Self::P256(_) => "ES256",
            Self::Ed25519(_) => "EdDSA",
        }
    }

    fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Rsa(key) => key.verify(&RSA_PKCS1_2048_8192_SHA256, message, signature),
            Self::P256(key) => UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key).verify(message, signature),
            Self::Ed25519(key) => UnparsedPublicKey::new(&ED25519, key).verify(message, signature),
        }
        .is_ok()
    }
}

fn parse_keys(text: &[u8]) -> Result<Vec<(Option<String>, Key)>, Failure> {
    let set: Value = serde_json::from_slice(text)?;
    let keys = set["keys"].as_array().into_iter().flatten();
    let keys: Vec<_> =
        keys.filter_map(|key| Some((key["kid"].as_str().map(str::to_owned), Key::parse(key)?))).collect();
    if keys.is_empty() { Err("the set has no key for RS256, ES256 or EdDSA".into()) } else { Ok(keys) }
}

fn claims(payload: &Value) -> Option<Claims> {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let time = |seconds: &Value| Some(Wall((seconds.as_f64()? * 1000.0) as i64));
    let issued = time(&payload["iat"])?;
    Some(Claims {
        subject: text(&payload["sub"])?,
        issuer: text(&payload["iss"])?,
        audiences: match &payload["aud"] {
            Value::Array(all) => all.iter().map(text).collect::<Option<_>>()?,
            one => vec![text(one)?],
        },
        valid_from: payload.get("nbf").map_or(Some(issued), time)?.max(issued),
        expires: time(&payload["exp"])?,
    })
}

fn decode(text: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(text).ok()
}

fn json(encoded: &str) -> Option<Value> {
    serde_json::from_slice(&decode(encoded)?).ok()
}

#[cfg(test)]
mod tests {
    use ring::signature::{Ed25519KeyPair, KeyPair};
    use serde_json::json;

    use super::*;

    fn key(seed: u8) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
    }

    fn set(seed: u8) -> String {
        let x = BASE64_URL_SAFE_NO_PAD.encode(key(seed).public_key());
        json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "kid": seed.to_string(), "x": x }] }).to_string()
    }

    async fn verify(jwks: &Jwks, signer: u8, header: Value, payload: &Value) -> Option<Claims> {
        let signed = [&header, payload].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let token = format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(key(signer).sign(signed.as_bytes())));
        jwks.verify(token.as_bytes(), &Logger::root(slog::Discard, slog::o!())).await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn only_complete_tokens_of_the_provider_pass_and_a_new_key_is_found_within_a_minute() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), set(1)).unwrap();
        let jwks = Jwks::new(JwksSource::File(file.path().to_owned())).unwrap();
        let header = |id: &str| json!({ "alg": "EdDSA", "kid": id });
        let payload = json!({ "sub": "bob", "iss": "i", "aud": ["a"], "iat": 1, "nbf": 2, "exp": 3.5 });
        let claims = verify(&jwks, 1, header("1"), &payload).await.unwrap();
        assert_eq!((&*claims.subject, claims.valid_from, claims.expires), ("bob", Wall(2000), Wall(3500)));
        assert_eq!(verify(&jwks, 2, header("1"), &payload).await, None);
        for header in
            [json!({ "alg": "none" }), json!({ "alg": "HS256" }), json!({ "alg": "EdDSA", "crit": ["b64"] }), json!([])]
        {
            assert_eq!(verify(&jwks, 1, header, &payload).await, None);
        }
        for claim in ["sub", "iss", "aud", "iat", "nbf", "exp"] {
            let mut payload = payload.clone();
            payload[claim] = json!({});
            assert_eq!(verify(&jwks, 1, header("1"), &payload).await, None, "{claim}");
        }
        assert_eq!(verify(&jwks, 2, header("2"), &payload).await, None);
        fs::write(file.path(), set(2)).unwrap();
        assert_eq!(verify(&jwks, 2, header("2"), &payload).await, None, "JWKS fetches are rate-limited");
        tokio::time::advance(FETCH_PAUSE).await;
        assert!(verify(&jwks, 2, header("2"), &payload).await.is_some());
        assert_eq!("http://example.com/keys".parse::<JwksSource>(), Err(()));
    }
}

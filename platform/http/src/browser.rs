//! Keeps a page of another site from using a server through its visitor's browser.

use std::net::{Ipv4Addr, Ipv6Addr};

use axum::http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{HOST, ORIGIN},
    uri::Authority,
};

const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The headers of every response, which keep other sites from embedding it.
pub fn protective_headers() -> [(HeaderName, HeaderValue); HEADERS.len()] {
    HEADERS.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
}

/// The Host header, if it is an IP address, `localhost` or one of `allowed`. DNS rebinding needs a name whose address
/// the attacker controls.
pub fn allowed_host<'a>(headers: &'a HeaderMap, allowed: &[String]) -> Option<&'a str> {
    let is_allowed = |host: &&str| {
        let Ok(authority) = host.parse::<Authority>() else { return false };
        let name = authority.host();
        let bracketed = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
        name.parse::<Ipv4Addr>().is_ok()
            || bracketed.is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
            || name.eq_ignore_ascii_case("localhost")
            || allowed.iter().any(|allowed| allowed.eq_ignore_ascii_case(name))
    };
    headers.get(HOST).and_then(|host| host.to_str().ok()).filter(is_allowed)
}

/// Whether the request comes from a page of `host`, or from no page. With `is_link`, a person may also follow a link
/// from elsewhere.
pub fn is_allowed_origin(headers: &HeaderMap, host: &str, is_link: bool) -> bool {
    // Browsers send at least one of these headers with every cross-origin request that can change or read something.
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    // The scheme is not compared, because a proxy may terminate TLS.
    let is_own = |origin: &str| origin.split_once("://").is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(host));
    let is_followed = is_link && text("sec-fetch-dest") == Some("document");
    let is_same = text("sec-fetch-site").is_none_or(|site| matches!(site, "same-origin" | "none"));
    text(ORIGIN.as_str()).is_none_or(is_own) && (is_same || is_followed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn only_addresses_and_listed_names_are_hosts() {
        let passes = |host| allowed_host(&headers(&[("host", host)]), &["kauri.example".to_owned()]).is_some();
        for host in ["127.0.0.1:9080", "10.0.0.1", "[::1]:9080", "LOCALHOST:1", "Kauri.Example:443"] {
            assert!(passes(host), "{host}");
        }
        for host in ["", "evil.example", "127.0.0.1.evil.example", "localhost@evil.example", "a.kauri.example", "[x]"] {
            assert!(!passes(host), "{host}");
        }
        assert!(allowed_host(&HeaderMap::new(), &[]).is_none());
    }

    #[test]
    fn other_origins_may_only_link_to_pages() {
        let passes = |pairs: &[_], is_link| is_allowed_origin(&headers(pairs), "localhost:9080", is_link);
        assert!(passes(&[], false));
        assert!(passes(&[("origin", "http://localhost:9080"), ("sec-fetch-site", "same-origin")], false));
        assert!(!passes(&[("origin", "http://localhost:8080")], false));
        assert!(!passes(&[("origin", "null")], true));
        assert!(!passes(&[("sec-fetch-site", "same-site"), ("sec-fetch-dest", "iframe")], true));
        let link = [("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "document")];
        assert!(passes(&link, true) && !passes(&link, false));
    }
}

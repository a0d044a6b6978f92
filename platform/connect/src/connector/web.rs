//! What the sinks that speak HTTP share: the client, and what a response's status means.
//!
//! Invariant: no redirect is followed, so credentials go only where the configuration says.

use std::{
    error::Error as _,
    time::{Duration, SystemTime},
};

use reqwest::{
    Client, RequestBuilder, StatusCode, Url,
    header::{HeaderMap, HeaderValue, RETRY_AFTER},
    redirect,
};
use serde_json::value::RawValue;

use crate::{Error, Partition, Result, Setting, Settings, Value};

pub(super) const TIMEOUT: Setting =
    Setting::integer("timeout.ms", 1, 120_000, "How long a request may take.").default("30000");
/// A longer `Retry-After` is more likely a mistake.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
/// How much of a response an error quotes.
const QUOTE_BYTES_MAX: usize = 8192;

/// A client that sends these headers, and the setting `url`.
pub(super) fn client(settings: &Settings, headers: HeaderMap) -> Result<(Client, Url)> {
    let url = Url::parse(settings.text("url")).map_err(|error| Error::setting("url", error))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(Error::setting("url", "it must begin with http:// or https://"));
    }
    crate::tls_provider();
    let builder = Client::builder().redirect(redirect::Policy::none()).default_headers(headers);
    let builder = builder.timeout(Duration::from_millis(settings.integer(TIMEOUT.name)));
    let client = builder.user_agent(concat!("kauri-connect/", env!("CARGO_PKG_VERSION"))).build();
    Ok((client.map_err(|error| Error::fatal(causes(error)))?, url))
}

pub(super) fn secret_header(setting: &str, value: &str) -> Result<HeaderValue> {
    let mut value = HeaderValue::from_str(value).map_err(|_| Error::setting(setting, "it has a control character"))?;
    value.set_sensitive(true);
    Ok(value)
}

/// A value that is to be sent as JSON. Bytes are taken to be JSON already.
pub(super) fn write_json(value: &Value, out: &mut Vec<u8>) -> Result<(), String> {
    match value {
        Value::Bytes(bytes) => {
            let json: &RawValue = serde_json::from_slice(bytes).map_err(|error| format!("it is not JSON: {error}"))?;
            // Drops the white space between tokens, without a tree of many times the size.
            let mut is_in_string = false;
            let mut is_escaped = false;
            out.extend(json.get().bytes().filter(|&byte| {
                is_in_string ^= byte == b'"' && !is_escaped;
                is_escaped = byte == b'\\' && !is_escaped;
                is_in_string || !byte.is_ascii_whitespace()
            }));
        }
        value => value.write_json(out),
    }
    Ok(())
}

pub(super) struct Response {
    pub(super) status: StatusCode,
    pub(super) body: Vec<u8>,
    retry_after: Duration,
}

impl Response {
    /// Sends a request, and reads about `bytes_max` of the response at most.
    pub(super) async fn of(request: RequestBuilder, bytes_max: usize) -> Result<Self> {
        let failed = |error| Error::retriable(causes(error));
        let mut response = request.send().await.map_err(failed)?;
        let retry_after = response.headers().get(RETRY_AFTER).and_then(|header| retry_after(header.to_str().ok()?));
        let mut body = Vec::new();
        while body.len() < bytes_max.max(QUOTE_BYTES_MAX)
            && let Some(chunk) = response.chunk().await.map_err(failed)?
        {
            body.extend_from_slice(&chunk);
        }
        Ok(Self { status: response.status(), body, retry_after: retry_after.unwrap_or_default().min(RETRY_AFTER_MAX) })
    }

    /// The status and the start of the body.
    pub(super) fn describe(&self) -> String {
        let quote = String::from_utf8_lossy(&self.body[..self.body.len().min(QUOTE_BYTES_MAX)]);
        format!("the server responded with {} {}", self.status, quote.trim()).trim_end().to_owned()
    }

    /// The error for a status that says nothing about the records.
    pub(super) fn error(&self) -> Error {
        match self.status {
            status if is_retriable_status(status.as_u16()) => {
                Error::Retriable { message: self.describe(), after: self.retry_after }
            }
            status if status.is_redirection() => {
                Error::setting("url", format!("{status} is not followed; set its target"))
            }
            _ => Error::fatal(self.describe()),
        }
    }
}

/// 401 and 403 pass when credentials have rotated, and 409 when an earlier request with the same key has ended.
pub(super) fn is_retriable_status(status: u16) -> bool {
    matches!(status, 401 | 403 | 408 | 409 | 425 | 429 | 500..)
}

/// Seconds or a date (RFC 9110, section 10.2.3).
fn retry_after(text: &str) -> Option<Duration> {
    #[allow(clippy::disallowed_methods, reason = "the server names a time of day")]
    let until_date = || httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok();
    text.parse().ok().map(Duration::from_secs).or_else(until_date)
}

/// An error with its causes, and without the URL, which may hold a token.
fn causes(error: reqwest::Error) -> String {
    let error = error.without_url();
    std::iter::successors(error.source(), |cause| (*cause).source())
        .fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// `<topic>-<partition>`, and the generation if offsets repeat.
pub(super) fn name_of(Partition { topic, index, generation, .. }: &Partition) -> String {
    if *generation == 0 { format!("{topic}-{index}") } else { format!("{topic}-{index}.{generation}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_of_json_become_one_line() {
        let mut out = Vec::new();
        write_json(&Value::Bytes("{ \"a \\\" b\\\\\" :\r\n [1.0, \" \"] }\n".into()), &mut out).unwrap();
        assert_eq!(out, br#"{"a \" b\\":[1.0," "]}"#);
        assert!(write_json(&Value::Bytes("1 2".into()), &mut out).is_err());
    }
}

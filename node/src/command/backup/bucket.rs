//! A bucket of Amazon S3, Google Cloud Storage or Azure as a store of backups.
//!
//! Invariant: no message contains a credential.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{FutureExt, TryFutureExt, TryStreamExt, future::LocalBoxFuture};
use hyper::Uri;
use kauri_mirror::backup::{Store, StoreError};
use object_store::{
    ClientConfigKey, Error, ObjectStore, ObjectStoreExt, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
    path::Path,
};

use super::LocationError;
use crate::security;

/// For a whole request. The default of 30 s is too short for several objects at once on a slow link.
const REQUEST_TIMEOUT: &str = "3m";

pub(super) struct Bucket {
    store: Box<dyn ObjectStore>,
    prefix: Path,
}

impl Bucket {
    /// `rest` is `BUCKET` or `BUCKET/PREFIX`. All else comes from the environment.
    pub(super) fn open(scheme: &str, rest: &str) -> Result<Self, LocationError> {
        // The HTTP client takes the provider of the process. It fails only if there is one already.
        drop(Arc::unwrap_or_clone(security::provider()).install_default());
        let text = |it: std::ffi::OsString| it.to_string_lossy().into_owned();
        std::env::vars_os().try_for_each(|(name, value)| check_variable(&text(name), &text(value)))?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = Path::parse(prefix).map_err(|_| LocationError::Malformed)?;
        // The repository repeats requests until the command's timeout.
        let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
        let timeout = ClientConfigKey::Timeout;
        let store = match scheme {
            "s3" => {
                let builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry);
                builder.with_config(AmazonS3ConfigKey::Client(timeout), REQUEST_TIMEOUT).build().map(boxed)
            }
            "gs" => {
                let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket).with_retry(retry);
                builder.with_config(GoogleConfigKey::Client(timeout), REQUEST_TIMEOUT).build().map(boxed)
            }
            "az" => {
                let builder = MicrosoftAzureBuilder::from_env().with_container_name(bucket).with_retry(retry);
                builder.with_config(AzureConfigKey::Client(timeout), REQUEST_TIMEOUT).build().map(boxed)
            }
            _ => return Err(LocationError::Scheme),
        };
        Ok(Self { store: store.map_err(|error| LocationError::Variables(failure(error).message))?, prefix })
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(name.split('/').map(Into::into)).collect()
    }
}

impl Store for Bucket {
    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> LocalBoxFuture<'a, Result<(), StoreError>> {
        async move { self.store.put(&self.path(name), bytes.into()).await.map(drop).map_err(failure) }.boxed_local()
    }

    fn get<'a>(&'a self, name: &'a str) -> LocalBoxFuture<'a, Result<Option<Bytes>, StoreError>> {
        async move { if_present(self.store.get(&self.path(name)).and_then(|found| found.bytes()).await) }.boxed_local()
    }

    fn list<'a>(&'a self, directory: &'a str) -> LocalBoxFuture<'a, Result<Vec<String>, StoreError>> {
        let directory = self.path(directory);
        let found = self.store.list(Some(&directory)).map_err(failure);
        // Deeper names belong to another location.
        let names = found.try_filter_map(move |object| {
            let is_inside = object.location.parts().count() == directory.parts().count() + 1;
            std::future::ready(Ok(object.location.filename().filter(|_| is_inside).map(str::to_owned)))
        });
        names.try_collect().boxed_local()
    }

    fn delete<'a>(&'a self, name: &'a str) -> LocalBoxFuture<'a, Result<(), StoreError>> {
        async move { if_present(self.store.delete(&self.path(name)).await).map(drop) }.boxed_local()
    }
}

/// object_store panics if a variable does not fit into a URL or a header, and prints a password in an endpoint.
fn check_variable(name: &str, value: &str) -> Result<(), LocationError> {
    let is_url = name.contains("ENDPOINT");
    let is_word = ["_ID", "_KEY", "_TOKEN", "_REGION", "_ACCOUNT_NAME"].iter().any(|end| name.ends_with(end));
    let is_http = |url: Uri| matches!(url.scheme_str(), Some("http" | "https")) && !value.contains('@');
    let problem = if !(name.starts_with("AWS_") || name.starts_with("AZURE_")) {
        return Ok(());
    } else if is_url && !value.parse().is_ok_and(is_http) {
        "must be a URL such as https://store.example.com:9000, without a login"
    } else if is_word && !value.bytes().all(|byte| byte.is_ascii_graphic()) {
        "contains a space, a line break or a character that is not ASCII"
    } else {
        return Ok(());
    };
    Err(LocationError::Variables(format!("{name} {problem}")))
}

fn boxed(store: impl ObjectStore) -> Box<dyn ObjectStore> {
    Box::new(store)
}

fn if_present<T>(result: object_store::Result<T>) -> Result<Option<T>, StoreError> {
    match result {
        Err(Error::NotFound { .. }) => Ok(None),
        result => result.map(Some).map_err(failure),
    }
}

fn failure(error: Error) -> StoreError {
    let mut text = error.to_string();
    // The cause of a failure to connect is at the end of the chain.
    let cause = std::iter::successors(std::error::Error::source(&error), |it| it.source()).last();
    if let Some(cause) = cause.map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    // A failed list has its status only in the text. A request that is not built has a wrong endpoint, or plain HTTP.
    let permanent_errors = ["301 Moved", "401 Unauthorized", "403 Forbidden", "404 Not Found", "builder error"];
    let is_retriable = !permanent_errors.iter().any(|status| text.contains(status));
    // A response to a wrong signature quotes the request with its session token, and a URL's query may be a token.
    let text = text.split("</Message>").next().unwrap_or_default();
    let words: Vec<&str> = text.split_whitespace().map(without_query).collect();
    StoreError { message: words.join(" "), is_retriable }
}

fn without_query(word: &str) -> &str {
    word.split_once('?').filter(|(url, _)| url.contains("://")).map_or(word, |(url, _)| url)
}

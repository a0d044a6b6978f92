//! A bucket of Amazon S3, Google Cloud Storage or Azure as an object store.
//!
//! Invariant: no message contains a credential.

use std::{ops::Range, str::FromStr, sync::Arc};

use bytes::Bytes;
use hyper::Uri;
use kauri_core::io::{StoreAction, StoreError, StoreOutput, StorePage, StoreResult};
use object_store::{
    ClientConfigKey, Error, ObjectStore, ObjectStoreExt, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
    list::{PaginatedListOptions, PaginatedListStore},
    path::Path,
};

use super::{LocationError, Store, variables::Variables};
use crate::security;

/// For a whole request. The default of 30 s is too short for several objects at once on a slow link.
const REQUEST_TIMEOUT: &str = "3m";

trait Client: ObjectStore + PaginatedListStore {}

impl<T: ObjectStore + PaginatedListStore> Client for T {}

pub(super) struct Bucket {
    store: Box<dyn Client>,
    prefix: Path,
}

impl Bucket {
    /// `rest` is `BUCKET` or `BUCKET/PREFIX`. All else comes from `variables`, and then from the environment.
    pub(super) fn open(scheme: &str, rest: &str, variables: &Variables) -> Result<Self, LocationError> {
        // The HTTP client takes the provider of the process. It fails only if there is one already.
        drop(Arc::unwrap_or_clone(security::provider()).install_default());
        let text = |it: std::ffi::OsString| it.to_string_lossy().into_owned();
        std::env::vars_os().try_for_each(|(name, value)| check_variable(&text(name), &text(value)))?;
        variables.iter().try_for_each(|(name, value)| check_variable(name, value))?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = Path::parse(prefix).map_err(|_| LocationError::Malformed)?;
        // The callers own the retries.
        let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
        let timeout = ClientConfigKey::Timeout;
        let store = match scheme {
            "s3" => {
                let builder = configure(AmazonS3Builder::from_env(), "AWS_", variables, AmazonS3Builder::with_config);
                let builder = builder.with_bucket_name(bucket).with_retry(retry);
                builder.with_config(AmazonS3ConfigKey::Client(timeout), REQUEST_TIMEOUT).build().map(boxed)
            }
            "gs" => {
                let builder = configure(
                    GoogleCloudStorageBuilder::from_env(),
                    "GOOGLE_",
                    variables,
                    GoogleCloudStorageBuilder::with_config,
                );
                let builder = builder.with_bucket_name(bucket).with_retry(retry);
                builder.with_config(GoogleConfigKey::Client(timeout), REQUEST_TIMEOUT).build().map(boxed)
            }
            "az" => {
                let builder = configure(
                    MicrosoftAzureBuilder::from_env(),
                    "AZURE_",
                    variables,
                    MicrosoftAzureBuilder::with_config,
                );
                let builder = builder.with_container_name(bucket).with_retry(retry);
                builder.with_config(AzureConfigKey::Client(timeout), REQUEST_TIMEOUT).build().map(boxed)
            }
            _ => return Err(LocationError::Scheme),
        };
        Ok(Self { store: store.map_err(|error| LocationError::Variables(failure(error).to_string()))?, prefix })
    }

    pub(super) async fn perform(&self, action: StoreAction) -> StoreResult {
        match action {
            StoreAction::Put { name, slices } => {
                self.store.put(&self.path(&name), slices.into_iter().collect()).await.map_err(failure)?;
                Ok(StoreOutput::Done)
            }
            StoreAction::Get { name, range } => match self.get(&self.path(&name), range).await {
                Err(error) if is_missing_object(&error) => Err(StoreError::NotFound),
                // The object ends before the range.
                Err(error) if error.to_string().contains("416 Range") => Ok(StoreOutput::Bytes(Bytes::new())),
                result => result.map(StoreOutput::Bytes).map_err(failure),
            },
            StoreAction::List { directory, page } => self.list(&directory, page).await.map(StoreOutput::Page),
            StoreAction::Delete { name } => match self.store.delete(&self.path(&name)).await {
                Ok(()) | Err(Error::NotFound { .. }) => Ok(StoreOutput::Done),
                Err(error) => Err(failure(error)),
            },
        }
    }

    async fn get(&self, path: &Path, range: Range<u64>) -> object_store::Result<Bytes> {
        if range == Store::WHOLE {
            self.store.get(path).await?.bytes().await
        } else {
            self.store.get_range(path, range).await
        }
    }

    async fn list(&self, directory: &str, page_token: Option<String>) -> Result<StorePage, StoreError> {
        let options = PaginatedListOptions { delimiter: Some("/".into()), page_token, ..Default::default() };
        // The root of a bucket has an empty prefix.
        let prefix = format!("{}/", self.path(directory)).trim_start_matches('/').to_owned();
        let found = self.store.list_paginated(Some(&prefix), options).await.map_err(failure)?;
        // Some tools create an empty object with the name of the directory itself.
        let name = |path: &Path| path.as_ref().strip_prefix(&prefix).map(str::to_owned);
        let mut page = StorePage {
            objects: found.result.objects.iter().filter_map(|it| Some((name(&it.location)?, it.size))).collect(),
            directories: found.result.common_prefixes.iter().filter_map(name).collect(),
            next: found.page_token,
        };
        page.objects.sort();
        Ok(page)
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(name.split('/').map(Into::into)).collect()
    }
}

/// Sets the variables that a provider knows, as its builder does with those of the environment.
fn configure<B, K: FromStr>(mut builder: B, prefix: &str, variables: &Variables, set: fn(B, K, String) -> B) -> B {
    for (name, value) in variables.iter().filter(|(name, _)| name.starts_with(prefix)) {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = set(builder, key, value.clone());
        }
    }
    builder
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

fn boxed(store: impl Client) -> Box<dyn Client> {
    Box::new(store)
}

/// A missing bucket and a proxy without a route respond with 404 too. Only the store's own code speaks of the object.
fn is_missing_object(error: &Error) -> bool {
    let codes = ["NoSuchKey", "BlobNotFound", "No such object"];
    matches!(error, Error::NotFound { source, .. } if codes.iter().any(|code| source.to_string().contains(code)))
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
    (if is_retriable { StoreError::Unavailable } else { StoreError::Denied })(words.join(" "))
}

fn without_query(word: &str) -> &str {
    word.split_once('?').filter(|(url, _)| url.contains("://")).map_or(word, |(url, _)| url)
}

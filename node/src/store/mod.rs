//! Object stores, for tiered storage and for backups: a directory, or a bucket of a cloud.
//!
//! Invariant: no message contains a credential, and no request is repeated here.

#[cfg(feature = "cloud")]
mod bucket;
mod directory;
#[cfg(feature = "cloud")]
mod renewal;
#[cfg(feature = "cloud")]
mod variables;

use std::{io, ops::Range, path::Path, pin::Pin};

use kauri_core::{
    config::NodeConfig,
    io::{StoreAction, StoreError, StoreOutput, StorePage, StoreResult},
};

use self::directory::Directory;

const CLOUD_SCHEMES: [&str; 3] = ["s3", "gs", "az"];

/// An opened location. Opening sends no request, so a store that is down delays no start.
pub struct Store(Kind);

enum Kind {
    Directory(Directory),
    #[cfg(feature = "cloud")]
    Bucket(std::sync::Arc<renewal::RenewedBucket>),
}

/// Why a location cannot be used. It never quotes a URL, which may contain a secret.
#[derive(Debug, thiserror::Error)]
pub enum LocationError {
    #[error(
        "the location must be a directory, or a URL that begins with s3://, gs:// or az://; write ./NAME for a directory with a colon"
    )]
    Scheme,
    #[error("a URL names only a bucket and a prefix; credentials and endpoints come from the provider's variables")]
    Malformed,
    #[cfg(not(feature = "cloud"))]
    #[error(
        "this build of kauri has no cloud stores; use a released binary, or build it with \
         `cargo build --release -p kauri-cli --features cloud`"
    )]
    NoCloud,
    #[cfg(feature = "cloud")]
    #[error("the store's variables are not valid: {0}")]
    Variables(String),
    #[error("remote_storage_credentials {path} cannot be used: {error}")]
    Credentials { path: std::path::PathBuf, error: io::Error },
    #[error("a directory needs no remote_storage_credentials: remove that setting")]
    NeedlessCredentials,
}

impl Store {
    /// The range of a [`StoreAction::Get`] that reads all of an object, also an empty one.
    pub const WHOLE: Range<u64> = 0..u64::MAX;

    /// `location` is a directory, or `s3://`, `gs://` or `az://` with a bucket and a prefix.
    pub fn open(location: &str) -> Result<Self, LocationError> {
        Self::with_credentials(location, None)
    }

    fn with_credentials(location: &str, credentials: Option<&Path>) -> Result<Self, LocationError> {
        match location.split_once("://") {
            // Such as `s3:/backups`, which would silently be a local directory.
            None if location.split('/').next().is_some_and(|first| first.contains(':')) => Err(LocationError::Scheme),
            None if credentials.is_some() => Err(LocationError::NeedlessCredentials),
            None => match std::path::absolute(location) {
                Ok(path) => Ok(Self(Kind::Directory(Directory::new(path)))),
                Err(_) => Err(LocationError::Scheme),
            },
            Some((scheme, _)) if !CLOUD_SCHEMES.contains(&scheme) => Err(LocationError::Scheme),
            Some((_, rest)) if !begins_with_bucket(rest) || rest.contains(['@', '?', '#']) => {
                Err(LocationError::Malformed)
            }
            #[cfg(feature = "cloud")]
            Some((scheme, rest)) => {
                Ok(Self(Kind::Bucket(renewal::RenewedBucket::open(scheme, rest, credentials)?.into())))
            }
            #[cfg(not(feature = "cloud"))]
            Some(_) => Err(LocationError::NoCloud),
        }
    }

    /// Opens a node's `remote_storage`, if it has one. A directory's path becomes absolute, because clients are told it.
    pub fn of_node(config: &mut NodeConfig) -> Result<Option<Self>, LocationError> {
        let credentials = config.remote_storage_credentials.as_deref().map(Path::new);
        let store = config.remote_storage.as_deref().map(|it| Self::with_credentials(it, credentials)).transpose()?;
        if let Some(path) = store.as_ref().and_then(Self::path) {
            config.remote_storage = Some(path.display().to_string());
        }
        Ok(store)
    }

    /// `None` for a bucket.
    pub fn path(&self) -> Option<&Path> {
        match &self.0 {
            Kind::Directory(directory) => Some(directory.path()),
            #[cfg(feature = "cloud")]
            Kind::Bucket(_) => None,
        }
    }

    /// Creates a directory that is missing. A bucket must exist.
    pub fn create(&self) -> io::Result<()> {
        self.path().map_or(Ok(()), directory::create)
    }

    /// Makes one attempt. A directory on a hung mount never responds, so callers that must go on set a timeout.
    ///
    /// The future is boxed so that it is compiled in this crate. The command line's crate is not optimised.
    #[inline(never)]
    pub fn perform(&self, action: StoreAction) -> Pin<Box<dyn Future<Output = StoreResult> + Send + '_>> {
        Box::pin(async move {
            match &self.0 {
                Kind::Directory(directory) => directory.perform(action).await,
                #[cfg(feature = "cloud")]
                Kind::Bucket(bucket) => bucket.perform(action).await,
            }
        })
    }

    /// All pages of a directory in one.
    pub async fn list(&self, directory: &str) -> Result<StorePage, StoreError> {
        let mut all = StorePage::default();
        loop {
            let action = StoreAction::List { directory: directory.to_owned(), page: all.next.take() };
            let StoreOutput::Page(page) = self.perform(action).await? else { unreachable!("a list returns a page") };
            all.objects.extend(page.objects);
            all.directories.extend(page.directories);
            all.next = page.next;
            if all.next.is_none() {
                return Ok(all);
            }
        }
    }

    /// `None` if the object does not exist.
    pub async fn get(&self, name: &str, range: Range<u64>) -> Result<Option<bytes::Bytes>, StoreError> {
        match self.perform(StoreAction::Get { name: name.to_owned(), range }).await {
            Ok(StoreOutput::Bytes(bytes)) => Ok(Some(bytes)),
            Ok(StoreOutput::Done | StoreOutput::Page(_)) => unreachable!("a get returns bytes"),
            Err(StoreError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

fn begins_with_bucket(path: &str) -> bool {
    let bucket = path.split('/').next().unwrap_or_default();
    !bucket.is_empty() && bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

//! `kauri schema import`: copies another registry with its ids and versions.
//!
//! Invariant: it only reads the source, and replaces no schema here. It succeeds only if each version of the source,
//! also a soft-deleted one, has its id here.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use clap::Args;
use kauri_schema::{Error, Registry, Schema, Version, path_segment};
use serde_json::{Value, json};

use super::{Common, RegistryAddress, address, error::SchemaError, optional, versions};
use crate::{failure::Failure, one_line, progress::ProgressLine};

/// Copies all schemas of another registry, with their ids, versions and compatibility levels
#[derive(Debug, Args)]
#[command(
    after_help = "Run it again to copy what is new, for the last time when the producers have left the source.\n\
                        This registry takes no other schemas meanwhile. It exits with 1 if an id or a version has another\n\
                        schema here.\n\n\
                        Examples:\n  \
                        kauri schema import --from http://old-registry:8081\n  \
                        kauri schema import --from https://old.example --from-user KEY --from-password-file secret.txt"
)]
pub(super) struct Import {
    /// The registry to read
    #[arg(long, value_name = "URL", value_parser = address::url)]
    from: String,
    /// Its certificate authorities (PEM), besides the system's
    #[arg(long, value_name = "FILE")]
    from_ca: Option<PathBuf>,
    /// Log in to it as this user
    #[arg(long, value_name = "NAME", requires = "from_password_file")]
    from_user: Option<String>,
    /// The password of that user
    #[arg(long, value_name = "FILE", requires = "from_user")]
    from_password_file: Option<PathBuf>,
    #[command(flatten)]
    common: Common,
}

/// A subject and a version.
type Name = (String, i32);

struct Copy {
    source: Registry,
    here: Registry,
    line: ProgressLine,
    refusals: Vec<String>,
}

impl Import {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let source =
            RegistryAddress::new(self.from, self.from_ca, self.from_user, self.from_password_file).load(None)?;
        let source = Registry::with(source.expect("it has an address")).retry_for(self.common.cluster.timeout());
        let mut copy = Copy { source, here: self.common.registry()?, line: ProgressLine::new(), refusals: Vec::new() };
        let all = copy.list().await?;
        importing(&copy.here.clone(), "/mode", copy.versions(&all)).await?;
        let Copy { line, refusals, .. } = copy;
        refusals.iter().for_each(|refusal| line.note(&format!("not imported: {}", one_line(refusal))));
        drop(line);
        let (versions, subjects) = (all.len(), BTreeSet::from_iter(all.keys().map(|it| &it.0)).len());
        let json = json!({"subjects": subjects, "versions": versions, "refused": refusals});
        self.common
            .say(&json, &format!("read {versions} versions of {subjects} subjects; {} refusals", refusals.len()))?;
        if refusals.is_empty() { Ok(()) } else { Err(SchemaError::NotImported.into()) }
    }
}

impl Copy {
    /// All versions of the source, and whether each is soft-deleted.
    async fn list(&mut self) -> Result<BTreeMap<Name, bool>, Error> {
        let (subjects, mut all): (Vec<String>, _) =
            (self.source.request("GET", "/subjects?deleted=true", None).await?, BTreeMap::new());
        for (done, subject) in subjects.iter().enumerate() {
            self.line.show(&format!("listed {done} of {} subjects", subjects.len()));
            if subject.starts_with(":.") {
                self.refusals.push(format!("{subject}: contexts are not supported"));
                continue;
            }
            // In this order, a version that is added meanwhile does not pass for a deleted one.
            let every = optional(versions(&self.source, subject, "?deleted=true").await)?.unwrap_or_default();
            let live = optional(versions(&self.source, subject, "").await)?.unwrap_or_default();
            all.extend(every.into_iter().map(|number| ((subject.clone(), number), !live.contains(&number))));
        }
        Ok(all)
    }

    async fn versions(&mut self, all: &BTreeMap<Name, bool>) -> Result<(), Error> {
        // Depth first: a version comes back with its body when those that it refers to are done.
        let mut open = Vec::from_iter(all.keys().rev().map(|name| (name.clone(), None)));
        let (mut seen, mut copied) = (BTreeSet::new(), Vec::new());
        while let Some((name, body)) = open.pop() {
            let (path, what) =
                (format!("/subjects/{}/versions", path_segment(&name.0)), format!("version {} of {}", name.1, name.0));
            if let Some(body) = body {
                copied.extend(self.change("POST", &path, Some(&body), &what).await?.then_some((name, path, what)));
                self.line.show(&format!("imported {} of {} versions", copied.len(), all.len()));
            } else if seen.insert(name.clone()) {
                // The whole body goes on, so that rules and metadata are refused, and not dropped.
                let body: Value = self.source.request("GET", &format!("{path}/{}?deleted=true", name.1), None).await?;
                let version = serde_json::from_value::<Version>(body.clone())
                    .map_err(|error| Error::Invalid(format!("{what}: {error}")))?;
                open.push((name, Some(body)));
                open.extend(version.schema.references.into_iter().map(|it| ((it.subject, it.version), None)));
            }
        }
        for (name, path, what) in copied.into_iter().rev().filter(|(name, ..)| all.get(name) == Some(&true)) {
            if optional(versions(&self.here, &name.0, "").await)?.is_some_and(|live| live.contains(&name.1)) {
                self.change("DELETE", &format!("{path}/{}", name.1), None, &format!("the deletion of {what}")).await?;
            }
        }
        for subject in BTreeSet::from_iter(all.keys().map(|it| &*it.0).chain([""])) {
            let path = format!("/config/{}", path_segment(subject));
            let path = path.trim_end_matches('/');
            let Some(config) = optional(self.source.request::<Value>("GET", path, None).await)? else { continue };
            if optional(self.here.request("GET", path, None).await)?.as_ref() != Some(&config) {
                self.change("PUT", path, Some(&config), &format!("the settings in {path}")).await?;
            }
        }
        Ok(())
    }

    /// Returns whether this registry takes it. One refusal stops nothing else.
    async fn change(&mut self, method: &str, path: &str, body: Option<&Value>, what: &str) -> Result<bool, Error> {
        match self.here.request::<Value>(method, path, body).await {
            Err(error @ Error::Refused { .. }) if !error.is_retriable() => {
                self.refusals.push(format!("{what}: {error}"));
            }
            result => return result.map(|_| true),
        }
        Ok(false)
    }
}

/// Registers one schema under an id.
pub(super) async fn with_id(registry: &Registry, subject: &str, schema: &Schema, id: i32) -> Result<(), Error> {
    let (subject, mut body) = (path_segment(subject), json!(schema));
    body["id"] = id.into();
    let register = async {
        registry.request::<Value>("POST", &format!("/subjects/{subject}/versions"), Some(&body)).await.map(drop)
    };
    importing(registry, &format!("/mode/{subject}"), register).await
}

/// Does the work in the mode IMPORT, and then leaves that mode, also if an interrupted run has set it.
async fn importing(
    registry: &Registry,
    path: &str,
    work: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    let before = optional(registry.request::<Value>("GET", path, None).await)?.filter(|it| it["mode"] != "IMPORT");
    registry.request::<Value>("PUT", &format!("{path}?force=true"), Some(&json!({"mode": "IMPORT"}))).await?;
    let result = work.await;
    result.and(
        registry
            .request::<Value>(if before.is_some() { "PUT" } else { "DELETE" }, path, before.as_ref())
            .await
            .map(drop),
    )
}

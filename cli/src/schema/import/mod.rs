//! `kauri schema import`: copies another registry with its ids and versions.
//!
//! It first rehearses the import on a copy of this registry in memory, which has the same rules.
//!
//! Invariant: it only reads the source, and replaces no schema here. Without `--partial`, it changes nothing unless the
//! rehearsal has kept every version of the source with its id, also the soft-deleted ones.

mod contents;
mod differences;

use std::path::PathBuf;

use clap::Args;
use kauri_schema::{Error, Registry, Schema, path_segment};
use serde_json::{Value, json};

use self::contents::Contents;
use super::{Common, RegistryAddress, address, error::SchemaError, optional};
use crate::{failure::Failure, one_line, progress::ProgressLine};

/// Copies all schemas of another registry, with their ids, versions, metadata and compatibility levels
#[derive(Debug, Args)]
#[command(
    after_help = "Run it again to copy what is new, for the last time when the producers have left the source.\n\
                        This registry takes no other schemas meanwhile, and after an interruption until the command is run again.\n\n\
                        Examples:\n  \
                        kauri schema import --from http://old-registry:8081 --dry-run\n  \
                        kauri schema import --from http://old-registry:8081\n  \
                        kauri schema import --from https://old.example --from-user KEY --from-password-file secret.txt\n\n\
                        Exits with 0 if it was done; with 1 if it failed; with 3 if something cannot be imported, and\n\
                        --partial was not given. Nothing is changed then."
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
    /// Import the rest if something cannot be imported, such as rules, or an id that has another schema here
    #[arg(long)]
    partial: bool,
    /// Only say what would be left out
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    common: Common,
}

impl Import {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let source =
            RegistryAddress::new(self.from, self.from_ca, self.from_user, self.from_password_file).load(None)?;
        let source = Registry::with(source.expect("it has an address")).retry_for(self.common.cluster.timeout());
        let here = self.common.registry()?;
        let mut line = ProgressLine::new();
        let mut contents = Contents::read(&source, &mut line).await?;
        contents.find_unlisted_ids(&source, &mut line).await?;
        let own = Contents::read(&here, &mut line).await?;
        let warnings = differences::warnings(&contents, &own);
        warnings.iter().for_each(|warning| line.note(&format!("warning: {}", one_line(warning))));

        let rehearsal = copy_in_memory(&here, &own, &contents, &mut line).await?;
        let mut refusals = contents.write(&rehearsal, &mut line, "checked").await?;
        let unreadable = contents.unreadable_in(&rehearsal, &mut line).await;
        for schema in &unreadable {
            line.note(&format!("warning: it is served, but Kauri's own readers cannot use {}", one_line(schema)));
        }
        refusals.iter().for_each(|refusal| line.note(&format!("cannot be imported: {}", one_line(refusal))));

        let is_refused = !refusals.is_empty() && !self.partial;
        let is_written = !is_refused && !self.dry_run;
        let mut unforeseen = if is_written { contents.write(&here, &mut line, "imported").await? } else { Vec::new() };
        unforeseen.retain(|refusal| !refusals.contains(refusal));
        unforeseen.iter().for_each(|refusal| line.note(&format!("not imported: {}", one_line(refusal))));
        refusals.extend_from_slice(&unforeseen);
        drop(line);

        let versions = contents.versions();
        let subjects = contents.subjects().len();
        let json = json!({
            "subjects": subjects, "versions": versions, "refused": refusals, "unreadable": unreadable,
            "warnings": warnings, "imported": is_written,
        });
        let result = if is_written { "imported" } else { "would import" };
        let exception = if refusals.is_empty() { "" } else { ", except for what is named" };
        self.common.say(&json, &format!("{result} {versions} versions of {subjects} subjects{exception}"))?;
        if is_refused {
            return Err(SchemaError::ImportRefused.into());
        }
        if unforeseen.is_empty() { Ok(()) } else { Err(SchemaError::NotImported.into()) }
    }
}

/// A registry that takes or refuses the `incoming` contents as this one would.
async fn copy_in_memory(
    here: &Registry,
    own: &Contents,
    incoming: &Contents,
    line: &mut ProgressLine,
) -> Result<Registry, Error> {
    let copy = kauri_registry::in_memory();
    own.write(&copy, line, "loaded").await?;
    // A subject's own mode outranks that of the import.
    for subject in incoming.subjects() {
        let path = format!("/mode/{}", path_segment(subject));
        match here.request::<Value>("GET", &path, None).await {
            Err(Error::Refused { .. }) => {}
            mode => drop(copy.request::<Value>("PUT", &format!("{path}?force=true"), Some(&mode?)).await?),
        }
    }
    Ok(copy)
}

/// Registers one schema under an id.
pub(super) async fn with_id(registry: &Registry, subject: &str, schema: &Schema, id: i32) -> Result<(), Error> {
    let subject = path_segment(subject);
    let mut body = json!(schema);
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

//! `kauri schema`: the subjects and versions of any registry that has Confluent's API.

mod address;
mod encoding;
mod error;
mod import;

use std::{fs, path::PathBuf};

use clap::{Args, Subcommand};
use kauri_schema::{Error, Format, Reference, Registry, Schema, Version, path_segment};
use serde_json::{Value, json};

use self::error::SchemaError;
pub(super) use self::{address::RegistryAddress, encoding::Encoding};
use super::{
    cluster::{Cluster, block_on},
    failure::Failure,
    say,
    table::table,
};

const LEVELS: [&str; 7] =
    ["none", "backward", "backward-transitive", "forward", "forward-transitive", "full", "full-transitive"];

/// Lists, registers, checks and imports the schemas of a registry
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri schema register orders-value order.avsc\n  \
                        kauri schema check orders-value order.avsc --registry https://schemas.example:8081\n  \
                        kauri schema list")]
pub(super) struct SchemaCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Lists the newest version of each subject, or all versions of one
    #[command(after_help = "Examples:\n  kauri schema list\n  kauri schema list orders-value --json")]
    List {
        subject: Option<String>,
        #[command(flatten)]
        common: Common,
    },
    /// Prints a schema
    #[command(
        after_help = "Examples:\n  kauri schema get orders-value\n  kauri schema get orders-value --version 2\n  kauri schema get --id 7"
    )]
    Get {
        #[arg(required_unless_present = "id")]
        subject: Option<String>,
        /// This version [default: the newest]
        #[arg(long, value_name = "N")]
        version: Option<i32>,
        /// The schema with this id
        #[arg(long, value_name = "N", conflicts_with_all = ["subject", "version"])]
        id: Option<i32>,
        #[command(flatten)]
        common: Common,
    },
    /// Adds a version to a subject, unless it has that schema; exits with 1 if it is incompatible
    #[command(after_help = "Examples:\n  kauri schema register orders-value order.avsc\n  \
                            kauri schema register orders-value order.proto --reference money.proto=money:1")]
    Register {
        #[command(flatten)]
        file: File,
        /// Give it this id, which records have already, and do not check its compatibility
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
        id: Option<i32>,
        #[command(flatten)]
        common: Common,
    },
    /// Exits with 1 if a subject would refuse a schema, and says why; changes nothing
    #[command(after_help = "Examples:\n  kauri schema check orders-value order.avsc")]
    Check {
        #[command(flatten)]
        file: File,
        #[command(flatten)]
        common: Common,
    },
    /// Shows or sets which changes a subject takes
    #[command(
        after_help = "With backward a new schema reads the data of the last version, with forward the reverse, and with\n\
                            full both. The transitive levels compare with all versions.\n\n\
                            Examples:\n  kauri schema level orders-value\n  kauri schema level orders-value full\n  kauri schema level '' backward-transitive"
    )]
    Level {
        /// Empty for the default of all subjects
        subject: String,
        #[arg(value_parser = LEVELS)]
        level: Option<String>,
        #[command(flatten)]
        common: Common,
    },
    /// Deletes a subject or a version; its records stay readable
    #[command(
        after_help = "Examples:\n  kauri schema delete orders-value --version 3\n  kauri schema delete test-value --permanent --yes"
    )]
    Delete {
        subject: String,
        /// Only this version
        #[arg(long, value_name = "N")]
        version: Option<i32>,
        /// Also remove the schemas, so that their records can no longer be read
        #[arg(long)]
        permanent: bool,
        /// Confirm --permanent
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        common: Common,
    },
    Import(import::Import),
}

#[derive(Debug, Args)]
struct Common {
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    address: RegistryAddress,
    #[command(flatten)]
    cluster: Cluster,
}

#[derive(Debug, Args)]
struct File {
    /// Usually TOPIC-value or TOPIC-key
    subject: String,
    file: PathBuf,
    /// [default: by the file's ending, .avsc, .proto or .json]
    #[arg(long, value_parser = ["avro", "protobuf", "json"])]
    format: Option<String>,
    /// Another schema that it uses, by Avro's full name, the path of its import, or its $ref; may be repeated
    #[arg(long, value_name = "NAME=SUBJECT:VERSION", value_parser = reference)]
    reference: Vec<Reference>,
}

impl SchemaCommand {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(self.action.run())
    }
}

impl Action {
    async fn run(self) -> Result<(), Failure> {
        match self {
            Self::List { subject, common } => list(subject, &common).await,
            Self::Get { id: Some(id), common, .. } => {
                let schema: Schema = common.registry()?.request("GET", &format!("/schemas/ids/{id}"), None).await?;
                common.say(&json!(schema), &schema.indented())
            }
            Self::Get { subject, version, common, .. } => {
                let found = common.registry()?.version(&subject.unwrap_or_default(), version).await?;
                common.say(&json!(found), &found.schema.indented())
            }
            Self::Register { file, id, common } => {
                let (schema, registry) = (file.read()?, common.registry()?);
                match id {
                    Some(id) => import::with_id(&registry, &file.subject, &schema, id).await?,
                    None => _ = registry.register(&file.subject, &schema).await?,
                }
                let Version { subject, version, id, .. } = registry.look_up(&file.subject, &schema).await?;
                common.say(
                    &json!({"subject": subject, "version": version, "id": id}),
                    &format!("{subject} has it as version {version}, with the id {id}"),
                )
            }
            Self::Check { file, common } => check(&file, &common).await,
            Self::Level { subject, level, common } => {
                let (registry, path) = (common.registry()?, format!("/config/{}", path_segment(&subject)));
                if let Some(level) = level {
                    registry
                        .request::<Value>(
                            "PUT",
                            &path,
                            Some(&json!({"compatibility": level.to_uppercase().replace('-', "_")})),
                        )
                        .await?;
                }
                let config: Value = registry.request("GET", &format!("{path}?defaultToGlobal=true"), None).await?;
                common.say(
                    &config,
                    &config["compatibilityLevel"].as_str().unwrap_or_default().to_lowercase().replace('_', "-"),
                )
            }
            Self::Delete { permanent: true, yes: false, .. } => Err(SchemaError::NoConsentToDeleteSchemas.into()),
            Self::Delete { subject, version, permanent, common, .. } => {
                let version = version.map_or_else(String::new, |version| format!("/versions/{version}"));
                let (registry, path) = (common.registry()?, format!("/subjects/{}{version}", path_segment(&subject)));
                let mut deleted = registry.request::<Value>("DELETE", &path, None).await;
                if permanent {
                    optional(deleted)?;
                    deleted = registry.request("DELETE", &format!("{path}?permanent=true"), None).await;
                }
                let deleted = deleted.map(|it| if it.is_array() { it } else { json!([it]) })?;
                common.say(&deleted, &format!("deleted the versions {deleted} of {subject}"))
            }
            Self::Import(import) => import.run().await,
        }
    }
}

async fn list(subject: Option<String>, common: &Common) -> Result<(), Failure> {
    let (registry, mut rows) = (common.registry()?, Vec::new());
    let wanted: Vec<(String, Option<i32>)> = match subject {
        Some(subject) => {
            versions(&registry, &subject, "").await?.into_iter().map(|it| (subject.clone(), Some(it))).collect()
        }
        None => registry.request::<Vec<_>>("GET", "/subjects", None).await?.into_iter().map(|it| (it, None)).collect(),
    };
    for (subject, version) in wanted {
        rows.extend(
            optional(registry.version(&subject, version).await)?
                .map(|it| (subject, it.version, it.id, it.schema.format)),
        );
    }
    let json = rows.iter().map(|(subject, version, id, format)| json!({"subject": subject, "version": version, "id": id, "schemaType": format}));
    let cells = rows.iter().map(|(subject, version, id, format)| {
        [subject.clone(), version.to_string(), id.to_string(), format.to_string()]
    });
    common.say(&json.collect(), &table(["SUBJECT", "VERSION", "ID", "FORMAT"], cells))
}

async fn check(file: &File, common: &Common) -> Result<(), Failure> {
    let (schema, registry, subject) = (file.read()?, common.registry()?, &file.subject);
    let path = format!("/compatibility/subjects/{}/versions?verbose=true", path_segment(subject));
    let mut verdict: Value = registry.request("POST", &path, Some(&json!(schema))).await?;
    let is_new = optional(versions(&registry, subject, "").await)?.is_none();
    verdict["is_new_subject"] = is_new.into();
    // A subject takes a schema that it has, even if later versions differ.
    if verdict["is_compatible"] != true && optional(registry.look_up(subject, &schema).await)?.is_some() {
        (verdict["is_compatible"], verdict["messages"]) = (true.into(), json!([]));
    }
    if verdict["is_compatible"] == true {
        return common.say(
            &verdict,
            &if is_new {
                format!("valid; there is no subject {subject} yet")
            } else {
                format!("compatible with {subject}")
            },
        );
    }
    let reasons = verdict["messages"].as_array().into_iter().flatten().filter_map(Value::as_str);
    common.say(&verdict, &Vec::from_iter(reasons).join("\n"))?;
    Err(SchemaError::Incompatible(subject.clone()).into())
}

async fn versions(registry: &Registry, subject: &str, query: &str) -> Result<Vec<i32>, Error> {
    registry.request("GET", &format!("/subjects/{}/versions{query}", path_segment(subject)), None).await
}

/// `None` for what the registry does not have.
fn optional<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    result.map(Some).or_else(|error| if error.status() == Some(404) { Ok(None) } else { Err(error) })
}

impl Common {
    fn registry(&self) -> Result<Registry, Failure> {
        Ok(self.cluster.registry(&self.address)?.ok_or(Failure::NoRegistry)?.0)
    }

    fn say(&self, json: &Value, text: &str) -> Result<(), Failure> {
        say(&if self.json { format!("{json}\n") } else { format!("{}\n", text.trim_end().replace("\r\n", "\n")) })
    }
}

impl File {
    fn read(&self) -> Result<Schema, Failure> {
        let format = match self.format.as_deref().or(self.file.extension().and_then(|it| it.to_str())) {
            Some("avro" | "avsc") => Format::Avro,
            Some("protobuf" | "proto") => Format::Protobuf,
            Some("json") => Format::Json,
            _ => return Err(SchemaError::NoSchemaFormat(self.file.clone()).into()),
        };
        let text = fs::read_to_string(&self.file).map_err(|error| Failure::File { path: self.file.clone(), error })?;
        Ok(Schema { format, text, references: self.reference.clone() })
    }
}

fn reference(text: &str) -> Result<Reference, &'static str> {
    let parse = || {
        let (name, (subject, version)) =
            text.split_once('=').and_then(|(name, rest)| Some((name, rest.rsplit_once(':')?)))?;
        Some(Reference { name: name.to_owned(), subject: subject.to_owned(), version: version.parse().ok()? })
    };
    parse().ok_or("write NAME=SUBJECT:VERSION, as in shop.Money=money:1")
}

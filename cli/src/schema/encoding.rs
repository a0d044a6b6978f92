//! The flags that choose the schemas with which `kauri produce` writes records.

use clap::Args;
use kauri_cli_records::schema::Encoder;
use kauri_schema::Notation;

use super::RegistryAddress;
use crate::{cluster::Cluster, failure::Failure};

// The flags of `kauri produce`.
#[derive(Debug, Args)]
pub(crate) struct Encoding {
    /// Read values as JSON, and write them with a registered schema: the newest of TOPIC-value, or as --schema=SUBJECT
    /// or --schema=ID
    #[arg(long, value_name = "SUBJECT|ID", require_equals = true, num_args = 0..=1, default_missing_value = "")]
    schema: Option<String>,
    /// The same for keys, with TOPIC-key
    #[arg(long, value_name = "SUBJECT|ID", require_equals = true, num_args = 0..=1, default_missing_value = "")]
    key_schema: Option<String>,
    /// The Protobuf message of the values [default: the first one]
    #[arg(long, value_name = "NAME", requires = "schema")]
    message: Option<String>,
    /// Take Avro's own JSON, in which bytes and decimals have a character for each byte
    #[arg(long)]
    standard_json: bool,
    #[command(flatten)]
    address: RegistryAddress,
}

impl Encoding {
    pub(crate) async fn load(&self, cluster: &Cluster, topic: &str) -> Result<Encoder, Failure> {
        let mut schemas = [None, None];
        for ((part, named), loaded) in
            [("key", &self.key_schema), ("value", &self.schema)].into_iter().zip(&mut schemas)
        {
            let Some(named) = named else { continue };
            let registry = cluster.registry(&self.address)?.ok_or(Failure::NoRegistry)?.0.reject_unknown_ids();
            let subject = if named.is_empty() { &format!("{topic}-{part}") } else { named };
            let id = if let Ok(id) = named.parse() { id } else { registry.version(subject, None).await?.id };
            *loaded = Some(registry.by_id(id).await?);
        }
        let notation = if self.standard_json { Notation::Standard } else { Notation::Plain };
        Ok(Encoder { schemas, notation, message: self.message.clone() })
    }
}

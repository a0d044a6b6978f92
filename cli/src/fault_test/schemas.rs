//! The schema registry of one run, and the schemas of the input and the output.

use std::{
    collections::BTreeMap,
    fs,
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use kauri::testing::Cluster;
use kauri_cli_records::schema::Encoder;
use kauri_schema::{Budget, Format, Notation, Registered, Registry, Schema, schema_id};
use slog::Logger;
use tokio::task::JoinSet;

use super::{Error, FaultTest};
use crate::{access::Access, cluster::cluster_config, registry};

pub(super) struct Schemas {
    pub(super) url: String,
    registry: Registry,
    /// `None` for bytes that only look like the id of a schema.
    known: BTreeMap<i32, Option<Arc<Registered>>>,
    /// Dropping it ends the registry.
    _server: JoinSet<()>,
}

impl Schemas {
    pub(super) fn start(cluster: &Cluster, logger: &Logger) -> Result<Self, Error> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let url = format!("http://{}", listener.local_addr()?);
        let endpoint = |node| cluster.address(node).parse().expect("a node's address is an endpoint");
        let bootstrap = Vec::from_iter(cluster.nodes().into_iter().map(endpoint));
        let setup = kauri_registry::Setup {
            cluster: cluster_config(&bootstrap, Access::of_key(None).load().map_err(failed)?),
            tls: None,
            logger: logger.clone(),
            hosts: vec!["localhost".to_owned(), Ipv4Addr::LOCALHOST.to_string()],
        };
        let logger = logger.clone();
        let mut server = JoinSet::new();
        server.spawn(async move {
            if let Err(failure) = registry::serve(listener, setup).await {
                slog::error!(logger, "the schema registry has stopped"; "error" => %failure);
            }
        });
        let registry = Registry::new(&url).map_err(failed)?.reject_unknown_ids();
        Ok(Self { url, registry, known: BTreeMap::new(), _server: server })
    }

    /// Registers the schemas that the command line gives to an input topic.
    pub(super) async fn encoder(&self, test: &FaultTest, topic: &str) -> Result<Encoder, Error> {
        let key = self.register(&format!("{topic}-key"), file_of(&test.key_schema, topic)).await?;
        let value = self.register(&format!("{topic}-value"), file_of(&test.schema, topic)).await?;
        Ok(Encoder { schemas: [key, value], message: None, notation: Notation::Plain })
    }

    async fn register(&self, subject: &str, path: Option<&Path>) -> Result<Option<Arc<Registered>>, Error> {
        let Some(path) = path else { return Ok(None) };
        let unusable = |reason: String| Error::Schema { path: path.to_owned(), reason };
        let format = match path.extension().and_then(|extension| extension.to_str()) {
            Some("avsc") => Format::Avro,
            Some("proto") => Format::Protobuf,
            Some("json") => Format::Json,
            _ => return Err(unusable("its name must end with .avsc, .proto or .json".to_owned())),
        };
        let schema = Schema::new(format, fs::read_to_string(path).map_err(|error| unusable(error.to_string()))?);
        let id = self.registry.register(subject, &schema).await.map_err(|error| unusable(error.to_string()))?;
        self.registry.by_id(id).await.map(Some).map_err(failed)
    }

    /// Fetches the schema of a key or a value, if it has one.
    pub(super) async fn load(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let Some(id) = schema_id(bytes).filter(|id| !self.known.contains_key(id)) else { return Ok(()) };
        let schema = match self.registry.by_id(id).await {
            Err(kauri_schema::Error::Record(_)) => None,
            found => Some(found.map_err(failed)?),
        };
        self.known.insert(id, schema);
        Ok(())
    }

    /// The JSON of bytes whose schema is loaded, and otherwise the bytes. The ids of schemas may differ between runs.
    pub(super) fn readable(&self, bytes: &Bytes) -> Bytes {
        let schema = schema_id(bytes).and_then(|id| self.known.get(&id)?.as_ref());
        let Some((value, _)) = schema.and_then(|it| it.decode(bytes, &mut Budget::default()).ok()) else {
            return bytes.clone();
        };
        let mut json = Vec::new();
        value.write_json(&mut json);
        json.into()
    }
}

/// The file that a flag with values of `TOPIC=FILE` names for this topic.
pub(super) fn file_of<'a>(files: &'a [(String, PathBuf)], topic: &str) -> Option<&'a Path> {
    files.iter().rfind(|(name, _)| name == topic).map(|(_, path)| &**path)
}

fn failed(error: impl ToString) -> Error {
    Error::Registry(error.to_string())
}

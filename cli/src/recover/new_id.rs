//! `kauri cluster new-id`: makes copies of data directories a cluster of their own.

use std::path::PathBuf;

use clap::Args;
use kauri_core::{
    disaster_recovery::{SetClusterIdError, set_cluster_id},
    ids::{ClusterId, Uuid},
};
use serde_json::json;

use super::{Opened, error::RecoverError};
use crate::{failure::Failure, running::seed, say};

/// Gives copies of data directories a new cluster id, so that they and the original refuse each other
#[derive(Debug, Args)]
#[command(after_help = "All directories of the copy need the same id. Give them together, or repeat the printed\n\
                        id with --id on the other machines. --id with the old id undoes the change.\n\n\
                        Examples:\n  \
                        kauri cluster new-id --data-dir /mnt/copy1 --data-dir /mnt/copy2 --data-dir /mnt/copy3\n  \
                        kauri cluster new-id --data-dir /var/lib/kauri --id 4L6g3nShT-eMCtK--X86sw\n\n\
                        Exits with 3 if a node runs on a directory.")]
pub(crate) struct NewId {
    /// A data directory of the copy; once for each
    #[arg(long, value_name = "DIR", required = true)]
    data_dir: Vec<PathBuf>,
    /// The new id [default: a random one]
    #[arg(long, allow_hyphen_values = true)]
    id: Option<Uuid>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

impl NewId {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let opened = Opened::all(&self.data_dir)?;
        let random = u128::from(seed()?) << 64 | u128::from(seed()?);
        let cluster = ClusterId(self.id.unwrap_or(Uuid(random.to_be_bytes())));
        let identities: Vec<_> = opened.iter().map(|node| node.identity.clone()).collect();
        let path = |number: usize| opened[number].path.clone();
        let set = set_cluster_id(&identities, cluster, &mut |number, action| opened[number].disk.execute(action));
        set.map_err(|why| match why {
            SetClusterIdError::NoCluster(number) => RecoverError::InNoCluster { path: path(number) }.into(),
            SetClusterIdError::OtherCluster(number) => {
                RecoverError::DirectoriesOfClusters { first: path(0), second: path(number) }.into()
            }
            SetClusterIdError::Disk(number, error) => {
                Failure::File { path: path(number), error: std::io::Error::other(error) }
            }
        })?;
        let (mut text, mut directories) = (String::new(), Vec::new());
        for Opened { path, identity, .. } in &opened {
            let (path, before) = (path.display().to_string(), identity.cluster.unwrap_or_default().to_string());
            text += &format!("{path}: node {} was in cluster {before}\n", identity.node);
            directories.push(json!({"path": path, "node": identity.node.0, "previous_cluster": before}));
        }
        if self.json {
            return say(&format!("{}\n", json!({"cluster": cluster.to_string(), "directories": directories})));
        }
        say(&format!("{text}The new cluster id is {cluster}. Give it to further directories of this copy with --id.\n"))
    }
}

//! Gives copies of data directories a cluster id of their own.
//!
//! Peers and clients learn the id from the identity file, so nothing else changes. Invariant: a directory has its old
//! id or the new one, also after a crash.

use super::{Disks, take_back::write_identity};
use crate::{ids::ClusterId, io::DiskError, log::identity::Identity, metadata::formation::FormationRecord};

/// Why the id was not set. Each variant holds the index of the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetClusterIdError {
    /// The directory has no readable record of a cluster's formation.
    NoCluster(usize),
    /// The directory belongs to a different cluster than the first one.
    OtherCluster(usize),
    Disk(usize, DiskError),
}

/// Sets the cluster id of these directories. Their current ids may differ if an earlier call was interrupted.
///
/// # Errors
///
/// [`SetClusterIdError`]; nothing was changed unless a disk failed.
pub fn set_cluster_id(
    identities: &[Identity],
    cluster: ClusterId,
    disks: &mut Disks<'_>,
) -> Result<(), SetClusterIdError> {
    let mut changed: Vec<Identity> = Vec::new();
    for (number, identity) in identities.iter().enumerate() {
        let record = FormationRecord::decode(&identity.formation).map_err(|_| SetClusterIdError::NoCluster(number))?;
        let formation = FormationRecord { cluster, ..record }.encode();
        if changed.first().is_some_and(|first| first.formation != formation) {
            return Err(SetClusterIdError::OtherCluster(number));
        }
        // Clear `home`, so that the copy distrusts the addresses in its metadata. They belong to the original cluster,
        // even if this node's own addresses are unchanged.
        changed.push(Identity { cluster: Some(cluster), formation, home: None, ..identity.clone() });
    }
    for (number, identity) in changed.iter().enumerate() {
        write_identity(identity, number, disks).map_err(|error| SetClusterIdError::Disk(number, error))?;
    }
    Ok(())
}

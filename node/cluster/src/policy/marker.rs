//! The proof that a node has held a policy, so that it stays closed if `policy.json` is lost.
//!
//! One copy lies in the state directory, and one beside the node's certificate, which outlives that directory.

use p2p_identity::RootPin;
use serde::{Deserialize, Serialize};
use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Marker {
    /// The version of the policy.
    #[serde(rename = "held")]
    pub(super) version: u64,
    /// The roots of its cluster. A marker of an earlier cluster on this host is ignored.
    pub(super) roots: Vec<RootPin>,
}

/// The paths of the two copies.
#[derive(Clone, Debug)]
pub(super) struct MarkerFiles(pub(super) [PathBuf; 2]);

impl MarkerFiles {
    pub(super) fn of(state_directory: &Path, certificate: &Path) -> Self {
        Self([state_directory.join("policy_held"), certificate.with_added_extension("policy_held")])
    }

    /// The highest version that this node has held in the cluster of `roots`; 0 if a marker is damaged. Blocks.
    pub(super) fn read(&self, roots: &[RootPin]) -> Option<u64> {
        self.0.iter().filter_map(|path| read_copy(path, roots)).max()
    }

    /// Writes both copies in place, since even a torn copy proves that a policy was held. Blocks.
    pub(super) fn write(&self, marker: &Marker) {
        for path in &self.0 {
            if let Err(error) = write_copy(path, marker) {
                let path = path.display();
                p2p_types::warn!(%error, %path, "cannot note that this node has held a policy; keep its state directory safe");
            }
        }
    }
}

/// The version in one copy; 0 if the copy is damaged, and `None` if it is missing or belongs to another cluster.
fn read_copy(path: &Path, roots: &[RootPin]) -> Option<u64> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(_) => return Some(0),
    };
    let Ok(marker) = serde_json::from_slice::<Marker>(&bytes) else { return Some(0) };
    let is_of_this_cluster = marker.roots.iter().any(|root| roots.contains(root));
    if is_of_this_cluster { Some(marker.version) } else { None }
}

/// Writes one copy, unless it is up to date.
fn write_copy(path: &Path, marker: &Marker) -> io::Result<()> {
    let bytes = serde_json::to_vec(marker)?;
    if fs::read(path).is_ok_and(|existing| existing == bytes) {
        return Ok(());
    }
    let mut file = p2p_persist::owner::open_or_create(File::options().write(true).truncate(true), path)?;
    file.write_all(&bytes)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_copy_suffices_even_if_damaged_but_only_in_its_cluster() {
        let home = tempfile::tempdir().unwrap();
        let files = MarkerFiles::of(home.path(), &home.path().join("cert.pem"));
        assert_eq!(files.read(&[[1; 32]]), None);
        for lost in &files.0 {
            files.write(&Marker { version: 7, roots: vec![[1; 32]] });
            fs::remove_file(lost).unwrap();
            assert_eq!((files.read(&[[2; 32], [1; 32]]), files.read(&[[2; 32]])), (Some(7), None));
        }
        fs::write(&files.0[0], "").unwrap();
        assert_eq!(files.read(&[[2; 32]]), Some(0));
    }
}

//! Detects changes of the certificate files.
//!
//! By polling rather than inotify: three `stat` calls every few seconds cost nothing, and also work on every file
//! system and for files that change by renaming, symbolic links or mounts.

use super::{
    error::IdentityError,
    local::IdentityFiles,
    store::{IdentityStore, Reloaded},
};
use rustls_pki_types::UnixTime;
use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

/// Identifies a version of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    len: u64,
    modified_seconds: i64,
    modified_nanos: i64,
}

/// The versions of the certificate, the key and the trusted certificates; `None` for a missing file.
type FileVersions = [Option<FileVersion>; 3];

fn version_of(path: &Path) -> Option<FileVersion> {
    let metadata = fs::metadata(path).ok()?;
    Some(FileVersion {
        inode: metadata.ino(),
        len: metadata.len(),
        modified_seconds: metadata.mtime(),
        modified_nanos: metadata.mtime_nsec(),
    })
}

fn versions_of(files: &IdentityFiles) -> FileVersions {
    [&files.cert, &files.key, &files.ca_cert].map(|path| version_of(path))
}

/// Watches the files of one identity.
#[derive(Debug)]
pub struct FileWatch {
    /// The versions that are loaded, or whose contents are the same.
    loaded: FileVersions,
    /// Versions that were refused, and reported.
    refused: Option<FileVersions>,
}

impl FileWatch {
    /// Starts with the current versions, assuming that `store` was loaded from them.
    pub fn new(store: &IdentityStore) -> Self {
        Self { loaded: versions_of(store.files()), refused: None }
    }

    /// Reloads `store` if its files have changed. `None` if there is nothing to report: nothing has changed, the
    /// contents match the current identity, or the error was already reported. Refused files are tried again at each
    /// call, since they may be in the middle of being copied.
    pub fn reload_if_changed(
        &mut self,
        store: &IdentityStore,
        now: UnixTime,
    ) -> Option<Result<(), IdentityError>> {
        let on_disk = versions_of(store.files());
        if on_disk == self.loaded {
            self.refused = None;
            return None;
        }
        match store.reload(now) {
            Ok(reloaded) => {
                self.loaded = on_disk;
                self.refused = None;
                if reloaded == Reloaded::Replaced { Some(Ok(())) } else { None }
            }
            Err(error) => {
                let is_already_reported = self.refused == Some(on_disk);
                self.refused = Some(on_disk);
                if is_already_reported { None } else { Some(Err(error)) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{expect, issuer, now, request, write_identity};
    use std::assert_matches;

    #[test]
    fn a_new_pair_is_loaded_as_a_whole_and_a_half_written_pair_is_reported_once() {
        let (ca, directory) = (issuer("c"), tempfile::tempdir().unwrap());
        let write_identity = |issued| write_identity(directory.path(), issued, ca.cert_pem());
        let first = ca.issue(&request("spiffe://c/worker/w")).unwrap();
        let files = write_identity(&first);
        let store = IdentityStore::load(files.clone(), expect("w", false), now()).unwrap();
        let mut watch = FileWatch::new(&store);
        assert!(watch.reload_if_changed(&store, now()).is_none(), "nothing has changed");

        let second = ca.issue(&request("spiffe://c/worker/w")).unwrap();
        fs::write(&files.cert, &second.cert_pem).unwrap();
        assert_matches!(watch.reload_if_changed(&store, now()), Some(Err(IdentityError::KeyMismatch { .. })));
        assert!(watch.reload_if_changed(&store, now()).is_none(), "reported once");
        assert_ne!(store.current().chain_der()[0], *second.der(), "all or nothing");
        fs::write(&files.key, &second.key_pem).unwrap();
        assert_matches!(watch.reload_if_changed(&store, now()), Some(Ok(())));
        assert_eq!(store.current().chain_der()[0], *second.der());
        assert!(watch.reload_if_changed(&store, now()).is_none());

        // The same contents again, then missing for a moment.
        write_identity(&second);
        assert!(watch.reload_if_changed(&store, now()).is_none(), "the files match the current identity");
        fs::remove_file(&files.cert).unwrap();
        assert_matches!(watch.reload_if_changed(&store, now()), Some(Err(IdentityError::Missing { .. })));
        assert!(watch.reload_if_changed(&store, now()).is_none(), "reported once");
        write_identity(&second);
        assert!(watch.reload_if_changed(&store, now()).is_none());
        assert_eq!(store.current().chain_der()[0], *second.der());
    }

    #[test]
    fn a_changed_list_of_trusted_certificates_is_noticed() {
        let (ca, directory) = (issuer("c"), tempfile::tempdir().unwrap());
        let issued = ca.issue(&request("spiffe://c/worker/w")).unwrap();
        let files = write_identity(directory.path(), &issued, ca.cert_pem());
        let store = IdentityStore::load(files.clone(), expect("w", false), now()).unwrap();
        let mut watch = FileWatch::new(&store);
        fs::write(&files.ca_cert, format!("{}{}", ca.cert_pem(), issuer("c").cert_pem())).unwrap();
        assert_matches!(watch.reload_if_changed(&store, now()), Some(Ok(())));
        assert_eq!(store.current().trust().roots().len(), 2);
    }
}

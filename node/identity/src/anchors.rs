//! This node's current trust bundle, its acceptance rules and its files.
//!
//! The *trust bundle* is the signed list of the cluster's root CAs, by which a rotation of the root reaches every node. A node
//! adopts a bundle in three steps:
//!
//! ```text
//! 1. ssl_ca_cert_file      the bundle's roots, and the standalone certificates that were listed there
//! 2. trust_bundle.json     the signed bundle, to pass on; a lower serial is never accepted again
//! 3. the identity is reloaded: handshakes and records are verified with the new roots
//! ```
//!
//! If interrupted after the first step, the node trusts the new roots and accepts the bundle again.
//!
//! A *standalone* certificate is listed in `ssl_ca_cert_file` although it is no CA's, and is trusted only for itself.

use super::{
    bundle::{Bundle, BundleError, leads_to},
    certificate,
    local::NodeIdentity,
    pem,
    store::IdentityStore,
    write::{IfExists, NewFile, write_all},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use p2p_persist::{Loaded, PersistError, StateDirectory, StateFile};
use p2p_proto::v1::TrustBundle;
use p2p_types::lock;
use prost::Message as _;
use rustls_pki_types::UnixTime;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::watch;

/// The file's name in the state directory.
const FILE: &str = "trust_bundle.json";

/// The contents of the file.
#[derive(Debug, Default, Serialize, Deserialize)]
struct StoredAnchors {
    serial: u64,
    /// The encoded [`TrustBundle`], base64.
    bundle: String,
}

/// `trust_bundle.json`, read at startup.
#[derive(Debug)]
pub struct AnchorsFile {
    file: StateFile<StoredAnchors>,
    bundle: Option<Bundle>,
}

impl AnchorsFile {
    /// Reads the file in `directory`. If it is damaged, it is moved aside, and gossip delivers the bundle again.
    ///
    /// # Errors
    ///
    /// If the file exists but cannot be read.
    pub fn load(directory: &StateDirectory) -> Result<Self, PersistError> {
        let (file, loaded) = StateFile::<StoredAnchors>::load(directory, FILE)?;
        let stored = match loaded {
            Loaded::Ok(stored) => Some(stored),
            Loaded::Missing => None,
            Loaded::Corrupt { moved_to } => {
                p2p_types::error!(moved_to = %moved_to.display(), "the trust bundle is lost until another node sends it again");
                None
            }
        };
        let bundle = stored.and_then(|stored| {
            let wire = TrustBundle::decode(STANDARD.decode(stored.bundle).ok()?.as_slice()).ok()?;
            Bundle::parse(&wire).ok()
        });
        Ok(Self { file, bundle })
    }
}

/// The current bundle, shared by gossip, which spreads it, and the rotation of the CA.
#[derive(Debug)]
pub struct Anchors {
    identity: Arc<IdentityStore>,
    stored: Mutex<AnchorsFile>,
    changes: watch::Sender<u64>,
}

impl Anchors {
    /// Starts with the bundle in `file`, for the node with this identity.
    pub fn new(file: AnchorsFile, identity: Arc<IdentityStore>) -> Arc<Self> {
        let serial = file.bundle.as_ref().map_or(0, Bundle::serial);
        let (changes, _) = watch::channel(serial);
        Arc::new(Self { identity, stored: Mutex::new(file), changes })
    }

    fn stored(&self) -> MutexGuard<'_, AnchorsFile> {
        lock(&self.stored)
    }

    /// The current bundle's serial; 0 before the first rotation.
    pub fn serial(&self) -> u64 {
        *self.changes.borrow()
    }

    /// The current bundle; `None` before the first rotation.
    pub fn bundle(&self) -> Option<Bundle> {
        self.stored().bundle.clone()
    }

    /// Receives the serial whenever it changes, and also when our own certificate was reissued.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Wakes the subscribers although the serial is unchanged. Call it after our own certificate was reissued, so that the new
    /// certificate is published.
    pub fn touch(&self) {
        self.changes.send_modify(|_| {});
    }

    /// Adopts a bundle if it is newer than the current bundle and signed by a root that is trusted here. Returns whether
    /// it was newer. Blocks on the disk.
    ///
    /// # Errors
    ///
    /// If the bundle is not trusted or cannot be stored, the current bundle stays. If only the reload of the identity
    /// fails, the bundle is stored and announced all the same, but handshakes use the old roots until a reload succeeds.
    pub fn accept(&self, wire: &TrustBundle, now: UnixTime) -> Result<bool, BundleError> {
        let bundle = Bundle::parse(wire)?;
        let mut stored = self.stored();
        let identity = self.identity.current();
        if bundle.cluster_id() != identity.cluster_id() {
            let theirs = bundle.cluster_id().clone();
            let ours = identity.cluster_id().clone();
            return Err(BundleError::OtherCluster { theirs, ours });
        }
        let serial = bundle.serial();
        if let Some(current) = &stored.bundle {
            if serial == current.serial() && bundle.wire().body != current.wire().body {
                return Err(BundleError::OtherContent(serial));
            }
            if serial <= current.serial() {
                return Ok(false);
            }
        }
        // `rewrite` writes the files, then reloads the identity. A failed write returns here. After a failed reload the bundle is
        // already stored, so the new serial is published first, and the error is returned last.
        let reload_result = self.identity.rewrite(now, |identity| {
            let roots = trusted_after_adopting(&bundle, identity, now)?;
            self.identity.files().check_replaceable()?;
            write_all(vec![NewFile::certificate(
                self.identity.files().ca_cert.clone(),
                roots,
                IfExists::Replace,
            )])?;
            stored
                .file
                .save(&StoredAnchors { serial, bundle: STANDARD.encode(bundle.wire().encode_to_vec()) })?;
            stored.bundle = Some(bundle);
            Ok::<_, BundleError>(())
        })?;
        drop(stored);
        self.changes.send_replace(serial);
        p2p_types::info!(serial, "new trust bundle in force");
        match reload_result {
            Ok(_) => Ok(true),
            Err(error) => Err(Box::new(error).into()),
        }
    }
}

/// The certificates that the node trusts once `bundle` is adopted, as PEM: the bundle's roots and the existing standalone
/// certificates. Fails unless a root that is trusted now has signed the bundle, and one of its roots covers our own
/// certificate.
fn trusted_after_adopting(
    bundle: &Bundle,
    identity: &NodeIdentity,
    now: UnixTime,
) -> Result<String, BundleError> {
    let trust = identity.trust();
    if !bundle.is_signed_by(trust.roots()) {
        return Err(BundleError::Signature(bundle.serial()));
    }
    let chain = identity.chain_der();
    let cluster = identity.cluster_id();
    if !bundle.roots().iter().any(|root| leads_to(chain, cluster, root, now)) {
        return Err(BundleError::OwnCertificate(bundle.serial()));
    }
    let is_standalone =
        |der: &[u8]| certificate::parse_x509(der).is_ok_and(|x509| !certificate::is_ca(&x509));
    let standalone = trust.roots().iter().filter(|root| is_standalone(root));
    Ok(bundle.roots().iter().chain(standalone).map(|root| pem::to_text(root)).collect())
}

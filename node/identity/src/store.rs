//! The node's current identity, replaced as a whole.

use super::{
    bans::Bans,
    error::IdentityError,
    local::{ExpectedIdentity, IdentityFiles, NodeIdentity},
};
use arc_swap::ArcSwap;
use p2p_types::lock;
use rustls::sign::CertifiedKey;
use rustls_pki_types::UnixTime;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::watch;

/// The outcome of a reload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reloaded {
    /// The files match the current identity; TLS sessions stay resumable.
    Unchanged,
    /// New handshakes and signatures use the new identity. Open connections are unaffected.
    Replaced,
}

/// This node's [`NodeIdentity`], which changes while it runs.
///
/// Call [`current`](Self::current) for each handshake or signature; the returned identity never changes.
#[derive(Debug)]
pub struct IdentityStore {
    current: ArcSwap<NodeIdentity>,
    replaced: watch::Sender<()>,
    public: arc_swap::ArcSwapOption<CertifiedKey>,
    files: IdentityFiles,
    expected: ExpectedIdentity,
    bans: Bans,
    /// Held while files are read or replaced, since certificate and key are two files that must match.
    files_lock: Mutex<()>,
}

impl IdentityStore {
    /// Loads the identity; fails as [`NodeIdentity::load`] does.
    pub fn load(
        files: IdentityFiles,
        expected: ExpectedIdentity,
        now: UnixTime,
    ) -> Result<Self, IdentityError> {
        let bans = Bans::default();
        let identity = NodeIdentity::load_with(&files, &expected, bans.clone(), now)?;
        // A running node cannot move to another cluster.
        let expected = ExpectedIdentity { cluster_id: Some(identity.cluster_id().clone()), ..expected };
        let current = ArcSwap::from_pointee(identity);
        Ok(Self {
            current,
            replaced: watch::Sender::new(()),
            public: None.into(),
            files,
            expected,
            bans,
            files_lock: Mutex::default(),
        })
    }

    /// The current identity.
    pub fn current(&self) -> Arc<NodeIdentity> {
        self.current.load_full()
    }

    /// Reports each later replacement of the identity: of its certificate, or of the roots that it trusts.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.replaced.subscribe()
    }

    /// The TLS configuration for the client of `hello`: the current identity's, with the public certificate if one is set.
    pub fn listener_config(&self, hello: &rustls::server::ClientHello<'_>) -> Arc<rustls::ServerConfig> {
        let cluster = self.current.load().server_config_for(hello);
        match self.public.load_full() {
            Some(public) => super::public::with_public_certificate(&cluster, public),
            None => cluster,
        }
    }

    /// Presents `public` to clients that request one of its names. Returns whether it differs from the previous certificate.
    pub fn set_public(&self, public: &Arc<CertifiedKey>) -> bool {
        self.public.swap(Some(public.clone())).is_none_or(|before| before.cert != public.cert)
    }

    /// The bans that certificate verification uses; to be kept up to date by the owner of that information. They
    /// survive reloads.
    pub fn bans(&self) -> &Bans {
        &self.bans
    }

    /// The files that the identity is read from.
    pub fn files(&self) -> &IdentityFiles {
        &self.files
    }

    /// Reads and checks the files again. On error, the current identity is kept.
    pub fn reload(&self, now: UnixTime) -> Result<Reloaded, IdentityError> {
        let _guard = self.lock_files();
        self.reload_locked(now)
    }

    /// Lets `write` replace files while nothing else in this process reads or replaces them, then reloads. `write`
    /// receives the current identity, and must not call methods of this store that read files.
    ///
    /// # Errors
    ///
    /// The error of `write`; the inner result is that of [`Self::reload`].
    pub fn rewrite<E>(
        &self,
        now: UnixTime,
        write: impl FnOnce(&NodeIdentity) -> Result<(), E>,
    ) -> Result<Result<Reloaded, IdentityError>, E> {
        let _guard = self.lock_files();
        write(&self.current.load())?;
        Ok(self.reload_locked(now))
    }

    /// Reports what [`Self::reload`] would do.
    pub fn preview(&self, now: UnixTime) -> Result<Reloaded, IdentityError> {
        let _guard = self.lock_files();
        Ok(if self.load_if_changed(now)?.is_some() { Reloaded::Replaced } else { Reloaded::Unchanged })
    }

    fn lock_files(&self) -> MutexGuard<'_, ()> {
        lock(&self.files_lock)
    }

    /// [`Self::reload`] for a caller that holds `files_lock`.
    fn reload_locked(&self, now: UnixTime) -> Result<Reloaded, IdentityError> {
        let Some(loaded) = self.load_if_changed(now)? else { return Ok(Reloaded::Unchanged) };
        self.current.store(Arc::new(loaded.with_sessions_of(&self.current.load())));
        self.replaced.send_replace(());
        Ok(Reloaded::Replaced)
    }

    /// The identity in the files, if it differs from the current identity.
    fn load_if_changed(&self, now: UnixTime) -> Result<Option<NodeIdentity>, IdentityError> {
        let loaded = NodeIdentity::load_with(&self.files, &self.expected, self.bans.clone(), now)?;
        if loaded.is_same_as(&self.current.load()) {
            return Ok(None);
        }
        Ok(Some(loaded))
    }
}

//! The configuration of a running node, and requests to reload it.
//!
//! `RunningConfig` is how other parts of the node see the configuration. It also reports what has become of it on this host: what
//! could not be opened, and the listeners that the cluster's policy *declares* for this node.
//!
//! Signals and API requests take the same path: the loop that runs the node (`app/run.rs`) handles them all.

use super::{Config, Listener, declared::DeclaredListener};
use std::path::{Path, PathBuf};
use tokio::sync::{mpsc, oneshot, watch};

/// How far the node's host is as its listeners need it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostStatus {
    /// Whether the names of the node's listeners lead to their virtual IPs.
    pub has_virtual_ips: bool,
    /// Why the names do not work.
    pub names_problem: Option<String>,
    /// Whether `names_problem` is expected: the node has `names_on_loopback`, and no `p2p-host`.
    pub is_address_only: bool,
    /// Why the names still have the loopback addresses of the previous release.
    pub loopback_reason: Option<String>,
    /// Why the nftables table is not loaded, although the node needs it.
    pub table_problem: Option<String>,
    /// A name with so many new connections that its clients may run out of ports.
    pub busy_name: Option<p2p_types::host_name::HostName>,
}

/// Maximum number of queued requests; further requests are refused.
const QUEUED_MAX: usize = 4;

/// The changes that a reload made, or would make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReloadReport {
    /// Keys whose new values have taken effect.
    pub applied: Vec<&'static str>,
    /// Keys whose new values need a restart; until then the old values apply.
    pub needs_restart: Vec<&'static str>,
    /// Whether the certificate or the trusted roots have changed.
    pub certificates: bool,
    /// A warning for each drop-in whose rules of `token_exchange` are ignored.
    pub ignored: Vec<String>,
    /// The warnings about added services that other nodes provide, or that the policy does not let this node provide.
    pub warnings: Vec<String>,
}

/// The changes, or all errors that prevented the reload.
pub type ReloadResult = Result<ReloadReport, Vec<String>>;

/// A request to reload the configuration.
#[derive(Debug, Default)]
pub struct ReloadRequest {
    /// Whether only to report what would change.
    pub dry_run: bool,
    /// Receives the response; `None` for a signal.
    pub response: Option<oneshot::Sender<ReloadResult>>,
}

/// The file that reloads read, and the queue of requests to do so.
#[derive(Clone, Debug)]
pub struct ReloadSource {
    file: PathBuf,
    requests: mpsc::Sender<ReloadRequest>,
}

impl ReloadSource {
    /// The source for `file`, and the receiver of its requests.
    pub fn new(file: &Path) -> (Self, mpsc::Receiver<ReloadRequest>) {
        let (requests, receiver) = mpsc::channel(QUEUED_MAX);
        // Remote callers do not know the working directory.
        let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
        (Self { file, requests }, receiver)
    }
}

/// Why a request to reload got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReloaded {
    /// The node is embedded in a program that supplied its configuration.
    #[error("this node is embedded in a program that supplied its configuration; there is no file to reload")]
    NoFile,
    /// Too many requests are queued.
    #[error("{QUEUED_MAX} requests to reload the configuration are already waiting; try again")]
    Busy,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    Stopping,
}

/// The configuration of a running node.
#[derive(Clone, Debug)]
pub struct RunningConfig {
    current: watch::Receiver<Config>,
    source: Option<ReloadSource>,
    unavailable: Option<watch::Receiver<Vec<String>>>,
    declared: Option<watch::Receiver<Vec<DeclaredListener>>>,
    /// The version of the policy that `declared` stems from.
    declared_version: Option<watch::Receiver<u64>>,
    host_status: Option<watch::Receiver<HostStatus>>,
}

impl RunningConfig {
    /// The configuration in `current`, reloaded from `source` if there is one.
    pub fn new(current: watch::Receiver<Config>, source: Option<ReloadSource>) -> Self {
        Self { current, source, unavailable: None, declared: None, declared_version: None, host_status: None }
    }

    /// Sets the source of [`Self::unavailable`].
    pub fn with_unavailable(self, errors: watch::Receiver<Vec<String>>) -> Self {
        Self { unavailable: Some(errors), ..self }
    }

    /// The error of each listener, log or service that the node could not open yet.
    pub fn unavailable(&self) -> Vec<String> {
        self.unavailable.as_ref().map(|errors| errors.borrow().clone()).unwrap_or_default()
    }

    /// Sets the source of [`Self::declared`], and of the `version` of the policy that the listeners stem from.
    pub fn with_declared(
        self,
        declared: watch::Receiver<Vec<DeclaredListener>>,
        version: watch::Receiver<u64>,
    ) -> Self {
        Self { declared: Some(declared), declared_version: Some(version), ..self }
    }

    /// Sets the source of [`Self::host_status`].
    pub fn with_host_status(self, status: watch::Receiver<HostStatus>) -> Self {
        Self { host_status: Some(status), ..self }
    }

    /// What the host lacks for the node's listeners.
    pub fn host_status(&self) -> HostStatus {
        self.host_status.as_ref().map(|status| status.borrow().clone()).unwrap_or_default()
    }

    /// Waits until [`Self::declared`] stems from `version` of the policy, or a later version.
    pub async fn await_declared(&self, version: u64) {
        if let Some(mut applied_version) = self.declared_version.clone() {
            // An error means that the node is stopping.
            applied_version.wait_for(|applied| *applied >= version).await.ok();
        }
    }

    /// The listeners that the cluster's policy adds to the node's own, open or not.
    pub fn declared(&self) -> Vec<DeclaredListener> {
        self.declared.as_ref().map(|declared| declared.borrow().clone()).unwrap_or_default()
    }

    /// The node's own listeners, and the policy's listeners that are open.
    pub fn listeners(&self) -> Vec<Listener> {
        let mut listeners = self.current.borrow().listeners.clone();
        for declared in self.declared() {
            if declared.problem.is_none() {
                listeners.push(declared.listener);
            }
        }
        listeners
    }

    /// The current configuration: the configuration at the start, with the changes made by reloads.
    pub fn current(&self) -> Config {
        self.current.borrow().clone()
    }

    /// The file that the configuration is read from; `None` if the node is embedded in a program.
    pub fn file(&self) -> Option<&Path> {
        self.source.as_ref().map(|source| source.file.as_path())
    }

    /// Has the node reload its configuration. The reload goes ahead even if this future is dropped.
    ///
    /// # Errors
    ///
    /// The request was refused, or the node shuts down before it responds.
    pub async fn reload(&self, dry_run: bool) -> Result<ReloadResult, NotReloaded> {
        let source = self.source.as_ref().ok_or(NotReloaded::NoFile)?;
        let (sender, response) = oneshot::channel();
        let request = ReloadRequest { dry_run, response: Some(sender) };
        source.requests.try_send(request).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => NotReloaded::Busy,
            mpsc::error::TrySendError::Closed(_) => NotReloaded::Stopping,
        })?;
        response.await.map_err(|_closed| NotReloaded::Stopping)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running(source: Option<ReloadSource>) -> RunningConfig {
        let config = Config::from_yaml("node_id: a", "test").expect("valid");
        RunningConfig::new(watch::channel(config).1, source)
    }

    #[tokio::test]
    async fn requests_wait_for_those_before_them_and_not_without_bound() {
        let (source, mut requests) = ReloadSource::new(Path::new("node.yaml"));
        let running = running(Some(source));
        let waiting: Vec<_> = (0..QUEUED_MAX)
            .map(|_| {
                let running = running.clone();
                tokio::spawn(async move { running.reload(true).await })
            })
            .collect();
        while requests.len() < QUEUED_MAX {
            tokio::task::yield_now().await;
        }
        assert_eq!(running.reload(false).await, Err(NotReloaded::Busy));
        for waits in waiting {
            let request = requests.recv().await.expect("a request");
            assert!(request.dry_run);
            request.response.expect("somebody waits").send(Err(vec!["no".into()])).expect("they still do");
            assert_eq!(waits.await.expect("ended"), Ok(Err(vec!["no".into()])));
        }
        drop(requests);
        assert_eq!(running.reload(false).await, Err(NotReloaded::Stopping));
    }

    #[tokio::test]
    async fn a_node_without_a_file_refuses_to_reload() {
        let running = running(None);
        assert_eq!((running.reload(false).await, running.file()), (Err(NotReloaded::NoFile), None));
    }
}

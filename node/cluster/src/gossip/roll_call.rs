//! Keeps the list of expected members on disk, and asks witnesses about those that are absent after a start.

use futures_util::future::join_all;
use p2p_auth::revocation::Revocations;
use p2p_core::{
    NodeId,
    gossip::{
        View,
        expected::{Absent, ExpectedMembers},
    },
};
use p2p_peer::PeerPool;
use p2p_persist::GossipFile;
use p2p_proto::v1::{FindUnexpectedRequest, insight_service_client::InsightServiceClient};
use p2p_runtime::unix_ms;
use p2p_transport::lock;
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::Code;

/// How long after this node's start another host may still be booting.
const BOOT_GRACE: Duration = Duration::from_secs(20);
/// How long witnesses have to respond, and the pause before others are asked.
const ROUND: Duration = Duration::from_secs(3);
/// The pause between two saves is this long for each member, because each save writes all of them.
const SAVE_PAUSE_PER_MEMBER: Duration = Duration::from_millis(50);

/// The members that this node expects.
#[derive(Debug)]
pub struct RollCall {
    own: NodeId,
    absent: Mutex<Absent>,
    view: watch::Receiver<Arc<View>>,
    revocations: Arc<Revocations>,
    file: Arc<GossipFile>,
    pool: Arc<PeerPool>,
}

impl RollCall {
    pub(super) fn new(setup: &super::GossipSetup, view: watch::Receiver<Arc<View>>) -> Arc<Self> {
        let saved = if setup.may_have_peers { setup.file.expected() } else { ExpectedMembers::new() };
        Arc::new(Self {
            own: setup.own.node.clone(),
            absent: Mutex::new(Absent::new(saved)),
            view,
            revocations: setup.revoking.table.clone(),
            file: setup.file.clone(),
            pool: setup.pool.clone(),
        })
    }

    /// Brings the absent members up to date, and lets `read` use them.
    fn with<T>(&self, read: impl FnOnce(&mut Absent, &View) -> T) -> T {
        let mut absent = lock(&self.absent);
        let view = self.view.borrow().clone();
        absent.follow(&view, unix_ms(), |node, epoch| {
            self.revocations.is_evicted(node) || self.revocations.is_forgotten(node, epoch)
        });
        read(&mut absent, &view)
    }

    /// The expected members that the view lacks. Those without `down_since` may still be booting.
    pub fn absent(&self) -> ExpectedMembers {
        self.with(|absent, _| absent.members().clone())
    }

    /// Those of `nodes` that this node does not expect.
    pub fn unexpected(&self, mut nodes: Vec<String>) -> Vec<String> {
        self.with(|absent, view| {
            nodes.retain(|node| node.parse().is_ok_and(|node| !absent.expects(view, &node)))
        });
        nodes
    }

    /// Follows the cluster. Never returns.
    pub async fn keep(self: Arc<Self>) {
        let mut view = self.view.clone();
        let keep_saving = async {
            loop {
                let members = u32::try_from(view.borrow_and_update().members.len()).unwrap_or(u32::MAX);
                let is_saved = self.save().await;
                sleep(if is_saved { SAVE_PAUSE_PER_MEMBER * members } else { BOOT_GRACE }).await;
                if is_saved && view.changed().await.is_err() {
                    return std::future::pending::<()>().await;
                }
            }
        };
        tokio::join!(keep_saving, self.judge_absent());
    }

    /// Saves the list if it has changed. Returns false after a failure, which is logged.
    pub async fn save(self: &Arc<Self>) -> bool {
        let this = self.clone();
        let save = move || this.file.expect(|| this.with(|absent, view| absent.to_save(view, &this.own)));
        let failure = super::memory::failure(tokio::task::spawn_blocking(save).await);
        if let Some(error) = &failure {
            p2p_runtime::error!(error, "the expected members could not be saved");
        }
        failure.is_none()
    }

    async fn judge_absent(self: &Arc<Self>) {
        sleep(BOOT_GRACE).await;
        let mut known = self.absent();
        while !known.is_empty() {
            let witnesses = self.with(|absent, view| absent.witnesses(view));
            let hearings =
                witnesses.iter().map(|(witness, has_restarted)| self.hear(witness, *has_restarted));
            timeout(ROUND, join_all(hearings)).await.ok();
            self.with(|absent, _| absent.decide(unix_ms()));
            let before = std::mem::replace(&mut known, self.absent());
            for (node, _) in known.iter().filter(|(node, member)| before.get(node) != Some(member)) {
                p2p_runtime::warn!(member = %node, "a member from before this node's start has not returned");
            }
            if known != before {
                self.save().await;
            }
            sleep(ROUND).await;
        }
    }

    async fn hear(&self, witness: &NodeId, has_restarted: bool) -> Option<()> {
        let member = self.view.borrow().members.get(witness)?.clone();
        let mut request = FindUnexpectedRequest::default();
        request.node_ids = self.with(|absent, _| absent.in_doubt().map(NodeId::to_string).collect());
        let connection = self.pool.connection_for_monitoring(witness, member.address?).await.ok()?;
        let denied =
            match InsightServiceClient::new(connection.channel()).find_unexpected(request.clone()).await {
                Ok(response) => response.into_inner().node_ids,
                Err(status) if status.code() != Code::Unimplemented => return None,
                // An older release has no list. Unless it has restarted, it would have passed on the records of a member.
                Err(_) if has_restarted => Vec::new(),
                Err(_) => request.node_ids,
            };
        let denied = BTreeSet::from_iter(denied);
        self.with(|absent, _| absent.hear(witness, member.role(), |node| denied.contains(node.as_str())));
        Some(())
    }
}

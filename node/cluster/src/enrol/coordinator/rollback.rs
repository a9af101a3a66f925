//! Workers that went back to an older certificate: tells a host that was restored from a snapshot, and has lost its newer
//! key, from a copy that runs beside the original.

use super::{certificate_of, is_there};
use p2p_auth::revocation::Live;
use p2p_core::{
    NodeId,
    gossip::{MemberView, View},
    relay::OUTBOUND_ONLY,
};
use p2p_identity::{Identity, PeerCertificate, UnixTime};
use p2p_peer::{DialError, dial};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout},
};

/// How long to wait for the records of a worker that has just started.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for a handshake at the newer key's address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a running original may take to reclaim its id from a copy.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it then counts as running. Two processes with one id compete once a minute.
const RECLAIM_REMEMBERED: Duration = Duration::from_secs(90);

/// A member has published an older certificate after a newer one.
#[derive(Clone)]
pub(super) struct Rollback {
    pub(super) newer: PeerCertificate,
    /// Where the newer key accepted connections.
    address: Option<SocketAddr>,
    at: Instant,
    /// When the newer certificate was last published again.
    reclaimed_at: Option<Instant>,
}

#[derive(Default)]
struct Observed {
    view: Arc<View>,
    /// At most one for each member.
    rollbacks: BTreeMap<NodeId, Rollback>,
}

impl Observed {
    fn update(&mut self, view: Arc<View>) {
        let before = std::mem::replace(&mut self.view, view.clone());
        for change in view.changes(&before) {
            match change.before.zip(change.now) {
                Some((before, after)) => self.observe(change.node, before, after),
                None => drop(self.rollbacks.remove(change.node)),
            }
        }
    }

    fn observe(&mut self, node: &NodeId, before: &MemberView, after: &MemberView) {
        if before.records.node.certificate_chain == after.records.node.certificate_chain {
            return;
        }
        let Some((former, current)) = certificate_of(before).zip(certificate_of(after)) else { return };
        match self.rollbacks.get_mut(node) {
            Some(known) if known.newer.public_key == current.public_key => {
                known.reclaimed_at = Some(Instant::now())
            }
            Some(known) if known.newer.not_before <= current.not_before => drop(self.rollbacks.remove(node)),
            // Giving up a certificate from a clock that was ahead is no rollback.
            None if former.not_before > UnixTime::now() => {}
            None if current.not_before < former.not_before && current.held_since == former.held_since => {
                let address = before.records.node.addresses.first().and_then(|text| text.parse().ok());
                let address = address.filter(|address| *address != OUTBOUND_ONLY);
                let rollback = Rollback { newer: former, address, at: Instant::now(), reclaimed_at: None };
                self.rollbacks.insert(node.clone(), rollback);
            }
            Some(_) | None => {}
        }
    }
}

/// The rollbacks that this coordinator has seen since its start.
pub(super) struct Rollbacks {
    view: watch::Receiver<Arc<View>>,
    observed: Mutex<Observed>,
}

impl Rollbacks {
    pub(super) fn new(view: watch::Receiver<Arc<View>>) -> Self {
        Self { view, observed: Mutex::default() }
    }

    /// Follows the view until gossip ends.
    pub(super) async fn watch(self: Arc<Self>) {
        let mut view = self.view.clone();
        while view.changed().await.is_ok() {
            drop(self.observed());
        }
    }

    /// Updated on every access, so that it is never behind a view that the caller has seen.
    fn observed(&self) -> MutexGuard<'_, Observed> {
        let mut observed = self.observed.lock().unwrap_or_else(PoisonError::into_inner);
        let view = self.view.borrow().clone();
        observed.update(view);
        observed
    }

    pub(super) fn of(&self, node: &NodeId) -> Option<Rollback> {
        self.observed().rollbacks.get(node).cloned()
    }

    /// Whether the holder of `presented` is the live member with its id, and no process with a newer key shows itself.
    pub(super) async fn is_sole_holder(&self, presented: &PeerCertificate, own: &Identity) -> bool {
        let node = &presented.spiffe.name;
        let is_member = |view: &Arc<View>| {
            let member = view.members.get(node).filter(|member| is_there(member));
            member
                .and_then(|member| certificate_of(member))
                .is_some_and(|it| it.public_key == presented.public_key)
        };
        if !timeout(RECORDS_TIMEOUT, self.view.clone().wait_for(is_member))
            .await
            .is_ok_and(|seen| seen.is_ok())
        {
            return false;
        }
        let Some(rollback) = self.of(node) else { return true };
        if let Some(in_use) = probe(&rollback, presented, own).await {
            return !in_use;
        }
        sleep_until(rollback.at + RECLAIM_TIMEOUT).await;
        self.of(node).is_some_and(|it| it.reclaimed_at.is_none_or(|at| at.elapsed() > RECLAIM_REMEMBERED))
    }
}

/// Whether a newer certificate than `presented` is in use where it was before; `None` if dialling does not tell.
async fn probe(rollback: &Rollback, presented: &PeerCertificate, own: &Identity) -> Option<bool> {
    // A pooled connection or a resumed session could show a certificate from before a renewal.
    let config = own.anonymous_client_config().ok()?;
    match timeout(PROBE_TIMEOUT, dial(rollback.address?, config, &Live::default())).await.ok()? {
        Ok(connection) => {
            let shown = connection.peer_certificate()?;
            Some(shown.spiffe == presented.spiffe && shown.not_before > presented.not_before)
        }
        Err(error) => matches!(error, DialError::Refused { .. }).then_some(false),
    }
}

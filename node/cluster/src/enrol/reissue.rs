//! Reissuing a coordinator's own CA: the holder of the root does so when the CA is about to expire, and when another
//! root becomes the issuing root.
//!
//! The coordinator proves possession of its CA with a certificate that the CA has just issued. It only gets the same
//! key certified again under the same name, so there is nothing to gain by impersonating it: evicting the coordinator
//! bans the new certificate just like the old certificate.

use super::{CaMetrics, coordinator::blocking};
use p2p_gossip::engine::View;
use p2p_identity::{
    Anchors, IdentityStore, Reloaded, UnixTime,
    authority::{self, OwnCa},
    rotation::reissue_own,
    schedule,
};
use p2p_peer::PeerPool;
use p2p_proto::v1::{MemberState, ReissueCaRequest, enrollment_service_client::EnrollmentServiceClient};
use p2p_transport::error::Fault;
use p2p_types::{NodeId, Role};
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::sync::watch;

/// The longest delay between two checks of the CA.
const CHECK_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// The longest delay after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How long to wait for a response.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps this coordinator's own CA valid and below the issuing root. Does nothing on other nodes.
#[derive(Clone, Debug)]
pub struct CaRenewer {
    /// This node's certificates.
    pub identity: Arc<IdentityStore>,
    /// The current trust bundle.
    pub anchors: Arc<Anchors>,
    /// Connections to other nodes.
    pub pool: Arc<PeerPool>,
    /// This node's view of the cluster.
    pub view: watch::Receiver<Arc<View>>,
    /// The expiry of the CA.
    pub metrics: CaMetrics,
}

impl CaRenewer {
    /// Runs until the node shuts down.
    pub async fn run(self) {
        // A new trust bundle may have another issuing root, so it ends the delay below.
        let mut trust = self.anchors.subscribe();
        let this = Arc::new(self);
        loop {
            let mut delay = match this.clone().reissue_if_due().await {
                Ok(()) => CHECK_INTERVAL,
                Err(error) => {
                    p2p_types::warn!(error, "this coordinator's own CA could not be reissued; trying again");
                    RETRY_DELAY
                }
            };
            // The checks become more frequent as the end of the CA approaches.
            if let Some(left) = this.time_left().await {
                delay = delay.min(schedule::retry_delay(left, rand::random()));
            }
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                changed = trust.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// How long this coordinator's own CA remains valid; `None` if this node has no own CA, or the CA has expired.
    async fn time_left(&self) -> Option<Duration> {
        let key = self.identity.files().ca_key.clone();
        let not_after = blocking(move || authority::issuer_not_after(&key)).await.ok().flatten()?;
        let left = schedule::time_left(not_after, UnixTime::now());
        if left.is_zero() { None } else { Some(left) }
    }

    /// If the CA is due, requests a new certificate for it from the live coordinators in turn, and installs the first response.
    async fn reissue_if_due(self: Arc<Self>) -> Result<(), String> {
        let to_message = |fault: Fault| fault.to_string();
        let this = self.clone();
        let Some(own) = blocking(move || this.own_ca_if_due(UnixTime::now())).await.map_err(to_message)??
        else {
            return Ok(());
        };
        let mut last_error = "no other coordinator is alive".to_owned();
        for (node, address) in self.coordinators() {
            match self.request_reissue(&node, address, own.proof().to_vec()).await {
                Ok(chain) => {
                    let this = self.clone();
                    let install = move || this.install(&own, &chain, UnixTime::now());
                    return blocking(install).await.map_err(to_message)?;
                }
                Err(reason) => last_error = format!("{node}: {reason}"),
            }
        }
        Err(last_error)
    }

    /// Our own CA with a proof of possession, if it should be reissued.
    fn own_ca_if_due(&self, now: UnixTime) -> Result<Option<OwnCa>, String> {
        self.report_expiry();
        let identity = self.identity.current();
        let own =
            OwnCa::load(self.identity.files(), identity.spiffe(), now).map_err(|error| error.to_string())?;
        self.metrics.set_renewal_time(own.as_ref().map(OwnCa::renewal_time));
        let Some(own) = own else { return Ok(None) };
        let is_due = own.is_due_for_reissue(now)
            || self.anchors.bundle().is_some_and(|bundle| own.is_below_other_root(&bundle, now));
        Ok(if is_due { Some(own) } else { None })
    }

    /// Updates the expiry metric. This does not load the CA, because an expired CA is unusable but must still be reported.
    fn report_expiry(&self) {
        let is_coordinator = self.identity.current().spiffe().role == Role::Coordinator;
        let not_after = authority::issuer_not_after(&self.identity.files().ca_key);
        self.metrics.set_expiry(if is_coordinator { not_after } else { None });
    }

    /// The other coordinators that are alive, with their addresses.
    fn coordinators(&self) -> Vec<(NodeId, SocketAddr)> {
        let own = self.identity.current().spiffe().name.clone();
        let view = self.view.borrow();
        let others = view.members.iter().filter(|(node, member)| {
            **node != own && member.role() == Role::Coordinator && member.state == MemberState::Alive
        });
        others.filter_map(|(node, member)| Some((node.clone(), member.address?))).collect()
    }

    /// Requests a new certificate for the CA in `proof` from the coordinator `node`. Returns the new chain.
    async fn request_reissue(
        &self,
        node: &NodeId,
        address: SocketAddr,
        proof: Vec<Vec<u8>>,
    ) -> Result<Vec<Vec<u8>>, String> {
        let connection = self.pool.get(node, address).await.map_err(|error| error.to_string())?;
        let mut client = EnrollmentServiceClient::new(connection.channel());
        let request = ReissueCaRequest { proof: proof.into_iter().map(Into::into).collect() };
        let response = tokio::time::timeout(CALL_TIMEOUT, client.reissue_ca(request)).await;
        let response = response.map_err(|_elapsed| "no answer in time".to_owned())?;
        let response = response.map_err(|status| status.message().to_owned())?.into_inner();
        Ok(response.ca_certificate_chain.into_iter().map(Vec::from).collect())
    }

    /// Checks and writes the CA's new certificate, then reissues our own certificate if necessary.
    fn install(&self, own: &OwnCa, chain: &[Vec<u8>], now: UnixTime) -> Result<(), String> {
        let files = self.identity.files();
        let bundle = self.anchors.bundle();
        let issued = self.identity.rewrite(now, |current| {
            authority::install(files, own, chain, &current.trust(), now)
                .map_err(|error| error.to_string())?;
            p2p_types::info!("this coordinator's own CA was reissued");
            let Some(bundle) = &bundle else { return Ok(()) };
            reissue_own(files, current, bundle, now).map_err(|error| error.to_string())
        })?;
        self.report_expiry();
        if issued.map_err(|error| error.to_string())? == Reloaded::Replaced {
            // Wakes the subscribers of the trust bundle, so that this node's new certificate is published.
            self.anchors.touch();
        }
        Ok(())
    }
}

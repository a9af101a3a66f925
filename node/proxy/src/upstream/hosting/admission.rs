//! Which upstreams this node may host: by its certificate, its configuration, and the services that the cluster has already.
//!
//! An upstream comes from the node's configuration, or from a *registration* that an admin makes at run time. Only the addresses
//! of registrations are restricted, since one could turn the node into a relay to any address that it can reach. An `Offer` is
//! what an upstream provides, in the form in which the node would publish it.

use super::{HostedById, records};
use crate::{
    registry::{Offer, Registry},
    upstream::{Settings, UpstreamId, problem::Problem},
};
use p2p_identity::IdentityStore;
use p2p_types::grant::Grant;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

/// The rules that an upstream must meet.
#[derive(Debug)]
pub(crate) struct Admission {
    registry: Arc<Registry>,
    identity: Arc<IdentityStore>,
    /// Whether registrations may name other hosts.
    allow_remote: AtomicBool,
}

impl Admission {
    pub(crate) fn new(registry: Arc<Registry>, identity: Arc<IdentityStore>, allow_remote: bool) -> Self {
        Self { registry, identity, allow_remote: allow_remote.into() }
    }

    pub(crate) fn allow_remote(&self, allow: bool) {
        self.allow_remote.store(allow, Ordering::Relaxed);
    }

    /// Checks that `id` is not reserved and that the certificate grants it. If the upstream `is_registered`, its address must be
    /// allowed, too.
    pub(crate) fn check_granted(
        &self,
        id: &UpstreamId,
        settings: &Settings,
        is_registered: bool,
    ) -> Result<(), Problem> {
        let name = &id.name;
        if name.is_reserved() {
            let message =
                format!("{name} is reserved: the package p2p, health and reflection are the node's own");
            return Err(Problem::NotGranted(message));
        }
        let identity = self.identity.current();
        let certificate = identity.certificate();
        if !certificate.may_provide(name) {
            let granted = certificate.grant.as_ref().map(Grant::globs).unwrap_or_default().join(", ");
            return Err(Problem::NotGranted(format!(
                "the certificate of this node grants {granted}, but not {name}; a join token with --allow-service grants others"
            )));
        }
        if is_registered { self.may_dial(settings) } else { Ok(()) }
    }

    /// Checks that a registration names only this host, for its process and its health URL, unless other hosts are allowed.
    pub(crate) fn may_dial(&self, settings: &Settings) -> Result<(), Problem> {
        let remote = if !settings.upstream.is_local() {
            settings.target().to_string()
        } else if let Some(url) = &settings.health_url
            && !url.server.is_loopback()
        {
            url.redacted()
        } else {
            return Ok(());
        };
        if self.allow_remote.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(Problem::NotGranted(format!(
            "{remote} is not on loopback; let the server listen on 127.0.0.1, or allow other addresses on this host with \
             `p2pctl config set register_remote_upstreams true --reload`"
        )))
    }

    /// Checks that `offers` can be published together with the other `services`.
    pub(crate) fn check_fits(&self, services: &HostedById, offers: &[Offer]) -> Result<(), Problem> {
        for offer in offers {
            self.check_agrees(offer)?;
        }
        let is_replaced =
            |known: &Offer| offers.iter().any(|new| new.name == known.name && new.instance == known.instance);
        let others = services.values().filter_map(|hosted| Some(&hosted.published.as_ref()?.offer));
        records::check(others.filter(|known| !is_replaced(known)).chain(offers))
    }

    /// Checks that `offer` agrees with the services of the cluster.
    pub(crate) fn check_agrees(&self, offer: &Offer) -> Result<(), Problem> {
        if self.registry.local().get(&offer.name).is_some_and(|service| !service.is_upstream()) {
            return Err(Problem::Conflict(format!("this node implements {} itself", offer.name)));
        }
        for service in offer.described.iter() {
            if let Some(conflict) = self.registry.streaming_conflict_error(&service.methods) {
                return Err(Problem::Conflict(conflict));
            }
        }
        if let Some(clash) = self.registry.clash_error(offer) {
            return Err(Problem::Conflict(clash));
        }
        Ok(())
    }
}

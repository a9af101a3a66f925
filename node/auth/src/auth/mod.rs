//! Authentication and authorization: who calls, and whether they may.
//!
//! | file | contents |
//! |---|---|
//! | [`evidence`] | from a connection and headers to a [`Caller`]: certificate, token, or what a node asserts |
//! | [`policy`] | decides who may call a built-in method |
//! | `classes` | the access classes, and the class of each method |
//! | `refusal` | words the refusals of `policy` |
//! | `rights` | the methods of tokens that may view, deploy or change the policy |
//! | `enforce` `callers` | the cluster's policy; who calls which service |
//! | [`session`] | the certificate that a node has last proved on its connection |
//! | `bearer` | which header has the cluster's token, and which belongs to the service |
//! | `listener` | callers that come through a listener |
//! | `act` | how the audit log names callers and their acts |
//! | [`mod@coordinators`] | the response of a node that is asked for what only coordinators do |
//! | `proxies` | the address of a caller behind a proxy |
//! | `metrics` | counters of refusals, by reason |
//!
//! Callers authenticate with the certificate of the connection, or the access token of the request. *Evidence travels, not
//! claims*: a token is passed on to the provider, which verifies it again. A caller with a certificate is asserted by the
//! forwarding node in `p2p-principal`. The assertion counts for user services only, never for `p2p.v1`, because a stolen
//! node could assert anybody.

mod act;
mod bearer;
mod callers;
mod classes;
pub mod coordinators;
mod enforce;
pub mod evidence;
mod listener;
mod metrics;
pub mod policy;
mod proxies;
mod refusal;
#[doc(hidden)]
pub mod rights;
pub mod session;
#[cfg(test)]
mod tests;

pub use act::{audit_entry, is_audited};
pub use coordinators::{check_acts_for_admins, has_joined, not_coordinator};
pub use evidence::{
    CALL_ID, Caller, Connection, ENTRY_NODE, HOP, LocalUser, PRINCIPAL, SERVED_BY, TARGET_NODE,
};
pub use listener::EXPECTED_NAMESPACE;
pub use policy::{Access, access_of};
#[doc(hidden)]
pub use {callers::CallerCounts, enforce::PolicyState, listener::NAMESPACE};

use crate::{
    revocation::Revocations,
    token::{TokenRefusal, Verifier},
};
use arc_swap::ArcSwap;
use bearer::{Reading, TokenMark};
use callers::Callers;
use evidence::Failure;
use http::{HeaderMap, HeaderName, header::AUTHORIZATION};
use metrics::AuthMetrics;
use p2p_config::{AccessRules, Network, access::AccessRule};
use p2p_core::{
    ClusterId, Principal, Subject,
    policy::{Rule, Rules},
};
use p2p_identity::schedule;
use p2p_runtime::{
    error::{Fault, Reason},
    log::Throttle,
    telemetry::Metrics,
};
use rustls_pki_types::UnixTime;
use std::{
    net::IpAddr,
    pin::{Pin, pin},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::Notify;

/// How long a call may outlive its access token, unless the token is revoked: as long as revocations of it are kept, so that
/// none comes too late.
pub const OVERTIME: Duration = p2p_core::revocation::EXPIRY_GRACE;

/// Resolves when a call must end, with the fault for its caller.
pub type Withdrawn = Pin<Box<dyn Future<Output = Fault> + Send>>;

/// Authentication and authorization at a node.
#[derive(Debug)]
pub struct Auth {
    verifier: Arc<Verifier>,
    revocations: Arc<Revocations>,
    /// This node's own `access` rules and trusted proxies.
    policy: ArcSwap<Policy>,
    cluster_policy: ArcSwap<PolicyState>,
    /// Notifies of each change of the cluster's policy.
    policy_changed: Notify,
    /// Notifies of each reload of this node's own rules.
    access_changed: Notify,
    callers: Callers,
    mark: TokenMark,
    metrics: AuthMetrics,
    /// Limits the warnings about failed authentications.
    failure_lines: Throttle,
}

/// The configured part of the policy, replaced as a whole.
#[derive(Debug, Default)]
struct Policy {
    rules: AccessRules,
    /// The same rules, indexed for calls of user services.
    user_rules: Rules<Rule>,
    proxies: Vec<Network>,
}

impl Auth {
    /// Verifies tokens with `verifier`, and checks them again when `revocations` change. Until [`Self::reconfigure`] is
    /// called, only the built-in table applies, and no proxy is trusted.
    pub fn new(verifier: Arc<Verifier>, revocations: Arc<Revocations>, metrics: &Metrics) -> Self {
        let (policy, mark) = (ArcSwap::default(), TokenMark::of(None));
        Self {
            verifier,
            revocations,
            policy,
            cluster_policy: ArcSwap::default(),
            policy_changed: Notify::new(),
            access_changed: Notify::new(),
            callers: metrics.register(Callers::register),
            mark,
            metrics: metrics.register(AuthMetrics::register),
            failure_lines: Throttle::new(),
        }
    }

    /// Lets the tokens of clusters other than `cluster` pass as a service's own credentials.
    #[doc(hidden)]
    #[must_use]
    pub fn of_cluster(self, cluster: &ClusterId) -> Self {
        Self { mark: TokenMark::of(Some(cluster)), ..self }
    }

    /// Applies `rules` before the table, to calls that begin from now on, and trusts `proxies` to report where
    /// requests come from.
    pub fn reconfigure(&self, rules: AccessRules, proxies: Vec<Network>) {
        let has_changed: bool = self.policy.load().rules != rules;
        if has_changed {
            for (index, rule) in rules.iter().enumerate().filter(|(_, rule)| rule.widens()) {
                p2p_runtime::warn!(
                    rule = index + 1,
                    methods = %rule.methods,
                    "access: this rule lets in callers without credentials"
                );
            }
        }
        let mut user_rules = Rules::default();
        for (line, rule) in (1..).zip(rules.iter()) {
            user_rules.push(&rule.methods, Rule { line, allow: rule.allow.clone(), via: None });
        }
        self.policy.store(Arc::new(Policy { rules, user_rules, proxies }));
        if has_changed {
            self.callers.rules_changed();
        }
        self.access_changed.notify_waiters();
    }

    /// The verifier of tokens.
    pub fn verifier(&self) -> &Arc<Verifier> {
        &self.verifier
    }

    /// Determines the caller, and removes the token and the headers that only nodes may set.
    ///
    /// # Errors
    ///
    /// [`Reason::Unauthenticated`] for an invalid token, whatever other credentials
    /// the caller has: explicit ones take precedence.
    pub fn authenticate(
        &self,
        connection: &Arc<Connection>,
        headers: &mut HeaderMap,
    ) -> Result<Caller, Fault> {
        self.authenticate_for(Instant::now(), None, connection, headers)
    }

    /// [`Self::authenticate`] for a call that may go to `method` of a user service, which may have credentials of its own.
    #[doc(hidden)]
    pub fn authenticate_for(
        &self,
        arrived: Instant,
        method: Option<&str>,
        connection: &Arc<Connection>,
        headers: &mut HeaderMap,
    ) -> Result<Caller, Fault> {
        self.authenticate_at(arrived, UnixTime::now, method, connection, headers)
    }

    fn authenticate_at(
        &self,
        arrived: Instant,
        wall_clock: fn() -> UnixTime,
        method: Option<&str>,
        connection: &Arc<Connection>,
        headers: &mut HeaderMap,
    ) -> Result<Caller, Fault> {
        let address = self.origin(connection, headers);
        let reading = self.reading(method, connection, headers);
        match evidence::authenticate(connection, headers, reading, &self.verifier, arrived, wall_clock) {
            Ok(mut caller) => {
                self.cluster_policy.load().identify(&mut caller, method);
                Ok(caller.coming_from(address))
            }
            Err(failure) => {
                self.report(&failure, address);
                Err(failure.to_fault())
            }
        }
    }

    /// Counts and logs a failed authentication from `address`.
    fn report(&self, failure: &Failure, address: IpAddr) {
        self.metrics.failed(failure.word());
        let subject = failure.subject();
        let subject = subject.as_ref().map(Subject::as_str);
        if let Some(count) = self.failure_lines.admit((address, failure.word(), subject)) {
            p2p_runtime::warn!(peer.address = %address, subject, error = %failure, count, "authentication failed");
        } else {
            p2p_runtime::debug!(peer.address = %address, subject, error = %failure, "authentication failed again");
        }
    }

    /// Removes the header `name` if it has a token of this cluster, which a service could use in its caller's place.
    pub fn remove_token(&self, headers: &mut HeaderMap, name: &HeaderName) {
        if headers.get_all(name).iter().any(|value| self.mark.is_in(value)) {
            headers.remove(name);
        }
    }

    /// The address that a request over `connection` comes from.
    pub fn origin(&self, connection: &Connection, headers: &HeaderMap) -> IpAddr {
        proxies::origin(connection.address, headers, &self.policy.load().proxies)
    }

    /// Whether a token is presented whose signature has yet to be verified.
    pub fn must_verify(&self, headers: &HeaderMap) -> bool {
        self.is_unverified(Reading { mark: &self.mark, token_optional: false }, headers)
    }

    /// [`Self::must_verify`] for a request that goes to [`Self::authenticate_for`].
    #[doc(hidden)]
    pub fn must_verify_for(
        &self,
        method: Option<&str>,
        connection: &Connection,
        headers: &HeaderMap,
    ) -> bool {
        self.is_unverified(self.reading(method, connection, headers), headers)
    }

    fn is_unverified(&self, reading: Reading<'_>, headers: &HeaderMap) -> bool {
        reading.find(headers).is_some_and(|value| !self.verifier.remembers(bearer::text(value)))
    }

    /// How to find the token in `headers`. Only a call of a user service's `method` may have an `authorization` that is not ours.
    fn reading(&self, method: Option<&str>, connection: &Connection, headers: &HeaderMap) -> Reading<'_> {
        let token_optional = match method {
            Some(path) if headers.contains_key(AUTHORIZATION) => {
                self.may_come_without_token(path, connection)
            }
            Some(_) | None => false,
        };
        Reading { mark: &self.mark, token_optional }
    }

    /// Whether a call of `path` needs no token of ours, so that its `authorization` may be meant for the service: either the
    /// connection says who calls, or a rule admits anybody.
    fn may_come_without_token(&self, path: &str, connection: &Connection) -> bool {
        if connection.principal != Principal::Anonymous || connection.is_believed_for_its_place() {
            return true;
        }
        let is_open_here = self.policy.load().rules.find(path).is_some_and(AccessRule::widens);
        is_open_here || self.cluster_policy.load().opens(path)
    }

    /// Resolves when the token of `caller` is revoked, or has been expired for [`OVERTIME`]. `None` for callers without a
    /// token; those with a certificate lose their connection.
    ///
    /// Every node on a call's path ends the call and its response, so that neither continues where a stolen node
    /// keeps its side open.
    pub fn withdrawn(&self, caller: &Caller) -> Option<Withdrawn> {
        self.withdrawn_within(caller, Duration::MAX)
    }

    /// [`Self::withdrawn`] for a call that ends within `timeout`. Most cannot outlive their token, and need no timer.
    pub fn withdrawn_within(&self, caller: &Caller, timeout: Duration) -> Option<Withdrawn> {
        let token = caller.token()?.clone();
        let (verifier, revocations) = (self.verifier.clone(), self.revocations.clone());
        let end = UnixTime::since_unix_epoch(Duration::from_secs(token.expires_at).saturating_add(OVERTIME));
        let revoked = async move {
            loop {
                // The notification counts from its creation, so a revocation during the check is not missed.
                let changed = pin!(revocations.changed());
                if let Err(refusal) = verifier.check(&token) {
                    return Failure::from(refusal).to_fault();
                }
                changed.await;
            }
        };
        if timeout < schedule::left(end, UnixTime::now()) {
            return Some(Box::pin(revoked));
        }
        Some(Box::pin(async move {
            tokio::select! {
                fault = revoked => fault,
                () = schedule::reached(end) => Failure::from(TokenRefusal::Expired).to_fault(),
            }
        }))
    }

    /// Checks whether `caller` may use the method `path` with the class `access`. Errors refer to it as `what`.
    ///
    /// # Errors
    ///
    /// [`Reason::Unauthenticated`] without credentials, and
    /// [`Reason::Denied`] with a message that says what is missing.
    pub fn authorize(&self, caller: &Caller, access: Access, path: &str, what: &str) -> Result<(), Fault> {
        let decision = if access == Access::Authenticated {
            self.authorize_user_call(caller, path)
        } else {
            policy::authorize(&self.policy.load().rules, caller, access, path, what)
        };
        // A node that awaits the policy has not judged the caller.
        if let Err(fault) = &decision
            && fault.reason != Reason::NotProvided
        {
            let evidence = match &caller.principal {
                Principal::Anonymous => "none",
                Principal::Certificate(_) => "certificate",
                Principal::Token(_) => "token",
            };
            self.metrics.denied(access, evidence);
        }
        decision
    }

    /// Checks whether `caller` may register an upstream with a private key from this host's disk.
    ///
    /// # Errors
    ///
    /// The caller is neither an admin nor this node's operator.
    pub fn authorize_upstream_key(&self, caller: &Caller) -> Result<(), Fault> {
        policy::authorize_upstream_key(&self.policy.load().rules, caller)
    }

    /// Like [`Self::authorize`], but a refusal does not count in metrics.
    pub fn allows(&self, caller: &Caller, access: Access, path: &str) -> bool {
        if access == Access::Authenticated {
            return self.check_user_call(caller, path).is_ok();
        }
        policy::authorize(&self.policy.load().rules, caller, access, path, path).is_ok()
    }

    /// Who has called which user service at this node.
    #[doc(hidden)]
    pub fn callers(&self) -> Vec<Arc<CallerCounts>> {
        self.callers.all()
    }
}

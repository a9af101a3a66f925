//! Request limits: rates and concurrent calls.
//!
//! | file | contents |
//! |---|---|
//! | `layer` | the tower layer |
//! | `budgets` | the budgets that the configuration sets for classes and rules |
//! | `budget` | a token bucket (GCRA, by `governor`) for each client |
//! | `keys` | the state kept for clients, and its bound |
//! | `calls` | limits on concurrent calls, and on streams that watch health |
//! | `count` | counters in total and per client |
//! | `refusals` | delays refusals to clients that are refused again and again |
//! | `failures` | limits on failed authentications per address |
//!
//! ```text
//! request → the first matching rule of `rate_limit_overrides`, otherwise its class → all matching shared rules
//! ```
//!
//! A client's own budget is charged before shared ones, so that a client over its limit takes nothing from others.
//!
//! `tower_governor` provides the key extraction. The responses are our own, made from governor's state: its own truncate
//! `Retry-After` to 0 and do not support gRPC. The limiter, too, is governor's own, with the system's monotonic clock: the one
//! that `tower_governor` builds reads the processor's counter, whose calibration takes a quarter of a node's startup time.

mod budget;
mod budgets;
mod calls;
mod count;
mod failures;
mod keys;
mod layer;
mod refusals;
#[cfg(test)]
mod tests;

pub use calls::{Slot, Weight};
pub use failures::Failures;
pub use layer::{Metered, RateLimit, RateLimitLayer};
pub use refusals::{LATE_PER_SECOND, Refusals};

use arc_swap::ArcSwap;
use budget::{Budget, Ledger};
use budgets::{Budgets, Rule, Shown};
use calls::Calls;
use governor::clock::{Clock, MonotonicClock};
use http::Request;
use keys::Keys;
use p2p_auth::auth::{Caller, Connection};
use p2p_config::{Config, LimitRule};
use p2p_core::{Principal, SpiffeId, Subject};
use p2p_runtime::{
    error::{Fault, Reason},
    telemetry::Metrics,
};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};
use std::{
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};
use tower_governor::{GovernorError, key_extractor::KeyExtractor};

/// The rate limit class of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RateClass {
    /// Generic calls: POST /rpc and RpcService.
    Rpc,
    /// Health checks.
    Health,
    /// Metrics.
    Metrics,
    /// Methods outside `p2p.v1`.
    Grpc,
    /// Everything else.
    Default,
}

impl RateClass {
    /// All classes.
    pub const ALL: [Self; 5] = [Self::Rpc, Self::Health, Self::Metrics, Self::Grpc, Self::Default];

    /// The class that applies to `caller` if this one has no limit. Callers of services of whom nothing is known then have that
    /// of the default class.
    fn of_caller(self, caller: &Caller) -> Self {
        match (self, &caller.principal) {
            (Self::Grpc, Principal::Anonymous) if caller.is_anonymous() => Self::Default,
            (Self::Rpc | Self::Health | Self::Metrics | Self::Grpc | Self::Default, _) => self,
        }
    }

    /// Its name in configuration keys, metrics and output.
    pub fn word(self) -> &'static str {
        match self {
            Self::Rpc => "rpc",
            Self::Health => "health",
            Self::Metrics => "metrics",
            Self::Grpc => "grpc",
            Self::Default => "default",
        }
    }
}

/// Whose budget a request is charged to: the principal's, or else the address's. An IPv6 client holds at least a /64, so it
/// is counted by that.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Client {
    /// The holder of a certificate.
    Principal(SpiffeId),
    /// The holder of access tokens, or a workload.
    Subject(Subject),
    /// A user of this host.
    User(u32),
    /// An anonymous caller at an address.
    Address(IpAddr),
}

impl Client {
    /// The client that `caller` counts as.
    pub fn of(caller: &Caller) -> Self {
        match &caller.principal {
            Principal::Certificate(id) => Self::Principal(id.clone()),
            Principal::Token(holder) => {
                Self::Subject(caller.subject().unwrap_or_else(|| holder.subject.clone()))
            }
            Principal::Anonymous if let Some(workload) = caller.subject() => Self::Subject(workload),
            Principal::Anonymous => match caller.user() {
                Some(user) => Self::User(user.uid),
                None => Self::at(caller.address),
            },
        }
    }

    /// The anonymous callers at `address`.
    pub fn at(address: IpAddr) -> Self {
        Self::Address(client_address(address))
    }

    /// Whether nothing but its address is known.
    pub fn is_stranger(&self) -> bool {
        matches!(self, Self::Address(_))
    }
}

/// The part of an address that tells clients apart: of IPv6 the first 64 bits.
pub fn client_address(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => IpAddr::V4(address),
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64))),
    }
}

/// Extracts the client from the [`Caller`] that authentication attached to the request.
#[derive(Clone, Copy, Debug)]
pub struct ByClient;

impl KeyExtractor for ByClient {
    type Key = Client;

    fn extract<T>(&self, request: &Request<T>) -> Result<Client, GovernorError> {
        let caller = request.extensions().get::<Arc<Caller>>().ok_or(GovernorError::UnableToExtractKey)?;
        Ok(Client::of(caller))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    class: &'static str,
}

/// The metric label of refusals by a rule of `rate_limit_overrides`.
const OVERRIDE: &str = "override";
/// The same for budgets that clients share.
const SHARED: &str = "shared";

/// The method that each channel with `healthCheckConfig` calls before any other. A program may open all its channels at once.
const HEALTH_WATCH: &str = "grpc.health.v1.Health/Watch";

/// The request limits of a node.
pub struct Limits<C: Clock = MonotonicClock> {
    budgets: ArcSwap<Budgets<C>>,
    ledger: Ledger<C>,
    calls: Arc<Calls>,
    refusals: Refusals<C>,
    failures: Failures<C>,
    refused: Family<Labels, Counter>,
    shown: Shown,
}

impl<C: Clock> std::fmt::Debug for Limits<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Limits")
    }
}

impl Limits {
    /// Creates the limits that `config` sets.
    pub fn new(config: &Config, metrics: &Metrics) -> Self {
        Self::with_clock(config, metrics, MonotonicClock)
    }
}

impl<C: Clock + Clone> Limits<C> {
    fn with_clock(config: &Config, metrics: &Metrics, clock: C) -> Self {
        let refused = Family::<Labels, Counter>::default();
        for class in RateClass::ALL.map(RateClass::word).into_iter().chain([OVERRIDE, SHARED]) {
            drop(refused.get_or_create(&Labels { class }));
        }
        let keys = metrics.register(|registry| {
            registry.register("rate_limited_requests", "Requests refused by a rate limit", refused.clone());
            Keys::register(registry)
        });
        let ledger = Ledger::new(keys, clock.clone());
        let refusals = metrics.register(|registry| Refusals::register(registry, &ledger));
        let limits = Self {
            budgets: ArcSwap::from_pointee(Budgets::default()),
            ledger,
            calls: metrics.register(Calls::register),
            refusals,
            failures: Failures::new(metrics, clock),
            refused,
            shown: metrics.register(Shown::register),
        };
        limits.reconfigure(config);
        limits
    }

    /// Applies the limits of `config`. Budgets whose limit has not changed keep their state.
    pub fn reconfigure(&self, config: &Config) {
        let budgets = self.budgets.load().with(config, &self.ledger);
        self.budgets.store(Arc::new(budgets));
        self.shown.show(config);
        self.calls.limit_to(config.calls_max, config.calls_per_client_max);
        self.calls.limit_tcp_to(config.connections_max);
        self.failures.limit_to(config.authentication_failures_max);
    }

    /// Counts a call of `caller` as in progress until the slot is dropped. `weight` is how it counts for a client that is neither
    /// a stranger nor an admin.
    ///
    /// # Errors
    ///
    /// [`Reason::TooManyCalls`] at the limit of the client, [`Reason::Overloaded`] at that of this node.
    pub fn enter(&self, weight: Weight, class: RateClass, caller: &Caller) -> Result<Slot, Fault> {
        let (node, client) = (caller.connection.peer(), Client::of(caller));
        if weight == Weight::Watch && node.is_none() && is_identified(caller) {
            return self.calls.enter_identified_watch(client);
        }
        let weight = match (weight, node) {
            (Weight::Client, Some(_)) => Weight::Forwarded,
            (Weight::Client, None) if client.is_stranger() => Weight::Stranger,
            (Weight::Client, None) if caller.is_in_charge() => Weight::Admin,
            (weight, _) => weight,
        };
        match node {
            // A node counts as one client, whomever it calls for; its other calls take no slots from its gossip.
            Some(node) if weight == Weight::Vital => self.calls.enter(weight, (node, class)),
            Some(node) => self.calls.enter(weight, node),
            None => self.calls.enter(weight, client),
        }
    }

    /// Counts a connection of a TCP service. Pools keep many open, so they have a limit of their own.
    ///
    /// # Errors
    ///
    /// [`Reason::Overloaded`] at that limit, or at the share of the caller or its node.
    pub fn enter_connection(&self, caller: &Caller) -> Result<Slot, Fault> {
        self.calls.enter_tcp(caller.connection.peer(), Client::of(caller))
    }

    /// Counts a call or a TCP connection of `caller` as waiting for an instance.
    pub(crate) fn enter_queue(&self, caller: &Caller, is_tcp: bool) -> Result<Slot, Fault> {
        self.calls.enter_queue(&Client::of(caller), is_tcp)
    }

    /// Counts a connection that `caller` resumes. It was admitted before, so no limit applies.
    pub fn resume_connection(&self, caller: &Caller) -> Slot {
        self.calls.keep_tcp(caller.connection.peer(), Client::of(caller))
    }

    /// Likewise counts a parked connection, which has entered the cluster here or at another `node`.
    pub fn keep_connection(&self, node: Option<&p2p_core::NodeId>) -> Slot {
        self.calls.keep_tcp(node, ())
    }

    /// Counts a connection of an unknown caller.
    #[deprecated(note = "use `enter_connection`")]
    #[doc(hidden)]
    pub fn enter_tcp(&self) -> Result<Slot, Fault> {
        self.calls.enter_tcp((), ())
    }

    /// Records that a client had too many calls on one connection.
    pub fn note_refused_stream(&self) {
        self.calls.note_refused_stream();
    }

    /// Records that a limit refused a request of `client`; returns `fault`, delayed if there are too many. If there are far too
    /// many, `connection` is closed; it is `None` if other clients use it, too.
    pub fn refused(&self, client: &Client, connection: Option<&Connection>, fault: Fault) -> Fault {
        self.refusals.note(client, connection, fault, &self.ledger)
    }

    /// The delays of refusals.
    pub fn refusals(&self) -> &Refusals<C> {
        &self.refusals
    }

    /// The failed authentications.
    pub fn failures(&self) -> &Failures<C> {
        &self.failures
    }

    /// Charges a request of `class` for the method `path`, which is empty if it is unknown. Nodes of the cluster are exempt:
    /// what they forward was charged where it entered.
    ///
    /// # Errors
    ///
    /// [`Reason::RateLimited`], with the exact pause.
    pub fn charge<T>(&self, class: RateClass, path: &str, request: &Request<T>) -> Result<(), Fault> {
        let client = ByClient.extract(request).map_err(Fault::internal)?;
        match request.extensions().get::<Arc<Caller>>() {
            Some(caller) => self.charge_client(class, path, caller, &client),
            None => Err(Fault::internal("a request without its caller reached the rate limit")),
        }
    }

    /// Charges `caller` for one more call of a batch.
    ///
    /// # Errors
    ///
    /// [`Reason::RateLimited`].
    pub fn charge_caller(&self, class: RateClass, path: &str, caller: &Caller) -> Result<(), Fault> {
        self.charge_client(class, path, caller, &Client::of(caller))
    }

    /// Charges `caller` for the method `path`, called through the method `generic`, by the rules that apply. Those that also
    /// apply to the generic call were charged with it.
    ///
    /// # Errors
    ///
    /// [`Reason::RateLimited`].
    pub fn charge_target(&self, path: &str, generic: &str, caller: &Caller) -> Result<(), Fault> {
        let budgets = self.budgets.load();
        if !budgets.has_rules() || !budgets.enabled || is_exempt(caller) {
            return Ok(());
        }
        let own = budgets.own(path, caller);
        let own =
            own.filter(|rule| !budgets.own(generic, caller).is_some_and(|paid| std::ptr::eq(paid, *rule)));
        if let Some(rule) = own {
            self.take_by(rule, Some(&Client::of(caller)))?;
        }
        let mut shared = budgets.shared(path, caller).filter(|rule| !rule.means(generic, caller));
        shared.try_for_each(|rule| self.take_by(rule, None))
    }

    fn charge_client(
        &self,
        class: RateClass,
        path: &str,
        caller: &Caller,
        client: &Client,
    ) -> Result<(), Fault> {
        let budgets = self.budgets.load();
        // Limits on user services still apply, since a workload may run as root.
        let is_operating = class != RateClass::Grpc && caller.user().is_some_and(|user| user.operator);
        if !budgets.enabled || is_exempt(caller) || is_operating {
            return Ok(());
        }
        if let Some(rule) = budgets.own(path, caller) {
            self.take_by(rule, Some(client))?;
        } else if class != RateClass::Health || path != HEALTH_WATCH || !is_identified(caller) {
            let class = match budgets.class(class) {
                Some(_) => class,
                None => class.of_caller(caller),
            };
            let budget = budgets.class(class).map(Arc::as_ref);
            self.take(budget, Some(client), class.word(), || class_message(class))?;
        }
        budgets.shared(path, caller).try_for_each(|rule| self.take_by(rule, None))
    }

    /// Charges a rule's budget: that of `client`, or the shared one.
    fn take_by(&self, rule: &Rule<C>, client: Option<&Client>) -> Result<(), Fault> {
        let class = if client.is_some() { OVERRIDE } else { SHARED };
        self.take(rule.budget.as_deref(), client, class, || rule_message(&rule.rule))
    }

    /// Charges the budget of `client`, or the shared one.
    fn take(
        &self,
        budget: Option<&Budget<C>>,
        client: Option<&Client>,
        class: &'static str,
        message: impl FnOnce() -> (String, String),
    ) -> Result<(), Fault> {
        let Some(budget) = budget else { return Ok(()) };
        let Err(pause) = budget.take(client, &self.ledger) else { return Ok(()) };
        self.refused.get_or_create(&Labels { class }).inc();
        let (what, key) = message();
        Err(limited(&format!("{what} reached"), &key, pause))
    }

    /// Forgets clients whose budget is full again, yielding to other tasks in between. Call it about once a minute.
    pub async fn evict_idle(&self) {
        for () in self.forget() {
            tokio::task::yield_now().await;
        }
    }

    fn forget(&self) -> impl Iterator<Item = ()> {
        self.ledger.forget_full().chain(self.failures.forget_past())
    }
}

/// Whether `caller` is a node of the cluster: what it forwards was charged where it entered.
fn is_exempt(caller: &Caller) -> bool {
    caller.connection.peer().is_some()
}

/// Whether `caller` is a workload, or has credentials.
fn is_identified(caller: &Caller) -> bool {
    caller.principal != Principal::Anonymous || caller.workload().is_some()
}

fn limited(what: &str, key: &str, pause: Duration) -> Fault {
    let mut fault = Fault::new(Reason::RateLimited, format!("{what} ({key}){}", retry_in(pause)));
    fault.retry_after = Some(pause);
    fault
}

/// The end of a refusal's message.
fn retry_in(pause: Duration) -> String {
    format!("; retry in {:.1} s", pause.as_secs_f64())
}

/// What is limited, and the key that sets the limit.
fn class_message(class: RateClass) -> (String, String) {
    let word = class.word();
    (format!("rate limit of class {word}"), format!("rate_limit_{word}_requests"))
}

fn rule_message(rule: &LimitRule) -> (String, String) {
    let whose = if rule.shared { " (shared by its callers)" } else { "" };
    (format!("rate limit of {rule}{whose}"), "rate_limit_overrides".to_owned())
}

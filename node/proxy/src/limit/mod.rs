//! Request limits: rates and concurrent calls.
//!
//! | file | contents |
//! |---|---|
//! | `layer` | the tower layer |
//! | `budgets` | the budgets that the configuration sets for classes and rules |
//! | `fixed` | the budgets of token exchanges and deploys |
//! | `budget` | a token bucket (GCRA, by `governor`) for each client |
//! | `keys` | the state stored for clients, and its bound |
//! | `calls` | limits on concurrent calls, and on streams that watch health |
//! | `count` | counters in total and per client |
//! | `refusals` | delays refusals to clients that are refused again and again |
//! | `failures` | limits on failed authentications per address |
//!
//! ```text
//! request → the first matching rule of `rate_limit_overrides`, otherwise its class → all matching shared rules
//! ```
//!
//! A rule gives each client a budget of its own, unless it is `shared`: then all its clients draw on one.
//! A client's own budget is charged before shared ones, so that a client over its limit takes nothing from others.
//!
//! A request has two classes. Its [`RateClass`] selects its rate limit, and its [`CallClass`] the limit on concurrent calls.
//!
//! The token buckets come from `governor`. Of `tower_governor`, only the trait `KeyExtractor` is used. The responses of
//! `tower_governor` truncate `Retry-After` to 0, and do not support gRPC. The limiter that `tower_governor` builds has a clock
//! that reads the processor's counter, and calibrating that counter takes a quarter of a node's startup time.

mod budget;
mod budgets;
mod calls;
mod count;
mod failures;
mod fixed;
mod keys;
mod layer;
mod refusals;
#[cfg(test)]
mod tests;

pub(crate) use calls::WaitingGuard;
pub use calls::{CallClass, Slot};
pub(crate) use failures::AuthenticationFailures;
pub use layer::{Metered, RateLimitLayer};
pub use refusals::DELAYED_PER_SECOND;
pub(crate) use refusals::RefusalDelays;

use arc_swap::ArcSwap;
use budget::Ledger;
use budgets::{Budgets, LimitMetrics, Rule};
use calls::Calls;
use fixed::{FixedBudget, FixedBudgets};
use governor::clock::{Clock, MonotonicClock};
use http::Request;
use keys::Keys;
use p2p_auth::{Caller, Connection};
use p2p_config::{Config, LimitRule};
use p2p_telemetry::Metrics;
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, Principal, SpiffeId, Subject};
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
    pub(crate) const ALL: [Self; 5] = [Self::Rpc, Self::Health, Self::Metrics, Self::Grpc, Self::Default];

    /// The class that applies to `caller` if this class has no limit. Wholly anonymous callers of user services fall back to the
    /// default class, so that they are never unlimited by omission.
    fn fallback_for(self, caller: &Caller) -> Self {
        if self == Self::Grpc && caller.is_anonymous() { Self::Default } else { self }
    }

    /// Its name in configuration keys, metrics and output.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Rpc => "rpc",
            Self::Health => "health",
            Self::Metrics => "metrics",
            Self::Grpc => "grpc",
            Self::Default => "default",
        }
    }
}

/// Whose budget a request is charged to: the principal's, or else the address's. An IPv6 client has at least a /64, so its
/// address is that prefix.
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
    /// The client to which the requests of `caller` are charged.
    pub fn of(caller: &Caller) -> Self {
        match &caller.principal {
            Principal::Certificate(id) => Self::Principal(id.clone()),
            Principal::Token(holder) => {
                Self::Subject(caller.subject().unwrap_or_else(|| holder.subject.clone()))
            }
            Principal::Anonymous => Self::without_credentials(caller),
        }
    }

    /// A caller without credentials is identified by its workload, or else by its user on this host, or else by its address.
    fn without_credentials(caller: &Caller) -> Self {
        if let Some(workload) = caller.subject() {
            return Self::Subject(workload);
        }
        if let Some(user) = caller.user() {
            return Self::User(user.uid);
        }
        Self::at(caller.address)
    }

    /// The anonymous callers at `address`.
    pub fn at(address: IpAddr) -> Self {
        Self::Address(client_address(address))
    }

    /// Whether nothing but its address is known.
    pub fn is_anonymous(&self) -> bool {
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

/// [`Client::of`] as a key extractor of `tower_governor`: takes the client from the [`Caller`] that authentication attached to
/// the request. [`RateLimitLayer`] gets the key of each request from it. It only adapts `Client::of` to that trait, and adds no
/// rule: `Limits::charge` and `Limits::charge_caller` charge the same client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ByClient;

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
/// The metric label of refusals by a budget that clients share.
const SHARED: &str = "shared";

/// The method that each channel with `healthCheckConfig` calls before any other. A program may open all its channels at once.
const HEALTH_WATCH: &str = "grpc.health.v1.Health/Watch";

/// The request limits of a node.
pub struct Limits<C: Clock = MonotonicClock> {
    budgets: ArcSwap<Budgets<C>>,
    /// What clients have used of all budgets. It outlasts a reload.
    ledger: Ledger<C>,
    fixed: FixedBudgets<C>,
    calls: Arc<Calls>,
    refusals: RefusalDelays<C>,
    failures: AuthenticationFailures<C>,
    /// The requests that a rate limit has refused, by class.
    refused: Family<Labels, Counter>,
    /// The configured limits, as metrics.
    limit_metrics: LimitMetrics,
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
        let classes =
            RateClass::ALL.map(RateClass::as_str).into_iter().chain([OVERRIDE, SHARED]).chain(fixed::LABELS);
        let refused = metrics.counters(
            "rate_limited_requests",
            "Requests refused by a rate limit",
            classes.map(|class| Labels { class }),
        );
        let ledger = Ledger::new(Keys::register(metrics), clock.clone());
        let refusals = RefusalDelays::register(metrics, &ledger);
        let limits = Self {
            budgets: ArcSwap::from_pointee(Budgets::default()),
            fixed: FixedBudgets::new(&ledger),
            ledger,
            calls: Calls::register(metrics),
            refusals,
            failures: AuthenticationFailures::new(metrics, clock),
            refused,
            limit_metrics: LimitMetrics::register(metrics),
        };
        limits.reconfigure(config);
        limits
    }

    /// Applies the limits of `config`. Budgets whose limit has not changed keep their state.
    pub fn reconfigure(&self, config: &Config) {
        let budgets = self.budgets.load().reconfigured(config, &self.ledger);
        self.budgets.store(Arc::new(budgets));
        self.limit_metrics.publish(config);
        self.calls.limit_to(config.calls_max, config.calls_per_client_max);
        self.calls.limit_tcp_to(config.connections_max);
        self.failures.limit_to(config.authentication_failures_max);
    }

    /// Counts a call of `caller` as in progress until the slot is dropped. `call_class` selects its limits. An ordinary
    /// call, [`CallClass::Client`], gets other limits if it comes from an anonymous client, an admin or a node. `rate_class`
    /// matters only for the [`CallClass::Vital`] calls of nodes.
    ///
    /// # Errors
    ///
    /// [`Reason::TooManyCalls`] at the limit of the client, [`Reason::Overloaded`] at that of this node.
    pub fn enter(
        &self,
        call_class: CallClass,
        rate_class: RateClass,
        caller: &Caller,
    ) -> Result<Slot, Fault> {
        match caller.connection.peer() {
            Some(node) => self.enter_from_node(call_class, rate_class, node),
            None => self.enter_from_client(call_class, caller),
        }
    }

    /// Counts a call that comes from another `node`. A node is a single client, whomever it calls for.
    fn enter_from_node(
        &self,
        call_class: CallClass,
        rate_class: RateClass,
        node: &NodeId,
    ) -> Result<Slot, Fault> {
        match call_class {
            CallClass::Client => self.calls.enter(CallClass::Forwarded, node),
            // Vital calls are health checks, scrapes, and calls that only nodes may make, such as gossip. The three differ in
            // rate class, and each key has its own limit. So a node's health checks and scrapes take no slots from its gossip.
            CallClass::Vital => self.calls.enter(call_class, (node, rate_class)),
            CallClass::Anonymous | CallClass::Admin | CallClass::Forwarded | CallClass::Watch => {
                self.calls.enter(call_class, node)
            }
        }
    }

    /// Counts a call that enters the cluster at this node. Anonymous clients get less capacity than other clients, and admins
    /// more.
    fn enter_from_client(&self, call_class: CallClass, caller: &Caller) -> Result<Slot, Fault> {
        let client = Client::of(caller);
        if call_class == CallClass::Watch && is_identified(caller) {
            return self.calls.enter_identified_watch(client);
        }
        if call_class == CallClass::Client && client.is_anonymous() {
            return self.calls.enter(CallClass::Anonymous, client);
        }
        if call_class == CallClass::Client && caller.is_admin_or_operator() {
            return self.calls.enter(CallClass::Admin, client);
        }
        self.calls.enter(call_class, client)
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
        self.calls.add_tcp(caller.connection.peer(), Client::of(caller))
    }

    /// Counts a parked connection, which waits for its client to resume it. No limit applies. `node` is its entry node, or `None`
    /// if it has entered the cluster here.
    pub fn enter_parked_connection(&self, node: Option<&NodeId>) -> Slot {
        // A parked connection has no caller. With the client key `()`, it counts for the total and for `node`, but takes
        // nothing from the share of a real client.
        self.calls.add_tcp(node, ())
    }

    /// Records that a client had too many calls on one connection.
    pub fn record_refused_stream(&self) {
        self.calls.record_refused_stream();
    }

    /// Records that a limit has refused a request of `client`, and returns `fault`. If the client is refused too often, the fault
    /// gets a delay; if far too often, `connection` is closed. `connection` is `None` if other clients use it, too.
    pub fn refuse_client(&self, client: &Client, connection: Option<&Connection>, fault: Fault) -> Fault {
        self.refusals.record(client, connection, fault, &self.ledger)
    }

    /// The delays of refusals.
    pub fn refusals(&self) -> &RefusalDelays<C> {
        &self.refusals
    }

    /// The failed authentications.
    pub fn failures(&self) -> &AuthenticationFailures<C> {
        &self.failures
    }

    /// Charges the `request` of `caller` for the method `path`, which is empty if it is unknown. The request must have its caller
    /// in its extensions, where [`ByClient`] looks for it. Forwarded calls lack that extension; [`RateLimitLayer`] skips them,
    /// since they were charged where they entered.
    ///
    /// # Errors
    ///
    /// [`Reason::RateLimited`], with the exact time until a retry passes.
    pub(crate) fn charge<T>(
        &self,
        class: RateClass,
        path: &str,
        caller: &Caller,
        request: &Request<T>,
    ) -> Result<(), Fault> {
        let client = ByClient.extract(request).map_err(Fault::internal)?;
        self.charge_client(class, path, caller, &client)
    }

    /// Charges `caller` for one more call of a batch.
    ///
    /// # Errors
    ///
    /// [`Reason::RateLimited`].
    pub fn charge_caller(&self, class: RateClass, path: &str, caller: &Caller) -> Result<(), Fault> {
        self.charge_client(class, path, caller, &Client::of(caller))
    }

    /// Charges `caller` for the method `path`, which it calls through the method `generic_path`, such as that of `POST /rpc`. The
    /// generic call has paid for its class and its own rules, so only the other rules of `path` are charged.
    ///
    /// # Errors
    ///
    /// [`Reason::RateLimited`].
    pub fn charge_target(&self, path: &str, generic_path: &str, caller: &Caller) -> Result<(), Fault> {
        let budgets = self.budgets.load();
        if !budgets.has_rules() || !budgets.enabled || is_exempt(caller) {
            return Ok(());
        }
        if let Some(rule) = budgets.own_rule(path, caller) {
            let is_paid = budgets.own_rule(generic_path, caller).is_some_and(|paid| std::ptr::eq(paid, rule));
            if !is_paid {
                self.charge_own_rule(rule, &Client::of(caller))?;
            }
        }
        for rule in budgets.shared_rules(path, caller) {
            let is_paid = rule.applies_to(generic_path, caller);
            if !is_paid {
                self.charge_shared_rule(rule)?;
            }
        }
        Ok(())
    }

    /// Charges the client's own budget, and then each shared budget that applies.
    fn charge_client(
        &self,
        class: RateClass,
        path: &str,
        caller: &Caller,
        client: &Client,
    ) -> Result<(), Fault> {
        let budgets = self.budgets.load();
        if !budgets.enabled || is_exempt(caller) || is_operating_node(class, caller) {
            return Ok(());
        }
        self.charge_own_budget(&budgets, class, path, caller, client)?;
        for rule in budgets.shared_rules(path, caller) {
            self.charge_shared_rule(rule)?;
        }
        Ok(())
    }

    /// Charges one of the budgets that `client` has to itself. The first case that applies decides.
    fn charge_own_budget(
        &self,
        budgets: &Budgets<C>,
        class: RateClass,
        path: &str,
        caller: &Caller,
        client: &Client,
    ) -> Result<(), Fault> {
        // 1. A rule of `rate_limit_overrides` replaces every other budget.
        if let Some(rule) = budgets.own_rule(path, caller) {
            return self.charge_own_rule(rule, client);
        }
        // 2. Token exchanges and deploys have fixed budgets instead of the default class.
        if class == RateClass::Default
            && let Some(fixed) = self.fixed.find(path, caller)
        {
            return self.charge_fixed(fixed, client);
        }
        // 3. The health watch of an identified caller is free.
        if is_identified_health_watch(class, path, caller) {
            return Ok(());
        }
        // 4. Any other request is charged to its class.
        self.charge_class(budgets, class, caller, client)
    }

    /// Charges the budget that `client` has for `class`, or for its fallback if `class` has no limit.
    fn charge_class(
        &self,
        budgets: &Budgets<C>,
        class: RateClass,
        caller: &Caller,
        client: &Client,
    ) -> Result<(), Fault> {
        let has_limit = budgets.class(class).is_some();
        let class = if has_limit { class } else { class.fallback_for(caller) };
        let Some(budget) = budgets.class(class) else { return Ok(()) };
        if let Err(retry_after) = budget.take(Some(client), &self.ledger) {
            self.count_refusal(class.as_str());
            return Err(class_limit_fault(class, retry_after));
        }
        Ok(())
    }

    fn charge_fixed(&self, fixed: &FixedBudget<C>, client: &Client) -> Result<(), Fault> {
        if let Err(retry_after) = fixed.budget.take(client, &self.ledger) {
            self.count_refusal(fixed.label);
            return Err(rate_limit_fault(
                &format!("rate limit of class {} reached", fixed.label),
                "rate_limit_overrides",
                retry_after,
            ));
        }
        Ok(())
    }

    /// Charges the budget that `rule` gives to each `client` separately. A rule without a budget sets no limit.
    fn charge_own_rule(&self, rule: &Rule<C>, client: &Client) -> Result<(), Fault> {
        let Some(budget) = &rule.budget else { return Ok(()) };
        if let Err(retry_after) = budget.take(Some(client), &self.ledger) {
            self.count_refusal(OVERRIDE);
            return Err(rule_limit_fault(&rule.rule, retry_after));
        }
        Ok(())
    }

    /// Charges the one budget that all clients of `rule` share.
    fn charge_shared_rule(&self, rule: &Rule<C>) -> Result<(), Fault> {
        let Some(budget) = &rule.budget else { return Ok(()) };
        // All clients use the same key, `None`, and so draw on one bucket.
        if let Err(retry_after) = budget.take(None::<&Client>, &self.ledger) {
            self.count_refusal(SHARED);
            return Err(rule_limit_fault(&rule.rule, retry_after));
        }
        Ok(())
    }

    fn count_refusal(&self, class: &'static str) {
        self.refused.get_or_create(&Labels { class }).inc();
    }

    /// Forgets clients whose budget is full again, yielding to other tasks in between. Call it about once a minute.
    pub async fn evict_idle(&self) {
        for _step in self.evict_in_steps() {
            tokio::task::yield_now().await;
        }
    }

    /// Evicts idle clients and past failures in small steps. Each item that is taken from the iterator does one step.
    fn evict_in_steps(&self) -> impl Iterator<Item = ()> {
        self.ledger.evict_full().chain(self.failures.evict_past())
    }
}

/// Whether `caller` is a node of the cluster: what it forwards was charged where it entered.
fn is_exempt(caller: &Caller) -> bool {
    caller.connection.peer().is_some()
}

/// Whether a user who operates this node calls the node itself. Limits on user services still apply to such users, since a
/// workload may run as root.
fn is_operating_node(class: RateClass, caller: &Caller) -> bool {
    class != RateClass::Grpc && caller.user().is_some_and(|user| user.operator)
}

/// Whether an identified caller opens a [`HEALTH_WATCH`]. Such calls come in bursts, so their class does not limit them. Only the
/// number of open watches is limited.
fn is_identified_health_watch(class: RateClass, path: &str, caller: &Caller) -> bool {
    class == RateClass::Health && path == HEALTH_WATCH && is_identified(caller)
}

/// Whether `caller` is a workload, or has credentials. Being a Unix user is not enough.
fn is_identified(caller: &Caller) -> bool {
    caller.principal != Principal::Anonymous || caller.workload().is_some()
}

/// The fault of a rate limit. Its message has the `problem`, the configuration `key` that sets the limit, and when to retry.
fn rate_limit_fault(problem: &str, key: &str, retry_after: Duration) -> Fault {
    let mut fault = Fault::new(Reason::RateLimited, format!("{problem} ({key}){}", retry_in(retry_after)));
    fault.retry_after = Some(retry_after);
    fault
}

/// The end of a refusal's message.
fn retry_in(retry_after: Duration) -> String {
    format!("; retry in {:.1} s", retry_after.as_secs_f64())
}

fn class_limit_fault(class: RateClass, retry_after: Duration) -> Fault {
    let name = class.as_str();
    rate_limit_fault(
        &format!("rate limit of class {name} reached"),
        &format!("rate_limit_{name}_requests"),
        retry_after,
    )
}

fn rule_limit_fault(rule: &LimitRule, retry_after: Duration) -> Fault {
    let sharing = if rule.shared { " (shared by its callers)" } else { "" };
    rate_limit_fault(&format!("rate limit of {rule}{sharing} reached"), "rate_limit_overrides", retry_after)
}

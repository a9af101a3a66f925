//! The budgets that the configuration sets, for classes and for rules. A reload replaces them as a whole, but budgets whose
//! limit has not changed keep their clients' usage.

use super::{
    Labels, RateClass,
    budget::{Budget, Ledger, Rate},
};
use governor::clock::Clock;
use p2p_auth::Caller;
use p2p_config::{Allow, Config, LimitRule};
use p2p_policy::Requester;
use p2p_telemetry::Metrics;
use p2p_types::Principal;
use prometheus_client::metrics::{family::Family, gauge::Gauge};
use std::sync::Arc;

/// A rule of `rate_limit_overrides`.
pub(super) struct Rule<C: Clock> {
    pub(super) rule: LimitRule,
    /// `None` if the rule sets no limit.
    pub(super) budget: Option<Arc<Budget<C>>>,
}

impl<C: Clock> Rule<C> {
    /// Whether the rule applies to a call of the method `path` by `caller`.
    pub(super) fn applies_to(&self, path: &str, caller: &Caller) -> bool {
        let matches_method =
            self.rule.methods.as_ref().is_none_or(|methods| methods.matches_in_any_case(path));
        let clients = &self.rule.clients;
        matches_method && (clients.is_empty() || clients.iter().any(|allowed| includes(allowed, caller)))
    }
}

/// Whether `allowed` includes `caller`. In `access`, what anonymous callers may do is open to everybody; a limit for them must
/// not apply to others.
fn includes(allowed: &Allow, caller: &Caller) -> bool {
    if *allowed == Allow::Anonymous {
        return caller.principal == Principal::Anonymous && caller.workload().is_none();
    }
    // What a token permits is up to the access policy; here it only identifies the caller.
    Requester { in_scope: true, ..caller.requester("") }.is_among(allowed)
}

/// The current budgets.
pub(super) struct Budgets<C: Clock> {
    pub(super) enabled: bool,
    classes: [Option<Arc<Budget<C>>>; RateClass::ALL.len()],
    /// The rules that give each client a budget of its own.
    own: Vec<Rule<C>>,
    /// The rules whose clients share one budget.
    shared: Vec<Rule<C>>,
}

impl<C: Clock> Default for Budgets<C> {
    fn default() -> Self {
        Self { enabled: false, classes: Default::default(), own: Vec::new(), shared: Vec::new() }
    }
}

impl<C: Clock + Clone> Budgets<C> {
    /// The budgets of `config`; a budget of `self` whose limit is unchanged is reused.
    pub(super) fn reconfigured(&self, config: &Config, ledger: &Ledger<C>) -> Self {
        let classes = RateClass::ALL.map(|class| {
            let Rate { per_minute, burst } = configured_rate(config, class);
            if let Some(budget) = self.class(class)
                && budget.has_rate(per_minute, burst)
            {
                return Some(budget.clone());
            }
            Budget::new(per_minute, burst, ledger).map(Arc::new)
        });
        // An unchanged rule keeps its budget. Each budget is taken only once, in case a rule is listed twice.
        let mut previous: Vec<&Rule<C>> = self.own.iter().chain(&self.shared).collect();
        let rules = config.rate_limit_overrides.0.iter().map(|rule| {
            let budget = match previous.iter().position(|old| old.rule == *rule) {
                Some(index) => previous.swap_remove(index).budget.clone(),
                None => Budget::new(rule.requests, rule.burst.get(), ledger).map(Arc::new),
            };
            Rule { rule: rule.clone(), budget }
        });
        let (shared, own) = rules.partition(|rule| rule.rule.shared);
        Self { enabled: config.rate_limit_enabled, classes, own, shared }
    }

    pub(super) fn class(&self, class: RateClass) -> Option<&Arc<Budget<C>>> {
        self.classes[class as usize].as_ref()
    }

    /// The rule that gives each client its own budget for calls of the method `path`: the first rule that applies.
    pub(super) fn own_rule(&self, path: &str, caller: &Caller) -> Option<&Rule<C>> {
        self.own.iter().find(|rule| rule.applies_to(path, caller))
    }

    /// The shared rules that apply to a call of the method `path` by `caller`.
    pub(super) fn shared_rules(&self, path: &str, caller: &Caller) -> impl Iterator<Item = &Rule<C>> {
        self.shared.iter().filter(move |rule| rule.applies_to(path, caller))
    }

    pub(super) fn has_rules(&self) -> bool {
        !self.own.is_empty() || !self.shared.is_empty()
    }
}

/// Metrics of the class limits, to compare with refusals.
#[derive(Debug)]
pub(super) struct LimitMetrics {
    requests: Family<Labels, Gauge>,
    burst: Family<Labels, Gauge>,
}

impl LimitMetrics {
    pub(super) fn register(metrics: &Metrics) -> Self {
        Self {
            requests: metrics.create(
                "rate_limit_requests",
                "Requests per minute that each client may make (rate_limit_CLASS_requests); 0: no limit",
            ),
            burst: metrics.create(
                "rate_limit_burst",
                "Requests that each client may make at once (rate_limit_CLASS_burst); 0: no limit",
            ),
        }
    }

    /// Sets the gauges to the limits of `config`, or to 0 for a class without a limit.
    pub(super) fn publish(&self, config: &Config) {
        for class in RateClass::ALL {
            let mut rate = configured_rate(config, class);
            if !config.rate_limit_enabled || rate.per_minute == 0 {
                rate = Rate { per_minute: 0, burst: 0 };
            }
            let labels = Labels { class: class.as_str() };
            self.requests.get_or_create(&labels).set(rate.per_minute.into());
            self.burst.get_or_create(&labels).set(rate.burst.into());
        }
    }
}

/// The rate that `config` sets for `class`.
fn configured_rate(config: &Config, class: RateClass) -> Rate {
    let (per_minute, burst) = match class {
        RateClass::Rpc => (config.rate_limit_rpc_requests, config.rate_limit_rpc_burst),
        RateClass::Health => (config.rate_limit_health_requests, config.rate_limit_health_burst),
        RateClass::Metrics => (config.rate_limit_metrics_requests, config.rate_limit_metrics_burst),
        RateClass::Grpc => (config.rate_limit_grpc_requests, config.rate_limit_grpc_burst),
        RateClass::Default => (config.rate_limit_default_requests, config.rate_limit_default_burst),
    };
    Rate { per_minute, burst }
}

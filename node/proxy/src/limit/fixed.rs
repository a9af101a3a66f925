//! Rate limits of their own for token exchanges and deploys. These methods would otherwise share the limit of the default rate
//! class, which is too lax for exchanges and too strict for deploys. The limits are no settings; a rule of `rate_limit_overrides`
//! replaces them.

use super::budget::{Budget, Ledger};
use governor::clock::Clock;
use p2p_auth::{
    Caller, exchange,
    rights::{DEPLOY, DeployTarget},
};

/// Token exchanges per minute and client, and at once: enough for a large build matrix behind one address. Each
/// exchange checks a signature and writes to the logs, so this limit holds whatever the class allows.
const EXCHANGES_PER_MINUTE: u32 = 120;
/// A deploy's requests about single services. It polls each service twice a second, so this fits 50 services.
const DEPLOY_REQUESTS_PER_MINUTE: u32 = 6000;
const DEPLOY_BURST: u32 = 2000;

/// The metric labels of refusals by these budgets.
pub(super) const LABELS: [&str; 2] = [EXCHANGE, DEPLOYS];
const EXCHANGE: &str = "token_exchange";
const DEPLOYS: &str = "deploy";

pub(super) struct FixedBudget<C: Clock> {
    pub(super) label: &'static str,
    pub(super) budget: Budget<C>,
}

pub(super) struct FixedBudgets<C: Clock> {
    exchanges: FixedBudget<C>,
    deploys: FixedBudget<C>,
}

impl<C: Clock + Clone> FixedBudgets<C> {
    pub(super) fn new(ledger: &Ledger<C>) -> Self {
        let fixed = |label, per_minute, burst| FixedBudget {
            label,
            budget: Budget::new(per_minute, burst, ledger).expect("the rate is not zero"),
        };
        Self {
            exchanges: fixed(EXCHANGE, EXCHANGES_PER_MINUTE, EXCHANGES_PER_MINUTE),
            deploys: fixed(DEPLOYS, DEPLOY_REQUESTS_PER_MINUTE, DEPLOY_BURST),
        }
    }

    /// The budget that replaces the default class for a call of the method `path` by `caller`.
    pub(super) fn find(&self, path: &str, caller: &Caller) -> Option<&FixedBudget<C>> {
        if path == exchange::METHOD {
            return Some(&self.exchanges);
        }
        // Only callers who may deploy get the budget of deploys. That includes every user of this host, since an `access` rule
        // may list one. Any other caller would be denied, and could use that budget to fill the audit log, which has a line for
        // each denial.
        let may_deploy =
            caller.has_writing_token() || caller.is_admin_or_operator() || caller.user().is_some();
        if may_deploy && DEPLOY.contains(&(path, DeployTarget::OneService)) {
            return Some(&self.deploys);
        }
        None
    }
}

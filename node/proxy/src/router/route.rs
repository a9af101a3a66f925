//! The route of one call, which is looked up once.

use super::Router;
use crate::registry::Method;
use p2p_policy::Route;
use std::time::Duration;

/// What the policy's route says about a call. The default stands for no route.
#[derive(Clone, Copy, Debug, Default)]
pub struct RouteSettings {
    pub(super) timeout: Option<Duration>,
    pub(super) idempotent: Option<bool>,
    /// Whether the server delays its response on purpose.
    pub is_long_poll: bool,
    /// Whether the route has a `queue_timeout`.
    pub(super) has_queue: bool,
    /// Whether the route has a `split` or `hash_on`.
    pub(super) steers: bool,
}

impl RouteSettings {
    /// Whether the call must not be repeated, whatever its providers declare.
    pub fn forbids_repetition(&self) -> bool {
        self.idempotent == Some(false)
    }

    /// Whether a call of `method` may run twice. The route overrules what the providers declare.
    pub(super) fn is_idempotent(&self, method: &Method) -> bool {
        self.idempotent.unwrap_or(method.is_repeatable())
    }

    /// The settings for a call of `method` under the current policy.
    pub fn of(router: &Router, method: &Method) -> Self {
        let settings = |route: &Route| Self {
            timeout: route.timeout,
            idempotent: route.idempotent,
            is_long_poll: route.is_long_poll(),
            has_queue: route.queues_for().is_some(),
            steers: route.steers(),
        };
        let policy = router.auth.cluster_policy();
        policy.route(method.access, method.info.path.as_str()).map(settings).unwrap_or_default()
    }
}

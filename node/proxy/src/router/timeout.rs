//! The limits that nodes put on calls without a deadline and on idle streams, and the setting behind each.

use super::{GRPC_TIMEOUT, Router, grpc_timeout};
use crate::registry::Method;
use http::HeaderMap;
use p2p_core::method::StreamingKind;
use p2p_runtime::error::{Fault, Reason};
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::Instant;

/// Bounds the node's own waits if `rpc_default_timeout` is 0.
const OWN_TIMEOUT: Duration = Duration::from_secs(30);

/// Who chose the deadline of a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeadlineSource {
    /// The caller, with `grpc-timeout`.
    #[default]
    Caller,
    /// The service's `timeout`.
    Service,
    /// The node's `rpc_default_timeout`.
    Node,
    /// The `timeout` of a route.
    Route,
}

impl DeadlineSource {
    /// The fault of a call whose deadline has passed.
    pub fn exceeded(self) -> Fault {
        let message = match self {
            Self::Caller => "the deadline passed",
            Self::Service => {
                "the call had no deadline, and exceeded the service's `timeout` (--call-timeout)"
            }
            Self::Route => "the call exceeded the `timeout` of its route in the cluster's policy",
            Self::Node => "the call had no deadline, and exceeded the node's rpc_default_timeout",
        };
        Fault::new(Reason::DeadlineExceeded, message)
    }

    /// Names the setting in a fault that says only that the deadline has passed.
    pub fn explain(self, fault: Fault) -> Fault {
        if self != Self::Caller && fault.reason == Reason::DeadlineExceeded { self.exceeded() } else { fault }
    }
}

impl Router {
    /// The time limit of unary calls that carry no deadline; zero for none.
    pub fn default_timeout(&self) -> Duration {
        Duration::from_nanos(self.default_timeout.load(Ordering::Relaxed))
    }

    #[doc(hidden)]
    pub fn set_default_timeout(&self, timeout: Duration) {
        self.default_timeout.store(u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        self.metrics.time_limit.set(timeout.as_secs_f64());
    }

    /// How long the node waits for a request that it answers itself. Never unlimited, or clients could hold it up.
    #[doc(hidden)]
    pub fn own_timeout(&self) -> Duration {
        Some(self.default_timeout()).filter(|timeout| !timeout.is_zero()).unwrap_or(OWN_TIMEOUT)
    }

    /// The deadline of a call that arrives now: its own, or the default if it is unary and carries none. A malformed deadline
    /// counts as none.
    pub fn deadline(&self, method: &Method, headers: &HeaderMap) -> Option<Instant> {
        self.deadline_as(method.info.streaming, method, headers).0
    }

    /// [`Self::deadline`] for a call of the kind `streaming`, with its source.
    #[doc(hidden)]
    pub fn deadline_as(
        &self,
        streaming: StreamingKind,
        method: &Method,
        headers: &HeaderMap,
    ) -> (Option<Instant>, DeadlineSource) {
        let after = |timeout| Instant::now().checked_add(timeout);
        let streaming = if method.protocol().carries_connections() { StreamingKind::Bidi } else { streaming };
        let may_be_unary = matches!(streaming, StreamingKind::Unary | StreamingKind::Unspecified);
        let of_route = self
            .auth
            .cluster_policy()
            .route(method.access, method.info.path.as_str())
            .and_then(|it| it.timeout);
        match (headers.get(GRPC_TIMEOUT).and_then(grpc_timeout), of_route.filter(|_| may_be_unary)) {
            (own, Some(limit)) if own.is_none_or(|own| limit < own) => {
                return (after(limit), DeadlineSource::Route);
            }
            (Some(own), _) => return (after(own), DeadlineSource::Caller),
            (None, _) => {}
        }
        let (timeout, source) = match (streaming, method.timeouts.call) {
            (StreamingKind::Unary | StreamingKind::Unspecified, Some(timeout)) => {
                (timeout, DeadlineSource::Service)
            }
            (StreamingKind::Unary, None) => (self.default_timeout(), DeadlineSource::Node),
            // Without a schema, a call may be a watch, which a default must not cut off.
            (
                StreamingKind::Unspecified
                | StreamingKind::Server
                | StreamingKind::Client
                | StreamingKind::Bidi,
                _,
            ) => {
                return (None, DeadlineSource::Caller);
            }
        };
        (Some(timeout).filter(|timeout| !timeout.is_zero()).and_then(after), source)
    }
}

impl Method {
    /// The idle timeout of its streams and the name of that setting, given the node's own; `None` for no limit.
    #[doc(hidden)]
    pub fn idle_timeout(&self, of_node: Duration) -> Option<(Duration, &'static str)> {
        let own = self.timeouts.stream_idle.map(|timeout| (timeout, "stream_idle_timeout of the service"));
        own.or(Some((of_node, "rpc_stream_idle_timeout"))).filter(|(timeout, _)| !timeout.is_zero())
    }
}

//! The limits that nodes put on calls without a deadline and on idle streams, and the setting behind each.

use super::{GRPC_TIMEOUT, RouteSettings, grpc_timeout};
use crate::registry::Method;
use http::HeaderMap;
use p2p_core::method::StreamingKind;
use p2p_runtime::error::{Fault, Reason};
use prometheus_client::metrics::gauge::Gauge;
use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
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

/// Chooses the deadline of each call.
#[derive(Debug)]
pub(super) struct Deadlines {
    /// `rpc_default_timeout`, in nanoseconds.
    default_timeout: AtomicU64,
    /// The metric of that setting.
    shown: Gauge<f64, AtomicU64>,
    /// `rpc_stream_idle_timeout`.
    pub(super) stream_idle: Mutex<Duration>,
}

impl Deadlines {
    pub(super) fn new(default_timeout: Duration, shown: Gauge<f64, AtomicU64>) -> Self {
        let deadlines = Self { default_timeout: AtomicU64::default(), shown, stream_idle: Mutex::default() };
        deadlines.set_default_timeout(default_timeout);
        deadlines
    }

    pub(super) fn default_timeout(&self) -> Duration {
        Duration::from_nanos(self.default_timeout.load(Ordering::Relaxed))
    }

    pub(super) fn set_default_timeout(&self, timeout: Duration) {
        self.default_timeout.store(u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        self.shown.set(timeout.as_secs_f64());
    }

    pub(super) fn own_timeout(&self) -> Duration {
        Some(self.default_timeout()).filter(|timeout| !timeout.is_zero()).unwrap_or(OWN_TIMEOUT)
    }

    /// The deadline of a call of the kind `streaming` that arrives now, with its source.
    pub(super) fn of(
        &self,
        streaming: StreamingKind,
        method: &Method,
        route: &RouteSettings,
        headers: &HeaderMap,
        now: Instant,
    ) -> (Option<Instant>, DeadlineSource) {
        let after = |timeout| now.checked_add(timeout);
        let streaming = if method.protocol().carries_connections() { StreamingKind::Bidi } else { streaming };
        let may_be_unary = matches!(streaming, StreamingKind::Unary | StreamingKind::Unspecified);
        match (headers.get(GRPC_TIMEOUT).and_then(grpc_timeout), route.timeout.filter(|_| may_be_unary)) {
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
            (StreamingKind::Unary, None) if route.is_long_poll => return (None, DeadlineSource::Caller),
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

//! The connections and the last refusal of each listener.

use super::Insight;
use p2p_proto::v1::{ListenerInfo, ListenerRefusal};
use p2p_transport::{count::GuardCount, lock};
use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::SystemTime,
};

/// The length of a stored reason, in characters. It may quote the caller's request.
const REASON_MAX: usize = 400;

/// What has happened at a listener since it was opened.
#[derive(Debug, Default)]
pub struct ListenerActivity {
    connections: GuardCount,
    last_refusal: Mutex<Option<ListenerRefusal>>,
}

impl ListenerActivity {
    /// Counts a connection until the result is dropped.
    pub fn count_connection(&self) -> impl Send + use<> {
        self.connections.guard()
    }

    /// Records that a connection or request was refused.
    pub fn record_refusal(&self, reason: &str) {
        let reason = reason.chars().take(REASON_MAX).collect();
        *lock(&self.last_refusal) = Some(ListenerRefusal { time: Some(SystemTime::now().into()), reason });
    }

    /// The fields that do not come from the configuration or the registry.
    pub fn info(&self) -> ListenerInfo {
        ListenerInfo {
            open: true,
            connections: self.connections.get() as u64,
            last_refusal: lock(&self.last_refusal).clone(),
            ..ListenerInfo::default()
        }
    }
}

impl Insight {
    /// Tracks a new listener at `address` until the result is dropped.
    pub fn track_listener(&self, address: SocketAddr) -> Arc<ListenerActivity> {
        let activity = Arc::default();
        let mut listeners = lock(&self.listeners);
        listeners.retain(|_, activity| activity.strong_count() > 0);
        listeners.insert(address, Arc::downgrade(&activity));
        activity
    }

    /// The activity of the listener at `address`, if it is open.
    pub fn listener(&self, address: SocketAddr) -> Option<Arc<ListenerActivity>> {
        lock(&self.listeners).get(&address)?.upgrade()
    }
}

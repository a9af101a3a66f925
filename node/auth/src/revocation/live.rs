//! Open connections, and the certificates and tokens that they depend on. Credentials are checked when a connection or a call
//! begins, so a revocation has to find the connections that are open already, and close them.
//!
//! The *vouchers* of a certificate are the coordinators whose own CAs have issued it or its predecessors. A node id can pass to
//! another host; the earlier host is then a *former holder* of that id.

use crate::pace::Pace;
use p2p_identity::PeerCertificate;
use p2p_types::{NodeId, Principal, TokenHolder, lock};
use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex},
};
use tokio_util::sync::CancellationToken;

/// The maximum number of tokens remembered for each connection. Revoking one of them closes the connection; further
/// tokens are still checked on every call.
const TOKENS_MAX: usize = 32;

/// The properties of an access token that revocations refer to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UsedToken {
    /// `jti` and `sub`.
    pub holder: TokenHolder,
    /// `iat`, Unix seconds.
    pub issued_at: u64,
    /// The coordinator whose key signed it.
    pub signer: NodeId,
}

/// What one open connection depends on, and the signal that closes it.
#[derive(Debug)]
struct ConnectionEntry {
    principal: Principal,
    /// The coordinators behind its certificate. The eviction of any of them closes the connection.
    vouchers: Mutex<Vec<NodeId>>,
    /// When the holder obtained its id, Unix seconds.
    held_since: u64,
    tokens: Mutex<Vec<UsedToken>>,
    closed: CancellationToken,
}

type ConnectionTable = Mutex<HashMap<u64, Arc<ConnectionEntry>>>;

/// All open connections of this node, accepted and dialled.
#[derive(Clone, Debug, Default)]
pub struct LiveConnections {
    entries: Arc<ConnectionTable>,
    next_number: Arc<std::sync::atomic::AtomicU64>,
}

impl LiveConnections {
    /// Registers a connection that depends on the certificate of `principal` and on the coordinators `vouchers`. The connection
    /// stays registered until the handle is dropped.
    pub fn register(&self, principal: Principal, vouchers: Vec<NodeId>) -> LiveConnection {
        // Without a certificate to date it, the connection is never closed as that of a former holder of the id.
        self.add(principal, vouchers, u64::MAX)
    }

    /// Registers a connection that depends on `certificate`, which must have been parsed with its chain.
    pub fn register_holder(&self, certificate: &PeerCertificate) -> LiveConnection {
        let principal = Principal::Certificate(certificate.spiffe.clone());
        self.add(principal, certificate.vouchers.clone(), certificate.held_since.as_secs())
    }

    fn add(&self, principal: Principal, vouchers: Vec<NodeId>, held_since: u64) -> LiveConnection {
        let number = self.next_number.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let entry = Arc::new(ConnectionEntry {
            principal,
            vouchers: Mutex::new(vouchers),
            held_since,
            tokens: Mutex::default(),
            closed: CancellationToken::new(),
        });
        lock(&self.entries).insert(number, entry.clone());
        LiveConnection(Arc::new(Registration {
            entries: self.entries.clone(),
            number,
            entry,
            pace: Arc::default(),
        }))
    }

    /// The number of open connections.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        lock(&self.entries).len()
    }

    /// Closes the connections of one node, with all calls in progress on them.
    pub fn close_node_connections(&self, node: &NodeId) {
        for entry in lock(&self.entries).values().filter(|entry| entry.principal.node() == Some(node)) {
            entry.closed.cancel();
        }
    }

    /// Closes the connections of nodes that have lost their id. `held_since` contains the time at which the present
    /// holder obtained each id. Returns the number of connections closed.
    pub(super) fn close_former_holders(&self, held_since: &BTreeMap<NodeId, u64>) -> usize {
        self.close_older(|principal| held_since.get(principal.node()?).copied())
    }

    /// Closes the connections whose certificates are from before the time that `valid_from` gives for their holder.
    pub(super) fn close_older(&self, valid_from: impl Fn(&Principal) -> Option<u64>) -> usize {
        let entries = lock(&self.entries);
        let mut closed = 0;
        for entry in entries.values() {
            let Some(since) = valid_from(&entry.principal) else { continue };
            if entry.held_since < since && !entry.closed.is_cancelled() {
                entry.closed.cancel();
                closed += 1;
            }
        }
        closed
    }

    /// Closes connections that depend on a node that `is_banned`, as the holder of the certificate or as a voucher, or on a token
    /// that `is_revoked`. Returns the number of connections closed.
    pub(super) fn close_dependent(
        &self,
        is_banned: impl Fn(&NodeId) -> bool,
        is_revoked: impl Fn(&UsedToken) -> bool,
    ) -> usize {
        // Evaluated without holding the lock that every new connection takes.
        let open: Vec<Arc<ConnectionEntry>> = lock(&self.entries).values().cloned().collect();
        let mut closed = 0;
        for entry in &open {
            if entry.closed.is_cancelled() {
                continue;
            }
            let depends_on_banned_node =
                entry.principal.node().into_iter().chain(lock(&entry.vouchers).iter()).any(&is_banned);
            if depends_on_banned_node || lock(&entry.tokens).iter().any(&is_revoked) {
                entry.closed.cancel();
                closed += 1;
            }
        }
        closed
    }
}

/// Keeps a connection in the table until it is dropped.
#[derive(Debug)]
struct Registration {
    entries: Arc<ConnectionTable>,
    number: u64,
    entry: Arc<ConnectionEntry>,
    pace: Arc<Pace>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        lock(&self.entries).remove(&self.number);
    }
}

impl PartialEq for LiveConnection {
    fn eq(&self, other: &Self) -> bool {
        self.0.number == other.0.number
    }
}

impl Eq for LiveConnection {}

/// A handle to an open connection. The connection is unregistered when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct LiveConnection(Arc<Registration>);

impl LiveConnection {
    /// The pace at which the connection is read.
    pub fn pace(&self) -> &Arc<Pace> {
        &self.0.pace
    }

    /// Makes the connection depend on the coordinators behind its holder's renewed certificate.
    pub(crate) fn set_vouchers(&self, vouchers: Vec<NodeId>) {
        *lock(&self.0.entry.vouchers) = vouchers;
    }

    /// Remembers that a call on this connection used the token of `holder`. `describe_token` is only called if the token is new.
    pub(crate) fn record_token(&self, holder: &TokenHolder, describe_token: impl FnOnce() -> UsedToken) {
        let mut tokens = lock(&self.0.entry.tokens);
        if tokens.len() < TOKENS_MAX && !tokens.iter().any(|known| known.holder.jti == holder.jti) {
            tokens.push(describe_token());
        }
    }

    /// Whether neither a certificate nor a token was presented on this connection.
    pub fn is_anonymous(&self) -> bool {
        self.0.entry.principal == Principal::Anonymous && lock(&self.0.entry.tokens).is_empty()
    }

    /// The node whose certificate was presented when the connection was opened.
    pub fn node(&self) -> Option<&NodeId> {
        self.0.entry.principal.node()
    }

    /// Closes the connection, with all calls in progress on it. Returns whether it was open.
    pub fn close(&self) -> bool {
        let open = !self.is_closed();
        self.0.entry.closed.cancel();
        open
    }

    /// Waits until the connection has to be closed.
    pub async fn closed(&self) {
        self.0.entry.closed.cancelled().await;
    }

    /// Whether the connection has to be closed.
    pub fn is_closed(&self) -> bool {
        self.0.entry.closed.is_cancelled()
    }
}

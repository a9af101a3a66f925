//! The sockets at which names lead to their listeners on every port. `p2p-host` opens them in a network namespace of their own.
//!
//! A TCP client that is accepted and then reset may not notice: `logger` loses its line, and libpq tries no second host. So the
//! socket of a TCP service is *paused* while the service is down, and the kernel refuses its clients. On loopback that would let
//! another program take the port.

use super::{Port, acceptor::Accepted};
use crate::{
    host::PROBE_IP,
    server::{Server, stop::fdstore},
};
use p2p_transport::shutdown::Phase;
use p2p_types::{MethodPath, host_name::PORT, lock};
use rustix::net::Shutdown;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    sync::{Arc, Mutex},
    time::Duration,
};

const BACKLOG: i32 = 4096;
/// How often a service is checked without an update of the registry. The wait for a restarting node ends without one.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a service must stay down before its socket is paused. The registry applies one change in several steps.
const CONFIRM_DELAY: Duration = Duration::from_millis(100);

/// The node's sockets at virtual IPs, including [`PROBE_IP`]. Each is also in the service manager's store.
#[derive(Debug)]
pub(crate) struct VirtualSockets(Mutex<BTreeMap<Ipv4Addr, Arc<TcpListener>>>);

impl Default for VirtualSockets {
    /// The sockets that the previous process has left.
    fn default() -> Self {
        let mut sockets = BTreeMap::new();
        for address in fdstore::virtual_ip_addresses() {
            if let IpAddr::V4(ip) = address.ip()
                && let Ok(socket) = fdstore::listen(address, &[])
            {
                sockets.insert(ip, Arc::new(socket));
            }
        }
        Self(Mutex::new(sockets))
    }
}

impl VirtualSockets {
    pub(crate) fn get(&self, ip: Ipv4Addr) -> Option<Arc<TcpListener>> {
        lock(&self.0).get(&ip).cloned()
    }

    /// The virtual IPs of names that have a socket.
    pub(crate) fn open_ips(&self) -> BTreeSet<Ipv4Addr> {
        lock(&self.0).keys().copied().filter(|ip| *ip != PROBE_IP).collect()
    }

    /// Adds the sockets of a response of `p2p-host`. If one is at [`PROBE_IP`], they are in a new namespace, and replace all others.
    pub(crate) fn add(&self, new_sockets: Vec<TcpListener>) -> io::Result<()> {
        let mut added = BTreeMap::new();
        for socket in new_sockets {
            let IpAddr::V4(ip) = socket.local_addr()?.ip() else {
                return Err(io::ErrorKind::InvalidData.into());
            };
            socket.set_nonblocking(true)?;
            added.insert(ip, Arc::new(socket));
        }
        let mut sockets = lock(&self.0);
        if added.contains_key(&PROBE_IP) {
            for ip in std::mem::take(&mut *sockets).into_keys() {
                fdstore::discard_tcp(socket_address(ip));
            }
        }
        for (ip, socket) in added {
            fdstore::store_tcp(socket_address(ip), &socket);
            sockets.insert(ip, socket);
        }
        Ok(())
    }

    /// Closes all sockets but those at the `wanted` addresses. Without any, the probes' socket goes, too, and with it the namespace.
    pub(crate) fn retain(&self, wanted: &BTreeSet<Ipv4Addr>) {
        let is_wanted = |ip: &Ipv4Addr| wanted.contains(ip) || (*ip == PROBE_IP && !wanted.is_empty());
        for (ip, _socket) in lock(&self.0).extract_if(.., |ip, _| !is_wanted(ip)) {
            fdstore::discard_tcp(socket_address(ip));
        }
    }
}

/// The address that the socket of a virtual IP is bound to. Connections to all other ports arrive there, too.
pub(super) fn socket_address(ip: Ipv4Addr) -> SocketAddr {
    SocketAddr::from((ip, PORT))
}

#[cfg(target_os = "linux")]
pub(super) fn is_paused(socket: &TcpListener) -> bool {
    rustix::net::sockopt::socket_acceptconn(socket) == Ok(false)
}

/// Only Linux has virtual IPs.
#[cfg(not(target_os = "linux"))]
pub(super) fn is_paused(_socket: &TcpListener) -> bool {
    false
}

/// Makes `socket` take connections, whether it was paused or not.
pub(super) fn resume(socket: &TcpListener) {
    if let Err(error) = rustix::net::listen(socket, BACKLOG) {
        tracing::error!(%error, "the socket of a name cannot listen, so its clients are refused");
    }
}

/// Makes the kernel refuse new connections to `socket`. Returns the connections in its backlog, which the pause would reset.
pub(super) fn pause(socket: &TcpListener) -> Vec<Accepted> {
    let mut backlog = Vec::new();
    for _ in 0..BACKLOG {
        let Ok(accepted) = Accepted::from_backlog(socket) else { break };
        backlog.push(accepted);
    }
    // It fails only if the socket is paused already.
    rustix::net::shutdown(socket, Shutdown::Read).ok();
    backlog
}

impl Server {
    /// Resolves once the TCP service at `path` is down. A node that is stopping pauses nothing: it may have withdrawn the service
    /// itself, and the clients must wait for its next process.
    pub(super) async fn wait_until_down(&self, path: &MethodPath) {
        loop {
            self.wait_until(|| self.stack.router.is_down(path)).await;
            tokio::time::sleep(CONFIRM_DELAY).await;
            if self.stack.router.is_down(path) && self.stack.shutdown().phase() == Phase::Running {
                return;
            }
        }
    }

    /// Resolves once a connection to the TCP service at `path` may succeed again.
    pub(super) async fn wait_until_up(&self, path: &MethodPath) {
        self.wait_until(|| !self.stack.router.is_down(path)).await;
    }

    async fn wait_until(&self, is_reached: impl Fn() -> bool) {
        let mut updates = self.stack.registry.updates();
        while !is_reached() {
            tokio::time::timeout(RECHECK_INTERVAL, updates.changed()).await.ok();
        }
    }
}

impl Port {
    /// The method that carries the connections of its TCP service, if its socket is one that may be paused.
    pub(super) fn pausable_method(&self) -> Option<MethodPath> {
        if !self.is_virtual_ip || !self.config.protocol.carries_connections() {
            return None;
        }
        format!("{}/{}", self.config.target(), p2p_transport::tcp::METHOD).parse().ok()
    }
}

//! The way to the virtual IPs.
//!
//! ```text
//! host                                         private network namespace
//! client ─ route ─ p2pnames0 ════ veth ════ p2phost0 ─ any port to 18001 ─ one socket for each name
//! ```
//!
//! No program of the host can listen in that namespace, and no published port or firewall rule of the host applies there. Only
//! the node's sockets keep it alive, so `p2pnames0` and its route vanish when the node stops. A second route then makes the
//! range unreachable, so that no packet for a name leaves the host.

use super::programs::{ip, nft};
use anyhow::{Context as _, Result, anyhow};
use nix::{
    net::if_::if_nametoindex,
    sched::{CloneFlags, setns, unshare},
    sys::socket::{setsockopt, sockopt::IpTransparent},
};
use p2p_node::host::{INTERFACE, PROBE_IP};
use p2p_types::host_name::{HOST_IP, PORT, VIRTUAL_RANGE};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt::set_socket_reuseaddr};
use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddrV4},
    os::fd::OwnedFd,
    thread,
};

/// The other end of [`INTERFACE`], in the namespace.
const INNER_INTERFACE: &str = "p2phost0";
/// Both ends have this address, so they need no ARP.
const MAC_ADDRESS: &str = "02:70:32:70:00:01";
const BACKLOG: i32 = 4096;
/// The attributes of both routes. The table `local` precedes the rules of a VPN, and systemd-networkd deletes a route of any
/// other protocol.
const ROUTE_TABLE: &str = "table local proto kernel";

/// Sets up or repairs the way, and returns a socket for each address that is `wanted` but not `open`. If the node's `probe_socket`
/// is missing or cut off from the host, all sockets are new, and the first is at [`PROBE_IP`].
pub(super) fn open(
    probe_socket: Option<&OwnedFd>,
    wanted: &BTreeSet<Ipv4Addr>,
    open: &BTreeSet<Ipv4Addr>,
) -> Result<Vec<OwnedFd>> {
    // p2p-names.service adds the same route at boot.
    ip(&format!("route replace unreachable {VIRTUAL_RANGE} {ROUTE_TABLE} metric 2"))?;
    let sockets = match probe_socket.and_then(connected_namespace) {
        Some(namespace) => on_own_thread(|| {
            setns(&namespace, CloneFlags::CLONE_NEWNET)?;
            wanted.difference(open).copied().map(listen).collect()
        })?,
        None => {
            // A closing connection of an earlier process may still keep the old namespace alive.
            delete_interface();
            on_own_thread(|| {
                create_namespace()?;
                std::iter::once(&PROBE_IP).chain(wanted).copied().map(listen).collect()
            })?
        }
    };
    // Masquerading never chooses an address of the scope `link`, so only programs of this host connect from HOST_IP.
    ip(&format!(
        "link set {INTERFACE} arp off up
        address replace {HOST_IP}/32 dev {INTERFACE} scope link
        route replace {VIRTUAL_RANGE} dev {INTERFACE} src {HOST_IP} {ROUTE_TABLE} metric 1"
    ))?;
    Ok(sockets)
}

/// Removes the interface and the routes. Returns whether the host had any of them.
pub(super) fn remove(dry_run: bool) -> Result<bool> {
    let unreachable_route = format!("{VIRTUAL_RANGE} {ROUTE_TABLE} metric 2");
    let has_route = ip(&format!("route show {unreachable_route}")).is_ok_and(|routes| !routes.is_empty());
    let has_interface = if_nametoindex(INTERFACE).is_ok();
    if !dry_run {
        delete_interface();
        if has_route {
            ip(&format!("route delete unreachable {unreachable_route}"))?;
        }
    }
    Ok(has_route || has_interface)
}

/// A failure is ignored: the interface may not exist, or may vanish with its namespace at any moment.
fn delete_interface() {
    ip(&format!("link delete {INTERFACE}")).ok();
}

/// The namespace of `socket`, if both ends of our link exist: [`INTERFACE`] on the host, and the other one there.
fn connected_namespace(socket: &OwnedFd) -> Option<OwnedFd> {
    if_nametoindex(INTERFACE).ok()?;
    let namespace = p2p_heap::network_namespace_of(socket).ok()?;
    let inner_end = on_own_thread(|| {
        setns(&namespace, CloneFlags::CLONE_NEWNET)?;
        Ok(if_nametoindex(INNER_INTERFACE)?)
    });
    inner_end.ok()?;
    Some(namespace)
}

/// Moves this thread into a new namespace that is linked to the host, and that leads every port to [`PORT`].
fn create_namespace() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)
        .context("cannot create a network namespace; p2p-host@.service must be that of this release")?;
    nft(&format!(
        "table ip p2p {{ chain catch {{ type filter hook prerouting priority 0; meta l4proto tcp tproxy to :{PORT}; }}; }}\n"
    ))?;
    // The process's id names its main thread, which is still in the host's namespace.
    let host = std::process::id();
    ip(&format!(
        "link add {INNER_INTERFACE} address {MAC_ADDRESS} arp off type veth peer name {INTERFACE} address {MAC_ADDRESS} netns {host}
        link set {INNER_INTERFACE} up
        route add local {VIRTUAL_RANGE} dev {INNER_INTERFACE}
        route add default dev {INNER_INTERFACE}"
    ))?;
    Ok(())
}

/// A socket that takes the connections to `virtual_ip` in this thread's namespace.
fn listen(virtual_ip: Ipv4Addr) -> Result<OwnedFd> {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    // tproxy delivers only to a transparent socket.
    setsockopt(&socket, IpTransparent, &true)?;
    // A name that was removed and added again may still have closing connections.
    set_socket_reuseaddr(&socket, true)?;
    p2p_heap::set_save_syn(&socket, true)?;
    bind(&socket, &SocketAddrV4::new(virtual_ip, PORT))
        .with_context(|| format!("cannot bind {virtual_ip}"))?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket)
}

/// Runs `work` on a thread that ends with it, so that `work` may enter another namespace.
fn on_own_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| scope.spawn(work).join()).map_err(|_panic| anyhow!("a thread has panicked"))?
}

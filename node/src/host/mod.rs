//! What a node and the root command `p2p-host` agree on. The node has no capabilities, so that command changes the host for it.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | the request and its response, both in JSON |
//! | [`hosts_file`] | the block of names in `/etc/hosts` |
//! | [`syn_mark`] | the nftables table that writes a client's Unix user or bridge into its SYN |
//! | [`passing`] | how sockets travel beside a request or a response |

pub mod hosts_file;
pub mod passing;
pub mod syn_mark;

use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, net::Ipv4Addr, time::Duration};

/// The host's interface that leads to the network namespace of the virtual IPs.
pub const INTERFACE: &str = "p2pnames0";
/// The virtual IP at which the node tests whether connections arrive. Its socket also keeps the namespace alive.
pub const PROBE_IP: Ipv4Addr = Ipv4Addr::new(247, 128, 0, 0);
/// The maximum number of virtual IPs in a request: one for each listener that the policy may open on a node.
pub const VIRTUAL_IPS_MAX: usize = 256;
/// The socket of `p2p-host.socket`.
pub const SOCKET: &str = "/run/p2p-host.sock";
/// The limit of a request, and of a response, in bytes.
pub const MESSAGE_MAX: usize = 64 * 1024;
/// How long either side waits for the other.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// All that the node's user can make root do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Replaces the block in `/etc/hosts`. An empty list removes it.
    WriteNames(Vec<hosts_file::HostsEntry>),
    /// Loads the table of [`syn_mark`].
    LoadTable,
    /// Sets up or repairs the way to the virtual IPs, and returns a listening socket for each that has none.
    ///
    /// The node passes its socket at [`PROBE_IP`], if it has one. If that no longer leads to the host, a new namespace is made,
    /// and the response has new sockets for [`PROBE_IP`] and all `wanted` addresses.
    OpenVirtualIps {
        /// The virtual IPs of the node's names.
        wanted: BTreeSet<Ipv4Addr>,
        /// Those for which the node has a socket.
        open: BTreeSet<Ipv4Addr>,
    },
}

/// The error says why the request has failed.
pub type Response = Result<(), String>;

//! What a node and the root command `p2p-host` agree on. The node has no capabilities, so that command changes the host for it.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | the request and its response, both in JSON |
//! | [`hosts_file`] | the block of names in `/etc/hosts` |
//! | [`syn_mark`] | the nftables table that writes a client's Unix user into its SYN |

pub mod hosts_file;
pub mod syn_mark;

use serde::{Deserialize, Serialize};
use std::time::Duration;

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
}

/// The error says why the request has failed.
pub type Response = Result<(), String>;

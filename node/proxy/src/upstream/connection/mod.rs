//! The connections of this node to an upstream.
//!
//! | file | what it holds |
//! |---|---|
//! | `channel` | the pool of an upstream, and who is blamed for its silence |
//! | `http_client` `http_socket` | the pool of an HTTP service; its sockets |
//! | `dial` | connecting: TCP, TLS and HTTP/2 |
//! | `trust` `pinned` `client_certificate` | whom this node trusts, and what it presents on request |
//! | `mysql_login` | the logins that keep MySQL from blocking the node's address |
//! | `own` | the node's own addresses, which it never dials |
//! | `source/` | the address from which it dials a server on loopback |
//! | `preface` | detection of the protocol by the first bytes received |

pub(super) mod channel;
pub(super) mod client_certificate;
pub(super) mod dial;
pub(super) mod http_client;
mod http_socket;
pub(super) mod mysql_login;
pub(super) mod own;
mod pinned;
pub(super) mod preface;
pub(super) mod source;
pub(super) mod trust;

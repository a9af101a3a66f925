//! The client library of P2P Core: connect to any node, call any method.
//!
//! | module | contents |
//! |---|---|
//! | [`endpoint`] | node addresses in text form |
//! | [`channel`] | a channel for generated clients, through one of several nodes |
//! | [`connection`] | a client with one async method per administrative request |
//! | [`raw`] | calls with encoded messages, for tools that have descriptors instead of stubs |
//! | `dial` `tls` | opening a connection |
//! | `files` | credentials in files that are replaced |
//! | [`error`] | errors of connections and calls, with a kind and a readable message |
//! | [`refusal`] | detection of a node that refuses our certificate |
//!
//! The other modules are re-exported from `p2p-transport`, which has the connections themselves.
//!
//! Flags and output are left to the caller. Every node routes calls, so
//! one address is enough. With several, the next one takes over when a node dies or stops, until it is back. Data flows one way:
//! [`ConnectOptions`] → [`Channel`] or [`Connection`] → an answer, or a [`CallError`].
//!
//! ```no_run
//! use p2p_client::{ConnectOptions, Connection, Identity};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let mut options = ConnectOptions::new("127.0.0.1:8001".parse()?);
//! options.ca_pem = Some(std::fs::read("certs/ca_cert.pem")?);
//! options.identity = Some(Identity {
//!     cert_pem: std::fs::read("certs/admin_cert.pem")?,
//!     key_pem: std::fs::read("certs/admin_key.pem")?,
//! });
//! let node = Connection::connect(&options).await?;
//!
//! for member in node.list_nodes().await? {
//!     println!("{} {}", member.node_id, member.role);
//! }
//! let answer = node.call_json("p2p.v1.SystemService/Echo", r#"{"message": "hello"}"#, Some("worker-1")).await?;
//! println!("{answer:?}");
//!
//! // Generated clients, including your own, take the channel. `Channel::connect` creates one directly.
//! let mut system = p2p_proto::v1::system_service_client::SystemServiceClient::new(node.channel());
//! println!("{:?}", system.get_info(p2p_proto::v1::GetInfoRequest {}).await?);
//! # Ok(())
//! # }
//! ```

pub mod channel;
pub mod connection;
mod dial;
pub mod endpoint;
pub mod error;
mod files;
pub mod http2;
mod member;
pub mod raw;
pub mod refusal;
pub mod replay;
mod tls;

pub use channel::Channel;
pub use connection::{Broadcast, ConnectOptions, Connection, Events, Identity, InvalidToken, Tap, Token};
pub use endpoint::Endpoint;
pub use error::{CallError, ConnectError, ErrorKind};
pub use files::CredentialFiles;
pub use p2p_transport::{head, outgoing, resumed, stream};
pub use raw::{RawAnswers, RawError};
#[expect(deprecated, reason = "it is released")]
pub use replay::{Replay, is_reset_here, is_unprocessed};

/// Staggered connection attempts.
pub mod staggered {
    pub use p2p_transport::connect::connect;
}

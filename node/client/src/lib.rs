//! The client library of P2P Core: connect to any node, call any method.
//!
//! A [`Channel`] takes the place of tonic's channel in generated clients. Every node routes calls, so one address is enough.
//! With several, the next node takes over when one dies or stops, until it is back.
//!
//! ```no_run
//! use p2p_client::{Channel, ConnectOptions, Identity};
//! use p2p_proto::v1::{GetInfoRequest, system_service_client::SystemServiceClient};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let mut options = ConnectOptions::new("127.0.0.1:8001".parse()?);
//! options.others = vec!["127.0.0.1:8002".parse()?];
//! options.ca_pem = Some(std::fs::read("certs/ca_cert.pem")?);
//! options.identity = Some(Identity {
//!     cert_pem: std::fs::read("certs/admin_cert.pem")?,
//!     key_pem: std::fs::read("certs/admin_key.pem")?,
//! });
//! let channel = Channel::connect(&options).await?;
//!
//! // The generated clients of your own services take the channel in the same way.
//! let info = SystemServiceClient::new(channel).get_info(GetInfoRequest {}).await?;
//! println!("{}", info.into_inner().node_id);
//! # Ok(())
//! # }
//! ```
//!
//! | to | use |
//! |---|---|
//! | name the nodes | [`ConnectOptions`], [`Endpoint`] |
//! | authenticate | an [`Identity`] or a [`Token`] |
//! | replace credentials before they expire | [`Channel::renew`], or [`Channel::follow`] with [`CredentialFiles`] |
//!
//! `examples/call.rs` is a complete program. Items that this documentation does not show are internal, and may change in any
//! release.

mod channel;
mod connection;
mod dial;
mod endpoint;
mod error;
mod files;
mod member;
mod raw;
mod refusal;
mod tls;

pub use channel::Channel;
pub use connection::{ConnectOptions, Identity, InvalidToken, Token};
pub use endpoint::{Endpoint, InvalidEndpoint};
pub use error::ConnectError;
pub use files::CredentialFiles;

// For p2pctl and the tests.
#[doc(hidden)]
pub use connection::{Connection, Events, Tap};
pub use error::{CallError, CertificateRejection, ErrorKind, connect_error, files_error};
pub use raw::{RawError, RawResponses};
pub use refusal::refusal;

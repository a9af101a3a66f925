//! Node identity and trust: certificates, the CA, SPIFFE ids and TLS.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! | file | contents |
//! |---|---|
//! | [`certificate`] | parsing a certificate: SPIFFE id, names, validity, service grant |
//! | [`grant`] | the X.509 extension with the services that a certificate may provide |
//! | [`key`] [`pem`] `instant` | private keys, PEM files with limits, formatting of times |
//! | [`ca`] `san` `constraints` | issuing: the CA of a cluster, the leaves below it, and what nodes will accept from it |
//! | [`bundle`] [`anchors`] | the signed trust bundle; the current bundle |
//! | [`start_mark`] | the file beside a certificate that records that its node has run |
//! | [`rotation`] | the files of a root rotation |
//! | [`authority`] | CAs of coordinators, below the root |
//! | [`backup`] | the contents of a CA backup |
//! | [`bans`] [`vouchers`] | evicted nodes; the coordinators that a certificate depends on |
//! | [`files`] `write` | `certs generate`: checks everything, then writes |
//! | [`mod@inspect`] | `certs inspect` and `certs verify` |
//! | [`trust`] `signatures` | roots + cluster id: verifies chains and signed messages; each certificate's signature once |
//! | [`tls`] [`explain`] | rustls configurations with our verifiers; readable messages for failed handshakes |
//! | [`local`] `error` [`store`] | this node's own identity, loaded and checked; its errors; hot reload |
//! | [`bootstrap`] | startup without a certificate |
//! | [`configured`] | the identity settings of a configuration, and a check of the files that they name |
//! | [`join_token`] | the text of a join token |
//! | [`joining`] | a join without its connection: checks, request, installation |
//! | [`csr`] [`pinned`] [`enrolled`] | a new node's request, its TLS before it has a root, its files afterwards |
//! | [`schedule`] [`renewed`] [`watch`] | when certificates are renewed; installing the new files; detecting changed files |
//! | `retained` | certificates that were replaced before they were valid |
//!
//! Not here: admission of nodes (`enrol`), access tokens, revocations. The crates `p2p-cluster` and `p2p-auth` build them
//! on this crate. It takes its settings from [`p2p_config`], its state files from [`p2p_persist`], its messages from
//! [`p2p_proto`], its crypto providers from [`p2p_transport`], ids and time from [`p2p_types`], and the size of a cache from
//! [`p2p_gossip`].
//!
//! Data flows one way: files → [`NodeIdentity`] → [`rustls::ServerConfig`] / [`rustls::ClientConfig`] for connections and
//! [`Trust`] for signed messages. [`IdentityStore`] swaps the whole [`NodeIdentity`] at once, so new handshakes use a
//! renewed certificate while open connections are unaffected.
//!
//! All cryptography is aws-lc's, passed to rustls explicitly ([`tls::provider`]): no process-wide default is read or
//! set. Decisions that depend on the time take it as an argument; only rustls reads a clock by itself.

pub mod anchors;
pub mod authority;
pub mod backup;
pub mod bans;
pub mod bootstrap;
pub mod bundle;
pub mod ca;
pub mod certificate;
pub mod configured;
mod constraints;
pub mod csr;
pub mod enrolled;
mod error;
pub mod explain;
pub mod files;
pub mod grant;
pub mod inspect;
mod instant;
mod issuer_name;
pub mod join_token;
pub mod joining;
pub mod key;
pub mod local;
pub mod pem;
pub mod pinned;
pub mod public;
pub mod renewed;
pub mod retained;
pub mod rotation;
mod san;
pub mod schedule;
mod signatures;
pub mod start_mark;
pub mod store;
pub mod tls;
pub mod trust;
pub mod vouchers;
pub mod watch;
mod write;

#[cfg(test)]
mod tests;

pub use anchors::{Anchors, AnchorsFile};
pub use bans::Bans;
pub use bootstrap::{BootstrapOutcome, BootstrapPolicy, ensure};
pub use bundle::{Bundle, leads_to_for, needs_reissue};
pub use ca::{Ca, CaError, IssuedCertificate, LeafRequest, San, Validity, self_signed};
pub use certificate::{PeerCertificate, ca_key_of, coordinator_of};
pub use csr::{InvalidCsr, proven_key};
pub use enrolled::{Enrolled, EnrolledError};
pub use error::IdentityError;

pub use files::{AdminRequest, GenerateError, GenerateRequest, generate, issue_admin};
pub(crate) use inspect::VerifyError;
pub use inspect::{CertificateInfo, inspect, verify};
pub use join_token::{InvalidJoinToken, JoinToken, RootPin, TokenId, TokenSecret};
pub use joining::{Joining, UnfitToken};
pub use local::{ExpectedIdentity, IdentityFiles, NodeIdentity};
pub use pem::FileError;
pub use pinned::{NotTheCoordinator, PinnedCoordinator};
pub use renewed::{RenewalKey, recovery_message};
pub use store::{IdentityStore, Reloaded};
pub use tls::GOSSIP_ALPN;
pub use trust::{Trust, TrustError, Usage};
pub use watch::FileWatch;
pub use write::WriteError;

/// A point in time: whole seconds since 1970.
pub use rustls_pki_types::UnixTime;

/// The default cluster id, for when neither the caller nor an existing CA names one.
pub const DEFAULT_CLUSTER_ID: &str = "p2p-core";
pub use instant::rfc3339;

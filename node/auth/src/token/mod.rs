//! Access tokens: JWTs signed by a coordinator that let their bearer make the calls in their scope.
//!
//! | file | contents |
//! |---|---|
//! | `admin` | the admin behind a token, as its last minter |
//! | `claims` | header and claims as JSON, without duplicate fields |
//! | [`key`] | public keys for verification, their RFC 7638 thumbprints and JWKs |
//! | [`refusal`] | why a token is refused: label for metrics, full message, and message for anonymous clients |
//! | [`signers`] | the keys of all coordinators: learned by gossip, verified by certificate, stored on disk |
//! | [`verifier`] | [`Verifier`]: from compact text to [`AccessToken`], cached |
//! | `cache` | verified tokens, by their whole text |
//! | [`issuer`] | [`Issuer`]: a coordinator's signing keys, their rotation, and signing |
//!
//! ```text
//! coordinator: CA ─▶ Issuer (identity_state.json) ─▶ NodeRecord.token_signers ─ gossip ─▶ every node:
//!              Signers ◀─ certificate chain proven, name = publisher ─┘      └─▶ token_signers.json
//! request:     Bearer text ─▶ size ─▶ cache ─▶ header ─▶ kid in Signers ─▶ signature ─▶ claims
//! ```
//!
//! Nodes verify tokens locally, without calling a coordinator, and the keys survive restarts, so tokens work while all
//! coordinators are down. What a token allows is decided in `auth`, and which tokens are revoked in `revocation`; this
//! module knows neither. The time is an argument.

mod admin;
mod cache;
mod claims;
mod delegation;
pub mod issuer;
pub mod key;
pub mod refusal;
pub mod signers;
#[cfg(test)]
pub(crate) mod tests;
pub mod verifier;

pub use admin::{admin_in_subject, admin_minter, admin_of, admin_subject};
pub use claims::claimed_id;
pub(crate) use claims::{Parts, claimed_subject};
pub use delegation::Delegation;
pub use issuer::{IssueError, Issuer, NewAccessToken, SignerStore, StoredSigner};
pub use refusal::TokenRefusal;
pub use signers::{SignerFile, Signers, follow};
pub use verifier::{AccessToken, Verifier};

/// The maximum length of a token's compact text, in bytes; anything longer is refused unread.
pub(crate) const MAX_TOKEN_BYTES: usize = 8 * 1024;
/// The tolerated clock difference for a token's `exp` and `nbf`, in seconds.
pub const LEEWAY: u64 = 60;
/// How far in the future, by our clock, a token may have been issued, in seconds. Clocks that are minutes apart are
/// common, and `iat` forbids nothing by itself (RFC 7519 § 4.1.6); anything further ahead is a bug or an attack.
pub(crate) const MAX_ISSUED_AHEAD: u64 = 300;
/// The maximum length of a token's issuing lineage: the token with which it was issued, the token with which that one
/// was issued, and so on, including the admin at its end.
pub const MAX_MINTERS: usize = 8;
/// The `typ` of our tokens (RFC 9068 § 2.1). Keeps other JWTs signed with the same key from passing for an access token.
pub(crate) const TYPE: &str = "at+jwt";

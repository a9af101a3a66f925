//! Enrolment and renewal: how hosts become nodes with a join token from a coordinator, and keep their certificates up to date.
//!
//! | file | contents |
//! |---|---|
//! | [`token`] | a join token as stored by its coordinator, and the rules for redeeming it |
//! | [`store`] | all join tokens, durable in `identity_state.json` |
//! | [`attempts`] | rate limits for enrolment attempts |
//! | [`refusal`] | reasons for refusals: anonymous clients get one generic response, and the operator sees the reason |
//! | [`coordinator`] | [`Enrolment`]: creates tokens, checks requests, dials new nodes back, issues certificates |
//! | [`names`] | which of the requested names a certificate may contain |
//! | [`mod@join`] | the new node's side: finds and verifies the coordinator, sends the request, installs the response |
//! | [`renew`] [`mod@recover`] | a node's next certificate, before or after the current certificate expires |
//! | [`reissue`] | reissuing the CAs of coordinators |
//! | [`rotation`] | replacing the root without an outage |
//! | `observed` | the newest certificate that a coordinator has observed of each worker |
//! | `source` | reading a join token from an argument, a file or standard input |
//!
//! ```text
//! p2pctl ── CreateJoinToken ──▶ Enrolment ──▶ TokenStore ──▶ identity_state.json (before the response)
//! new node: token ─▶ TLS 1.3 to a pinned coordinator ─▶ Enroll ─▶ attempts ─▶ token ─▶ dial back ─▶ CA
//!           └─ three files ◀── checked certificate ◀── response ◀── identity_state.json (before the response)
//! ```
//!
//! A coordinator joins the same way, with a second request for its own CA below the root
//! ([`p2p_identity::authority`]); from then on it enrols workers itself.
//!
//! Not here: parsing and verification of certificates ([`p2p_identity`]); scheduling of renewals and the reload
//! after them (`app`).

pub mod attempts;
pub mod coordinator;
pub mod join;
mod metrics;
pub mod names;
mod observed;
pub mod recover;
pub mod refusal;
pub mod reissue;
pub mod renew;
pub mod rotation;
mod source;
pub mod store;
pub mod token;

pub use coordinator::{
    Enrolment, EnrolmentSetup, IssuePolicy, NewToken, RecoverRequest, RenewRequest, Request,
};
pub use join::{JoinError, join};
pub use metrics::{CaMetrics, RenewalMetrics};
pub use recover::{Recovery, recover};
pub use refusal::EnrolRefusal;
pub use reissue::CaRenewer;
pub use renew::{RenewError, Renewal, Renewer, resolve_all};
pub use rotation::{Rotation, RotationFile};
pub use source::JoinSource;
pub use store::TokenStore;

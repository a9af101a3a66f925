//! The admin behind a token.
//!
//! An admin's certificate is the last *minter* of each token that the admin issues, and of the tokens that those issue in turn.
//! That minter has a reserved subject and the certificate's issue time. One revocation of the subject therefore covers exactly
//! the tokens that stem from the revoked certificates, and none of a later admin with the same name.

use super::verifier::Minter;
use aws_lc_rs::digest::{SHA256, digest};
use p2p_types::{NodeId, Subject, TokenHolder};

/// The prefix of an admin's subject. [`Subject::is_reserved`] keeps every token from having such a subject.
const SUBJECT_PREFIX: &str = "token:admin:";
/// The length of a minter's id before it is written in hexadecimal, in bytes.
const ID_BYTES: usize = 16;

/// The subject that stands for `admin` among the minters of a token.
pub fn admin_subject(admin: &NodeId) -> Subject {
    format!("{SUBJECT_PREFIX}{admin}").parse().expect("a node id is short, and is visible ASCII")
}

/// The admin for whom `subject` stands, if it is an [`admin_subject`].
pub fn admin_in_subject(subject: &str) -> Option<NodeId> {
    subject.strip_prefix(SUBJECT_PREFIX)?.parse().ok()
}

/// The admin who has issued a token with these `minters`, directly or through other tokens. There is none if the first token
/// came from a node's socket, from an exchange, or from release 0.11.0.
pub fn admin_of(minters: &[Minter]) -> Option<NodeId> {
    admin_in_subject(minters.last()?.holder.subject.as_str())
}

/// The minter for a token that the coordinator `signer` issues to `admin`, whose certificate was issued at the Unix time
/// `certified_at`.
pub fn admin_minter(admin: &NodeId, certified_at: u64, signer: NodeId) -> Minter {
    // A connection remembers its minters by id, so the id must differ whenever the name or the time does.
    let hash = digest(&SHA256, format!("{admin} {certified_at}").as_bytes());
    let jti: String = hash.as_ref()[..ID_BYTES].iter().map(|byte| format!("{byte:02x}")).collect();
    let holder = TokenHolder { subject: admin_subject(admin), jti: jti.into() };
    Minter { holder, issued_at: certified_at, signer }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_token_can_pass_for_an_admin() {
        let longest: NodeId = "a".repeat(63).parse().unwrap();
        assert!(admin_subject(&longest).is_reserved());
        assert_eq!(admin_in_subject("admin:ann"), None);
    }

    #[test]
    fn the_last_minter_names_the_admin() {
        let ann: NodeId = "ann".parse().unwrap();
        let admin = admin_minter(&ann, 100, "c1".parse().unwrap());
        let holder = TokenHolder { subject: "ci".parse().unwrap(), jti: "1f".into() };
        let token = Minter { holder, ..admin.clone() };
        assert_eq!(admin_of(&[token.clone(), admin]), Some(ann));
        assert_eq!(admin_of(&[token]), None);
        assert_eq!(admin_of(&[]), None);
    }
}

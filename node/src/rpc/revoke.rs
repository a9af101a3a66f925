//! Revokes access tokens, at a coordinator, and lists revocations, anywhere.
//!
//! A token is revoked by its id (`jti`). Revoking a *subject* covers all its tokens that were issued before the time `before`.

use super::{coordinator_only, evict::names};
use crate::local_node::LocalNode;
use p2p_auth::token::{LEEWAY, TokenRefusal, Verifier, admin_in_subject, admin_subject, issuer::MAX_TTL};
use p2p_cluster::gossip::RevokeRequest;
use p2p_gossip::revocation::EXPIRY_GRACE;
use p2p_identity::UnixTime;
use p2p_proto::{
    Timestamp,
    v1::{
        ConfirmRevocationRequest, ConfirmRevocationResponse, ListRevocationsResponse, MemberState,
        Revocation, RevocationInfo, RevocationSegments, RevokeSubject, RevokeTokenRequest,
        RevokeTokenResponse, SubjectRevocation, revocation::What, revoke_token_request::What as Requested,
    },
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, Principal, Subject};
use prost::Message as _;
use std::{collections::BTreeSet, sync::Arc};

/// Minimum time, in seconds, by which the revocation of a subject reaches into the future: it also covers tokens that are
/// just being issued elsewhere, by a clock that is ahead.
const MIN_AHEAD: u64 = 60;
/// Maximum number of tokens, and of subjects, in a response.
const LIST_LIMIT: usize = 10_000;
/// Maximum length of a `jti`, in bytes.
const MAX_JTI_LEN: usize = 64;

/// Revokes what the request names.
pub(super) async fn revoke(
    local: &LocalNode,
    verifier: &Verifier,
    request: RevokeTokenRequest,
    actor: &Principal,
) -> Result<RevokeTokenResponse, Fault> {
    coordinator_only(local)?;
    let entry = entry(verifier, request, UnixTime::now())?;
    let info = info(&entry);
    let segments = local.gossip.revoke(RevokeRequest::Entry(entry)).await?;
    tracing::info!(kind = info.kind, name = info.name, by = %actor, "revoked");
    let segments = segments.into_iter().map(Arc::unwrap_or_clone).collect();
    let signed = RevocationSegments { segments }.encode_to_vec();
    Ok(RevokeTokenResponse { revocation: Some(info), signed: signed.into() })
}

/// Collects the live members' confirmations of a revocation that [`revoke`] has returned. Each member verifies its signature.
pub(super) async fn confirm(
    local: &LocalNode,
    request: ConfirmRevocationRequest,
) -> Result<ConfirmRevocationResponse, Fault> {
    coordinator_only(local)?;
    let segments = RevocationSegments::decode(&*request.signed).unwrap_or_default().segments;
    if segments.is_empty() {
        return Err(Fault::new(Reason::InvalidArgument, "signed: pass the value that RevokeToken returned"));
    }
    let segments: Vec<_> = segments.into_iter().map(Arc::new).collect();
    let unreachable = unreachable_members(local);
    let receipt = local.gossip.enforce_everywhere(&segments, &BTreeSet::new(), 0).await;
    Ok(ConfirmRevocationResponse {
        nodes: receipt.nodes,
        enforced: receipt.enforced,
        missing: names(&receipt.missing),
        unreachable,
    })
}

/// The members that are not asked to confirm a revocation, although they may still run, cut off from this node.
pub(super) fn unreachable_members(local: &LocalNode) -> Vec<String> {
    let view = local.gossip.expected_members().view_without_retired();
    let mut unreachable = Vec::new();
    for (node, member) in &view.members {
        if matches!(member.state, MemberState::Suspect | MemberState::Down) && !member.evicted {
            unreachable.push(node.to_string());
        }
    }
    unreachable
}

/// The entry that revokes the access tokens and join tokens that stem from the certificates of `admin` from `before` a Unix time.
/// The entry never expires, since a coordinator that is cut off may go on issuing such tokens for any time.
pub(super) fn admin_tokens_entry(admin: &NodeId, before: u64) -> Revocation {
    let revocation = SubjectRevocation { subject: admin_subject(admin).to_string(), before };
    Revocation { expires_at: 0, what: Some(What::Subject(revocation)) }
}

/// What is to be revoked, for the audit log. A token that was passed in full is named by its id.
pub(super) fn audit_description(verifier: &Verifier, request: &RevokeTokenRequest) -> String {
    match &request.what {
        None => "nothing".to_owned(),
        Some(Requested::Jti(jti)) => format!("token {jti}"),
        Some(Requested::Token(token)) => match id_of(verifier, token, UnixTime::now()) {
            Ok((jti, _)) => format!("token {jti}"),
            Err(_refusal) => "a token that is not accepted".to_owned(),
        },
        Some(Requested::Subject(RevokeSubject { subject, .. })) => format!("subject {subject}"),
    }
}

/// The id and the expiry of a valid token, also if it is revoked already: its signature was checked before that.
fn id_of(verifier: &Verifier, token: &str, now: UnixTime) -> Result<(String, u64), TokenRefusal> {
    match verifier.verify(token, now) {
        Ok(token) => Ok((token.holder.jti.to_string(), token.expires_at)),
        Err(TokenRefusal::Revoked) => p2p_auth::token::claimed_id(token).ok_or(TokenRefusal::Revoked),
        Err(refusal) => Err(refusal),
    }
}

/// Checks the request, and builds its log entry, which expires only after all tokens that it covers.
fn entry(verifier: &Verifier, request: RevokeTokenRequest, now: UnixTime) -> Result<Revocation, Fault> {
    let invalid = |message: String| Fault::new(Reason::InvalidArgument, message);
    // No existing token lives longer. The store keeps the entry for some minutes more.
    let latest_expiry = now.as_secs() + MAX_TTL.as_secs() + LEEWAY;
    match request.what {
        None => Err(invalid("name a jti, a token or a subject".to_owned())),
        Some(Requested::Jti(jti)) => {
            let is_valid =
                (1..=MAX_JTI_LEN).contains(&jti.len()) && jti.bytes().all(|byte| byte.is_ascii_graphic());
            if !is_valid {
                return Err(invalid("jti: a token's id is 1 to 64 visible ASCII characters".to_owned()));
            }
            Ok(Revocation { expires_at: latest_expiry, what: Some(What::Token(jti)) })
        }
        Some(Requested::Token(token)) => {
            let (jti, expires_at) = id_of(verifier, &token, now)
                .map_err(|refusal| invalid(format!("nothing to revoke: {refusal}")))?;
            Ok(Revocation { expires_at: expires_at + LEEWAY, what: Some(What::Token(jti)) })
        }
        Some(Requested::Subject(RevokeSubject { subject, before })) => {
            let subject: Subject = subject.parse().map_err(|error| invalid(format!("subject: {error}")))?;
            if let Some(admin) = admin_in_subject(subject.as_str()) {
                return Err(invalid(format!(
                    "subject: {subject} stands for an admin; run `p2pctl certs revoke --admin {admin}`"
                )));
            }
            if before > latest_expiry {
                return Err(invalid("before: at most 30d ahead".to_owned()));
            }
            let before = before.max(now.as_secs() + MIN_AHEAD);
            let revocation = SubjectRevocation { subject: subject.to_string(), before };
            let expires_at = before + MAX_TTL.as_secs() + LEEWAY;
            Ok(Revocation { expires_at, what: Some(What::Subject(revocation)) })
        }
    }
}

/// The revocations that this node enforces.
pub(super) fn list(local: &LocalNode) -> ListRevocationsResponse {
    let listed = local.revocations.list(LIST_LIMIT);
    let tokens = listed.tokens.into_iter().map(|(id, expires_at)| row("token", id, 0, expires_at));
    let subjects =
        listed.subjects.into_iter().map(|(name, before, expires_at)| match admin_in_subject(&name) {
            Some(admin) => row("admin-tokens", admin.to_string(), before, expires_at),
            None => row("subject", name, before, expires_at),
        });
    let nodes = listed.nodes.into_iter().map(|node| row("node", node.to_string(), 0, 0));
    let admins = local.gossip.pool().identity().bans().revoked_admins();
    let admins = admins.iter().map(|(name, before)| row("admin", name.to_string(), *before, 0));
    ListRevocationsResponse {
        revocations: tokens.chain(subjects).chain(nodes).chain(admins).collect(),
        truncated: listed.truncated,
    }
}

fn info(entry: &Revocation) -> RevocationInfo {
    match &entry.what {
        Some(What::Token(id)) => row("token", id.clone(), 0, entry.expires_at),
        Some(What::Subject(subject)) => {
            row("subject", subject.subject.clone(), subject.before, entry.expires_at)
        }
        Some(What::Node(node)) => row("node", node.node_id.clone(), 0, entry.expires_at),
        None => RevocationInfo::default(),
    }
}

/// One revocation for display. A Unix time of 0 means that there is no such time. The displayed expiry is the entry's own, some
/// minutes after the expiry of the revoked token.
fn row(kind: &str, name: String, before: u64, expires_at: u64) -> RevocationInfo {
    let time = |seconds: u64| {
        if seconds == 0 {
            return None;
        }
        Some(Timestamp { seconds: i64::try_from(seconds).unwrap_or(i64::MAX), nanos: 0 })
    };
    let end = if expires_at == 0 { 0 } else { expires_at.saturating_add(EXPIRY_GRACE.as_secs()) };
    RevocationInfo { kind: kind.to_owned(), name, before: time(before), expires_at: time(end) }
}

//! `p2p.v1.AuthService`: access tokens, issued by coordinators and verified anywhere.
//!
//! A token can issue further tokens, and is then their *minter*. `Delegation` says for which subjects it may do that.
//! `Caller::proven` is the caller by credentials that this node has verified itself, never by what a forwarding node asserts.

use super::{audit_result, audit_target, caller, revoke};
use crate::local_node::LocalNode;
use p2p_auth::{
    Auth, Caller, not_coordinator,
    token::{
        AccessToken, Delegation, IssueError, Issuer, MAX_MINTERS, NewAccessToken, admin_minter,
        issuer::{DEFAULT_TTL, IssuedToken},
    },
};
use p2p_identity::UnixTime;
use p2p_proto::{
    Timestamp,
    v1::{
        AccessTokenInfo, ConfirmRevocationRequest, ConfirmRevocationResponse, IssueTokenRequest,
        IssueTokenResponse, ListRevocationsRequest, ListRevocationsResponse, RevokeTokenRequest,
        RevokeTokenResponse, VerifyTokenRequest, VerifyTokenResponse, auth_service_server::AuthService,
    },
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{Principal, Scope, Subject};
use std::{fmt::Display, sync::Arc, time::Duration};
use tonic::{Request, Response, Status};

#[derive(Debug)]
pub(crate) struct AccessTokens {
    pub local: LocalNode,
    pub issuer: Arc<Issuer>,
    pub auth: Arc<Auth>,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl AuthService for AccessTokens {
    async fn issue_token(
        &self,
        request: Request<IssueTokenRequest>,
    ) -> Result<Response<IssueTokenResponse>, Status> {
        let caller = caller(request.extensions())?;
        audit_target(request.extensions(), || {
            let message = request.get_ref();
            let may_issue: String =
                message.may_issue.iter().map(|glob| format!(", may issue {glob}")).collect();
            format!("subject {}, scope {}{may_issue}", message.subject, message.scope.join(" "))
        });
        let (_, extensions, message) = request.into_parts();
        let issued = self.issue(&caller, message).await.map_err(|fault| fault.to_status())?;
        if let Some(AccessTokenInfo { jti, expires_at: Some(end), .. }) = &issued.info {
            audit_result(&extensions, &format!("token {jti}, expires {end}"));
        }
        Ok(Response::new(issued))
    }

    async fn verify_token(
        &self,
        request: Request<VerifyTokenRequest>,
    ) -> Result<Response<VerifyTokenResponse>, Status> {
        let caller = caller(request.extensions())?;
        Ok(Response::new(self.check_token(&caller, &request.into_inner().token)))
    }

    async fn revoke_token(
        &self,
        request: Request<RevokeTokenRequest>,
    ) -> Result<Response<RevokeTokenResponse>, Status> {
        let actor = caller(request.extensions())?.proven().clone();
        audit_target(request.extensions(), || {
            revoke::audit_description(self.auth.verifier(), request.get_ref())
        });
        let revoked = revoke::revoke(&self.local, self.auth.verifier(), request.into_inner(), &actor).await;
        revoked.map(Response::new).map_err(|fault| fault.to_status())
    }

    async fn confirm_revocation(
        &self,
        request: Request<ConfirmRevocationRequest>,
    ) -> Result<Response<ConfirmRevocationResponse>, Status> {
        let confirmed = revoke::confirm(&self.local, request.into_inner()).await;
        confirmed.map(Response::new).map_err(|fault| fault.to_status())
    }

    async fn list_revocations(
        &self,
        _request: Request<ListRevocationsRequest>,
    ) -> Result<Response<ListRevocationsResponse>, Status> {
        Ok(Response::new(revoke::list(&self.local)))
    }
}

impl AccessTokens {
    /// Issues an access token. A caller that has a token itself gets no more than that token allows.
    async fn issue(&self, caller: &Caller, message: IssueTokenRequest) -> Result<IssueTokenResponse, Fault> {
        let now = UnixTime::now();
        let mut new = NewAccessToken {
            subject: message.subject.parse::<Subject>().map_err(|error| invalid("subject", error))?,
            scope: Scope::parse(&message.scope).map_err(|error| invalid("scope", error))?,
            ttl: Duration::from_secs(message.ttl_seconds),
            minters: Vec::new(),
        };
        if new.subject.is_reserved() {
            return Err(invalid(
                "subject",
                format!("rules use {} for another kind of caller; choose another name", new.subject),
            ));
        }
        new.scope.check_rights().map_err(|error| invalid("scope", error))?;
        if let Some(minter_token) = caller.token() {
            limit_to_minter(minter_token, &mut new, now)?;
        } else {
            self.name_admin(caller, &mut new)?;
        }
        let may_issue = message.may_issue.iter().map(|glob| glob.parse()).collect::<Result<_, _>>();
        let may_issue = may_issue.map_err(|error| invalid("may_issue", error))?;
        let delegation = Delegation::new(caller.token().map(AsRef::as_ref), &new.subject, may_issue);
        let delegation = delegation.map_err(|message| Fault::new(Reason::Denied, message))?;
        self.sign(&new, delegation, &caller.proven().to_string(), now).await
    }

    /// Makes the admin who calls the minter of `new`, so that `new` is revoked with that admin. Root at the socket has no
    /// certificate, and cannot be revoked.
    fn name_admin(&self, caller: &Caller, new: &mut NewAccessToken) -> Result<(), Fault> {
        let Some(certificate) = caller.connection.certificate() else { return Ok(()) };
        if !caller.proven().is_admin() {
            return Ok(());
        }
        let admin = &certificate.spiffe.name;
        let certified_at = certificate.held_since.as_secs();
        // Any coordinator can sign such a revocation, also one that may not revoke the certificate itself.
        if self.local.revocations.has_revoked_tokens_of(admin, certified_at) {
            let message = format!(
                "all tokens of admin {admin} are revoked, as a new one would be; use another admin's certificate"
            );
            return Err(Fault::new(Reason::Precondition, message));
        }
        new.minters.push(admin_minter(admin, certified_at, self.local.id.clone()));
        Ok(())
    }

    /// Signs the token `new`, and logs and records that it was issued at the request of `actor`.
    pub(super) async fn sign(
        &self,
        new: &NewAccessToken,
        delegation: Delegation,
        actor: &str,
        now: UnixTime,
    ) -> Result<IssueTokenResponse, Fault> {
        let may_issue: Vec<String> = delegation.may_issue.iter().map(ToString::to_string).collect();
        let issuer = self.issuer.clone();
        let requested = new.clone();
        let signed = tokio::task::spawn_blocking(move || issuer.issue(&requested, &delegation, now)).await;
        let signed = signed.map_err(|_| Fault::new(Reason::ShuttingDown, "this node is shutting down"))?;
        let (token, issued) = signed.map_err(|error| self.fault(error))?;
        tracing::info!(
            token.id = issued.jti, subject = %new.subject, scope = %new.scope, by = %actor,
            expires_at = issued.expires_at, "access token issued"
        );
        if let Some(records) = self.auth.records() {
            let record = p2p_auth::records::token_record(new, &issued, may_issue.clone(), actor);
            records.add_token(record, now.as_secs().cast_signed()).await;
        }
        Ok(IssueTokenResponse { token, info: Some(issued_info(new, issued, may_issue)) })
    }

    fn fault(&self, error: IssueError) -> Fault {
        let message = error.to_string();
        match error {
            IssueError::NoCa(reason) => not_coordinator(&self.local.spiffe_id(), reason, &self.local.view()),
            IssueError::Ttl | IssueError::CaEnds | IssueError::TooLarge(_) => {
                Fault::new(Reason::InvalidArgument, message)
            }
            IssueError::Revoked { .. } => Fault::new(Reason::Precondition, message),
            IssueError::Persist(_) | IssueError::Signing(_) => Fault::internal(message),
        }
    }

    /// Whether this node accepts a token. Anonymous callers learn no more than a request with the token would tell them.
    fn check_token(&self, caller: &Caller, token: &str) -> VerifyTokenResponse {
        let node_id = self.local.id.to_string();
        let verdict = self.auth.verifier().verify(token, UnixTime::now());
        let is_anonymous = matches!(caller.proven(), Principal::Anonymous);
        match verdict {
            Ok(token) => VerifyTokenResponse {
                node_id,
                accepted: true,
                reason: String::new(),
                message: String::new(),
                info: Some(info(&token, self.local.gossip.cluster())),
            },
            Err(refusal) => VerifyTokenResponse {
                node_id,
                accepted: false,
                reason: if is_anonymous { refusal.public_label() } else { refusal.as_str() }.to_owned(),
                message: if is_anonymous { refusal.public().to_owned() } else { refusal.to_string() },
                info: None,
            },
        }
    }
}

/// Fails if `new` has more scope or a longer life than `minter_token`, the caller's own token. Shortens the default lifetime to
/// fit, and records the minters, so that `new` is revoked with them.
fn limit_to_minter(minter_token: &AccessToken, new: &mut NewAccessToken, now: UnixTime) -> Result<(), Fault> {
    if let Some(beyond) = new.scope.first_beyond(&minter_token.scope) {
        return Err(Fault::new(
            Reason::Denied,
            format!("this token's scope does not include {beyond}, so it cannot grant it"),
        ));
    }
    let time_left = Duration::from_secs(minter_token.expires_at.saturating_sub(now.as_secs()));
    if new.ttl.is_zero() {
        new.ttl = DEFAULT_TTL.min(time_left);
    }
    if new.ttl > time_left || time_left.is_zero() {
        return Err(Fault::new(
            Reason::Denied,
            format!(
                "this token expires in {} s and cannot issue one that lives longer; pass a shorter --ttl",
                time_left.as_secs()
            ),
        ));
    }
    new.minters = minter_token.minters_for_child();
    if new.minters.len() > MAX_MINTERS {
        return Err(Fault::new(
            Reason::Denied,
            format!("this token has a chain of {MAX_MINTERS} issuers, so it cannot issue more"),
        ));
    }
    Ok(())
}

fn timestamp(seconds: u64) -> Option<Timestamp> {
    Some(Timestamp { seconds: i64::try_from(seconds).unwrap_or(i64::MAX), nanos: 0 })
}

fn globs(scope: &Scope) -> Vec<String> {
    scope.globs().iter().map(ToString::to_string).collect()
}

fn issued_info(new: &NewAccessToken, issued: IssuedToken, may_issue: Vec<String>) -> AccessTokenInfo {
    AccessTokenInfo {
        jti: issued.jti,
        subject: new.subject.to_string(),
        scope: globs(&new.scope),
        issued_at: timestamp(issued.issued_at),
        expires_at: timestamp(issued.expires_at),
        issuer: issued.issuer.to_string(),
        kid: issued.kid,
        may_issue,
    }
}

fn info(token: &AccessToken, cluster: &p2p_types::ClusterId) -> AccessTokenInfo {
    let issuer =
        p2p_types::SpiffeId::new(cluster.clone(), p2p_types::Role::Coordinator, token.signer.clone());
    AccessTokenInfo {
        jti: token.holder.jti.to_string(),
        subject: token.subject().to_string(),
        scope: globs(&token.scope),
        issued_at: timestamp(token.issued_at),
        expires_at: timestamp(token.expires_at),
        issuer: issuer.to_string(),
        kid: token.kid.to_string(),
        may_issue: token.may_issue().iter().map(ToString::to_string).collect(),
    }
}

fn invalid(field: &str, error: impl Display) -> Fault {
    Fault::new(Reason::InvalidArgument, format!("{field}: {error}"))
}

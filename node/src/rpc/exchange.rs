//! `p2p.v1.TokenExchangeService`: issues access tokens to the holders of ID tokens.
//!
//! An *ID token* is a JWT in which an outside issuer, such as a CI system, vouches for a job. A rule of `token_exchange` that
//! matches its claims gives the job an access token, so the job needs no stored secret. The *audience* is the token's claim
//! `aud`, which says for whom it was issued; if a request names an audience, only the rules for that one apply.

use super::{audit_result, auth::AccessTokens, caller, coordinator_only};
use p2p_auth::{
    audit::AuditNote,
    exchange::{Claims, IdTokenVerifier, VerifyError, find_rule},
    token::{Delegation, NewAccessToken},
};
use p2p_config::RunningConfig;
use p2p_identity::UnixTime;
use p2p_proto::v1::{
    AccessTokenInfo, ExchangeTokenRequest, IssueTokenResponse,
    token_exchange_service_server::TokenExchangeService,
};
use p2p_proxy::limit::Limits;
use p2p_transport::error::{Fault, Reason};
use p2p_types::log::Throttle;
use std::{net::IpAddr, sync::Arc};
use tonic::{Extensions, Request, Response, Status};

#[derive(Debug)]
pub(crate) struct TokenExchange {
    tokens: AccessTokens,
    limits: Arc<Limits>,
    running: RunningConfig,
    verifier: IdTokenVerifier,
    refusal_log_throttle: Throttle,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl TokenExchangeService for TokenExchange {
    async fn exchange_token(
        &self,
        request: Request<ExchangeTokenRequest>,
    ) -> Result<Response<IssueTokenResponse>, Status> {
        let (_, extensions, message) = request.into_parts();
        let caller = caller(&extensions)?;
        // The response would carry the access token back through that node.
        if caller.forwarded_by.is_some() {
            let message = "send the ID token to a coordinator directly, not through another node";
            return Err(Fault::new(Reason::Denied, message).to_status());
        }
        let issued = self.exchange(&message, caller.address, &extensions).await;
        issued.map(Response::new).map_err(|fault| fault.to_status())
    }
}

impl TokenExchange {
    pub(crate) fn new(tokens: AccessTokens, limits: Arc<Limits>, running: RunningConfig) -> Self {
        Self {
            tokens,
            limits,
            running,
            verifier: IdTokenVerifier::default(),
            refusal_log_throttle: Throttle::new(),
        }
    }

    async fn exchange(
        &self,
        request: &ExchangeTokenRequest,
        address: IpAddr,
        extensions: &Extensions,
    ) -> Result<IssueTokenResponse, Fault> {
        coordinator_only(&self.tokens.local)?;
        // An address that floods this node with invalid tokens is refused before the costly verification.
        self.limits.failures().admit_token(address)?;
        let claims = self.verify(&request.id_token, address).await?;
        if let Some(audit_note) = extensions.get::<AuditNote>() {
            audit_note.set_claims(claims.for_audit());
        }
        let new = self.token_for(&claims, &request.audience, address)?;
        super::audit_target(extensions, || format!("subject {}, scope {}", new.subject, new.scope));
        let issued =
            self.tokens.sign(&new, Delegation::default(), &claims.to_string(), UnixTime::now()).await?;
        if let Some(AccessTokenInfo { jti, expires_at: Some(end), .. }) = &issued.info {
            audit_result(extensions, &format!("token {jti}, expires {end}"));
        }
        Ok(issued)
    }

    async fn verify(&self, id_token: &str, address: IpAddr) -> Result<Claims, Fault> {
        let rules = self.running.current().token_exchange;
        let error = match self.verifier.verify(id_token, &rules).await {
            Ok(claims) => return Ok(claims),
            Err(error) => error,
        };
        let (reason, claimed_issuer) = match &error {
            VerifyError::Invalid(_) => (Reason::Unauthenticated, None),
            VerifyError::UnknownIssuer(issuer) => (Reason::Unauthenticated, Some(issuer)),
            VerifyError::KeysUnavailable(_) => (Reason::ProviderUnreachable, None),
        };
        if let Some(count) = self.refusal_log_throttle.admit((address, error.to_string(), claimed_issuer)) {
            tracing::warn!(%address, %error, claimed_issuer, count, "token exchange refused");
        }
        let fault = refusal(reason, error.to_string());
        // An issuer's outage is no fault of the caller.
        if reason == Reason::ProviderUnreachable {
            Err(fault)
        } else {
            Err(self.count_failure(address, fault))
        }
    }

    /// Counts `fault` as a failed authentication, like a bad access token. Beyond the budget of `address`, the caller is
    /// refused as rate-limited instead.
    fn count_failure(&self, address: IpAddr, fault: Fault) -> Fault {
        let failures = self.limits.failures();
        // The budget is checked first, so that the failure which uses it up still gets its own error.
        let budget = failures.check_budget(address);
        failures.record_token(address);
        self.tokens.auth.count_refused_id_token();
        budget.err().unwrap_or(fault)
    }

    /// The access token that the rules give to the holder of `claims`. Reads the rules again, because a reload may
    /// have removed one while the issuer's keys were fetched.
    fn token_for(&self, claims: &Claims, audience: &str, address: IpAddr) -> Result<NewAccessToken, Fault> {
        let rules = self.running.current().token_exchange;
        let audience = if audience.is_empty() { None } else { Some(audience) };
        match find_rule(&rules, claims, audience) {
            Ok(rule) => Ok(NewAccessToken {
                subject: rule.subject.clone(),
                scope: rule.scope.clone(),
                ttl: rule.ttl,
                minters: Vec::new(),
            }),
            Err(mismatch) => {
                if let Some(count) =
                    self.refusal_log_throttle.admit((address, claims.to_string(), mismatch.to_string()))
                {
                    tracing::warn!(%address, %claims, error = %mismatch, count, "token exchange refused");
                }
                let message = format!("no token_exchange rule matches the ID token ({claims})");
                Err(self.count_failure(address, refusal(Reason::Denied, message)))
            }
        }
    }
}

/// A refusal that concerns the ID token. The detail distinguishes it from a refusal of the caller's own credentials.
fn refusal(reason: Reason, message: String) -> Fault {
    let mut fault = Fault::new(reason, message);
    fault.metadata = Some(Box::new(("credential", "id_token".to_owned())));
    fault
}

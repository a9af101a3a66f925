//! `p2p.v1.EnrollmentService`: join tokens, created by admins and redeemed by new nodes; renewal and recovery of certificates.

use super::{audit_target, caller, calling_node};
use p2p_auth::audit::AuditNote;
use p2p_cluster::{
    enrol,
    enrol::{EnrolRefusal, Enrolment, NewToken, Request as EnrolRequest, Rotation, rotation::RotationAction},
    gossip::Gossip,
};
use p2p_identity::{Enrolled, PeerCertificate, TokenId};
use p2p_proto::v1::{
    CreateJoinTokenRequest, CreateJoinTokenResponse, EnrollRequest, EnrollResponse, ListJoinTokensRequest,
    ListJoinTokensResponse, RecoverRequest, ReissueCaRequest, ReissueCaResponse, RenewRequest,
    RevokeJoinTokenRequest, RevokeJoinTokenResponse, RotateCaAction, RotateCaRequest, RotateCaStatus,
    enrollment_service_server::EnrollmentService,
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, Principal, Role, SpiffeId, grant::Grant};
use std::{collections::BTreeSet, fmt::Display, sync::Arc, time::Duration};
use tonic::{Extensions, Request, Response, Status};

#[derive(Debug)]
pub(crate) struct Enrollment {
    pub enrolment: Arc<Enrolment>,
    pub rotation: Arc<Rotation>,
    pub gossip: Gossip,
}

impl Enrollment {
    /// Whether this coordinator has no peer because other nodes refuse it as evicted. A coordinator that was restored under a
    /// banned id meets nobody, so it would rotate the CA by itself and report success.
    async fn is_isolated_by_eviction(&self) -> bool {
        let has_no_peer =
            self.gossip.view().borrow().members.values().filter(|member| member.serves()).count() < 2;
        has_no_peer && self.gossip.is_refused_as_evicted().await
    }
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl EnrollmentService for Enrollment {
    async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<EnrollResponse>, Status> {
        let caller = caller(request.extensions())?;
        let audit_note = audit_note_of(request.extensions());
        let message = request.into_inner();
        let token = message.token_id.as_ref().try_into().ok().map(TokenId::new);
        let request = EnrolRequest {
            from: caller.connection.address,
            forwarded: caller.forwarded_by.is_some(),
            token_id: message.token_id.into(),
            secret: message.secret.into(),
            csr: message.csr.into(),
            node_id: message.node_id,
            advertise_address: message.advertise_address,
            sans: message.sans,
            ca_csr: message.ca_csr.into(),
        };
        let grounds = token.map(|id| format!("join token {id}"));
        let mut response = respond(self.enrolment.enrol(request).await, audit_note, grounds)?;
        if let Some(token) = token {
            response.get_mut().ephemeral = self.enrolment.admits_ephemeral(token).await;
        }
        Ok(response)
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<EnrollResponse>, Status> {
        let caller = caller(request.extensions())?;
        let audit_note = audit_note_of(request.extensions());
        let message = request.into_inner();
        let request = enrol::RenewRequest {
            from: caller.connection.address,
            forwarded: caller.forwarded_by.is_some(),
            presented: caller.connection.certificate().cloned(),
            csr: message.csr.into(),
        };
        // If the coordinator accepts an older key of the node, the audit log says why.
        let mut grounds = None;
        let on_restored =
            || grounds = Some("restored from a snapshot: its newer key is not in use".to_owned());
        let result = self.enrolment.renew(request, on_restored).await;
        respond(result, audit_note, grounds)
    }

    async fn recover(&self, request: Request<RecoverRequest>) -> Result<Response<EnrollResponse>, Status> {
        let caller = caller(request.extensions())?;
        let audit_note = audit_note_of(request.extensions());
        let message = request.into_inner();
        let request = enrol::RecoverRequest {
            from: caller.connection.address,
            forwarded: caller.forwarded_by.is_some(),
            chain: message.certificate_chain.into_iter().map(Into::into).collect(),
            csr: message.csr.into(),
            signature: message.signature.into(),
        };
        respond(self.enrolment.recover(request).await, audit_note, None)
    }

    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<Response<CreateJoinTokenResponse>, Status> {
        let actor = admin(request.extensions())?;
        audit_target(request.extensions(), || {
            let message = request.get_ref();
            let or_default = |text: &str, default: &str| {
                if text.is_empty() { default.to_owned() } else { text.to_owned() }
            };
            format!(
                "role {}, node {}",
                or_default(&message.role, "worker"),
                or_default(&message.node_id, "any")
            )
        });
        let (_, extensions, mut message) = request.into_parts();
        if message.node_id.is_empty() {
            return Err(missing_name_fault(&message.role).to_status());
        }
        // A name with a `*` is a pattern for many hosts, so the token is not bound to one node.
        let pattern =
            if message.node_id.contains('*') { Some(std::mem::take(&mut message.node_id)) } else { None };
        let certified_at =
            caller(&extensions)?.connection.certificate().map(|certificate| certificate.held_since.as_secs());
        let new = new_token(message, actor, certified_at).map_err(|fault| fault.to_status())?;
        let created = match pattern {
            Some(pattern) => self.enrolment.create_matching(new, &pattern).await,
            None => self.enrolment.create(new).await,
        };
        let (token, info) = created.map_err(|fault| fault.to_status())?;
        super::audit_result(
            &extensions,
            &format!("join token {}, expires {}", info.id, info.expires_at.unwrap_or_default()),
        );
        Ok(Response::new(CreateJoinTokenResponse { token: token.to_text(), info: Some(info) }))
    }

    async fn list_join_tokens(
        &self,
        _request: Request<ListJoinTokensRequest>,
    ) -> Result<Response<ListJoinTokensResponse>, Status> {
        let tokens = self.enrolment.list().await.map_err(|fault| fault.to_status())?;
        Ok(Response::new(ListJoinTokensResponse { tokens }))
    }

    async fn revoke_join_token(
        &self,
        request: Request<RevokeJoinTokenRequest>,
    ) -> Result<Response<RevokeJoinTokenResponse>, Status> {
        let actor = admin(request.extensions())?;
        audit_target(request.extensions(), || format!("join token {}", request.get_ref().id));
        let id = request.into_inner().id.parse().map_err(|error| invalid("id", error).to_status())?;
        let info = self.enrolment.revoke(id, actor).await.map_err(|fault| fault.to_status())?;
        Ok(Response::new(RevokeJoinTokenResponse { info: Some(info) }))
    }

    async fn rotate_ca(&self, request: Request<RotateCaRequest>) -> Result<Response<RotateCaStatus>, Status> {
        let actor = admin(request.extensions())?;
        audit_target(request.extensions(), || request.get_ref().action().as_str_name().to_owned());
        let message = request.into_inner();
        let action = match message.action() {
            RotateCaAction::Unspecified | RotateCaAction::Look => RotationAction::Status,
            RotateCaAction::GoOn => RotationAction::Resume,
            RotateCaAction::Begin => RotationAction::Start,
        };
        let forced: Result<_, _> = message.force_nodes.iter().map(|node| node.parse()).collect();
        let forced: BTreeSet<NodeId> = forced.map_err(|error| invalid("force_nodes", error).to_status())?;
        match action {
            RotationAction::Start => tracing::info!(by = %actor, ?forced, "asked to rotate the CA"),
            // Repeated until all members are ready.
            RotationAction::Status | RotationAction::Resume => {
                tracing::debug!(by = %actor, ?forced, "asked about the CA's rotation")
            }
        }
        if action == RotationAction::Start && self.is_isolated_by_eviction().await {
            let explanation = "this coordinator is evicted, so no member would learn the new root; restore the CA's \
                       backup on a fresh host, and give `p2pctl init --node` a new id";
            return Err(Fault::new(Reason::Precondition, explanation).to_status());
        }
        let status = self.rotation.run(action, forced).await.map_err(|fault| fault.to_status())?;
        Ok(Response::new(status))
    }

    async fn reissue_ca(
        &self,
        request: Request<ReissueCaRequest>,
    ) -> Result<Response<ReissueCaResponse>, Status> {
        let (_, caller) = calling_node(request.extensions())?;
        let Principal::Certificate(coordinator) = caller.connection.principal.clone() else {
            return Err(Fault::internal("an anonymous caller reached a method for nodes").to_status());
        };
        let proof = request.into_inner().proof.into_iter().map(Vec::from).collect();
        let chain = self.enrolment.reissue_ca(coordinator, proof).await.map_err(|fault| fault.to_status())?;
        let ca_certificate_chain = chain.into_iter().map(Into::into).collect();
        Ok(Response::new(ReissueCaResponse { ca_certificate_chain }))
    }
}

fn audit_note_of(extensions: &Extensions) -> Option<AuditNote> {
    extensions.get::<AuditNote>().cloned()
}

/// Builds the response. `audit_note` records for the audit log whose certificate was issued, and on what `grounds`.
fn respond(
    result: Result<Enrolled, EnrolRefusal>,
    audit_note: Option<AuditNote>,
    grounds: Option<String>,
) -> Result<Response<EnrollResponse>, Status> {
    if let Some(audit_note) = audit_note {
        let leaf = result.as_ref().ok().and_then(|enrolled| enrolled.chain.first());
        let certificate = leaf.and_then(|leaf| PeerCertificate::parse(leaf).ok());
        let mut details = Vec::new();
        if let Some(certificate) = certificate {
            details.push(format!("certificate of {}", certificate.spiffe));
        }
        details.extend(grounds);
        if !details.is_empty() {
            audit_note.set(details.join(", "));
        }
    }
    let enrolled = result.map_err(|refusal| refusal.to_fault().to_status())?;
    let bytes = |list: Vec<Vec<u8>>| list.into_iter().map(Into::into).collect();
    Ok(Response::new(EnrollResponse {
        certificate_chain: bytes(enrolled.chain),
        roots: bytes(enrolled.roots),
        ca_certificate_chain: bytes(enrolled.ca_chain),
        ephemeral: None,
    }))
}

/// The admin who calls, as authenticated by this connection.
fn admin(extensions: &Extensions) -> Result<SpiffeId, Status> {
    match &caller(extensions)?.connection.principal {
        Principal::Certificate(id) if id.role == Role::Admin => Ok(id.clone()),
        Principal::Certificate(_) | Principal::Anonymous | Principal::Token(_) => {
            Err(Fault::internal("a caller other than an admin reached a method for admins").to_status())
        }
    }
}

/// Parses the request for a join token. The default role is worker.
fn new_token(
    message: CreateJoinTokenRequest,
    created_by: SpiffeId,
    creator_certified_at: Option<u64>,
) -> Result<NewToken, Fault> {
    let role = match message.role.as_str() {
        "" => Role::Worker,
        name => name.parse().map_err(|error| invalid("role", error))?,
    };
    let node = match message.node_id.as_str() {
        "" => None,
        id => Some(id.parse().map_err(|error| invalid("node_id", error))?),
    };
    let globs = message.allow_services;
    let grant = if globs.is_empty() {
        None
    } else {
        Some(Grant::parse(&globs).map_err(|error| invalid("allow_services", error))?)
    };
    let ttl = Duration::from_secs(message.ttl_seconds);
    Ok(NewToken {
        role,
        node,
        grant,
        ttl,
        uses: message.uses,
        replace: message.replace,
        created_by,
        creator_certified_at,
    })
}

/// The refusal of a token with which a host could choose its own name, and so take the rights that the policy gives that name.
fn missing_name_fault(role: &str) -> Fault {
    let message = if role == Role::Coordinator.as_str() {
        "a join token needs the name of its coordinator: pass --node NAME"
    } else {
        "a join token needs a name, because the policy grants access by name: pass --node NAME, or a pattern such as \
         --node 'web-*'. A pattern makes its hosts ephemeral: nobody misses them once they have stopped. To keep such a \
         host permanent, set `ephemeral: false` in its configuration"
    };
    Fault::new(Reason::InvalidArgument, message)
}

fn invalid(field: &str, error: impl Display) -> Fault {
    Fault::new(Reason::InvalidArgument, format!("{field}: {error}"))
}

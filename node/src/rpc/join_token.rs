//! `p2p.v1.JoinTokenService`: tells the bearer of a join token whether joining with it would replace a node's key. The check does
//! not use the token.

use super::caller;
use p2p_cluster::enrol::Enrolment;
use p2p_proto::v1::{
    CheckJoinTokenRequest, CheckJoinTokenResponse, join_token_service_server::JoinTokenService,
};
use std::sync::Arc;
use tonic::{Request, Response, Status};

#[derive(Debug)]
pub(crate) struct JoinTokens {
    pub enrolment: Arc<Enrolment>,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl JoinTokenService for JoinTokens {
    async fn check_join_token(
        &self,
        request: Request<CheckJoinTokenRequest>,
    ) -> Result<Response<CheckJoinTokenResponse>, Status> {
        let from = caller(request.extensions())?.connection.address;
        let checked = self.enrolment.check_token(from, request.into_inner()).await;
        checked.map(Response::new).map_err(|refusal| refusal.to_fault().to_status())
    }
}

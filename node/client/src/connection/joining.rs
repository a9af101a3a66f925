//! Requests about joining: admins manage join tokens, and new nodes redeem them.

use super::{Connection, MAX_RESPONSE_BYTES};
use crate::CallError;
use p2p_proto::v1::{
    CheckJoinTokenRequest, CheckJoinTokenResponse, CreateJoinTokenRequest, CreateJoinTokenResponse,
    EnrollRequest, EnrollResponse, JoinTokenInfo, ListJoinTokensRequest, RevokeJoinTokenRequest,
    enrollment_service_client::EnrollmentServiceClient, join_token_service_client::JoinTokenServiceClient,
};
use std::time::Duration;

/// Timeout of enrolment. Before it responds, the coordinator tries for up to 3 s to dial the new node.
const ENROL_TIMEOUT: Duration = Duration::from_secs(15);

impl Connection {
    /// Creates a join token, at the connected coordinator. The response is the only place that contains it.
    pub async fn create_join_token(
        &self,
        token: CreateJoinTokenRequest,
    ) -> Result<CreateJoinTokenResponse, CallError> {
        let mut client = EnrollmentServiceClient::new(self.channel());
        let response = client.create_join_token(self.request(token)).await;
        self.message_of(response).await
    }

    /// What a join token can still do, according to the connected coordinator. As for [`Self::enroll`], verify first that this
    /// coordinator has issued the token.
    pub async fn check_join_token(
        &self,
        request: CheckJoinTokenRequest,
    ) -> Result<CheckJoinTokenResponse, CallError> {
        let mut client = JoinTokenServiceClient::new(self.channel());
        let response = client.check_join_token(self.request(request)).await;
        self.message_of(response).await
    }

    /// The join tokens of the connected coordinator, oldest first.
    pub async fn list_join_tokens(&self) -> Result<Vec<JoinTokenInfo>, CallError> {
        let mut client =
            EnrollmentServiceClient::new(self.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let response = client.list_join_tokens(self.request(ListJoinTokensRequest {})).await;
        self.message_of(response).await.map(|list| list.tokens)
    }

    /// Revokes a join token of the connected coordinator, by its id.
    pub async fn revoke_join_token(&self, id: &str) -> Result<JoinTokenInfo, CallError> {
        let mut client = EnrollmentServiceClient::new(self.channel());
        let request = RevokeJoinTokenRequest { id: id.to_owned() };
        let response = client.revoke_join_token(self.request(request)).await;
        self.message_of(response).await.map(|response| response.info.unwrap_or_default())
    }

    /// Redeems a join token, at the connected coordinator. Because the request contains the token's secret, the caller must have
    /// verified before that this is the coordinator that issued it.
    pub async fn enroll(&self, request: EnrollRequest) -> Result<EnrollResponse, CallError> {
        let extended = self.with_timeout_at_least(ENROL_TIMEOUT);
        let mut client = EnrollmentServiceClient::new(extended.channel());
        let response = client.enroll(extended.request(request)).await;
        extended.message_of(response).await
    }
}

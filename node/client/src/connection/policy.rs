//! Requests about the cluster's policy.

use super::{Connection, node::SLOW_REQUEST_TIMEOUT};
use crate::CallError;
use p2p_proto::v1::{
    ApplyPolicyRequest, CheckPolicyRequest, CheckPolicyResponse, ExplainRequest, ExplainResponse,
    GetPolicyHistoryRequest, GetPolicyRequest, PolicyInfo, policy_service_client::PolicyServiceClient,
};

impl Connection {
    /// The connected node's current policy.
    pub async fn policy(&self, request: GetPolicyRequest) -> Result<PolicyInfo, CallError> {
        let response = PolicyServiceClient::new(self.channel()).get_policy(self.request(request)).await;
        self.message_of(response).await
    }

    /// The last versions of the policy, newest first, from the connected coordinator.
    pub async fn policy_history(&self) -> Result<Vec<PolicyInfo>, CallError> {
        let request = self.request(GetPolicyHistoryRequest {});
        let response = PolicyServiceClient::new(self.channel()).get_policy_history(request).await;
        Ok(self.message_of(response).await?.versions)
    }

    /// The warnings about a document, as the connected coordinator sees the cluster.
    pub async fn check_policy(&self, document: &str) -> Result<CheckPolicyResponse, CallError> {
        let request = CheckPolicyRequest { document: document.to_owned() };
        let response = PolicyServiceClient::new(self.channel()).check_policy(self.request(request)).await;
        self.message_of(response).await
    }

    /// Replaces the policy, at the connected coordinator, which waits until the members enforce it and have opened its listeners.
    pub async fn apply_policy(&self, request: ApplyPolicyRequest) -> Result<PolicyInfo, CallError> {
        let extended = self.with_timeout_at_least(SLOW_REQUEST_TIMEOUT);
        let response = PolicyServiceClient::new(self.channel()).apply_policy(extended.request(request)).await;
        extended.message_of(response).await
    }

    /// What the connected node would do with a call, and why.
    pub async fn explain(&self, request: ExplainRequest) -> Result<ExplainResponse, CallError> {
        let response = PolicyServiceClient::new(self.channel()).explain(self.request(request)).await;
        self.message_of(response).await
    }
}

//! Requests about the cluster's policy.

use super::Connection;
use crate::CallError;
use p2p_proto::v1::{
    ApplyPolicyRequest, ExplainRequest, ExplainResponse, GetPolicyRequest, PolicyInfo,
    policy_service_client::PolicyServiceClient,
};

impl Connection {
    /// The policy that the connected node holds.
    pub async fn policy(&self, request: GetPolicyRequest) -> Result<PolicyInfo, CallError> {
        let answer = PolicyServiceClient::new(self.channel()).get_policy(self.request(request)).await;
        self.answer(answer).await
    }

    /// Replaces the policy, at the connected coordinator.
    pub async fn apply_policy(&self, request: ApplyPolicyRequest) -> Result<PolicyInfo, CallError> {
        let answer = PolicyServiceClient::new(self.channel()).apply_policy(self.request(request)).await;
        self.answer(answer).await
    }

    /// What the connected node would do with a call, and why.
    pub async fn explain(&self, request: ExplainRequest) -> Result<ExplainResponse, CallError> {
        let answer = PolicyServiceClient::new(self.channel()).explain(self.request(request)).await;
        self.answer(answer).await
    }
}

//! Requests about the connected node itself: its state, its settings, its problems.

use super::{Connection, MAX_RESPONSE_BYTES};
use crate::CallError;
use p2p_proto::v1::{
    ExamineRequest, ExamineResponse, GetConfigRequest, GetConfigResponse, GetInfoRequest, GetInfoResponse,
    ReloadRequest, ReloadResponse, system_service_client::SystemServiceClient,
};
use std::time::Duration;

/// Minimum timeout for requests that make a node read its files or call all members. It does not apply with the option `strict`,
/// which p2pctl sets if the user has given a timeout.
pub(super) const SLOW_REQUEST_TIMEOUT: Duration = Duration::from_secs(25);

impl Connection {
    /// Facts about the connected node.
    pub async fn info(&self) -> Result<GetInfoResponse, CallError> {
        let mut client = SystemServiceClient::new(self.channel());
        let response = client.get_info(self.request(GetInfoRequest {})).await;
        self.message_of(response).await
    }

    /// The problems that the connected node finds with itself.
    pub async fn examine(&self) -> Result<ExamineResponse, CallError> {
        self.examine_with(false).await
    }

    /// [`Self::examine`], for which the node opens a new connection to each member. That also finds members that only an old
    /// connection still reaches.
    pub async fn examine_anew(&self) -> Result<ExamineResponse, CallError> {
        self.examine_with(true).await
    }

    async fn examine_with(&self, new_connections: bool) -> Result<ExamineResponse, CallError> {
        let extended = self.with_timeout_at_least(SLOW_REQUEST_TIMEOUT);
        let mut client =
            SystemServiceClient::new(extended.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let mut request = extended.request(ExamineRequest {});
        if new_connections {
            request.metadata_mut().insert(p2p_proto::NEW_CONNECTIONS, 1.into());
        }
        let response = client.examine(request).await;
        extended.message_of(response).await
    }

    /// The current settings of the connected node.
    pub async fn config(&self) -> Result<GetConfigResponse, CallError> {
        let mut client = SystemServiceClient::new(self.channel());
        let response = client.get_config(self.request(GetConfigRequest {})).await;
        self.message_of(response).await
    }

    /// Reloads the configuration of the connected node; with `dry_run`, only reports what would change.
    pub async fn reload(&self, dry_run: bool) -> Result<ReloadResponse, CallError> {
        let extended = self.with_timeout_at_least(SLOW_REQUEST_TIMEOUT);
        let mut client = SystemServiceClient::new(extended.channel());
        let response = client.reload(extended.request(ReloadRequest { dry_run })).await;
        extended.message_of(response).await
    }
}

//! Requests for the coordinators' records of access tokens.

use super::{Connection, MAX_RESPONSE_BYTES};
use crate::CallError;
use p2p_proto::v1::{ListTokensRequest, TokenList, token_record_service_client::TokenRecordServiceClient};

impl Connection {
    /// The records of each coordinator, which the connected coordinator collects.
    pub async fn list_tokens(&self) -> Result<Vec<TokenList>, CallError> {
        let mut client =
            TokenRecordServiceClient::new(self.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let response = client.list_tokens(self.request(ListTokensRequest {})).await;
        let mut messages = self.message_of(response).await?;
        let deadline = Some(self.response_deadline());
        let mut lists = Vec::new();
        while let Some(list) = self.next(&mut messages, deadline).await? {
            lists.push(list);
        }
        Ok(lists)
    }
}

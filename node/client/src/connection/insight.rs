//! Requests about the calls of the whole cluster.

use super::{Connection, MAX_RESPONSE_BYTES};
use crate::CallError;
use p2p_proto::v1::{
    CountUnservedRequest, CountUnservedResponse, GetNodeStatsRequest, GetStatsRequest, Stats, TapRequest,
    TapResponse, insight_service_client::InsightServiceClient,
};
use tonic::Streaming;

/// The calls of the cluster, as they end.
#[derive(Debug)]
pub struct Tap {
    responses: Streaming<TapResponse>,
    connection: Connection,
}

impl Tap {
    /// The next call or notice; `None` if the node has ended the stream.
    pub async fn next(&mut self) -> Result<Option<TapResponse>, CallError> {
        self.connection.next(&mut self.responses, None).await
    }
}

impl Connection {
    /// The statistics of the last minute, for a service or pattern; for all if `service` is empty.
    pub async fn stats(&self, service: &str) -> Result<Stats, CallError> {
        let request = GetStatsRequest { service: service.to_owned() };
        let mut client =
            InsightServiceClient::new(self.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        self.message_of(client.get_stats(self.request(request)).await).await
    }

    /// The connected node's own statistics, findings and listeners. No other member is queried.
    pub async fn node_stats(&self) -> Result<Stats, CallError> {
        let mut client =
            InsightServiceClient::new(self.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        self.message_of(client.get_node_stats(self.request(GetNodeStatsRequest::default())).await).await
    }

    /// How many calls of a service have failed for lack of an instance, at any member.
    pub async fn count_unserved(
        &self,
        request: CountUnservedRequest,
    ) -> Result<CountUnservedResponse, CallError> {
        let response = InsightServiceClient::new(self.channel()).count_unserved(self.request(request)).await;
        self.message_of(response).await
    }

    /// Taps the calls that `request` selects, at the connected coordinator.
    pub async fn tap(&self, request: TapRequest) -> Result<Tap, CallError> {
        let mut client = InsightServiceClient::new(self.channel());
        let mut request = self.request(request);
        // The timeout applies only to the start of the response.
        request.metadata_mut().remove(super::GRPC_TIMEOUT);
        let response = client.tap(request).await;
        Ok(Tap { responses: self.message_of(response).await?, connection: self.clone() })
    }
}

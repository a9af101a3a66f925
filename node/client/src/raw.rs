//! Calls with encoded messages, unary or streaming, for tools that have descriptors instead of stubs.

use crate::{Connection, error::CallError};
use bytes::{Buf as _, BufMut as _, Bytes};
use http::{HeaderMap, uri::PathAndQuery};
use tonic::{
    Request, Status, Streaming,
    codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder},
    metadata::MetadataMap,
};
use tonic_types::StatusExt as _;

/// The header that names the node whose service responded. Without it, the response comes from a node itself.
const SERVED_BY: &str = "p2p-served-by";

/// A codec that passes messages through as bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// Why a raw call failed.
#[derive(Debug, thiserror::Error)]
pub enum RawError {
    /// The method itself returned an error.
    #[error("{node} answered: {}", status.message())]
    FromMethod {
        /// The node that provides the method.
        node: String,
        /// The error.
        status: Status,
    },
    /// The call did not reach the method, or its response was lost.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// The responses to a raw call.
#[derive(Debug)]
pub struct RawResponses {
    responses: Streaming<Bytes>,
    node: Option<String>,
    connection: Connection,
}

impl RawResponses {
    /// The next message; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, RawError> {
        match self.responses.message().await {
            Ok(message) => Ok(message),
            Err(status) => Err(raw_error(&self.connection, self.node.take(), status).await),
        }
    }
}

impl Connection {
    /// Calls `method` (`package.Service/Method`) with encoded messages and `headers`. A unary call has one message each way.
    ///
    /// # Errors
    ///
    /// [`RawError::FromMethod`] for an error of the method itself, [`RawError::Call`] if it was not reached.
    pub async fn call_raw<S>(
        &self,
        method: &str,
        headers: HeaderMap,
        messages: S,
    ) -> Result<RawResponses, RawError>
    where
        S: tokio_stream::Stream<Item = Bytes> + Send + 'static,
    {
        let path = PathAndQuery::try_from(format!("/{}", method.trim_start_matches('/')))
            .map_err(|_| CallError::from(Status::invalid_argument(format!("{method:?} is not a method"))))?;
        let mut request = Request::new(messages);
        *request.metadata_mut() = MetadataMap::from_headers(headers);
        let mut grpc = tonic::client::Grpc::new(self.channel())
            .accept_compressed(CompressionEncoding::Gzip)
            .accept_compressed(CompressionEncoding::Deflate)
            .max_decoding_message_size(crate::connection::MAX_RESPONSE_BYTES);
        let response = match grpc.ready().await {
            Ok(()) => grpc.streaming(request, path, Raw).await,
            Err(status) => Err(status),
        };
        match response {
            Ok(response) => {
                let node = served_by(response.metadata());
                Ok(RawResponses { responses: response.into_inner(), node, connection: self.clone() })
            }
            Err(status) => Err(raw_error(self, served_by(status.metadata()), status).await),
        }
    }
}

fn served_by(metadata: &MetadataMap) -> Option<String> {
    metadata.get(SERVED_BY)?.to_str().ok().map(str::to_owned)
}

/// The error of a failed call: the method's own error if a provider has sent `status`, and otherwise a [`CallError`]. `node` is
/// the provider that the response's headers have named.
async fn raw_error(connection: &Connection, node: Option<String>, status: Status) -> RawError {
    // The entry node sends this reason if it loses the provider in the middle of a response.
    let is_provider_lost =
        || status.get_details_error_info().is_some_and(|info| info.reason == "PROVIDER_LOST");
    // Only a status that was made in this process has a source.
    let is_local = std::error::Error::source(&status).is_some();
    match node.or_else(|| served_by(status.metadata())) {
        Some(node) if !is_local && !is_provider_lost() => RawError::FromMethod { node, status },
        Some(_) | None => RawError::Call(connection.failure(status).await),
    }
}

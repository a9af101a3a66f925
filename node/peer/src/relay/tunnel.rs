//! The ends of a tunnel, as byte streams.
//!
//! A *tunnel* connects two members through a relay. Each of its two *legs*, between the relay and one end, is a gRPC stream of
//! messages. The ends run their usual TLS inside the tunnel, for which they need a stream of bytes.

use crate::PeerConnection;
use bytes::Bytes;
use futures_util::{
    FutureExt as _, StreamExt as _,
    stream::{BoxStream, poll_fn},
};
use http::{HeaderName, HeaderValue};
use p2p_proto::v1::{TunnelData, relay_service_client::RelayServiceClient};
use p2p_transport::connection::Connection;
use p2p_types::NodeId;
use std::{
    future::ready,
    io,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};
use tokio::io::{DuplexStream, Join};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::{Request, Status, Streaming};

/// The maximum number of bytes in a message, and of bytes that wait to be sent.
pub const DATA_MAX: usize = 64 * 1024;

/// One direction of a tunnel.
pub(crate) type Data = BoxStream<'static, TunnelData>;

/// An end of a tunnel. Dropping it closes both directions.
pub struct Tunnel(pub Join<StreamReader<BoxStream<'static, io::Result<Bytes>>, Bytes>, DuplexStream>);

impl Tunnel {
    /// Reads `incoming`, and writes to a [`pipe`].
    pub(super) fn new(incoming: Data, writer: DuplexStream) -> Self {
        Self(tokio::io::join(StreamReader::new(incoming.map(|message| Ok(message.data)).boxed()), writer))
    }

    /// Splits off a future that keeps the leg open until the other end has closed. Without that future, dropping this end would
    /// cancel its leg, and lose the bytes that are still on their way. Call it before the tunnel is first used.
    pub fn lingering(self) -> (Self, impl Future<Output = ()> + Send) {
        let (reader, writer) = self.0.into_inner();
        // The tunnel and the future share the incoming messages. The future discards what arrives after the tunnel was dropped.
        let incoming = Arc::new(Mutex::new(reader.into_inner().fuse()));
        let poll_incoming = move |context: &mut Context<'_>| super::lock(&incoming).poll_next_unpin(context);
        let closed = poll_fn(poll_incoming.clone()).for_each(|_| ready(())).boxed();
        (Self(tokio::io::join(StreamReader::new(poll_fn(poll_incoming).boxed()), writer)), closed)
    }
}

impl std::fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tunnel")
    }
}

/// A writer, and the messages that carry what is written to it.
pub(super) fn pipe() -> (DuplexStream, Data) {
    let (writer, mut reader) = tokio::io::duplex(DATA_MAX);
    // A buffer for each read, because most tunnels are idle most of the time.
    let chunks = poll_fn(move |context| {
        ReaderStream::with_capacity(&mut reader, DATA_MAX / 2).poll_next_unpin(context)
    });
    (writer, until_error(chunks).map(|data| TunnelData { data }).boxed())
}

/// The messages of a leg. An error ends them; the TLS inside the tunnel distinguishes that from a proper end.
pub fn received(messages: Streaming<TunnelData>) -> Data {
    until_error(messages).boxed()
}

/// The successful `items`, up to the first error.
fn until_error<T, E>(
    items: impl futures_util::Stream<Item = Result<T, E>>,
) -> impl futures_util::Stream<Item = T> {
    items.scan((), |(), item| ready(item.ok()))
}

/// Keeps `guard` alive for as long as the stream `data`.
pub(super) fn with_guard(data: Data, guard: impl Send + 'static) -> Data {
    data.map(move |message| {
        let _captured = &guard;
        message
    })
    .boxed()
}

/// A client of the relay service over `connection`. Its size limit allows for the encoding around [`DATA_MAX`] bytes.
pub(super) fn client(connection: &PeerConnection) -> RelayServiceClient<Connection> {
    RelayServiceClient::new(connection.channel()).max_decoding_message_size(DATA_MAX + 16)
}

/// Hides the lifetime of [`Data`], with which rustc cannot prove that a tonic call is `Send`.
struct Outgoing(Data);

impl futures_util::Stream for Outgoing {
    type Item = TunnelData;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<TunnelData>> {
        self.0.poll_next_unpin(context)
    }
}

/// Opens a tunnel to the member `node` over a connection to a `relay`.
pub(crate) async fn open_to(relay: PeerConnection, node: &NodeId) -> Result<Tunnel, Status> {
    let (writer, outgoing) = pipe();
    let incoming = open(relay, super::TUNNEL_TO, node.as_str(), outgoing).await?;
    Ok(Tunnel::new(incoming, writer))
}

/// Opens a leg over `connection`, which stays in the pool as long as the leg is open. `header` and `value` say where the tunnel
/// leads, or which tunnel is accepted. Fails with ABORTED if the connection falls silent first.
pub(super) async fn open(
    connection: PeerConnection,
    header: HeaderName,
    value: &str,
    outgoing: Data,
) -> Result<Data, Status> {
    let mut request = Request::new(Outgoing(outgoing));
    let value = value.parse().map_err(|_| Status::internal("not a header value"))?;
    request.metadata_mut().as_mut().insert(header, value);
    if connection.carries_tcp {
        request.metadata_mut().as_mut().insert(super::TUNNEL_TCP, HeaderValue::from_static("1"));
    }
    // The connection is probed only while this request waits for its response, so that a leg that has died silently is noticed.
    let waiting = connection.liveness().wait();
    let mut client = client(&connection);
    let response = tokio::select! {
        response = client.tunnel(request) => response?,
        () = waiting.liveness().fell_silent() => return Err(Status::aborted("the connection has fallen silent")),
    };
    // Only the ends of the tunnel know what it carries, and they close it themselves. The guard keeps silence from closing the
    // connection under them.
    let guard = connection.liveness().guard();
    Ok(with_guard(received(response.into_inner()), (connection, guard)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;

    #[test]
    fn an_idle_pipe_holds_no_read_buffer() {
        let mut idle = None;
        let allocations = allocation_counter::measure(|| {
            let (writer, messages) = idle.insert(pipe());
            writer.write_all(b"ping").now_or_never().unwrap().unwrap();
            assert_eq!(messages.next().now_or_never().flatten().unwrap().data, "ping");
            assert!(messages.next().now_or_never().is_none());
        });
        assert!(allocations.bytes_current < 1024, "{allocations:?}");
    }
}

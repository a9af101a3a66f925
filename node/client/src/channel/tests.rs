use super::{
    entries::{EntryConnection, FAILBACK_INTERVAL, IDLE_AFTER},
    *,
};
use crate::{CallError, Connection};
use bytes::Bytes;
use http::{HeaderName, HeaderValue};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use p2p_proto::health::{HealthCheckRequest, health_client::HealthClient};
use std::{net::SocketAddr, pin::pin};
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    sync::watch,
    task::yield_now,
    time::timeout,
};

/// A timeout that only a bug exceeds.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A node that responds to each call with its health.
#[derive(Clone)]
struct Node {
    endpoint: Endpoint,
    /// `None` while it does not respond.
    serves: watch::Sender<Option<bool>>,
    /// Makes it close its connections gracefully.
    closing: watch::Sender<()>,
    /// The number of connections that have started, and the number that have ended.
    connections: watch::Sender<(usize, usize)>,
}

impl Node {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let endpoint = format!("http://{}", listener.local_addr().expect("an address"));
        let node = Self {
            endpoint: endpoint.parse().expect("an endpoint"),
            serves: watch::Sender::new(Some(true)),
            closing: watch::Sender::new(()),
            connections: watch::Sender::new((0, 0)),
        };
        let accepting = node.clone();
        tokio::spawn(async move {
            while let Ok((connection, _)) = listener.accept().await {
                tokio::spawn(accepting.clone().speak(connection));
            }
        });
        node
    }

    async fn speak(self, connection: TcpStream) {
        self.connections.send_modify(|(started, _)| *started += 1);
        let (node, mut closing) = (self.clone(), self.closing.subscribe());
        let service = service_fn(move |_: Request<Incoming>| node.clone().message_of());
        let builder = http2::Builder::new(TokioExecutor::new());
        let mut serving = pin!(builder.serve_connection(TokioIo::new(connection), service));
        // It does not matter how the connection ends.
        tokio::select! {
            _ended = &mut serving => {}
            _closing = closing.changed() => {
                serving.as_mut().graceful_shutdown();
                serving.await.ok();
            }
        }
        self.connections.send_modify(|(_, ended)| *ended += 1);
    }

    async fn message_of(self) -> Result<Response<Body>, !> {
        let mut serves = self.serves.subscribe();
        let serves = serves.wait_for(Option::is_some).await.is_ok_and(|serves| *serves == Some(true));
        // A HealthCheckResponse, whose status 1 means serving.
        let message = Bytes::copy_from_slice(&[0, 0, 0, 0, 2, 8, u8::from(serves)]);
        let status = (HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"));
        let frames = [Frame::data(message), Frame::trailers(HeaderMap::from_iter([status]))];
        let frames = tokio_stream::iter(frames.map(Ok::<_, !>));
        Ok(Response::new(Body::new(StreamBody::new(frames))))
    }

    async fn has_had(&self, started: usize, ended: usize) {
        let mut connections = self.connections.subscribe();
        let had = timeout(TIMEOUT, connections.wait_for(|had| *had == (started, ended))).await.is_ok();
        assert!(had, "{:?} in place of {:?}", *self.connections.borrow(), (started, ended));
    }
}

/// Two nodes, and a channel that has called the first.
async fn two_nodes() -> ([Node; 2], Channel) {
    let nodes = [Node::start().await, Node::start().await];
    let mut options = ConnectOptions::new(nodes[0].endpoint.clone());
    options.others = vec![nodes[1].endpoint.clone()];
    // Long enough never to be reached.
    options.timeout = Duration::from_secs(3600);
    let channel = Channel::new(Arc::new(options)).expect("without TLS");
    call(&channel).await;
    assert_eq!(channel.entry().await, nodes[0].endpoint);
    (nodes, channel)
}

/// Two nodes, and a channel that has moved to the second because the first closed the connection.
async fn away_from_the_first() -> ([Node; 2], Channel) {
    let (nodes, channel) = two_nodes().await;
    closes(&nodes[0], &channel).await;
    call(&channel).await;
    assert_eq!(channel.entry().await, nodes[1].endpoint, "the first may be about to stop");
    (nodes, channel)
}

async fn call(channel: &Channel) {
    let mut client = HealthClient::new(channel.clone());
    let response = timeout(TIMEOUT, client.check(HealthCheckRequest::default())).await;
    response.expect("in time").expect("no call fails");
}

/// Makes `node` close the connection in use, and waits until the channel has noticed.
async fn closes(node: &Node, channel: &Channel) {
    let open = channel.pool().peek(EntryConnection::clone).expect("open");
    node.closing.send_replace(());
    let closed = async {
        while !open.connection.is_closed() {
            yield_now().await;
        }
    };
    timeout(TIMEOUT, closed).await.expect("closed in order");
}

/// Advances the clock.
async fn pass(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn after_an_idle_connection_was_closed_calls_begin_at_the_first_entry_again() {
    let ([first, _second], channel) = two_nodes().await;
    pass(IDLE_AFTER).await;
    closes(&first, &channel).await;
    call(&channel).await;
    assert_eq!(channel.entry().await, first.endpoint);
}

#[tokio::test]
async fn calls_return_to_an_earlier_entry_once_it_serves_and_those_under_way_end_where_they_are() {
    let ([first, second], channel) = away_from_the_first().await;
    // It is back, but does not serve yet. So it is checked once, and then not again for a while.
    first.serves.send_replace(Some(false));
    pass(FAILBACK_INTERVAL).await;
    call(&channel).await;
    first.has_had(2, 2).await;
    for _ in 0..5 {
        call(&channel).await;
    }
    assert_eq!(channel.entry().await, second.endpoint);

    first.serves.send_replace(Some(true));
    second.serves.send_replace(None);
    pass(FAILBACK_INTERVAL).await;
    let caller = channel.clone();
    let under_way = tokio::spawn(async move { call(&caller).await });
    first.has_had(3, 2).await;
    let returned = async {
        while channel.entry().await != first.endpoint {
            yield_now().await;
        }
    };
    timeout(TIMEOUT, returned).await.expect("back at the first");
    call(&channel).await;
    assert!(!under_way.is_finished(), "the second says nothing");
    second.serves.send_replace(Some(true));
    under_way.await.expect("answered");
    second.has_had(1, 1).await;
}

#[tokio::test]
async fn a_failback_check_ends_with_its_channel() {
    let ([first, second], channel) = away_from_the_first().await;
    first.serves.send_replace(None);
    pass(FAILBACK_INTERVAL).await;
    call(&channel).await;
    first.has_had(2, 1).await;
    drop(channel);
    first.has_had(2, 2).await;
    second.has_had(1, 1).await;
}

#[tokio::test]
async fn calls_that_were_refused_on_one_connection_leave_the_next_one_alone() {
    // The operating system accepts connections to it.
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let endpoint = format!("http://{address}").parse().expect("an endpoint");
    let pool = Channel::new(Arc::new(ConnectOptions::new(endpoint))).expect("without TLS").pool();
    let old = pool.get(()).await.expect("open");
    Entries::leave(&pool, &old);
    assert!(pool.all().is_empty());
    let new = pool.get(()).await.expect("open again");
    Entries::leave(&pool, &old);
    assert_eq!(pool.peek(|current| current.connection.is(&new.connection)), Some(true));
}

#[tokio::test]
async fn of_several_nodes_the_one_that_breaks_off_is_named() {
    let deaf = TcpSocket::new_v4().expect("a socket");
    deaf.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let endpoint =
        |address: SocketAddr| -> Endpoint { format!("http://{address}").parse().expect("an endpoint") };
    let mut options = ConnectOptions::new(endpoint(deaf.local_addr().expect("an address")));
    options.others = vec![endpoint(listener.local_addr().expect("an address"))];
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            // It closes the connection at the first data.
            connection.readable().await.ok();
        }
    });
    let connection = Connection::connect(&options).await.expect("the second is there");
    let error = connection.list_nodes().await.expect_err("it hung up");
    let CallError::Connection(ConnectError::Unreachable { endpoint, .. }) = &error else { panic!("{error}") };
    assert_eq!(*endpoint, options.others[0], "{error}");
}

/// Options for two nodes that are monitored.
fn monitoring(first: &Node, second: &Node) -> ConnectOptions {
    let mut options = ConnectOptions::new(first.endpoint.clone());
    options.others = vec![second.endpoint.clone()];
    options.monitors_nodes = true;
    options
}

#[tokio::test]
async fn a_node_that_falls_silent_is_left_before_a_call_to_it_times_out() {
    let (first, second) = (Node::start().await, Node::start().await);
    let connection = Connection::connect(&monitoring(&first, &second)).await.expect("connects");
    let channel = connection.channel();
    assert_eq!(channel.entry().await, first.endpoint);

    first.serves.send_replace(None);
    let error = connection.list_nodes().await.expect_err("the first says nothing");
    let CallError::DeadlineExceeded { endpoint, .. } = &error else { panic!("{error}") };
    assert_eq!(*endpoint, first.endpoint, "the error names the node that had the call");
    assert_eq!(channel.entry().await, second.endpoint);
    call(&channel).await;
    assert_eq!(channel.separate().entry().await, second.endpoint, "it does not wait for the first again");
}

#[tokio::test]
async fn a_silent_node_without_tls_is_passed_over() {
    let (first, second) = (Node::start().await, Node::start().await);
    first.serves.send_replace(None);
    let channel = Channel::connect(&monitoring(&first, &second)).await.expect("connects");
    assert_eq!(channel.entry().await, second.endpoint);
}

//! A client for the requests that admins and tools send to a node.

mod insight;
mod joining;
mod node;
mod policy;
mod services;
mod tokens;

pub use insight::Tap;

use crate::{
    channel::{Channel, pacing::Pacing},
    endpoint::Endpoint,
    error::{CallError, ConnectError},
    refusal::refusal,
};
use http::HeaderValue;
use p2p_proto::v1::{
    BroadcastRequest, BroadcastResponse, CallRequest, CallResponse, ClusterStatus, ConfirmRevocationRequest,
    ConfirmRevocationResponse, EventsRequest, EventsResponse, EvictRequest, EvictResponse,
    ExchangeTokenRequest, ForgetNodeRequest, ForgetNodeResponse, GetDescriptorsRequest, GetStatusRequest,
    IssueTokenRequest, IssueTokenResponse, KeepBansRequest, KeepBansResponse, ListMethodsRequest,
    ListNodesRequest, ListRevocationsRequest, ListRevocationsResponse, MethodInfo, NodeInfo, ReadmitRequest,
    ReadmitResponse, RevokeAdminRequest, RevokeAdminResponse, RevokeTokenRequest, RevokeTokenResponse,
    RotateCaRequest, RotateCaStatus, VerifyTokenRequest, VerifyTokenResponse, WhyRequest, WhyResponse,
    auth_service_client::AuthServiceClient, call_request::Payload,
    cluster_service_client::ClusterServiceClient, enrollment_service_client::EnrollmentServiceClient,
    registry_service_client::RegistryServiceClient, rpc_service_client::RpcServiceClient,
    token_exchange_service_client::TokenExchangeServiceClient, trust_service_client::TrustServiceClient,
};
use p2p_types::Role;
use std::{fmt, str::FromStr, sync::Arc, time::Duration};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming, metadata::AsciiMetadataValue};

/// Maximum size of a decoded response, in bytes. The member list of 10,000 nodes takes about 5 MB.
pub(crate) const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// The header with a call's timeout.
const GRPC_TIMEOUT: &str = "grpc-timeout";

/// Extra time beyond the deadline to wait for the node itself to end a call.
const RESPONSE_SLACK: Duration = Duration::from_secs(1);

/// The address of a node, and the credentials to use.
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    /// The address of the node.
    pub endpoint: Endpoint,
    /// Other nodes of the same cluster, in order of preference, to use while `endpoint` does not serve.
    pub others: Vec<Endpoint>,
    /// The CA certificates to trust, as PEM. Required unless the endpoint is plain.
    pub ca_pem: Option<Vec<u8>>,
    /// The caller's certificate. Without one the caller is anonymous, and few methods are allowed.
    pub identity: Option<Identity>,
    /// A TLS configuration to use instead of `ca_pem` and `identity`, for callers that identify nodes by something other than
    /// their name. Its ALPN protocols must be those of HTTP/2.
    #[doc(hidden)]
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The role that a node's certificate must have, for requests that only such nodes can handle; connections to others are
    /// refused. Not checked without TLS.
    #[doc(hidden)]
    pub role: Option<Role>,
    /// An access token to send with each call. It takes precedence over the certificate.
    pub token: Option<Token>,
    /// The timeout for connecting, and for each request of [`Connection`], to which it is sent as the deadline.
    #[doc(hidden)]
    pub timeout: Duration,
    /// Whether the timeout also applies to requests that take a node longer, and otherwise get more time: reloading its files,
    /// examining itself, dialling a new node back. p2pctl sets it if the user has given a timeout.
    #[doc(hidden)]
    pub strict: bool,
    /// Whether a node that falls silent is left for one of `others` at once, and a failure of all nodes names each cause. It
    /// costs a health check beside each slow call.
    #[doc(hidden)]
    pub monitors_nodes: bool,
}

impl ConnectOptions {
    /// Options for `endpoint` without a CA or credentials. Connecting may take 5 s.
    pub fn new(endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            others: Vec::new(),
            ca_pem: None,
            identity: None,
            tls: None,
            role: None,
            token: None,
            timeout: Duration::from_secs(5),
            strict: false,
            monitors_nodes: false,
        }
    }
}

/// A certificate chain and its private key, as PEM.
#[derive(Clone)]
pub struct Identity {
    /// The certificate, followed by its intermediates.
    pub cert_pem: Vec<u8>,
    /// The private key.
    pub key_pem: Vec<u8>,
}

impl fmt::Debug for Identity {
    /// Never prints the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").finish_non_exhaustive()
    }
}

/// An access token, as sent in the `authorization` header.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(HeaderValue);

/// A text that is not a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an access token is one line of visible ASCII characters")]
pub struct InvalidToken;

impl FromStr for Token {
    type Err = InvalidToken;
    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let text = text.trim();
        if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(InvalidToken);
        }
        let mut header = HeaderValue::from_str(&format!("Bearer {text}")).map_err(|_| InvalidToken)?;
        header.set_sensitive(true);
        Ok(Self(header))
    }
}

impl Token {
    /// The value of the `authorization` header, marked as sensitive.
    #[doc(hidden)]
    pub fn header(&self) -> &HeaderValue {
        &self.0
    }

    /// The scope that the token claims, without any verification.
    #[doc(hidden)]
    pub fn scope(&self) -> Option<p2p_types::Scope> {
        let claims = self.claims()?;
        let globs: Vec<String> =
            claims["scope"].as_str()?.split(' ').map(p2p_types::portable::unescape).collect();
        p2p_types::Scope::parse(&globs).ok()
    }

    /// From when until when the token claims to be valid, in Unix seconds, without any verification.
    #[doc(hidden)]
    pub fn lifetime(&self) -> Option<std::ops::Range<i64>> {
        let claims = self.claims()?;
        Some(claims["iat"].as_i64()?..claims["exp"].as_i64()?)
    }

    /// The id that the token claims, without any verification.
    #[doc(hidden)]
    pub fn id(&self) -> Option<String> {
        Some(self.claims()?["jti"].as_str()?.to_owned())
    }

    fn claims(&self) -> Option<serde_json::Value> {
        use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
        let claims = URL_SAFE_NO_PAD.decode(self.0.to_str().ok()?.split('.').nth(1)?).ok()?;
        serde_json::from_slice(&claims).ok()
    }

    /// Whether the token may change the cluster. Such a token must never reach a worker.
    #[doc(hidden)]
    pub fn may_write(&self) -> bool {
        self.scope().is_some_and(|scope| scope.may_write())
    }
}

impl fmt::Debug for Token {
    /// Never prints the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// A connection to a cluster through one node, or through the first of several that serves. Cheap to clone. Calls share one
/// HTTP/2 connection; if it breaks, a new one is opened to the next node, until the preferred one is back.
#[derive(Clone, Debug)]
pub struct Connection {
    channel: Channel,
    options: Arc<ConnectOptions>,
    /// How long a request that a rate limit refuses is repeated.
    rate_limit_wait: Duration,
    /// The member to which the connected node forwards each request.
    target: Option<AsciiMetadataValue>,
}

impl Connection {
    /// Connects to the first node that responds, and completes the TLS handshake.
    pub async fn connect(options: &ConnectOptions) -> Result<Self, ConnectError> {
        let channel = Channel::connect(options).await?;
        Ok(Self {
            channel,
            options: Arc::new(options.clone()),
            rate_limit_wait: Duration::ZERO,
            target: None,
        })
    }

    /// The same connection, with another timeout for each attempt of a request.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        let options = ConnectOptions { timeout, ..ConnectOptions::clone(&self.options) };
        Self { options: Arc::new(options), ..self.clone() }
    }

    /// A copy of this connection whose requests the connected node forwards to the member `node`.
    pub fn forwarding_to(&self, node: &str) -> Result<Self, CallError> {
        let target = node.parse().map_err(|_| Status::invalid_argument("that is not a node id"))?;
        Ok(Self { target: Some(target), ..self.clone() })
    }

    /// The same connection, whose requests wait for a node's rate limit for up to `max_wait`. Calls over [`Self::channel`] do not.
    #[must_use]
    pub fn waiting_for_rate_limits(&self, max_wait: Duration) -> Self {
        Self { rate_limit_wait: max_wait, ..self.clone() }
    }

    /// The channel, for generated clients of your own services. It reaches any method of any node in the cluster.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// The preferred node of this connection.
    pub fn endpoint(&self) -> &Endpoint {
        &self.options.endpoint
    }

    /// The members as the connected node sees them, sorted by node id.
    pub async fn list_nodes(&self) -> Result<Vec<NodeInfo>, CallError> {
        let mut client =
            ClusterServiceClient::new(self.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let response = client.list_nodes(self.request(ListNodesRequest {})).await;
        self.message_of(response).await.map(|list| list.nodes)
    }

    /// The status of the cluster, with counts and problems, as the connected node sees it.
    pub async fn cluster_status(&self) -> Result<ClusterStatus, CallError> {
        let mut client = ClusterServiceClient::new(self.channel());
        let response = client.get_status(self.request(GetStatusRequest {})).await;
        self.message_of(response).await
    }

    /// The evidence behind the connected node's view of a member.
    pub async fn why(&self, node: &str) -> Result<WhyResponse, CallError> {
        let mut client = ClusterServiceClient::new(self.channel());
        let response = client.why(self.request(WhyRequest { node_id: node.to_owned() })).await;
        self.message_of(response).await
    }

    /// The connected node's recorded events about members, oldest first; with `follow`, new ones follow without end. Without it,
    /// the timeout applies to all of them.
    pub async fn events(&self, follow: bool) -> Result<Events, CallError> {
        let mut client = ClusterServiceClient::new(self.channel());
        let mut request = self.request(EventsRequest { follow });
        if follow {
            // The timeout applies only to the start of the response.
            request.metadata_mut().remove(GRPC_TIMEOUT);
        }
        let events = self.message_of(client.events(request).await).await?;
        Ok(Events { events, connection: self.clone(), deadline: (!follow).then(|| self.response_deadline()) })
    }

    /// Revokes access tokens, at the connected coordinator.
    pub async fn revoke_token(&self, request: RevokeTokenRequest) -> Result<RevokeTokenResponse, CallError> {
        let mut client = AuthServiceClient::new(self.channel());
        let response = client.revoke_token(self.request(request)).await;
        self.message_of(response).await
    }

    /// Waits until the live members enforce what the connected coordinator has `revoked`.
    pub async fn confirm_revocation(
        &self,
        revoked: &RevokeTokenResponse,
    ) -> Result<ConfirmRevocationResponse, CallError> {
        let request = ConfirmRevocationRequest { signed: revoked.signed.clone() };
        let response = AuthServiceClient::new(self.channel()).confirm_revocation(self.request(request)).await;
        self.message_of(response).await
    }

    /// The revocations that the connected node enforces.
    pub async fn list_revocations(&self) -> Result<ListRevocationsResponse, CallError> {
        let mut client = AuthServiceClient::new(self.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let response = client.list_revocations(self.request(ListRevocationsRequest {})).await;
        self.message_of(response).await
    }

    /// Bans a node, at the connected coordinator; with `unknown_too`, even if the coordinator does not know it.
    pub async fn evict(&self, node: &str, unknown_too: bool) -> Result<EvictResponse, CallError> {
        let mut client = ClusterServiceClient::new(self.channel());
        let request = EvictRequest { node_id: node.to_owned(), unknown_too };
        let response = client.evict(self.request(request)).await;
        self.message_of(response).await
    }

    /// Lifts the ban of a node, at the connected coordinator.
    pub async fn readmit(&self, node: &str) -> Result<ReadmitResponse, CallError> {
        let mut client = ClusterServiceClient::new(self.channel());
        let response = client.readmit(self.request(ReadmitRequest { node_id: node.to_owned() })).await;
        self.message_of(response).await
    }

    /// Declares a member gone, at the connected coordinator.
    pub async fn forget(&self, node: &str) -> Result<ForgetNodeResponse, CallError> {
        let request = ForgetNodeRequest { node_id: node.to_owned() };
        let response = TrustServiceClient::new(self.channel()).forget_node(self.request(request)).await;
        self.message_of(response).await
    }

    /// Signs the bans of `coordinator` again at the connected one, or with `dry_run` only lists them.
    pub async fn keep_bans(&self, coordinator: &str, dry_run: bool) -> Result<KeepBansResponse, CallError> {
        let request = KeepBansRequest { node_id: coordinator.to_owned(), dry_run };
        let response = TrustServiceClient::new(self.channel()).keep_bans(self.request(request)).await;
        self.message_of(response).await
    }

    /// Voids the certificates issued to an admin until now, at the connected coordinator; with `revoke_tokens`, their tokens too.
    pub async fn revoke_admin(
        &self,
        name: &str,
        revoke_tokens: bool,
    ) -> Result<RevokeAdminResponse, CallError> {
        let request = RevokeAdminRequest { name: name.to_owned(), revoke_tokens };
        let response = TrustServiceClient::new(self.channel()).revoke_admin(self.request(request)).await;
        self.message_of(response).await
    }

    /// All methods that the cluster serves, sorted by path.
    pub async fn list_methods(&self) -> Result<Vec<MethodInfo>, CallError> {
        let mut client =
            RegistryServiceClient::new(self.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let response = client.list_methods(self.request(ListMethodsRequest {})).await;
        self.message_of(response).await.map(|list| list.methods)
    }

    /// The schema of `service`, an encoded `google.protobuf.FileDescriptorSet`, from a provider of `method`, or from any provider
    /// if `method` is empty.
    pub async fn descriptors(&self, service: &str, method: &str) -> Result<Vec<u8>, CallError> {
        let mut client =
            RegistryServiceClient::new(self.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let request = GetDescriptorsRequest { service: service.to_owned(), method: method.to_owned() };
        let response = client.get_descriptors(self.request(request)).await;
        self.message_of(response).await.map(|response| response.file_descriptor_set.into())
    }

    /// Calls the unary `method` (`package.Service/Method`) with a message in proto3 JSON, at `node` or at any provider. An error
    /// returned by the method itself is in the response.
    pub async fn call_json(
        &self,
        method: &str,
        json: &str,
        node: Option<&str>,
    ) -> Result<CallResponse, CallError> {
        let mut client = RpcServiceClient::new(self.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let request = CallRequest {
            method: method.to_owned(),
            node: node.unwrap_or_default().to_owned(),
            payload: Some(Payload::Json(json.to_owned())),
        };
        let response = client.call(self.request(request)).await;
        self.message_of(response).await
    }

    /// Calls a method on many nodes at once, and returns their results as they arrive.
    pub async fn broadcast(&self, request: BroadcastRequest) -> Result<Broadcast, CallError> {
        let mut client = RpcServiceClient::new(self.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let response = client.broadcast(self.request(request)).await;
        let results = self.message_of(response).await?;
        Ok(Broadcast { results, connection: self.clone(), deadline: self.response_deadline() })
    }

    /// Issues an access token, at the connected coordinator. The response is the only place that contains it.
    pub async fn issue_token(&self, token: IssueTokenRequest) -> Result<IssueTokenResponse, CallError> {
        let mut client = AuthServiceClient::new(self.channel());
        let response = client.issue_token(self.request(token)).await;
        self.message_of(response).await
    }

    /// Exchanges an ID token for an access token. Verify first that the connected node is a coordinator.
    pub async fn exchange_token(
        &self,
        request: ExchangeTokenRequest,
    ) -> Result<IssueTokenResponse, CallError> {
        // The coordinator may first make two requests to the token's issuer, of up to 5 s each.
        let extended = self.with_timeout_at_least(Duration::from_secs(25));
        let mut client = TokenExchangeServiceClient::new(extended.channel());
        let response = client.exchange_token(extended.request(request)).await;
        extended.message_of(response).await
    }

    /// Whether the connected node accepts an access token, and if not, why.
    pub async fn verify_token(&self, token: &str) -> Result<VerifyTokenResponse, CallError> {
        let mut client = AuthServiceClient::new(self.channel());
        let request = VerifyTokenRequest { token: token.to_owned() };
        let response = client.verify_token(self.request(request)).await;
        self.message_of(response).await
    }

    /// Advances the rotation of the cluster's root CA, at the connected coordinator, as far as is possible now.
    pub async fn rotate_ca(&self, request: RotateCaRequest) -> Result<RotateCaStatus, CallError> {
        let mut client = EnrollmentServiceClient::new(self.channel());
        let response = client.rotate_ca(self.request(request)).await;
        self.message_of(response).await
    }

    /// A copy of this connection with a timeout of at least `minimum`, unless the timeout is strict.
    fn with_timeout_at_least(&self, minimum: Duration) -> Self {
        let minimum = if self.options.strict { Duration::ZERO } else { minimum };
        self.with_timeout(self.options.timeout.max(minimum))
    }

    /// A request with this connection's timeout, target node and maximum wait for rate limits.
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.options.timeout);
        if let Some(target) = &self.target {
            request.metadata_mut().insert("p2p-target-node", target.clone());
        }
        request
            .extensions_mut()
            .insert(Pacing { timeout: self.options.timeout, max_wait: self.rate_limit_wait });
        request
    }

    /// The message of a response, or the error behind its status.
    async fn message_of<T>(&self, result: Result<Response<T>, Status>) -> Result<T, CallError> {
        match result {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(self.failure(status).await),
        }
    }

    /// When a response in several messages must be complete. Normally the node ends the call in time, but it might hang.
    fn response_deadline(&self) -> Instant {
        Instant::now() + self.options.timeout + RESPONSE_SLACK
    }

    /// The next message of a response; `None` after the last.
    async fn next<T>(
        &self,
        messages: &mut Streaming<T>,
        deadline: Option<Instant>,
    ) -> Result<Option<T>, CallError> {
        let message = match deadline {
            Some(deadline) => tokio::time::timeout_at(deadline, messages.message()).await,
            None => Ok(messages.message().await),
        };
        match message {
            Ok(Ok(message)) => Ok(message),
            Ok(Err(status)) => Err(self.failure(status).await),
            Err(_elapsed) => Err(CallError::DeadlineExceeded {
                endpoint: self.channel.entry().await,
                timeout: self.options.timeout,
            }),
        }
    }

    /// The error behind a failed call. Checks whether our certificate was refused, which libraries report as a closed
    /// connection.
    pub(crate) async fn failure(&self, status: Status) -> CallError {
        let error = CallError::new(status, &self.channel.entry().await, self.options.timeout);
        if let CallError::Connection(ConnectError::Unreachable { endpoint, .. }) = &error {
            let failed_node = ConnectOptions {
                endpoint: endpoint.clone(),
                ..ConnectOptions::clone(&self.channel.options())
            };
            if let Some(refusal) = refusal(&failed_node).await {
                return refusal.into();
            }
        }
        error
    }
}

/// A stream of a node's events about members.
#[derive(Debug)]
pub struct Events {
    events: Streaming<EventsResponse>,
    connection: Connection,
    /// `None` if new events follow without end.
    deadline: Option<Instant>,
}

impl Events {
    /// The next event; `None` if there are no more.
    pub async fn next(&mut self) -> Result<Option<EventsResponse>, CallError> {
        self.connection.next(&mut self.events, self.deadline).await
    }
}

/// The results of a broadcast.
#[derive(Debug)]
pub struct Broadcast {
    results: Streaming<BroadcastResponse>,
    connection: Connection,
    deadline: Instant,
}

impl Broadcast {
    /// The next node's result; `None` after the last.
    pub async fn next(&mut self) -> Result<Option<BroadcastResponse>, CallError> {
        self.connection.next(&mut self.results, Some(self.deadline)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;
    use bytes::Bytes;
    use futures_util::stream;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use hyper::{server::conn::http2, service::service_fn};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use std::future;
    use tokio::net::TcpListener;

    #[test]
    fn the_scope_of_a_token_has_its_hyphens_back() {
        use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
        let claims = serde_json::json!({"scope": "_hyphenated.shop_hapi/*"});
        let token: Token =
            format!("a.{}.c", URL_SAFE_NO_PAD.encode(claims.to_string())).parse().expect("a token");
        assert!(token.scope().expect("a scope").reaches("shop-api"));
    }

    /// A node that begins every response, but sends no message.
    async fn stuck_node() -> Endpoint {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let endpoint = format!("http://{}", listener.local_addr().expect("an address"));
        tokio::spawn(async move {
            while let Ok((connection, _)) = listener.accept().await {
                let service = service_fn(|_| {
                    let body = StreamBody::new(stream::pending::<Result<Frame<Bytes>, !>>());
                    future::ready(Ok::<_, !>(http::Response::new(body)))
                });
                let builder = http2::Builder::new(TokioExecutor::new());
                tokio::spawn(builder.serve_connection(TokioIo::new(connection), service));
            }
        });
        endpoint.parse().expect("an endpoint")
    }

    #[tokio::test]
    async fn recorded_events_have_a_time_limit_and_new_ones_have_none() {
        let options = ConnectOptions::new(stuck_node().await);
        let connection = Connection::connect(&options).await.expect("connects");
        assert_eq!(connection.events(true).await.expect("it begins").deadline, None);
        let mut events = connection.events(false).await.expect("it begins");
        // The test does not wait that long.
        events.deadline = events.deadline.map(|_| Instant::now());
        let error = events.next().await.expect_err("nothing comes");
        assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
    }

    #[test]
    fn a_token_is_one_line_and_never_printed() {
        let token: Token = " a.b.c\n".parse().expect("a token");
        assert_eq!(token.header(), "Bearer a.b.c");
        assert!(token.header().is_sensitive());
        assert_eq!(format!("{token:?}"), "Token(..)");
        for bad in ["", " ", "a b", "a\nb", "ä"] {
            assert_eq!(bad.parse::<Token>(), Err(InvalidToken), "{bad:?}");
        }
    }
}

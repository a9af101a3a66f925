//! `p2pctl services connect`, which has three modes:
//!
//! - Only a name: standard input and output carry one connection to that TCP service (`over_stdio`).
//! - A name and `--listen`: a local port leads to that TCP or HTTP service (`Port`, with a `path`).
//! - Only `--listen`: a local port takes calls and HTTP requests for all services (`Port`, without a `path`).
//!
//! Every connection is forwarded with the caller's credentials. So the port listens only on loopback, and by default refuses
//! other Unix users. It also refuses web pages of other origins, whose requests come from the user's own browser.

use crate::{
    commands::until_interrupted,
    error::{Exit, Failure, Outcome},
    output::{Output, printable},
    session::{Session, refuses_credentials},
};
use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use p2p_auth::{EXPECTED_NAMESPACE, NAMESPACE};
use p2p_client::{CallError, Channel, Connection};
use p2p_config::ListenAddress;
use p2p_node::server::{
    WholeBody,
    http_service::{Adapter, Initiator, service_in_host},
    may_come_from_a_page,
};
use p2p_proto::v1::ExplainRequest;
use p2p_transport::{
    liveness::with_background,
    tcp::{self, ConnectionError, Socket},
};
use p2p_types::{MethodPath, Scope, ServiceName, namespace::Namespace};
use std::{
    fs::File,
    io::{self, Read as _},
    mem::ManuallyDrop,
    net::SocketAddr,
    os::fd::AsFd as _,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::AsyncWrite,
    net::{TcpListener, TcpStream},
    sync::mpsc,
    task::JoinSet,
};
use tokio_util::io::StreamReader;
use tonic::{Code, Status, body::Body};
use tower::ServiceExt as _;

/// The delay after a failed accept, which means that the system has run out of a resource.
const ACCEPT_DELAY: Duration = Duration::from_millis(50);
/// The host names that an HTTP request may use besides those of this host.
const NO_OTHER_HOSTS: &[String] = &[];

/// Connects this machine to a service, with your credentials
///
/// Use it on a machine without a node, such as your laptop. With NAME and --listen, p2pctl forwards a local
/// port to that TCP or HTTP service. By default, only your own Unix user may connect to the port.
///
/// Without NAME, the port accepts gRPC, Connect and gRPC-Web calls. The port also forwards HTTP requests for
/// the host NAME.localhost to the service NAME.
///
/// Without --listen, p2pctl connects standard input and output to a TCP service. For example:
/// `ssh -o ProxyCommand='p2pctl services connect ssh.web1' web1`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services connect db.orders --listen 127.0.0.1:15432
  p2pctl services connect --listen 127.0.0.1:12379 --namespace staging")]
pub(crate) struct ConnectArgs {
    /// Name of a TCP or HTTP service
    #[arg(required_unless_present = "listen")]
    name: Option<ServiceName>,
    /// Local address to listen on: PORT, localhost:PORT, or a loopback address and port
    #[arg(long, value_name = "ADDRESS", value_parser = parse_loopback)]
    listen: Option<ListenAddress>,
    /// Protocol of the service. By default, p2pctl asks the node
    #[arg(long, value_parser = ["tcp", "http"], requires_all = ["name", "listen"])]
    protocol: Option<String>,
    /// Namespace of the services
    #[arg(long, value_name = "NAME")]
    namespace: Option<Namespace>,
    /// Let every user of this machine connect with your permissions. Required on systems that cannot identify
    /// the user of a connection, such as macOS
    #[arg(long, requires = "listen")]
    allow_all_users: bool,
}

fn parse_loopback(text: &str) -> Result<ListenAddress, &'static str> {
    let address = ListenAddress::parse(text).filter(|address| address.socket.ip().is_loopback());
    address.ok_or(
        "expected a port, or a loopback address such as 127.0.0.1:15432, because the port has your rights",
    )
}

/// Runs the verb.
pub(crate) async fn run(args: &ConnectArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let path = tcp_method_path(args)?;
    let node = session.connect().await?;
    let address = match (args.listen, &path) {
        (Some(address), _) => address,
        (None, Some(path)) => {
            return over_stdio(path, args.namespace.as_ref(), &node, session).await;
        }
        (None, None) => return Err(Failure::usage("name a service, or pass --listen")),
    };
    let sockets = Sockets::bind(address, output)?;
    let address = sockets.address;
    if !args.allow_all_users {
        // A trial lookup shows at once whether this system can name a connection's user.
        tcp::owner(address, address).map_err(cannot_identify_users)?;
    }
    let is_http = match &args.protocol {
        Some(protocol) => OnceLock::from(protocol == "http"),
        None => OnceLock::new(),
    };
    let port = Port { path, is_http: Arc::new(is_http), namespace: args.namespace.clone(), node };
    let scope = session.token()?.and_then(|token| token.scope());
    let checker = port.clone();
    // The port serves meanwhile, so that a slow node delays no client.
    let check = async {
        if let Some(reason) = checker.refusal_reason(scope.as_ref()).await {
            output.note(&printable(&format!("warning: connections will be refused: {reason}")));
        }
    };
    until_interrupted(with_background(check, port.serve(sockets, args.allow_all_users, output))).await
}

/// The full path of the TCP method of the named service; `None` if the command names no service.
fn tcp_method_path(args: &ConnectArgs) -> Result<Option<MethodPath>, Failure> {
    let Some(name) = &args.name else { return Ok(None) };
    let path = MethodPath::new(name, tcp::METHOD).map_err(|error| Failure::usage(error.to_string()))?;
    let Some(namespace) = &args.namespace else { return Ok(Some(path)) };
    namespace.method(&path).map(Some).map_err(|error| Failure::usage(error.to_string()))
}

/// The listening sockets of the port.
struct Sockets {
    /// The address of `first`.
    address: SocketAddr,
    first: TcpListener,
    /// The socket at ::1, if the port is on `localhost`, and this machine has IPv6.
    second: Option<TcpListener>,
}

impl Sockets {
    fn bind(requested: ListenAddress, output: &Output) -> anyhow::Result<Self> {
        let first = tcp::listen(requested.socket)
            .with_context(|| format!("cannot listen on {}", requested.socket))?;
        // The system has chosen the port if that was 0.
        let address = first.local_addr().context("the port has no address")?;
        let mut second = None;
        if let Some(ipv6) = (ListenAddress { socket: address, ..requested }).second_socket() {
            match tcp::listen(ipv6) {
                Ok(socket) => second = Some(socket),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    output.note(&format!(
                        "warning: another program has {ipv6}, and gets some clients of localhost"
                    ));
                }
                Err(_no_ipv6) => {}
            }
        }
        Ok(Self { address, first, second })
    }

    async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let Some(second) = &self.second else { return self.first.accept().await };
        tokio::select! {
            accepted = self.first.accept() => accepted,
            accepted = second.accept() => accepted,
        }
    }
}

fn cannot_identify_users(error: io::Error) -> Failure {
    let cause = if error.kind() == io::ErrorKind::Unsupported {
        "that takes Linux with its module tcp_diag".to_owned()
    } else {
        error.to_string()
    };
    Failure::other(format!("this system cannot tell which user connects to the port: {cause}")).hint(
        "With --allow-all-users, every user of this machine may connect with your rights, as with `ssh -L`",
    )
}

/// Standard output, which closes at the end of the server's bytes. After a failure, `ManuallyDrop` keeps it open until the
/// process exits: ssh kills its proxy as soon as the output ends, before p2pctl could print the error.
struct Stdout(Option<ManuallyDrop<tokio::fs::File>>);

impl Stdout {
    fn file(&mut self) -> io::Result<Pin<&mut tokio::fs::File>> {
        self.0.as_deref_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::BrokenPipe.into())
    }
}

impl AsyncWrite for Stdout {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.file()?.poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.file()?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.file()?.poll_flush(context))?;
        drop(self.0.take().map(ManuallyDrop::into_inner));
        Poll::Ready(Ok(()))
    }
}

/// The `overdue` check, which the transport polls while a write to the client waits, and which could end the call. Here, writes
/// have no timeout.
fn never_overdue<B>(_body: &mut B, _context: &mut Context<'_>) -> Poll<HeaderMap> {
    Poll::Pending
}

/// Tells the node that the path of `request` already begins with `namespace`, so that it does not take `staging.db` for a service
/// of the package `staging`. The header `NAMESPACE`, in contrast, asks the node to add that prefix.
fn with_expected_namespace<B>(mut request: Request<B>, namespace: Option<&Namespace>) -> Request<B> {
    let value = namespace.and_then(|namespace| HeaderValue::from_str(namespace.as_str()).ok());
    request.headers_mut().extend(value.map(|value| (EXPECTED_NAMESPACE, value)));
    request
}

/// Carries one connection to the TCP service of `path` over standard input and output.
async fn over_stdio(
    path: &MethodPath,
    namespace: Option<&Namespace>,
    node: &Connection,
    session: &Session<'_>,
) -> Outcome {
    let (sender, mut input) = mpsc::channel(1);
    // A detached thread, because stdin may never end.
    std::thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let read = io::stdin().read(&mut buffer).map(|length| Bytes::copy_from_slice(&buffer[..length]));
            if read.as_ref().is_ok_and(Bytes::is_empty) || sender.blocking_send(read).is_err() {
                return;
            }
        }
    });
    // Only this copy of stdout stays open, so that its reader sees the end of the server's bytes.
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned().context("cannot use standard output")?);
    let null = File::options().write(true).open("/dev/null").context("cannot open /dev/null")?;
    rustix::stdio::dup2_stdout(null).context("cannot use standard output")?;
    let reader = StreamReader::new(stream::poll_fn(move |context| input.poll_recv(context)).boxed());
    let writer = Stdout(Some(ManuallyDrop::new(stdout.into())));
    let send = |request| node.channel().oneshot(with_expected_namespace(request, namespace));
    match tcp::call(path, (reader, writer), send, never_overdue).await {
        Ok(()) => Ok(Exit::Success),
        Err(ConnectionError::Call(status)) => Err(session.call_failure(&cause_of(status, node).await)),
        Err(ConnectionError::Write(error)) => {
            Err(Failure::other(format!("cannot write to standard output: {error}")))
        }
    }
}

/// Why a call to `node` has ended with `status`. A revocation closes the connection without a reason, so this makes another call,
/// whose refusal gives the reason.
async fn cause_of(status: Status, node: &Connection) -> CallError {
    let error = CallError::new(status, node.endpoint(), Duration::ZERO);
    if !matches!(error, CallError::Connection(_)) {
        return error;
    }
    let mut next_call = node.list_methods().await;
    // The same revocation may have closed the connection of that call.
    if matches!(next_call, Err(CallError::Connection(_))) {
        next_call = node.list_methods().await;
    }
    match next_call {
        Err(refusal) if refuses_credentials(&refusal) => refusal,
        Ok(_) | Err(_) => error,
    }
}

/// What the connections to the port share.
#[derive(Clone)]
struct Port {
    /// The TCP method of the service that the command names; `None` if the port leads to all gRPC and HTTP services.
    path: Option<MethodPath>,
    /// Whether the service of `path` speaks HTTP, once that is known.
    is_http: Arc<OnceLock<bool>>,
    namespace: Option<Namespace>,
    node: Connection,
}

impl Port {
    /// Accepts connections forever, and serves each in a separate task. Refuses the connections of other Unix users, unless
    /// `allows_all_users`.
    async fn serve(self, sockets: Sockets, allows_all_users: bool, output: &Output) -> Result<!, Failure> {
        let served = self.path.as_ref().map_or("all gRPC and HTTP services", MethodPath::service);
        output.note(&format!("Listening on {} for {served}. Ctrl-C stops it.", sockets.address));
        if allows_all_users {
            output.note("Every user of this machine may connect to it, with your rights.");
        }
        let own_user = Some(rustix::process::geteuid().as_raw());
        let mut connections = JoinSet::new();
        loop {
            let (stream, peer) = tokio::select! {
                Some(ended) = connections.join_next() => {
                    if let Ok(Err(reason)) = ended {
                        output.note(&printable(&format!("A connection has failed: {reason}")));
                    }
                    continue;
                }
                accepted = sockets.accept() => match accepted {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        output.note(&format!("A connection was not accepted: {error}"));
                        tokio::time::sleep(ACCEPT_DELAY).await;
                        continue;
                    }
                },
            };
            let owner = || tcp::owner(peer, stream.local_addr()?);
            if allows_all_users || owner().is_ok_and(|user| user == own_user) {
                connections.spawn(self.clone().serve_one(stream));
            } else {
                output.note("A connection was refused: it did not come from your Unix user, or closed too early to tell.");
            }
        }
    }

    /// Why the named service cannot be reached, if that is known already. `scope` is that of the caller's token.
    async fn refusal_reason(&self, scope: Option<&Scope>) -> Option<String> {
        let path = self.path.as_ref()?;
        let service = path.service();
        if scope.is_some_and(|scope| !scope.reaches(service)) {
            return Some(format!(
                "the scope of your token does not include {service}; an admin can issue one with --scope '{service}/*'"
            ));
        }
        let request = ExplainRequest { method: path.to_string(), principal: String::new() };
        match self.node.explain(request).await {
            // A denial is certain only for a TCP service: the rules of an HTTP service may still admit some verbs.
            Ok(explained) if !explained.allowed && self.speaks_http(service).await == Some(false) => {
                Some(explained.reason)
            }
            Err(CallError::Status(status)) if status.code() == Code::Unauthenticated => {
                Some(status.message().to_owned())
            }
            // Most tokens may not call `explain`, so another error says nothing about the service.
            Ok(_) | Err(_) => None,
        }
    }

    /// Whether `service` is listed as an HTTP service; `None` if its protocol is not known yet.
    async fn speaks_http(&self, service: &str) -> Option<bool> {
        let methods = match self.node.list_methods().await {
            Ok(methods) => methods,
            Err(CallError::Status(status))
                if [Code::PermissionDenied, Code::Unauthenticated].contains(&status.code()) =>
            {
                // The caller may not list methods, but any token may ask for the schema of what it may call. The node's refusal
                // to give one names the protocol; a success names none, so the protocol stays unknown.
                let refusal = self.node.descriptors(service, "GET").await.err()?;
                return refusal.protocol().map(|protocol| protocol == "http");
            }
            Err(_) => return None,
        };
        // A TCP service is listed with the method `tcp::METHOD`, and an HTTP service with the method GET.
        let has_method =
            |name| methods.iter().any(|method| method.path.split_once('/') == Some((service, name)));
        if has_method(tcp::METHOD) { Some(false) } else { has_method("GET").then_some(true) }
    }

    /// Serves one connection: as a stream of bytes if the named service is not known to speak HTTP, and otherwise request by
    /// request.
    async fn serve_one(self, stream: TcpStream) -> anyhow::Result<()> {
        if let (Some(path), None) = (&self.path, self.is_http.get())
            && let Some(is_http) = self.speaks_http(path.service()).await
        {
            self.is_http.set(is_http).ok();
        }
        // A separate connection to the node, since a node limits the streams of each connection.
        let channel = self.node.channel().separate();
        let is_known_as_http = self.is_http.get() == Some(&true);
        let path = match &self.path {
            Some(path) if !is_known_as_http => path,
            Some(_) | None => return self.serve_requests(stream, channel).await,
        };
        let socket = Socket::new(stream)?;
        let send = |request| channel.oneshot(with_expected_namespace(request, self.namespace.as_ref()));
        match tcp::forward(path, &socket, send, never_overdue).await {
            Err(ConnectionError::Call(status)) if !tcp::is_program_close(status.code()) => {
                // The client does not wait for the explanation.
                drop(socket);
                Err(cause_of(status, &self.node).await.into())
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Serves the HTTP requests of one connection, and then the protocol to which it was upgraded, such as a WebSocket.
    async fn serve_requests(self, stream: TcpStream, channel: Channel) -> anyhow::Result<()> {
        stream.set_nodelay(true)?;
        let (adapter, stream) = Adapter::new(stream);
        let adapter = Arc::new(adapter);
        let shared = adapter.clone();
        let service =
            service_fn(move |request| self.clone().forward(shared.clone(), channel.clone(), request));
        // Clients report broken connections themselves.
        auto::Builder::new(TokioExecutor::new())
            .serve_connection_with_upgrades(TokioIo::new(stream), service)
            .await
            .ok();
        if let Some(upgraded) = adapter.take_unfinished() {
            upgraded.await;
        }
        Ok(())
    }

    /// The full name of the HTTP service that a request is for; `None` if it is to be forwarded as a call.
    async fn http_service(&self, head: &Request<()>) -> Option<String> {
        if let Some(path) = &self.path {
            return Some(path.service().to_owned());
        }
        if head.version() >= Version::HTTP_2 {
            return None;
        }
        let name = service_in_host(head)?.to_ascii_lowercase();
        let name = self.namespace.as_ref().map(|namespace| format!("{namespace}.{name}")).unwrap_or(name);
        // A path like `/package.Service/Method` is taken for a call, unless the host is known to name an HTTP service.
        let may_be_call =
            head.uri().path().parse().is_ok_and(|path: MethodPath| path.service().contains('.'));
        if may_be_call && self.speaks_http(&name).await != Some(true) {
            return None;
        }
        Some(name)
    }

    /// Forwards one request to its HTTP service, or else as a call.
    async fn forward(
        self,
        adapter: Arc<Adapter>,
        channel: Channel,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, !> {
        let (head, body) = request.into_parts();
        let head = Request::from_parts(head, ());
        let service = self.http_service(&head).await;
        let Some(service) = service else { return self.forward_call(head.map(|()| Body::new(body))).await };
        let request = head.map(|()| Body::new(WholeBody::from(body)));
        let send = move |mut call: Request<Body>, initiator| async move {
            // Like a TCP connection, the request outlasts a short outage.
            call.extensions_mut().insert(tcp::IsConnection);
            match initiator {
                Initiator::Client => {
                    channel.oneshot(with_expected_namespace(call, self.namespace.as_ref())).await
                }
                Initiator::ForeignPage => {
                    Err(Status::permission_denied("web pages of other origins may not use this port"))
                }
            }
        };
        Ok(adapter.forward(&service, NO_OTHER_HOSTS, request, send, never_overdue).await)
    }

    /// Passes a gRPC, Connect or gRPC-Web call to the node over HTTP/2, and responds in the client's version of HTTP. Refuses a
    /// request that may come from a web page.
    async fn forward_call(self, mut request: Request<Body>) -> Result<Response<Body>, !> {
        let refusal = |status, text: String| {
            let mut response = Response::new(Body::new(text));
            *response.status_mut() = status;
            response
        };
        if may_come_from_a_page(&request) {
            return Ok(refusal(StatusCode::FORBIDDEN, "web pages may not use this port\n".to_owned()));
        }
        if let Some(value) =
            self.namespace.and_then(|namespace| HeaderValue::from_str(namespace.as_str()).ok())
        {
            request.headers_mut().append(NAMESPACE, value);
        }
        let version = std::mem::replace(request.version_mut(), Version::HTTP_2);
        let mut response = match self.node.channel().oneshot(request).await {
            Ok(response) => response,
            // Clients of gRPC and Connect both take this as UNAVAILABLE.
            Err(status) => refusal(StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", status.message())),
        };
        *response.version_mut() = version;
        Ok(response)
    }
}

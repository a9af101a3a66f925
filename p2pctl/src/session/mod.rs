//! Connects to a node as the global flags say, and turns errors into advice.
//!
//! Two mechanisms are shared by the ways to connect:
//!
//! - **Withheld tokens.** A stolen worker could use a token that it sees. So a connection for an ID token, or for an access token
//!   that may write, requires the coordinator role in the node's certificate (`ConnectOptions::role`). At any other node the TLS
//!   handshake fails before the token is sent, and `explain_withheld_token` finds out why. `restricted_for_token` has the one
//!   exception, a deploy over the host's socket.
//! - **Referrals.** A node that is no coordinator refuses a request that only coordinators serve, and its error names the
//!   coordinators. The `at_coordinator` methods follow one such referral.

use crate::{
    cli::GlobalOptions,
    context::Context,
    error::{Exit, Failure},
    output::{Output, progress::with_progress},
};
use p2p_client::{
    CallError, CertificateRejection, ConnectError, ConnectOptions, Connection, CredentialFiles, Endpoint,
    ErrorKind, Identity, Token,
};
use p2p_transport::tls::STALL_ADVICE;
use p2p_types::{Role, rights::Right, unix::unix_now};
use std::{
    cell::{Cell, OnceCell, RefCell},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

mod empty;
mod endpoints;
mod failover;
mod token;

pub(crate) use empty::refuse_empty_credentials;
pub(crate) use endpoints::EndpointList;
pub(crate) use failover::{FailoverConnection, endpoints_of, is_transient};
pub(crate) use token::TokenSource;

/// Advice for callers that the node does not accept.
const ADMIN_ADVICE: &str = "Pass --cert FILE --key FILE of an admin (or set P2PCTL_CERT and P2PCTL_KEY); \
     `p2pctl certs issue --admin NAME` creates them on the host with the CA's key";

/// Advice for callers without credentials. A pipeline whose secret is missing must not be advised to use an admin's key.
const TOKEN_ADVICE: &str = "Pass an access token with --token @FILE or P2PCTL_TOKEN, which is not set";

/// Advice for changing a service while no coordinator can do it.
const LOCAL_ADVICE: &str = "Without a coordinator, root or a user that `access` lists can drain, enable and deploy \
     on the server's own host: at its socket, without a token, --node or --all";

/// One run of p2pctl, with the first of its endpoints that responds.
pub(crate) struct Session<'a> {
    global: &'a GlobalOptions,
    /// Cached, because standard input can be read only once.
    token: OnceCell<Option<Token>>,
    /// The endpoint in use, if the first endpoint was skipped.
    endpoint_in_use: RefCell<Option<Endpoint>>,
    /// Where to warn that the token expires soon, or that an endpoint was skipped.
    warnings: Option<&'a Output>,
}

/// The progress text of a slow call.
pub(crate) const WAITING: &str = "waiting for the answer";

/// How many of the coordinators' addresses that a node names are tried.
const COORDINATORS_TRIED: usize = 16;

/// How long a request waits for a node's rate limit. The lowest limit allows one request a minute.
pub(crate) const RATE_LIMIT_WAIT: Duration = Duration::from_secs(60);

/// Connects to a node. All commands do it here, so that each of their requests waits for rate limits.
pub(crate) async fn connect(options: &ConnectOptions) -> Result<Connection, ConnectError> {
    Ok(Connection::connect(options).await?.waiting_for_rate_limits(RATE_LIMIT_WAIT))
}

impl<'a> Session<'a> {
    /// A session with the node that the flags name. It does not connect yet.
    pub(crate) fn new(global: &'a GlobalOptions) -> Self {
        Self { global, token: OnceCell::new(), endpoint_in_use: RefCell::new(None), warnings: None }
    }

    /// The same session, which warns at `output` if it uses a token that expires soon.
    pub(crate) fn warning_at(self, output: &'a Output) -> Self {
        Self { warnings: Some(output), ..self }
    }

    /// The flags of this run.
    pub(crate) fn global(&self) -> &GlobalOptions {
        self.global
    }

    /// Connects to the node.
    pub(crate) async fn connect(&self) -> Result<Connection, Failure> {
        self.connect_as(&self.connect_options()?).await
    }

    /// Connects without a token, to a node that may see `token` in a request.
    pub(crate) async fn connect_to_send_token(&self, token: Option<&Token>) -> Result<Connection, Failure> {
        self.connect_as(&restricted_for_token(self.options_without_token()?, token)?).await
    }

    /// Connects without a token, to a node that presents a coordinator's certificate. The caller is about to send it an
    /// ID token, which a stolen worker could exchange.
    pub(crate) async fn connect_to_send_id_token(&self) -> Result<Connection, Failure> {
        let options = coordinators_only(self.options_without_token()?);
        if options.endpoint.is_plain() {
            return Err(id_token_not_sent(&options.endpoint));
        }
        self.connect_or_explain(&options, id_token_not_sent).await
    }

    /// Connects with `options`, which require a coordinator if the access token may write.
    async fn connect_as(&self, options: &ConnectOptions) -> Result<Connection, Failure> {
        self.connect_or_explain(options, access_token_not_sent).await
    }

    /// Connects with `options`. If they require a coordinator, a TLS failure is explained by [`Self::explain_withheld_token`].
    async fn connect_or_explain(
        &self,
        options: &ConnectOptions,
        not_sent: NotSent,
    ) -> Result<Connection, Failure> {
        match self.dial(options).await {
            Err(error @ ConnectError::Tls { refused_by_node: false, .. }) if options.role.is_some() => {
                Err(self.explain_withheld_token(options, &error, not_sent).await)
            }
            result => result.map_err(|error| self.connect_failure(&error)),
        }
    }

    /// Explains why a token that may write was not sent. A second connection, without the token and for any role, distinguishes
    /// two cases: if it succeeds, the node is no coordinator; otherwise, the node cannot be trusted at all. `causes` says why
    /// each endpoint has failed.
    async fn explain_withheld_token(
        &self,
        options: &ConnectOptions,
        causes: &ConnectError,
        not_sent: NotSent,
    ) -> Failure {
        let connection = match self.open(&ConnectOptions { role: None, token: None, ..options.clone() }).await
        {
            Ok(connection) => connection,
            Err(error) => return self.connect_failure(&error),
        };
        let failure = not_sent(&connection.channel().entry().await);
        if options.others.is_empty() { failure } else { failure.line(&causes.to_string()) }
    }

    /// Connects to one of the session's endpoints, which becomes the endpoint in use.
    async fn dial(&self, options: &ConnectOptions) -> Result<Connection, ConnectError> {
        let connection = self.open(options).await?;
        self.record_entry(connection.channel().entry().await);
        Ok(connection)
    }

    /// Connects while showing progress. The connection follows the files that `options` came from, since a command may outlive
    /// their contents.
    async fn open(&self, options: &ConnectOptions) -> Result<Connection, ConnectError> {
        let connection =
            with_progress(&format!("connecting to {}", options.endpoint), connect(options)).await?;
        let mut files = CredentialFiles::default();
        files.ca.clone_from(&self.global.ca);
        files.cert.clone_from(&self.global.cert);
        files.key.clone_from(&self.global.key);
        if let Some(TokenSource::File(path)) = &self.global.token
            && options.token.is_some()
        {
            files.token = Some(path.clone());
        }
        connection.channel().follow(files);
        Ok(connection)
    }

    /// Awaits a node's response, showing progress if it is slow.
    pub(crate) async fn response<T>(
        &self,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, Failure> {
        with_progress(WAITING, call).await.map_err(|error| self.call_failure(&error))
    }

    /// Like [`Self::response`], for requests that look up a name. If the node suggests no similar name, the error advises to run
    /// `listing`.
    pub(crate) async fn lookup<T>(
        &self,
        listing: &str,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, Failure> {
        with_progress(WAITING, call).await.map_err(|error| self.lookup_failure(&error, listing))
    }

    /// Performs an action that only coordinators can: at the session's node or, if that node is no coordinator, at a coordinator
    /// that the node names. Over TLS, the action is requested only of nodes whose certificate has the coordinator role: any other
    /// node could falsely report success.
    pub(crate) async fn at_coordinator<T>(
        &self,
        output: &Output,
        action: impl AsyncFn(&Connection) -> Result<T, CallError>,
    ) -> Result<T, Failure> {
        self.at_coordinator_as(coordinators_only(self.connect_options()?), output, action).await
    }

    /// Like [`Self::at_coordinator`], for a change of a service at another member, which could also be made on that member's own
    /// host.
    pub(crate) async fn at_coordinator_for_service<T>(
        &self,
        output: &Output,
        action: impl AsyncFn(&Connection) -> Result<T, CallError>,
    ) -> Result<T, Failure> {
        // `LOCAL_ADVICE` helps only if no coordinator has responded; a referral to a coordinator is no such response.
        let has_responded = Cell::new(false);
        let tracked_action = async |connection: &Connection| {
            let result = action(connection).await;
            let is_referral = result.as_ref().is_err_and(|error| error.detail("coordinators").is_some());
            has_responded.set(!is_referral);
            result
        };
        let result = self.at_coordinator(output, tracked_action).await;
        result.map_err(|failure| {
            let is_caller_error = matches!(failure.exit, Exit::Usage | Exit::Denied);
            if has_responded.get() || is_caller_error { failure } else { failure.hint(LOCAL_ADVICE) }
        })
    }

    /// Like [`Self::at_coordinator`], with only the certificate: for actions that require a certificate, and for verbs that
    /// revoke the token.
    pub(crate) async fn at_coordinator_without_token<T>(
        &self,
        output: &Output,
        action: impl AsyncFn(&Connection) -> Result<T, CallError>,
    ) -> Result<T, Failure> {
        self.at_coordinator_as(coordinators_only(self.options_without_token()?), output, action).await
    }

    /// Like [`Self::at_coordinator`], for actions whose result proves itself, such as an issued access token. Any trusted
    /// certificate will do, including that of a load balancer that terminates TLS.
    pub(crate) async fn at_any_coordinator<T>(
        &self,
        output: &Output,
        action: impl AsyncFn(&Connection) -> Result<T, CallError>,
    ) -> Result<T, Failure> {
        self.at_coordinator_as(self.connect_options()?, output, action).await
    }

    /// Performs `action` at the node of `options`. If that node refuses and names coordinators, performs the action at the first
    /// reachable coordinator.
    async fn at_coordinator_as<T>(
        &self,
        options: ConnectOptions,
        output: &Output,
        action: impl AsyncFn(&Connection) -> Result<T, CallError>,
    ) -> Result<T, Failure> {
        // 1. Try the session's node. `error` is its refusal, which may name coordinators.
        let error = match self.dial(&options).await {
            Ok(connection) => match with_progress(WAITING, action(&connection)).await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            },
            // The node may lack the coordinator role. It must not see this token, so it cannot be asked for a referral.
            Err(error @ ConnectError::Tls { refused_by_node: false, .. })
                if options.token.as_ref().is_some_and(Token::may_write) =>
            {
                return Err(self.explain_withheld_token(&options, &error, access_token_not_sent).await);
            }
            // The node may lack the coordinator role, but no token is at risk, so the node is asked for a referral.
            Err(error @ ConnectError::Tls { refused_by_node: false, .. }) if options.role.is_some() => {
                if !options.others.is_empty() {
                    output.note(&error.to_string());
                }
                self.request_referral(&options).await?
            }
            Err(error) => return Err(self.connect_failure(&error)),
        };
        // 2. A caller that only a worker's socket identifies has no rights on other hosts, so it cannot follow the referral.
        if options.endpoint.socket().is_some() && options.ca_pem.is_none() && !error.coordinators().is_empty()
        {
            return Err(self
                .call_failure(&error)
                .hint("Run this command on a coordinator's host: one of those that are named"));
        }
        // 3. Follow the referral, if there is one.
        let reason = error.to_string();
        let mut coordinators = error.coordinators();
        // A node must not lead a caller away from TLS, without which no role is proven.
        coordinators.retain(|endpoint| options.endpoint.is_plain() || !endpoint.is_plain());
        coordinators.truncate(COORDINATORS_TRIED);
        if let Some((first, others)) = coordinators.split_first() {
            let list: Vec<String> = coordinators.iter().map(ToString::to_string).collect();
            // The end of the node's message is cut off: it names the coordinators, which the note would then list twice.
            let reason = reason.split("; ask ").next().unwrap_or_default();
            output.note(&format!("{reason}; trying {}", list.join(", ")));
            let referred = ConnectOptions {
                endpoint: first.clone(),
                others: others.to_vec(),
                monitors_nodes: !others.is_empty(),
                ..options
            };
            match self.open(&referred).await {
                Ok(coordinator) => {
                    return self.response(action(&coordinator)).await;
                }
                Err(error) => output.note(&error.to_string()),
            }
        }
        Err(self.call_failure(&error))
    }

    /// The refusal of a node without the coordinator role in its certificate, which names the coordinators. A read-only request
    /// provokes the refusal, since the connection may lead to a coordinator after all, which would perform the action.
    async fn request_referral(&self, options: &ConnectOptions) -> Result<CallError, Failure> {
        let any_role = ConnectOptions { role: None, ..options.clone() };
        let connection = self.open(&any_role).await.map_err(|error| self.connect_failure(&error))?;
        // Only coordinators serve these two requests. A token with rights requests the history of the policy, and any other
        // caller the join tokens.
        let request = async {
            let scope = options.token.as_ref().and_then(Token::scope);
            let has_rights = scope.is_some_and(|scope| scope.rights().next().is_some());
            if has_rights {
                connection.policy_history().await.map(drop)
            } else {
                connection.list_join_tokens().await.map(drop)
            }
        };
        match with_progress(WAITING, request).await {
            Err(error) => Ok(error),
            Ok(()) => Err(Failure::untrusted(format!(
                "{} answers like a coordinator, but its certificate lacks that role. Nothing was done",
                connection.channel().entry().await
            ))
            .hint("Pass a coordinator's --endpoint HOST:PORT, and check what answers at this address")),
        }
    }

    /// Whether a token was sent to the node.
    fn has_sent_token(&self) -> bool {
        self.token.get().is_some_and(Option::is_some)
    }

    /// The token that authenticates the caller.
    pub(crate) fn token(&self) -> Result<Option<Token>, Failure> {
        if let Some(cached) = self.token.get() {
            return Ok(cached.clone());
        }
        let token = self.global.token.as_ref().map(TokenSource::token).transpose()?;
        if let Some(output) = self.warnings
            && let Some(lifetime) = token.as_ref().and_then(Token::lifetime)
            && let Some(warning) = token::expiry_warning(&lifetime, unix_now())
        {
            output.note(&warning);
        }
        Ok(self.token.get_or_init(|| token).clone())
    }

    /// The token that authenticates the caller now. Connections follow a token's file, which a job may have renewed.
    pub(crate) fn latest_token(&self) -> Result<Option<Token>, Failure> {
        if let Some(source @ TokenSource::File(_)) = &self.global.token
            && let Ok(token) = source.token()
        {
            return Ok(Some(token));
        }
        self.token()
    }

    /// The connection options, with all files read.
    pub(crate) fn connect_options(&self) -> Result<ConnectOptions, Failure> {
        let token = self.token()?;
        let options = restricted_for_token(self.options_without_token()?, token.as_ref())?;
        Ok(ConnectOptions { token, ..options })
    }

    /// Reads a file that the flags or the context name.
    pub(crate) fn read(&self, path: &Path) -> Result<Vec<u8>, Failure> {
        crate::files::read_pem(path).map_err(|error| {
            let failure = Failure::usage(format!("cannot read {}: {error}", path.display()));
            let missing = error.kind() == io::ErrorKind::NotFound;
            let context = if missing { self.global.selected_context.as_ref() } else { None };
            match context.and_then(|context| context.advice_for(path)) {
                Some(advice) => failure.hint(&advice),
                None => failure,
            }
        })
    }

    fn options_without_token(&self) -> Result<ConnectOptions, Failure> {
        let mut options = ConnectOptions::new(self.endpoint());
        options.others = self.other_endpoints()?;
        // With several endpoints, slow calls get a health check beside them, so that a silent node is left for the next one.
        options.monitors_nodes = !options.others.is_empty();
        options.timeout = self.global.timeout;
        // Slow operations, such as a reload, get more time than the default timeout, but not more than an explicit `--timeout`.
        options.strict = self.global.timeout_given();
        self.load_certificates(&mut options, [&self.global.ca, &self.global.cert, &self.global.key])?;
        Ok(options)
    }

    /// The options for connecting to other nodes of `cluster`. A caller that came over this host's socket, where the system
    /// identifies it, uses an admin's files instead, if it can read any.
    pub(crate) fn options_for_others(&self, cluster: &str) -> Result<ConnectOptions, Failure> {
        let mut options = self.connect_options()?;
        if options.endpoint.socket().is_some()
            && options.ca_pem.is_none()
            && let Some(admin) = Context::readable_admin(cluster)
        {
            self.load_certificates(&mut options, [&admin.ca, &admin.cert, &admin.key])?;
        }
        Ok(options)
    }

    /// Sets the CA and the client certificate of `options`.
    fn load_certificates(
        &self,
        options: &mut ConnectOptions,
        files: [&Option<PathBuf>; 3],
    ) -> Result<(), Failure> {
        let [ca, cert, key] = files;
        options.ca_pem = ca.as_deref().map(|ca| self.read(ca)).transpose()?;
        options.identity = match (cert, key) {
            (Some(cert), Some(key)) => {
                Some(Identity { cert_pem: self.read(cert)?, key_pem: self.read(key)? })
            }
            (None, None) => None,
            (Some(_), None) => return Err(Failure::usage("--cert needs --key, its private key")),
            (None, Some(_)) => return Err(Failure::usage("--key needs --cert, its certificate")),
        };
        Ok(())
    }

    /// Turns a connection error into a failure with advice, which names the context in use.
    pub(crate) fn connect_failure(&self, error: &ConnectError) -> Failure {
        let failure = self.failure_with_advice(error);
        let global = &self.global;
        // The context is in use if it has supplied the endpoint or the CA.
        let in_use = global
            .selected_context
            .as_ref()
            .filter(|context| global.endpoint_context.is_some() || context.ca == global.ca);
        match in_use.map(|context| format!("context {}", context.name)) {
            Some(context) if !failure.message.contains(&context) => {
                failure.hint(&format!("You are using the {context}; `p2pctl context list` shows the others"))
            }
            _ => failure,
        }
    }

    /// The failure for `error`, with the advice that fits it. Of the arms for one kind of error, the most specific comes first.
    fn failure_with_advice(&self, error: &ConnectError) -> Failure {
        let message = error.to_string();
        let stop_reason = || {
            if self.global.endpoint_given() { None } else { crate::commands::host::stopped_node_message() }
        };
        match error {
            ConnectError::NoCa if !self.global.endpoint_given() && self.global.endpoint_context.is_none() && let Some(advice) = crate::context::socket_denied_message() => Failure::usage(advice),
            ConnectError::NoCa if let Some(reason) = stop_reason() => Failure::usage(reason),
            ConnectError::Unreachable { .. } if let Some(reason) = stop_reason() => Failure::unreachable(format!("{message}; {reason}")),
            ConnectError::NoCa if crate::commands::certs::generate::awaits_admin() => {
                Failure::usage(message).hint("`p2pctl certs generate` makes you an admin with the CA in this directory")
            }
            ConnectError::NoCa => Failure::usage(format!(
                "no CA certificate to verify the node at {} with. Pass --ca FILE (or set P2PCTL_CA), the \
                 ca_cert.pem of its cluster, use a context (`p2pctl context list`), or start a local cluster \
                 with `p2pctl dev`",
                self.endpoint()
            )),
            ConnectError::Files { .. } => Failure::usage(message).hint(&format!("Check {}", self.describe_files())),
            ConnectError::Stalled { .. } => Failure::timed_out(message).hint(STALL_ADVICE),
            ConnectError::Unreachable { endpoint, .. } if endpoint.socket().is_some() => {
                Failure::unreachable(message).hint(
                    "Is the node running with this listen_socket, and is your user in the socket's group?",
                )
            }
            ConnectError::Unreachable { endpoint, .. } if endpoint.is_plain() => {
                Failure::unreachable(message).hint("If the node uses TLS, omit http://")
            }
            ConnectError::Unreachable { .. } => Failure::unreachable(message).hint(&match &self.global.endpoint_context {
                Some(context) => format!(
                    "Is the node of context {context} running? Choose another node with --endpoint HOST:PORT, or \
                     another context with --context NAME"
                ),
                None => "Is the node running? Choose another one with --endpoint HOST:PORT, \
                         or start a local cluster with `p2pctl dev`"
                    .to_owned(),
            }),
            ConnectError::TimedOut { .. } => Failure::timed_out(message)
                .hint("Its host may be down, overloaded or behind a firewall. Use --timeout to wait longer"),
            ConnectError::Tls { refused_by_node: true, .. } => {
                let certificate_note = match &self.global.cert {
                    Some(cert) => format!("Your certificate is {}. ", cert.display()),
                    None => String::new(),
                };
                Failure::untrusted(message).hint(&format!("{certificate_note}{ADMIN_ADVICE}"))
            }
            ConnectError::Tls { distrust: Some(CertificateRejection::WrongName), .. } => Failure::untrusted(message).hint(
                "Pass one of those names in --endpoint. Or add yours with `p2pctl certs generate --node NODE_ID:ROLE --san NAME \
                 --force`, which also renews the admin's certificate. The node's ssl_cert_file and ssl_key_file must name the \
                 files that it prints; restart the node if you change those keys",
            ),
            ConnectError::Tls { refused_by_node: false, .. } => {
                let ca = self.global.ca.as_deref().map(Path::display);
                let ca = ca.map(|path| path.to_string()).unwrap_or_default();
                Failure::untrusted(message).hint(&format!(
                    "Your CA is {ca}. Pass --ca with the ca_cert.pem of that node's cluster, and use a \
                     name or address from the node's certificate. `p2pctl certs inspect FILE` shows both"
                ))
            }
        }
    }

    /// Turns a call error into a failure with advice.
    pub(crate) fn call_failure(&self, error: &CallError) -> Failure {
        let status = match error {
            CallError::Connection(error) => return self.connect_failure(error),
            CallError::DeadlineExceeded { .. } => {
                return Failure::timed_out(error.to_string()).hint("Use --timeout to wait longer");
            }
            CallError::Status(status) => status,
        };
        let message = error.to_string();
        match error.kind() {
            // The node's message has the remedy, and other credentials would not help.
            ErrorKind::Unauthenticated if error.detail(p2p_gossip::revocation::STATE_LOST).is_some() => {
                Failure::unauthenticated(message)
            }
            ErrorKind::Unauthenticated if self.has_sent_token() => Failure::unauthenticated(message)
                .hint("`p2pctl token inspect` shows your token's claims and why a node refuses it"),
            ErrorKind::Denied if self.has_sent_token() => Failure::denied(message),
            // The verb accepts a token (it has looked for one), but the caller has given neither a token nor a certificate.
            ErrorKind::Unauthenticated if self.global.cert.is_none() && self.token.get().is_some() => {
                Failure::unauthenticated(message)
                    .hint(TOKEN_ADVICE)
                    .hint("An admin passes --cert FILE --key FILE instead")
            }
            ErrorKind::Unauthenticated | ErrorKind::Tls => {
                Failure::unauthenticated(message).hint(ADMIN_ADVICE)
            }
            // The caller has given no certificate. At a socket, its Unix user identifies it, so an admin's certificate is advised
            // only if the node has refused the caller rather than the request.
            ErrorKind::Denied
                if self.global.cert.is_none()
                    && (error.refuses_principal() || self.endpoint().socket().is_none()) =>
            {
                Failure::denied(message).hint(ADMIN_ADVICE)
            }
            ErrorKind::Denied => Failure::denied(message),
            ErrorKind::NotFound => Failure::not_found(message),
            ErrorKind::Unreachable if message.starts_with("this port speaks TLS") => {
                Failure::unreachable(format!("{} speaks TLS; omit http://", self.endpoint()))
            }
            ErrorKind::Unreachable => {
                Failure::unreachable(message).hint("`p2pctl cluster nodes` shows which nodes are alive")
            }
            ErrorKind::DeadlineExceeded => Failure::timed_out(message).hint("Use --timeout to wait longer"),
            ErrorKind::Other => {
                // An invalid argument is a value from the command line, so it is a usage error.
                let is_usage = status.code() == tonic::Code::InvalidArgument;
                let mut failure = if is_usage { Failure::usage(message) } else { Failure::other(message) };
                failure.code = crate::error::code_label(status.code());
                failure
            }
        }
    }

    fn lookup_failure(&self, error: &CallError, listing: &str) -> Failure {
        let failure = self.call_failure(error);
        if error.kind() == ErrorKind::NotFound && error.detail("nearest").is_none() {
            return failure.hint(&format!("`{listing}` lists them all"));
        }
        failure
    }

    /// The flags `--ca`, `--cert` and `--key` with their files, for a message.
    fn describe_files(&self) -> String {
        let named = [("--ca", &self.global.ca), ("--cert", &self.global.cert), ("--key", &self.global.key)];
        let named =
            named.iter().filter_map(|(flag, file)| Some(format!("{flag} {}", file.as_ref()?.display())));
        named.collect::<Vec<_>>().join(", ")
    }
}

/// The options, restricted to nodes whose certificate has the coordinator role.
fn coordinators_only(options: ConnectOptions) -> ConnectOptions {
    ConnectOptions { role: Some(Role::Coordinator), ..options }
}

/// The options, restricted to nodes that may see `token`. A stolen worker could use a token that may write.
fn restricted_for_token(options: ConnectOptions, token: Option<&Token>) -> Result<ConnectOptions, Failure> {
    let Some(scope) = token.and_then(Token::scope).filter(|scope| scope.may_write()) else {
        return Ok(options);
    };
    // Without TLS, no role is proven. A deploy on the service's own host trusts that host anyway.
    let is_local_deploy =
        options.endpoint.socket().is_some() && scope.rights().all(|right| right != Right::Policy);
    if options.endpoint.is_plain() && !is_local_deploy {
        Err(access_token_not_sent(&options.endpoint))
    } else {
        Ok(coordinators_only(options))
    }
}

/// Makes the failure for a token that was withheld from a node which is no coordinator.
type NotSent = fn(&Endpoint) -> Failure;

fn id_token_not_sent(endpoint: &Endpoint) -> Failure {
    Failure::denied(format!(
        "your ID token was not sent to {endpoint}, which has not shown a coordinator's certificate"
    ))
    .hint("Pass the first coordinator's --endpoint HOST:PORT, and --ca FILE")
}

fn access_token_not_sent(endpoint: &Endpoint) -> Failure {
    Failure::denied(format!(
        "your token may change the cluster, so it was not sent to {endpoint}, which has not shown a coordinator's certificate"
    ))
    .hint("Pass a coordinator's --endpoint HOST:PORT. From there, `services drain` and `enable` reach other nodes with --node")
    .hint(LOCAL_ADVICE)
}

/// Whether the node does not accept the caller's token or certificate, as after a revocation.
pub(crate) fn refuses_credentials(error: &CallError) -> bool {
    matches!(error.kind(), ErrorKind::Unauthenticated | ErrorKind::Tls)
}

#[cfg(test)]
mod tests;

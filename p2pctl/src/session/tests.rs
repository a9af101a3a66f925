use super::*;
use crate::{cli::Cli, error::Exit, output::Format};
use clap::Parser as _;
use http::Response;
use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use p2p_client::Endpoint;
use p2p_identity::{ExpectedIdentity, GenerateRequest, IdentityFiles, UnixTime};
use p2p_transport::error::{Fault, Reason};
use std::{collections::HashMap, future, time::Duration};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

fn global(flags: &[&str]) -> GlobalOptions {
    let words = ["p2pctl", "health"].into_iter().chain(flags.iter().copied());
    Cli::try_parse_from(words).expect("flags parse").global
}

fn failure_of(flags: &[&str], code: Code, message: &str) -> Failure {
    let global = global(flags);
    let error = CallError::new(Status::new(code, message), global.endpoint(), Duration::from_secs(1));
    Session::new(&global).call_failure(&error)
}

#[test]
fn a_status_of_the_node_becomes_its_exit_code() {
    for (code, exit) in [
        (Code::NotFound, Exit::NotFound),
        (Code::Unimplemented, Exit::NotFound),
        (Code::Unauthenticated, Exit::Denied),
        (Code::PermissionDenied, Exit::Denied),
        (Code::Unavailable, Exit::Unreachable),
        (Code::DeadlineExceeded, Exit::TimedOut),
        (Code::InvalidArgument, Exit::Usage),
        (Code::ResourceExhausted, Exit::Failure),
        (Code::Internal, Exit::Failure),
    ] {
        assert_eq!(failure_of(&[], code, "why").exit, exit, "{code:?}");
    }
    assert_eq!(failure_of(&[], Code::ResourceExhausted, "slow down").code, "resource_exhausted");
}

#[test]
fn an_unknown_name_yields_the_nearest_name_or_the_list_command() {
    let message_for = |nearest: Option<&str>| {
        let global = global(&[]);
        let status = Fault::new(Reason::NotFound, "c knows no node w1").suggesting(nearest).to_status();
        let error = CallError::new(status, global.endpoint(), Duration::from_secs(1));
        Session::new(&global).lookup_failure(&error, "p2pctl cluster nodes").message
    };
    assert_eq!(message_for(None), "c knows no node w1. `p2pctl cluster nodes` lists them all");
    assert_eq!(message_for(Some("w-1")), "c knows no node w1; did you mean w-1?");
}

#[test]
fn anonymous_callers_get_advice_on_flags() {
    let failure = failure_of(&[], Code::Unauthenticated, "who are you");
    assert!(
        failure.message.starts_with("who are you. Pass --cert FILE --key FILE of an admin"),
        "{failure:?}"
    );
}

#[test]
fn the_refusal_of_a_certificate_is_left_to_name_its_own_remedy() {
    let message_for = |metadata: &[(&str, &str)]| {
        let facts = metadata.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        let details =
            ErrorDetails::with_error_info("PERMISSION_DENIED", "p2p.v1", facts.collect::<HashMap<_, _>>());
        let status = Status::with_error_details(Code::PermissionDenied, "no", details);
        let global = global(&["--cert", "x.pem", "--key", "x.key"]);
        let error = CallError::new(status, global.endpoint(), Duration::from_secs(1));
        Session::new(&global).call_failure(&error).message
    };
    assert_eq!(message_for(&[("principal", "spiffe://c/worker/w")]), "no");
    assert_eq!(message_for(&[]), "no");
}

#[test]
fn an_unreachable_node_is_named_with_the_way_on() {
    let global = global(&["--endpoint", "10.0.0.9:8001"]);
    let error = ConnectError::Unreachable {
        endpoint: global.endpoint().clone(),
        reason: "connection refused".into(),
    };
    let failure = Session::new(&global).connect_failure(&error);
    assert_eq!(failure.exit, Exit::Unreachable);
    assert!(
        failure.message.starts_with(
            "cannot reach 10.0.0.9:8001: connection refused. Is the node running? Choose another"
        ),
        "{failure:?}"
    );
}

#[test]
fn a_certificate_without_its_key_is_a_usage_error() {
    let global = global(&["--cert", "x.pem"]);
    let failure = Session::new(&global).connect_options().expect_err("no key");
    assert_eq!(
        (failure.exit, failure.message.as_str()),
        (Exit::Usage, "--cert needs --key, its private key")
    );
}

#[test]
fn both_certificates_are_named_when_trust_fails() {
    let global = global(&["--ca", "certs/ca_cert.pem", "--endpoint", "h:1"]);
    let error = ConnectError::Tls {
        endpoint: global.endpoint().clone(),
        sentence: "the certificate of the node at h:1 was not issued by the CA that you trust".into(),
        refused_by_node: false,
        distrust: Some(CertificateRejection::OtherCa),
    };
    let failure = Session::new(&global).connect_failure(&error);
    assert_eq!(failure.exit, Exit::Denied);
    assert!(failure.message.contains("node at h:1") && failure.message.contains("certs/ca_cert.pem"));
}

/// Certificates of a coordinator `c-1` and a worker `w-1`.
fn certificates() -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("a directory");
    let request = GenerateRequest {
        out: directory.path().to_owned(),
        cluster_id: None,
        nodes: vec![
            ("c-1".parse().expect("an id"), Role::Coordinator),
            ("w-1".parse().expect("an id"), Role::Worker),
        ],
        sans: Vec::new(),
        days: 1,
        self_signed: false,
        force: false,
    };
    p2p_identity::generate(&request, UnixTime::now()).expect("certificates");
    directory
}

/// A node that shows the certificate of `name`, and gives `response` to each call.
async fn node(
    certificates: &Path,
    name: &str,
    role: Role,
    response: impl Fn() -> Response<String> + Clone + Send + 'static,
) -> Endpoint {
    let file = |name: &str, kind: &str| certificates.join(format!("{name}_{kind}.pem"));
    let files = IdentityFiles {
        cert: file(name, "cert"),
        key: file(name, "key"),
        ca_cert: file("ca", "cert"),
        ca_key: file("ca", "key"),
    };
    let expected = ExpectedIdentity {
        node_id: name.parse().expect("an id"),
        cluster_id: None,
        coordinator: role == Role::Coordinator,
        may_be_standalone: false,
    };
    let node = p2p_identity::NodeIdentity::load(&files, &expected, UnixTime::now()).expect("usable");
    let acceptor = TlsAcceptor::from(node.server_config());
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // A client that requires another role disconnects at once.
            let Ok(stream) = acceptor.accept(stream).await else { continue };
            let response = response.clone();
            let service = service_fn(move |_| future::ready(Ok::<_, !>(response())));
            let serving = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(serving.serve_connection(TokioIo::new(stream), service));
        }
    });
    address.to_string().parse().expect("an address")
}

/// A worker's response to a request for coordinators.
fn no_coordinator(named: &str) -> Response<String> {
    let facts = HashMap::from([("coordinators".to_owned(), named.to_owned())]);
    let details = ErrorDetails::with_error_info("NOT_COORDINATOR", "p2p.v1", facts);
    Status::with_error_details(Code::FailedPrecondition, "w-1 is not a coordinator", details).into_http()
}

/// An empty message: the list of a coordinator without join tokens.
fn no_tokens() -> Response<String> {
    Status::new(Code::Ok, "").into_http::<String>().map(|_| "\0".repeat(5))
}

/// The flags to start at `endpoint`.
fn beginning_at(endpoint: &Endpoint, certificates: &Path) -> GlobalOptions {
    let ca = certificates.join("ca_cert.pem").display().to_string();
    global(&["--endpoint", &endpoint.to_string(), "--ca", &ca])
}

/// Performs a coordinator's action, starting at `endpoint`. Only `coordinator` may receive the request for the action.
async fn act_at(
    endpoint: &Endpoint,
    certificates: &Path,
    coordinator: &Endpoint,
) -> Result<&'static str, Failure> {
    let (global, output) = (beginning_at(endpoint, certificates), Output::new(Format::Json));
    let session = Session::new(&global);
    let done = session.at_coordinator(&output, async |node: &Connection| {
        assert_eq!(node.channel().entry().await, *coordinator, "who is asked to act");
        Ok("done")
    });
    done.await
}

#[tokio::test]
async fn a_worker_gets_a_referral_request_but_never_the_action() {
    let certificates = certificates();
    let coordinator = node(certificates.path(), "c-1", Role::Coordinator, no_tokens).await;
    let pretender = node(certificates.path(), "w-1", Role::Worker, no_tokens).await;
    // It names another worker first: being named does not make that one a coordinator.
    let named = format!("{pretender},{coordinator}");
    let worker = node(certificates.path(), "w-1", Role::Worker, move || no_coordinator(&named)).await;

    for endpoint in [&coordinator, &worker] {
        assert_eq!(act_at(endpoint, certificates.path(), &coordinator).await, Ok("done"));
    }
    let done = act_at(&pretender, certificates.path(), &coordinator).await;
    let failure = done.expect_err("a worker cannot");
    assert_eq!(failure.exit, Exit::Denied);
    assert!(failure.message.contains("its certificate lacks that role. Nothing was done"), "{failure:?}");
}

/// As behind a load balancer that terminates TLS: a token issued there must not be discarded.
#[tokio::test]
async fn what_proves_itself_is_taken_from_any_certificate() {
    let certificates = certificates();
    let balancer = node(certificates.path(), "w-1", Role::Worker, no_tokens).await;
    let (global, output) = (beginning_at(&balancer, certificates.path()), Output::new(Format::Json));
    let session = Session::new(&global);
    let issued = session.at_any_coordinator(&output, async |_: &Connection| Ok("a token")).await;
    assert_eq!(issued, Ok("a token"));
}

#[tokio::test]
async fn of_several_endpoints_only_a_coordinator_gets_the_action() {
    let certificates = certificates();
    let coordinator = node(certificates.path(), "c-1", Role::Coordinator, no_tokens).await;
    let pretender = node(certificates.path(), "w-1", Role::Worker, no_tokens).await;
    let ca = certificates.path().join("ca_cert.pem").display().to_string();
    let global = global(&["--endpoint", &format!("{pretender},{coordinator}"), "--ca", &ca]);
    let session = Session::new(&global);
    let entry = async |node: &Connection| Ok(node.channel().entry().await);
    assert_eq!(session.at_coordinator(&Output::new(Format::Json), entry).await, Ok(coordinator.clone()));
    assert_eq!(session.endpoint(), coordinator);
}

#[test]
fn endpoints_are_separated_by_commas_or_repeated() {
    let read = |flags: &[&str]| global(flags).endpoints().iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(read(&["--endpoint", "a:1, b:2", "--endpoint", "c:3,a:1"]), ["a:1", "b:2", "c:3"]);
    assert_eq!(read(&["--endpoint", "unix:/run/a,b.sock"]), ["unix:/run/a,b.sock"]);
    "a:1,".parse::<EndpointList>().expect_err("an address is missing");
}

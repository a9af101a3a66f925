//! A process that provides services over gRPC and describes them by reflection, like the processes that users register.

use crate::support::upstream::describe;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::net::TcpListener;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tonic::{Code, Status, body::Body, codegen::Service as _};
use tonic_reflection::server::Builder;

/// The services of package `shop`, each with its method.
const SERVICES: [(&str, &str); 3] = [("Orders", "Get"), ("Search", "Get"), ("Cache", "Flush")];
/// An empty message, as gRPC frames it.
const EMPTY: &str = "\0\0\0\0\0";

/// Serves at `address` until the test ends, over TLS if there is an acceptor.
pub(crate) fn start(address: &str, tls: Option<TlsAcceptor>) {
    let listener = TcpListener::bind(address).expect("a free port");
    listener.set_nonblocking(true).expect("a socket");
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(accept(listener, tls));
    });
}

async fn accept(listener: TcpListener, tls: Option<TlsAcceptor>) {
    let listener = tokio::net::TcpListener::from_std(listener).expect("a socket");
    while let Ok((stream, _)) = listener.accept().await {
        match &tls {
            None => {
                tokio::spawn(serve(stream));
            }
            Some(tls) => {
                if let Ok(stream) = tls.accept(stream).await {
                    tokio::spawn(serve(stream));
                }
            }
        }
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
    let describing = SERVICES.iter().fold(Builder::configure(), |builder, (service, method)| {
        builder.register_file_descriptor_set(describe(service, method))
    });
    let reflection = describing.build_v1().expect("descriptors");
    let response = service_fn(move |request: Request<Incoming>| {
        let mut reflection = reflection.clone();
        async move {
            let path = request.uri().path();
            if path.starts_with("/grpc.reflection.v1.") {
                return reflection.call(request).await;
            }
            if !path.starts_with("/shop.") {
                return Ok::<_, !>(Status::new(Code::Unimplemented, "").into_http());
            }
            let trailers = p2p_transport::error::trailers_of(Status::ok(""));
            let body = EMPTY.to_owned().with_trailers(std::future::ready(Some(Ok(trailers))));
            Ok(Response::builder()
                .header("content-type", "application/grpc")
                .body(Body::new(body))
                .expect("valid"))
        }
    });
    // The node may hang up at any time.
    http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), response).await.ok();
}

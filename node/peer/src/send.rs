//! Sending a call over an HTTP/2 connection, to a node or to a process behind this one.

use http::{Request, Response, Uri, Version, uri};
use hyper::{body::Incoming, client::conn::http2};
use tonic::body::Body;

/// A call that could not be sent, or broke off.
#[derive(Debug)]
pub enum SendError {
    /// The call was never sent: the request is intact and may go elsewhere.
    Unsent(Box<Request<Body>>),
    /// The call may have been processed.
    Broken(hyper::Error),
}

/// Sends an [addressed](address) request.
pub async fn send(
    sender: &mut http2::SendRequest<Body>,
    request: Box<Request<Body>>,
) -> Result<Response<Incoming>, SendError> {
    if sender.ready().await.is_err() {
        return Err(SendError::Unsent(request));
    }
    sender.try_send_request(*request).await.map_err(|mut error| match error.take_message() {
        Some(request) => SendError::Unsent(Box::new(request)),
        None => SendError::Broken(error.into_error()),
    })
}

/// Addresses `request` to `authority` over HTTP/2. Only the path of its URI is kept.
pub fn address<B>(request: &mut Request<B>, scheme: uri::Scheme, authority: &uri::Authority) {
    let mut parts = uri::Parts::default();
    parts.scheme = Some(scheme);
    parts.authority = Some(authority.clone());
    parts.path_and_query = request.uri().path_and_query().cloned();
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
    *request.version_mut() = Version::HTTP_2;
}

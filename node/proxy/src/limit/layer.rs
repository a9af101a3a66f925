//! Rate limits as a tower layer.

use super::{Client, Limits, RateClass};
use futures_util::future::{Either, Ready, ready};
use http::Request;
use p2p_auth::Caller;
use p2p_transport::error::Fault;
use std::task::{Context, Poll};
use tonic::body::Body;
use tower::{Layer, Service};

/// An authenticated request that can be charged.
pub trait Metered {
    /// The request, with its [`Caller`] in the extensions unless a node has forwarded it.
    fn request(&self) -> &Request<Body>;
    /// Who makes it.
    fn caller(&self) -> &Caller;
    /// Its class, and its method, which is empty if unknown.
    fn charged_as(&self) -> (RateClass, &str);
    /// Whether it continues what an earlier request has paid for.
    fn is_paid(&self) -> bool {
        false
    }
}

/// Refuses requests beyond their client's rate, with the exact time after which a retry passes. A *client* is the party
/// whose requests share a bucket; `Client::of` derives it from the caller.
#[derive(Clone, Copy, Debug)]
pub struct RateLimitLayer<'a>(pub &'a Limits);

impl<'a, S> Layer<S> for RateLimitLayer<'a> {
    type Service = RateLimit<'a, S>;

    fn layer(&self, inner: S) -> Self::Service {
        RateLimit { limits: self.0, inner }
    }
}

/// The service of [`RateLimitLayer`].
#[derive(Clone, Copy, Debug)]
pub struct RateLimit<'a, S> {
    limits: &'a Limits,
    inner: S,
}

impl<R: Metered, S: Service<R, Error = Fault>> Service<R> for RateLimit<'_, S> {
    type Response = S::Response;
    type Error = Fault;
    type Future = Either<S::Future, Ready<Result<S::Response, Fault>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Fault>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: R) -> Self::Future {
        let (class, method) = request.charged_as();
        let is_free = request.is_paid() || super::is_exempt(request.caller());
        let charged = if is_free {
            Ok(())
        } else {
            self.limits.charge(class, method, request.caller(), request.request())
        };
        match charged {
            Ok(()) => Either::Left(self.inner.call(request)),
            Err(fault) => Either::Right(ready(Err(self.limits.refuse(request.caller(), fault)))),
        }
    }
}

impl Limits {
    /// Records that a limit has refused `caller`, and returns `fault`. If that happens too often, the fault gets a delay; if far
    /// too often, the connection is closed, unless other clients use it, too.
    pub fn refuse(&self, caller: &Caller, fault: Fault) -> Fault {
        self.refuse_client(&Client::of(caller), caller.connection.used_only_by(caller.address), fault)
    }
}

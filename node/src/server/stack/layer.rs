//! Turns a function that checks a request into a tower layer.

use futures_util::future::{Either, Ready, ready};
use p2p_transport::error::Fault;
use std::task::{Context, Poll};
use tower::{Layer, Service, layer::layer_fn};

/// A layer that passes on what `check` returns, or refuses the request. Unlike tower's `filter`, it keeps the type of the error.
pub(super) fn step<F: Copy, S>(check: F) -> impl Layer<S, Service = CheckService<F, S>> {
    layer_fn(move |inner| CheckService { check, inner })
}

pub(super) struct CheckService<F, S> {
    check: F,
    inner: S,
}

impl<In, Out, F, S> Service<In> for CheckService<F, S>
where
    F: Fn(In) -> Result<Out, Fault>,
    S: Service<Out, Error = Fault>,
{
    type Response = S::Response;
    type Error = Fault;
    type Future = Either<S::Future, Ready<Result<S::Response, Fault>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Fault>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: In) -> Self::Future {
        match (self.check)(request) {
            Ok(request) => Either::Left(self.inner.call(request)),
            Err(fault) => Either::Right(ready(Err(fault))),
        }
    }
}

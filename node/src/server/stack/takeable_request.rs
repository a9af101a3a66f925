//! A request that the router can take from its exchange without an allocation.

use http::Request;
use std::{
    cell::OnceCell,
    ops::{Deref, DerefMut},
};
use tonic::body::Body;

/// A boxed request. After it was taken, it reads as an empty request, which is allocated only if the handling of a failure reads
/// it.
pub(super) struct TakeableRequest(OnceCell<Box<Request<Body>>>);

impl TakeableRequest {
    pub(super) fn take(&mut self) -> Box<Request<Body>> {
        self.0.take().unwrap_or_default()
    }
}

impl From<Box<Request<Body>>> for TakeableRequest {
    fn from(request: Box<Request<Body>>) -> Self {
        Self(request.into())
    }
}

impl Deref for TakeableRequest {
    type Target = Box<Request<Body>>;

    fn deref(&self) -> &Self::Target {
        self.0.get_or_init(Box::default)
    }
}

impl DerefMut for TakeableRequest {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.0.get_or_init(Box::default);
        self.0.get_mut().expect("it was just set")
    }
}

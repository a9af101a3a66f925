//! A request that the router can take from its exchange without an allocation.

use http::Request;
use std::{
    cell::OnceCell,
    ops::{Deref, DerefMut},
};
use tonic::body::Body;

/// Once taken, it reads as an empty request, which is allocated only if a failure looks at it.
pub(super) struct HeldRequest(OnceCell<Box<Request<Body>>>);

impl HeldRequest {
    pub(super) fn take(&mut self) -> Box<Request<Body>> {
        self.0.take().unwrap_or_default()
    }
}

impl From<Box<Request<Body>>> for HeldRequest {
    fn from(request: Box<Request<Body>>) -> Self {
        Self(request.into())
    }
}

impl Deref for HeldRequest {
    type Target = Box<Request<Body>>;

    fn deref(&self) -> &Self::Target {
        self.0.get_or_init(Box::default)
    }
}

impl DerefMut for HeldRequest {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.0.get_or_init(Box::default);
        self.0.get_mut().expect("it was just set")
    }
}

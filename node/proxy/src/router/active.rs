//! Keeps the calls of a service with `one_active` at the instance that their entry node has chosen.
//!
//! The table already lists no other instance. But a call keeps its method while it waits or is retried, so each attempt checks
//! that the choice is still the latest. The attempt also binds the call to that choice, so that the next choice ends the call.

use super::{Router, retry::Call};
use crate::registry::{Endpoint, Method};
use http::{HeaderMap, HeaderName, HeaderValue};
use p2p_auth::{Caller, CancellationFuture};
use p2p_transport::{
    error::{Fault, Reason},
    lookup::Lookup as _,
};
use p2p_types::{NodeId, ServiceName};
use std::sync::Arc;

/// Request header between nodes: `@`, followed by the name of the instance that the entry node has chosen.
const ACTIVE_INSTANCE: HeaderName = HeaderName::from_static("p2p-active-instance");

/// The instance that an entry node has named in a forwarded call.
pub(super) struct RequestedInstance(HeaderValue);

impl RequestedInstance {
    /// Removes the request from `headers`, if `method` has one active instance. A client's header is ignored.
    pub(super) fn take(method: &Method, caller: &Caller, headers: &mut HeaderMap) -> Option<Self> {
        method.active.as_ref()?;
        let value = headers.remove_value(ACTIVE_INSTANCE)?;
        if caller.forwarded_by.is_some() { Some(Self(value)) } else { None }
    }

    /// Empty for the default instance.
    pub(super) fn name(&self) -> &[u8] {
        let value = self.0.as_bytes();
        value.strip_prefix(b"@").unwrap_or(value)
    }
}

impl Router {
    /// Ends a lasting call when another instance becomes active. `None` unless the call has entered here, and its service has one
    /// active instance. A call that waits in the queue has no instance yet, and goes on.
    pub fn active_instance_end(&self, method: &Method, caller: &Arc<Caller>) -> Option<CancellationFuture> {
        let route = method.active.as_ref()?;
        if caller.forwarded_by.is_some() {
            return None;
        }
        let service = route.service.clone();
        let registry = self.registry.clone();
        let caller = caller.clone();
        Some(Box::pin(async move {
            registry.await_later_choice(&service, || caller.bound_choice()).await;
            replaced(&service)
        }))
    }

    /// Binds a call that has entered here to the active instance of `method`, and returns that instance's name. `None` if the
    /// call is forwarded, or no instance is chosen.
    ///
    /// # Errors
    ///
    /// The active instance is not at `provider`, or was replaced since `method` was looked up.
    pub(super) fn bind_active<'a>(
        &self,
        method: &'a Method,
        caller: &Caller,
        provider: &NodeId,
    ) -> Result<Option<&'a str>, Fault> {
        let Some(route) = &method.active else { return Ok(None) };
        let Some(active) = &route.instance else { return Ok(None) };
        if caller.forwarded_by.is_some() {
            return Ok(None);
        }
        // Bound before the check, so that either the check or `active_instance_end` sees a choice that is made meanwhile.
        caller.bind_choice(route.serial);
        if active.node != *provider || self.registry.has_chosen_since(&route.service, route.serial) {
            return Err(replaced(&route.service));
        }
        Ok(Some(active.name.as_str()))
    }

    /// Checks that a TCP connection may be resumed at `process`, which is behind this node.
    pub(super) fn check_resumed_is_active(
        &self,
        method: &Method,
        caller: &Caller,
        process: &Endpoint,
        headers: &mut HeaderMap,
    ) -> Result<(), Fault> {
        let requested = RequestedInstance::take(method, caller, headers);
        let is_active = match self.bind_active(method, caller, self.registry.node()) {
            Ok(Some(name)) => process.is_named(name.as_bytes()),
            Ok(None) => requested.is_none_or(|requested| process.is_named(requested.name())),
            Err(_) => false,
        };
        if !is_active {
            // This reason is final, so the entry node closes the connection.
            return Err(Fault::new(Reason::NotFound, "the instance of this connection is no longer active"));
        }
        Ok(())
    }
}

impl Call<'_> {
    /// [`Router::bind_active`] for an attempt at `endpoint`. Names the instance in the attempt's `headers` for another node.
    pub(super) fn bind_active(&self, endpoint: &Endpoint, headers: &mut HeaderMap) -> Result<(), Fault> {
        if let Some(name) = self.router.bind_active(self.method, self.caller, &endpoint.node)?
            && endpoint.is_peer()
        {
            headers
                .insert(ACTIVE_INSTANCE, HeaderValue::try_from(format!("@{name}")).map_err(Fault::internal)?);
        }
        Ok(())
    }
}

fn replaced(service: &ServiceName) -> Fault {
    Fault::new(Reason::ProviderLost, format!("another instance of {service} is active now"))
        .planned("failover")
}

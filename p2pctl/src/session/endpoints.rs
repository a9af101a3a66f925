//! Several endpoints: how they are written, and which of them a session uses.

use super::Session;
use crate::error::Failure;
use p2p_client::{Endpoint, InvalidEndpoint};
use std::str::FromStr;

/// One value of `--endpoint`: at least one address, with commas between them.
#[derive(Clone, Debug)]
pub(crate) struct EndpointList(Vec<Endpoint>);

impl EndpointList {
    /// The addresses, in the given order.
    pub(crate) fn as_slice(&self) -> &[Endpoint] {
        &self.0
    }
}

impl FromStr for EndpointList {
    type Err = InvalidEndpoint;
    fn from_str(text: &str) -> Result<Self, InvalidEndpoint> {
        // The path of a socket may contain commas.
        if text.starts_with("unix:") {
            return Ok(Self(vec![text.parse()?]));
        }
        let mut endpoints = Vec::new();
        for address in text.split(',') {
            endpoints.push(address.trim().parse()?);
        }
        Ok(Self(endpoints))
    }
}

impl Session<'_> {
    /// The endpoint that the session has last connected to, or else the first.
    pub(crate) fn endpoint(&self) -> Endpoint {
        match &*self.endpoint_in_use.borrow() {
            Some(endpoint_in_use) => endpoint_in_use.clone(),
            None => self.global.endpoint().clone(),
        }
    }

    /// The endpoints to try after [`Self::endpoint`]. All endpoints must be of the same kind, because the kind decides which
    /// credentials are sent, and whether a node can prove its role.
    pub(super) fn other_endpoints(&self) -> Result<Vec<Endpoint>, Failure> {
        let first = self.endpoint();
        let mut others = self.global.endpoints();
        others.retain(|other| *other != first);
        for other in &others {
            if kind(other) != kind(&first) {
                let message = format!("{first} uses {}, but {other} uses {}", kind(&first), kind(other));
                return Err(Failure::usage(message).hint("Pass endpoints of one kind"));
            }
        }
        Ok(others)
    }

    /// Records that a connection leads to `entry`, so that the command's further connections start at the same node. Notifies the
    /// user of a change, since many commands show or change only the node that they reach.
    pub(super) fn record_entry(&self, entry: Endpoint) {
        let before = self.endpoint();
        if entry == before {
            return;
        }
        if let Some(output) = self.warnings {
            output.note(&format!("using {entry} instead of {before}"));
        }
        self.endpoint_in_use.replace(Some(entry));
    }
}

fn kind(endpoint: &Endpoint) -> &'static str {
    if endpoint.socket().is_some() {
        return "a Unix socket";
    }
    if endpoint.is_plain() { "http://" } else { "TLS" }
}

//! Whether a request comes from a program on this host, or only seems to.
//!
//! By default, such a program gets `/metrics` without credentials. A proxy or a browser on this host must not pass that right on
//! to others.

use super::host;
use http::Request;
use p2p_auth::Caller;

/// Headers that a proxy adds when it passes on the request of another client.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "via", "x-forwarded-for", "x-real-ip"];

/// Whether a program on this host has made `request` over loopback or the socket, for itself.
pub(super) fn is_from_local_program<T>(caller: &Caller, request: &Request<T>) -> bool {
    // `caller.address` would not do: it is what a trusted proxy reports, which may be the loopback of the proxy's host.
    // At a virtual IP, a Unix user has a loopback address, and a container never has.
    if !caller.connection.address.to_canonical().is_loopback() {
        return false;
    }
    let is_proxied = PROXY_HEADERS.iter().any(|name| request.headers().contains_key(*name));
    // Without TLS, a web site can point its own name at a listener, and read the responses (DNS rebinding).
    let listener = caller.connection.listener();
    let may_be_rebound = listener.is_some() && host::website_name(listener, request).is_some();
    caller.forwarded_by.is_none() && !is_proxied && !may_be_rebound
}

//! A browser lends its user's place on this host to any page. Only the service's own pages may have the rights that come with it.

use super::navigation;
use crate::{
    error::{Fault, Reason},
    server::host,
};
use http::{HeaderName, Request, Response, header};
use std::{net::IpAddr, ops::ControlFlow};
use tonic::body::Body;

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

pub(super) const FOREIGN_PAGE: &str = "a web page of another origin may have caused this request, so it has no rights; \
     a browser must name the service by NAME.localhost, a loopback address or one of the listener's `hosts`, \
     and accept cookies from those";

/// Who has caused a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Initiator {
    /// A program, the browser's user, or a page of the service.
    Client,
    /// Perhaps a page of another origin, which must not get the rights of the connection.
    ForeignPage,
}

fn text<B>(request: &Request<B>, name: HeaderName) -> Option<&str> {
    request.headers().get(name).map(|value| value.to_str().unwrap_or_default())
}

fn authority<B>(request: &Request<B>) -> &str {
    request
        .uri()
        .authority()
        .map(|it| it.as_str())
        .or_else(|| text(request, header::HOST))
        .unwrap_or_default()
}

fn host_of(authority: &str) -> &str {
    let split = authority.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    split.map_or(authority, |(host, _)| host).trim_end_matches('.')
}

/// NAME, if `request` is for the host `NAME.localhost`.
pub fn service_in_host<B>(request: &Request<B>) -> Option<&str> {
    let (name, domain) = host_of(authority(request)).rsplit_once('.')?;
    domain.eq_ignore_ascii_case("localhost").then_some(name)
}

fn is_loopback(host: &str) -> bool {
    host.rsplit('.').next().is_some_and(|domain| domain.eq_ignore_ascii_case("localhost"))
        || host.trim_matches(['[', ']']).parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Refuses a name that a web site could have pointed at this host, unless it is one of `hosts`. Breaks with a redirect if the
/// browser must repeat the request before its initiator is known.
pub(in crate::server) fn check<B>(
    request: &mut Request<B>,
    hosts: &[String],
) -> Result<ControlFlow<Response<Body>, Initiator>, Fault> {
    let has_cookie = !hosts.is_empty() && navigation::take_cookie(request.headers_mut());
    host::check_named(request)?;
    let is_listed = |host: &str| hosts.iter().any(|listed| listed.eq_ignore_ascii_case(host));
    let authority = authority(request);
    let host = host_of(authority);
    let is_own_name = is_loopback(host) || is_listed(host);
    if !is_own_name && host::may_be_of_a_site(host) {
        let text = format!("this port does not accept the name {host}; add it to a listener's `hosts`");
        return Err(Fault::new(Reason::Denied, text));
    }
    // A proxy in front may have replaced Host, or dropped its port.
    let is_own_page = |url: &str| {
        url.split('/')
            .nth(2)
            .is_some_and(|page| page.eq_ignore_ascii_case(authority) || is_listed(host_of(page)))
    };
    let is_browser = || text(request, header::USER_AGENT).is_some_and(|agent| agent.starts_with("Mozilla/"));
    let has = |name: HeaderName| request.headers().contains_key(name);
    // Browsers send Sec-Fetch-Site only to loopback and over TLS, and not all of them for WebSockets.
    let is_client = match (text(request, FETCH_SITE), text(request, header::ORIGIN)) {
        (None, None) if !is_browser() => true,
        _ if !is_own_name => false,
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => is_own_page(origin),
        (None, None) => match text(request, header::REFERER) {
            Some(page) => is_own_page(page),
            // Without `hosts` the name is loopback, so this is a program that only calls itself Mozilla.
            None if hosts.is_empty() => true,
            None if has(header::UPGRADE_INSECURE_REQUESTS) => {
                return Ok(navigation::identify(request.uri_mut(), has_cookie));
            }
            // A page can hide the Referer of an image or a script, but not the browser's languages.
            None => !has(header::ACCEPT_LANGUAGE),
        },
    };
    Ok(ControlFlow::Continue(if is_client { Initiator::Client } else { Initiator::ForeignPage }))
}

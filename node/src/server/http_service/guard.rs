//! A browser lends its user's place on this host to any page. Only the service's own pages may have the rights that come with it.

use crate::{
    error::{Fault, Reason},
    server::host,
};
use http::{HeaderName, Request, header};
use std::net::IpAddr;

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

pub(super) const FOREIGN_PAGE: &str = "a web page of another origin may have caused this request, so it has no rights; \
     a browser must name the service by NAME.localhost, a loopback address or one of the listener's `hosts`";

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

/// Refuses a name that a web site could have pointed at this host, unless it is one of `hosts`.
pub(super) fn check<B>(request: &Request<B>, hosts: &[String]) -> Result<Initiator, Fault> {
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
    // A page can hide its Referer, but cannot make an image or a script look like a typed address.
    let is_subresource = || {
        !is_loopback(host)
            && request.headers().contains_key(header::ACCEPT_LANGUAGE)
            && !request.headers().contains_key(header::UPGRADE_INSECURE_REQUESTS)
    };
    // Browsers send Sec-Fetch-Site only to loopback and over TLS, and not all of them for WebSockets.
    let is_client = match (text(request, FETCH_SITE), text(request, header::ORIGIN)) {
        (Some(site), _) => is_own_name && matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => is_own_name && is_own_page(origin),
        (None, None) => {
            !is_browser()
                || (is_own_name
                    && text(request, header::REFERER).map_or_else(|| !is_subresource(), is_own_page))
        }
    };
    Ok(if is_client { Initiator::Client } else { Initiator::ForeignPage })
}

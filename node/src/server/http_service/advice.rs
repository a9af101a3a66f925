//! The messages of requests that are refused for their `Host` or their web page. Each says what would admit the request.

use super::guard;
use http::Request;
use p2p_config::{Listener, origin::WebOrigin};
use p2p_types::{
    ServiceName,
    host_name::{self, HostName},
};
use std::net::SocketAddr;

/// Why a request for `host` is refused. Without a `listener`, the port is that of `p2pctl services connect`.
pub(super) fn unknown_host(listener: Option<&Listener>, host: &str) -> String {
    let Some(listener) = listener else {
        return format!("this port does not accept the name {host}; use localhost or 127.0.0.1");
    };
    let subject = match &listener.name {
        Some(name) => format!("the listener {name}"),
        None => "this port".to_owned(),
    };
    format!(
        "{subject} does not accept the name {host}; if that name is yours, {}",
        how_to_add_host(listener, host)
    )
}

/// Why a Unix user's request for `host` is refused at a `listener` beyond loopback.
pub(super) fn lan_name(listener: &Listener, host: &str) -> String {
    format!(
        "any web page could have caused a request of this host's user for {host}; use localhost or 127.0.0.1, or {}",
        how_to_add_host(listener, host)
    )
}

/// Why a listener for all services refuses a request for `name`, which is not its own. `service` is the HTTP service that the
/// name stands for, if that is known.
pub(super) fn name_of_other_listener(name: &HostName, service: Option<&ServiceName>) -> String {
    let service = service.map_or("SERVICE", ServiceName::as_str);
    format!(
        "{name} is not the name of this listener, which serves HTTP services as {service}.localhost; use that name, or \
         connect to the address that `p2pctl listeners list` shows for {name}"
    )
}

/// Why `listener` refuses `request`, which a foreign page may have caused.
pub(super) fn foreign_page<B>(listener: &Listener, request: &Request<B>) -> String {
    let allow = |origin: &str| how_to_add(listener, "allowed_origins", &format!("--allow-origin '{origin}'"));
    let origin = guard::page_origin(request).and_then(WebOrigin::parse).map(|origin| origin.to_string());
    if let Some(origin) = origin
        && origin != "*"
    {
        return format!(
            "a web page of {origin} has caused this request; if you trust that origin, {}",
            allow(&origin)
        );
    }
    if !guard::is_marked_by_browser(request) {
        return "any web page could have caused this request, which has a browser's User-Agent and no Referer; a page must \
                send Referer (see Referrer-Policy), and a program a User-Agent that does not begin with Mozilla/"
            .to_owned();
    }
    format!(
        "a web page that does not name its origin has caused this request; * allows every site, so only if the server protects \
         itself, {}",
        allow("*")
    )
}

fn how_to_add_host(listener: &Listener, host: &str) -> String {
    // The client has chosen `host`, and an operator may paste the command into a shell.
    let is_plain = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    let host = if is_plain { host } else { "NAME" };
    how_to_add(listener, "hosts", &format!("--host {host}"))
}

/// How to add a value to the list `field` of `listener`. `option` is the command-line option that adds that value.
fn how_to_add(listener: &Listener, field: &str, option: &str) -> String {
    // Only the policy gives names. It opens only loopback addresses, and sets no `workload`.
    if listener.name.is_some() {
        return how_to_add_in_policy(listener, field, option);
    }
    let command = listeners_add_command(listener, option);
    if listener.workload.is_some() || listener.admits_bridges() {
        return format!("add it to the listener's `{field}` with `{command}`");
    }
    // The command would override a listener of the policy, and drop its other settings.
    format!(
        "{}; only for a listener that is not in the policy, run `{command}`",
        how_to_add_in_policy(listener, field, option)
    )
}

fn how_to_add_in_policy(listener: &Listener, field: &str, option: &str) -> String {
    let edit = format!("add it to the listener's `{field}` in the policy");
    // For an HTTP service, `policy allow` would open another listener instead of changing the listener for all services.
    if listener.service.is_none() {
        return edit;
    }
    let address = listener.address();
    let selector = match &listener.name {
        Some(name) if listener.listen == SocketAddr::from((name.address(), host_name::PORT)) => {
            "--by-name".to_owned()
        }
        Some(_) => format!("--by-name --listen {address}"),
        None if listener.is_localhost => format!("--listen {}", listener.listen.port()),
        None => format!("--listen {address}"),
    };
    format!(
        "{edit}, as does `p2pctl policy allow {} --workload WORKLOAD {selector} {option}`, which grants WORKLOAD the whole \
         service",
        listener.target()
    )
}

fn listeners_add_command(listener: &Listener, option: &str) -> String {
    let service = listener.service.as_ref().map(|service| format!(" {service}")).unwrap_or_default();
    let namespace =
        listener.namespace.as_ref().map(|namespace| format!(" --namespace {namespace}")).unwrap_or_default();
    format!("p2pctl listeners add{service}{namespace} --listen {} {option}", listener.listen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_policy::PolicyListener;

    fn named_listener() -> Listener {
        let name: HostName = "api.p2p.internal".parse().unwrap();
        let entry = PolicyListener::at((name.address(), host_name::PORT).into());
        Listener::of_policy(&PolicyListener {
            name: Some(name),
            service: Some("api".parse().unwrap()),
            ..entry
        })
    }

    #[test]
    fn a_page_is_told_to_allow_its_own_origin() {
        let request = Request::builder().header("referer", "http://wiki.example/start").body(()).unwrap();
        let message = foreign_page(&named_listener(), &request);
        let command =
            "`p2pctl policy allow api --workload WORKLOAD --by-name --allow-origin 'http://wiki.example'`";
        assert!(message.contains(command) && !message.contains('*'), "{message}");
    }

    #[test]
    fn a_command_has_only_a_plain_host() {
        let message = |host| unknown_host(Some(&named_listener()), host);
        assert!(message("shop.example").starts_with("the listener api.p2p.internal "));
        assert!(message("shop.example").contains("--by-name --host shop.example`"));
        assert!(message("a;id;.example").contains("--by-name --host NAME`"));
    }
}

//! Which headers of a service's response may reach a browser.

use crate::gateway::is_metadata;
use http::{HeaderMap, HeaderValue, header};

/// Headers by which a provider could instruct browsers in the name of this node's origin. An entry that ends with `-` is a
/// prefix.
const NOT_FROM_SERVICES: &[&str] = &[
    "accept-ch",
    "access-control-",
    "alt-svc",
    "attribution-reporting-",
    "clear-site-data",
    "connect-",
    "critical-ch",
    "cross-origin-",
    "document-policy",
    "expect-ct",
    "feature-policy",
    "integrity-policy",
    "link",
    "nel",
    "no-vary-search",
    "origin-agent-cluster",
    "origin-trial",
    "permissions-policy",
    "public-key-pins",
    "referrer-policy",
    "refresh",
    "report-to",
    "reporting-endpoints",
    "service-worker-allowed",
    "set-cookie",
    "set-cookie2",
    "set-login",
    "speculation-rules",
    "strict-transport-security",
    "timing-allow-origin",
    "trailer-",
    "use-as-dictionary",
    "x-content-type-options",
    "x-frame-options",
];

/// Whether a header or trailer of a service's response may reach a browser.
pub(super) fn is_safe_for_browsers(name: &header::HeaderName, value: &HeaderValue) -> bool {
    let matches_name =
        |banned: &&str| name == *banned || (banned.ends_with('-') && name.as_str().starts_with(banned));
    // Browsers prompt for a login, or send the user's own, for every scheme but Bearer.
    if name == header::WWW_AUTHENTICATE {
        return value.as_bytes().starts_with(b"Bearer ") && !has_second_challenge(value.as_bytes());
    }
    name.as_str().starts_with("p2p-")
        || (is_metadata(name, value) && !NOT_FROM_SERVICES.iter().any(matches_name))
}

/// Whether a `WWW-Authenticate` may name a second scheme: either an item after a comma is not a parameter, or the value has a
/// backslash, which may escape a quote and so hide such an item.
fn has_second_challenge(value: &[u8]) -> bool {
    let is_parameter = |item: &[u8]| {
        item.trim_ascii().split(u8::is_ascii_whitespace).next().is_some_and(|word| word.contains(&b'='))
    };
    // Commas within quotes separate nothing. Splitting at quotes puts the unquoted parts at the even positions.
    let unquoted: Vec<u8> = value.split(|byte| *byte == b'"').step_by(2).flatten().copied().collect();
    value.contains(&b'\\') || !unquoted.split(|byte| *byte == b',').skip(1).all(is_parameter)
}

/// Removes each header with a value that `keep` refuses, together with its other values.
pub(super) fn retain(headers: &mut HeaderMap, keep: impl Fn(&header::HeaderName, &HeaderValue) -> bool) {
    let unwanted = headers.iter().filter(|(name, value)| !keep(name, value));
    for name in unwanted.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_challenge_is_safe_for_browsers_that_makes_a_browser_ask_for_a_login() {
        let is_safe =
            |value| is_safe_for_browsers(&header::WWW_AUTHENTICATE, &HeaderValue::from_static(value));
        assert!(is_safe(r#"Bearer realm="p2p", error="invalid_token", error_description="old, or revoked""#));
        for value in ["Basic realm=a", "Negotiate", "Bearer a=b, Basic realm=a", r#"Bearer a="\"", NTLM"#] {
            assert!(!is_safe(value), "{value}");
        }
    }
}

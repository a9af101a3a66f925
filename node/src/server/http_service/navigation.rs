//! Tells a typed address from another site's link or frame, where the browser does not say which it is.
//!
//! Only the former carries a cookie with `SameSite=Strict`. A redirect sets one, and marks the query so that it happens
//! once; a second redirect removes the mark. The server sees neither cookie nor mark.

use super::Initiator;
use crate::gateway::secure;
use http::{HeaderMap, HeaderValue, Response, StatusCode, Uri, header};
use std::ops::ControlFlow;
use tonic::body::Body;

/// Both the cookie and the query parameter. It is no secret: what counts is whether the browser sends the cookie.
const MARK: &str = "p2p-navigation=1";

/// Removes our cookie, and returns whether it was there.
pub(super) fn take_cookie(headers: &mut HeaderMap) -> bool {
    let is_ours = |cookie: &[u8]| cookie.trim_ascii() == MARK.as_bytes();
    let cookies = || {
        headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
    };
    if !cookies().any(is_ours) {
        return false;
    }
    let others = cookies().filter(|cookie| !is_ours(cookie)).collect::<Vec<_>>().join(&b';');
    match others.trim_ascii() {
        [] => headers.remove(header::COOKIE),
        others => {
            headers.insert(header::COOKIE, HeaderValue::from_bytes(others).expect("parts of valid values"))
        }
    };
    true
}

/// Who has caused a navigation to `uri`, or the redirect that comes first.
pub(super) fn identify(uri: &mut Uri, has_cookie: bool) -> ControlFlow<Response<Body>, Initiator> {
    match (unmarked(uri), has_cookie) {
        (None, true) => ControlFlow::Continue(Initiator::Client),
        (None, false) => {
            let separator = if uri.query().is_some() { '&' } else { '?' };
            ControlFlow::Break(redirect(format!("{}{separator}{MARK}", relative(uri))))
        }
        (Some(original), true) => ControlFlow::Break(redirect(relative(&original))),
        (Some(original), false) => {
            *uri = original;
            ControlFlow::Continue(Initiator::ForeignPage)
        }
    }
}

fn unmarked(uri: &Uri) -> Option<Uri> {
    let separator = if uri.query()? == MARK { '?' } else { '&' };
    uri.to_string().strip_suffix(MARK)?.strip_suffix(separator)?.parse().ok()
}

/// A reference to `uri` from itself. A proxy in front may have removed a prefix, and a path such as `//other.example` must
/// not name a host.
fn relative(uri: &Uri) -> String {
    let segment = uri.path().rsplit('/').next().unwrap_or_default();
    uri.query().map_or_else(|| format!("./{segment}"), |query| format!("./{segment}?{query}"))
}

fn redirect(location: String) -> Response<Body> {
    let mut response = Response::builder()
        .status(StatusCode::TEMPORARY_REDIRECT)
        .header(header::LOCATION, location)
        .header(header::SET_COOKIE, format!("{MARK}; Path=/; HttpOnly; SameSite=Strict"))
        .header(header::CACHE_CONTROL, "no-store")
        .body(Body::empty())
        .expect("a target has no control characters");
    secure(response.headers_mut());
    response
}

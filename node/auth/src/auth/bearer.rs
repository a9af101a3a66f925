//! Finds the cluster's token in a request, and leaves the service's own credentials alone.

use crate::token::TokenRefusal;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use http::{HeaderMap, HeaderName, HeaderValue, header::AUTHORIZATION};
use memchr::memmem::Finder;
use p2p_core::ClusterId;

/// Carries the cluster's token when `authorization` is taken by the service.
const CLUSTER_AUTHORIZATION: HeaderName = HeaderName::from_static("p2p-authorization");

const BEARER: &str = "Bearer ";

/// The text with which the claims of all tokens of a cluster begin. It identifies a token that is expired, cut off or wrongly
/// framed, too, and takes no decoding.
#[derive(Debug)]
pub(super) struct TokenMark(Finder<'static>);

impl TokenMark {
    /// The mark of `cluster`; without one, that of all clusters.
    pub(super) fn of(cluster: Option<&ClusterId>) -> Self {
        let issuer = cluster.map(|cluster| format!("{cluster}/coordinator")).unwrap_or_default();
        let claims = format!(r#"{{"iss":"spiffe://{issuer}"#);
        // The encoding of an incomplete group of three bytes depends on what follows.
        Self(Finder::new(&URL_SAFE_NO_PAD.encode(&claims[..claims.len() / 3 * 3])).into_owned())
    }

    pub(super) fn is_in(&self, value: &HeaderValue) -> bool {
        self.0.find(value.as_bytes()).is_some()
    }
}

/// How the headers of one request are read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading<'a> {
    pub(super) mark: &'a TokenMark,
    /// Whether the request is for a user service, and its caller needs no token. A bearer token that is not the cluster's
    /// then belongs to the service; otherwise it is a failed login.
    pub(super) token_optional: bool,
}

impl Reading<'_> {
    /// The value that presents the token, if any.
    pub(super) fn find(self, headers: &HeaderMap) -> Option<&HeaderValue> {
        let values = || headers.get_all(AUTHORIZATION).into_iter();
        let explicit = headers.get(CLUSTER_AUTHORIZATION);
        let marked = || values().find(|value| self.mark.is_in(value));
        explicit.or_else(marked).or_else(|| values().find(|value| !self.token_optional && is_bearer(value)))
    }

    /// Removes the token, and returns it as a value for `authorization`.
    ///
    /// A node that `forwarded` the request has added the token to the service's own `authorization`. An older node refuses
    /// that, whereas it would pass `p2p-authorization` on to the service.
    pub(super) fn take(
        self,
        headers: &mut HeaderMap,
        forwarded: bool,
    ) -> Result<Option<HeaderValue>, TokenRefusal> {
        let Some(found) = self.find(headers).cloned() else { return Ok(None) };
        let is_same = |value: &HeaderValue| *value == found || text(value) == text(&found);
        let (explicit, values) = (headers.get_all(CLUSTER_AUTHORIZATION), headers.get_all(AUTHORIZATION));
        if explicit.iter().count() > 1 || (!forwarded && values.iter().count() > 1) {
            return Err(TokenRefusal::Malformed("there are several authorization headers"));
        }
        let others: Vec<HeaderValue> = values.iter().filter(|value| !is_same(value)).cloned().collect();
        if others.iter().any(|value| self.mark.is_in(value)) {
            return Err(TokenRefusal::Malformed("the request has two different tokens of this cluster"));
        }
        headers.remove(CLUSTER_AUTHORIZATION);
        headers.remove(AUTHORIZATION);
        headers.extend(others.into_iter().map(|value| (AUTHORIZATION, value)));
        let mut header = match is_bearer(&found) {
            true => found,
            false => HeaderValue::try_from(format!("{BEARER}{}", text(&found))).expect("it was a value"),
        };
        header.set_sensitive(true);
        Ok(Some(header))
    }
}

fn is_bearer(value: &HeaderValue) -> bool {
    value.as_bytes().get(..BEARER.len()).is_some_and(|scheme| scheme.eq_ignore_ascii_case(BEARER.as_bytes()))
}

/// The token in a value, with or without its scheme; empty if it is not text.
pub(super) fn text(value: &HeaderValue) -> &str {
    let start = if is_bearer(value) { BEARER.len() } else { 0 };
    // Unlike `to_str`, this checks many bytes at a time.
    str::from_utf8(&value.as_bytes()[start..]).ok().filter(|text| text.is_ascii()).map_or("", str::trim_ascii)
}

//! `GET /ui`: the cluster on one page, live and read-only.
//!
//! | file | contents |
//! |---|---|
//! | `page.html` | the page before any data has arrived |
//! | `style.css` | its look: light and dark, wide and narrow |
//! | `ask.js` | requests to the node: credentials, timeouts, refusals |
//! | `figures.js` | rates, from successive samples of `/metrics` |
//! | `draw.js` | turns values into text and elements |
//! | `cluster.js` | the members: map, table, details of one |
//! | `services.js` | the services: table, denied calls, details of one |
//! | `filter.js` | which services, callers and denials match the filter |
//! | `graph.js` | who calls whom |
//! | `lead.js` | the tiles at the top, and the findings |
//! | `node.js` | limits, denials and events of the node that serves the page |
//! | `main.js` | polling, and what is shown when it fails |
//!
//! The page is the same for everybody and contains nothing about the cluster: a browser without a certificate must get as
//! far as the field for an access token. It requests all data from the other endpoints, with the viewer's own credentials.
//! It loads nothing from elsewhere, and its policy names the hashes of its only script and style, so that nothing else runs.
//! Text never becomes markup.

use super::{Endpoint, HTML, accept, gzip};
use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use std::sync::LazyLock;
use tonic::body::Body;

const PAGE: &str = include_str!("page.html");
const STYLE: &str = include_str!("style.css");
/// One module, concatenated in this order.
const SCRIPT: &str = concat!(
    include_str!("ask.js"),
    include_str!("figures.js"),
    include_str!("draw.js"),
    include_str!("cluster.js"),
    include_str!("services.js"),
    include_str!("filter.js"),
    include_str!("graph.js"),
    include_str!("lead.js"),
    include_str!("node.js"),
    include_str!("main.js"),
);

/// The page as it is sent.
struct Page {
    plain: Bytes,
    /// The page compressed with gzip, unless that has failed.
    compressed: Option<Bytes>,
    policy: HeaderValue,
}

static ASSEMBLED_PAGE: LazyLock<Page> = LazyLock::new(|| {
    // Comments and indentation are for readers of the source.
    let lines = SCRIPT.lines().map(str::trim_start).filter(|line| !line.starts_with("//"));
    let script: String = lines.flat_map(|line| [line, "\n"]).collect();
    let plain = PAGE.replace("/*STYLE*/", STYLE).replace("/*SCRIPT*/", &script);
    let compressed = gzip(plain.as_bytes()).ok().map(Bytes::from);
    let policy = HeaderValue::from_str(&policy(&script)).expect("words and base64 are fit for a header");
    Page { plain: plain.into(), compressed, policy }
});

/// The page's Content-Security-Policy: it may run its script, use its style, and query its own node.
fn policy(script: &str) -> String {
    let hash = |text: &str| STANDARD.encode(digest(&SHA256, text.as_bytes()));
    let (script, style) = (hash(script), hash(STYLE));
    format!(
        "default-src 'none'; script-src 'sha256-{script}'; style-src 'sha256-{style}'; img-src data:; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    )
}

/// Whether `request` is meant for the page, but has another path: `/ui/`, or `/` in a browser.
pub(super) fn is_near_miss(request: &Request<Body>) -> bool {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return false;
    }
    match request.uri().path() {
        "/ui/" => true,
        // Other clients accept `*/*` at most, and get the list of paths.
        "/" => accept::names(request.headers(), HTML) && accept::quality(request.headers(), HTML) > 0.0,
        _ => false,
    }
}

/// The page, or a redirect to it. A browser keeps the fragment across the redirect, and so a token in it.
pub(super) fn respond(request: &Request<Body>) -> Response<Body> {
    if !is_near_miss(request) {
        return page(request.headers());
    }
    let mut response = super::respond(StatusCode::FOUND, "text/html; charset=utf-8", "");
    response.headers_mut().insert(header::LOCATION, HeaderValue::from_static(Endpoint::Ui.path()));
    response
}

/// The page, compressed if the client accepts gzip.
fn page(headers: &HeaderMap) -> Response<Body> {
    let compressed = if accept::takes_gzip(headers) { ASSEMBLED_PAGE.compressed.clone() } else { None };
    let is_compressed = compressed.is_some();
    let text = compressed.unwrap_or_else(|| ASSEMBLED_PAGE.plain.clone());
    let mut response = super::respond(StatusCode::OK, "text/html; charset=utf-8", text);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, ASSEMBLED_PAGE.policy.clone());
    headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    if is_compressed {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_whole() {
        let page = std::str::from_utf8(&ASSEMBLED_PAGE.plain).expect("UTF-8");
        assert!(!page.contains("/*S") && page.contains("</html>"), "a part is missing");
    }

    #[test]
    fn nothing_in_the_page_parses_markup_or_loads_from_other_hosts() {
        for name in
            ["innerHTML", "outerHTML", "insertAdjacent", "document.write", "eval(", "style=", "onclick"]
        {
            assert!(!SCRIPT.contains(name) && !PAGE.contains(name), "{name}");
        }
        for text in [PAGE, STYLE, SCRIPT] {
            let outside =
                text.replace("http://www.w3.org/2000/svg", "").replace("https://localhost:8001", "");
            assert!(!outside.contains("http:") && !outside.contains("https:") && !outside.contains("url("));
        }
    }
}

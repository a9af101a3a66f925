//! Content negotiation: `Accept` and `Accept-Encoding` (RFC 9110 § 12.5).

use http::{HeaderMap, HeaderName, header};

/// How much the client prefers a media type, from 0 (not acceptable) to 1. A missing or empty header accepts everything. The
/// most specific entry decides.
pub(super) fn quality(headers: &HeaderMap, media: &str) -> f32 {
    let kind = media.split('/').next().unwrap_or_default();
    // The media type itself is the most specific entry, then `kind/*`, then `*/*`.
    let specificity = |range: &str| match range {
        range if range.eq_ignore_ascii_case(media) => Some(2),
        range if range.strip_suffix("/*").is_some_and(|of| of.eq_ignore_ascii_case(kind)) => Some(1),
        "*/*" => Some(0),
        _ => None,
    };
    best_quality(headers, header::ACCEPT, specificity).unwrap_or(if is_accept_empty(headers) {
        1.0
    } else {
        0.0
    })
}

/// Whether the client names the media type itself, not by a `*`.
pub(super) fn names(headers: &HeaderMap, media: &str) -> bool {
    entries(headers, header::ACCEPT).any(|(range, _)| range.eq_ignore_ascii_case(media))
}

/// Whether the client accepts gzip, which it must say explicitly.
pub(crate) fn takes_gzip(headers: &HeaderMap) -> bool {
    let specificity = |coding: &str| match coding {
        coding if coding.eq_ignore_ascii_case("gzip") => Some(1),
        "*" => Some(0),
        _ => None,
    };
    best_quality(headers, header::ACCEPT_ENCODING, specificity).is_some_and(|quality| quality > 0.0)
}

fn is_accept_empty(headers: &HeaderMap) -> bool {
    entries(headers, header::ACCEPT).next().is_none()
}

/// The quality of the most specific entry of the header `name`; among equally specific entries the highest. `specificity` rates
/// an entry, or returns `None` if the entry does not apply.
fn best_quality(
    headers: &HeaderMap,
    name: HeaderName,
    specificity: impl Fn(&str) -> Option<u8>,
) -> Option<f32> {
    let matching = entries(headers, name).filter_map(|(range, quality)| Some((specificity(range)?, quality)));
    let (_, quality) = matching.max_by(|(left_rank, left_quality), (right_rank, right_quality)| {
        left_rank.cmp(right_rank).then(left_quality.total_cmp(right_quality))
    })?;
    Some(quality)
}

/// The entries of a list with their quality, without other parameters. An invalid quality is read as 1.
fn entries(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = (&str, f32)> {
    let texts = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    texts.flat_map(|text| text.split(',')).filter_map(|entry| {
        let mut parts = entry.split(';').map(str::trim);
        let range = parts.next().filter(|range| !range.is_empty())?;
        let quality = parts.find_map(|part| part.strip_prefix("q=").or_else(|| part.strip_prefix("Q=")));
        let quality = quality.and_then(|quality| quality.parse().ok()).unwrap_or(1.0_f32);
        Some((range, if quality.is_nan() { 1.0 } else { quality.clamp(0.0, 1.0) }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    fn headers(name: HeaderName, value: &str) -> HeaderMap {
        let value = HeaderValue::from_str(value).expect("a value");
        [(name, value)].into_iter().collect()
    }

    #[test]
    fn the_most_specific_entry_decides_the_quality() {
        let json = |accept: &str| quality(&headers(header::ACCEPT, accept), "application/json");
        assert_eq!(quality(&HeaderMap::new(), "application/json"), 1.0);
        assert_eq!(json(""), 1.0);
        assert_eq!(json("*/*"), 1.0);
        assert_eq!(json("text/html"), 0.0);
        assert_eq!(json("text/html, application/*;q=0.5"), 0.5);
        assert_eq!(json("application/json;q=0, */*"), 0.0, "named, and refused");
        assert_eq!(json("Application/JSON; charset=utf-8; q=0.3, */*;q=0.9"), 0.3);
        assert_eq!(json("application/json;q=nonsense"), 1.0);
        assert_eq!(json(";q=1,,"), 1.0, "it says nothing");
    }

    #[test]
    fn gzip_must_be_accepted_explicitly() {
        let gzip = |accept: &str| takes_gzip(&headers(header::ACCEPT_ENCODING, accept));
        assert!(!takes_gzip(&HeaderMap::new()));
        assert!(gzip("gzip") && gzip("deflate, GZIP;q=0.5") && gzip("*"));
        assert!(!gzip("identity") && !gzip("gzip;q=0, *") && !gzip("br"));
    }
}

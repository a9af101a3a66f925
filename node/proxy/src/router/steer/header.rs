//! `p2p-subset`, the header by which an entry node tells the provider which subset it has drawn.

use super::SubsetIndex;
use http::{HeaderMap, HeaderName, HeaderValue};
use p2p_policy::Labels;
use p2p_transport::lookup::Lookup as _;

/// Marks a forwarded call that follows a route. The first value is the index of the drawn subset, and the second its labels as
/// JSON.
pub(in crate::router) const SUBSET: HeaderName = HeaderName::from_static("p2p-subset");
/// The value of [`SUBSET`] when the drawn subset has no endpoint left: an index that no split has.
pub(in crate::router) const ANY_SUBSET: HeaderValue = HeaderValue::from_static("4294967295");

/// The subset that an entry node has drawn, as a provider reads it from [`SUBSET`].
pub(in crate::router) struct DrawnSubset {
    /// The subset's index in the entry node's version of the route.
    pub(super) index: SubsetIndex,
    /// The subset's labels, by which a provider notices that its own version of the route differs.
    pub(super) labels: Option<HeaderValue>,
}

impl DrawnSubset {
    /// Removes [`SUBSET`] from `headers`, and reads it.
    pub(in crate::router) fn take(headers: &mut HeaderMap) -> Option<Self> {
        if !headers.has(SUBSET) {
            return None;
        }
        let mut values = headers.get_all(SUBSET).iter();
        let index = values.next()?.to_str().ok().and_then(|text| text.parse().ok());
        let labels = values.next().cloned();
        headers.remove(SUBSET);
        Some(Self { index: index?, labels })
    }
}

/// Sets [`SUBSET`] on a call that may be forwarded.
pub(super) fn insert(headers: &mut HeaderMap, subset: SubsetIndex, labels: Option<&HeaderValue>) {
    headers.insert(SUBSET, subset.into());
    if let Some(labels) = labels {
        headers.append(SUBSET, labels.clone());
    }
}

/// `labels` as the second value of [`SUBSET`].
pub(super) fn encode_labels(labels: &Labels) -> Option<HeaderValue> {
    let json = serde_json::to_vec(labels).ok()?;
    HeaderValue::try_from(json).ok()
}

/// The reverse of [`encode_labels`].
pub(super) fn decode_labels(value: &HeaderValue) -> Option<Labels> {
    serde_json::from_slice(value.as_bytes()).ok()
}

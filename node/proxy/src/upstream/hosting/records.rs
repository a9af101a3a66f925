//! The size of the records that upstreams add to this node's state. Beyond the limits, other nodes would refuse all of it.

use crate::{
    registry::Offer,
    upstream::{problem::Problem, schema::descriptors::METHOD_BYTES},
};
use p2p_gossip::record::{MAX_HEALTHY_TOGETHER, MAX_METHODS, MAX_OWNER_BYTES, MAX_RECORD_BYTES, MAX_RECORDS};
use std::collections::{BTreeMap, BTreeSet};

/// The share of a node's records, in bytes and in number, that upstreams may take.
const BYTES_MAX: usize = MAX_OWNER_BYTES * 3 / 4;
const RECORDS_MAX: usize = MAX_RECORDS * 3 / 4;
/// Bytes in a record and its manifest entry besides names, labels and methods.
const RECORD_BYTES: usize = 160;
/// Bytes per label or instance besides its text.
const ENTRY_BYTES: usize = 16;
/// The most that `healthy_together` takes: each entry has the names of a node and of an instance.
const HEALTHY_TOGETHER_BYTES: usize = MAX_HEALTHY_TOGETHER * (128 + ENTRY_BYTES);

/// What determines the size of one service's record.
struct RecordSize<'a> {
    methods: BTreeSet<&'a str>,
    bytes_without_methods: usize,
}

/// Checks that the records fit, whichever of the processes are serving.
pub(crate) fn check<'a>(offers: impl Iterator<Item = &'a Offer>) -> Result<(), Problem> {
    let mut records = BTreeMap::<&str, RecordSize<'_>>::new();
    for offer in offers {
        let labels: usize =
            offer.labels.iter().map(|(name, value)| name.len() + value.len() + ENTRY_BYTES).sum();
        let instance = offer.instance.as_str().len() + ENTRY_BYTES;
        for name in offer.names().map(|name| name.as_str()) {
            // The labels that all instances share appear in the record once more.
            let shared = if offer.instance.as_str().is_empty() { 0 } else { labels };
            let record = records.entry(name).or_insert(RecordSize {
                methods: BTreeSet::new(),
                // A name can appear four times: in the manifest, in the record, and as name and pattern in the record's body.
                bytes_without_methods: RECORD_BYTES + 4 * name.len() + shared,
            });
            record.methods.extend(offer.methods(name).iter().map(|method| method.path.method()));
            record.bytes_without_methods += labels + instance;
            if offer.one_active {
                record.bytes_without_methods += HEALTHY_TOGETHER_BYTES;
            }
        }
    }
    let mut total = 0;
    for (name, RecordSize { methods, bytes_without_methods }) in &records {
        let bytes =
            bytes_without_methods + methods.iter().map(|method| method.len() + METHOD_BYTES).sum::<usize>();
        if bytes > MAX_RECORD_BYTES || methods.len() > MAX_METHODS {
            return Err(Problem::Bounds(format!(
                "the methods and labels of {name} take more than {MAX_RECORD_BYTES} bytes together, or it has more than {MAX_METHODS} methods"
            )));
        }
        total += bytes;
    }
    if total > BYTES_MAX || records.len() > RECORDS_MAX {
        return Err(Problem::Bounds(format!(
            "with them, the records of this node's services would exceed {BYTES_MAX} bytes or {RECORDS_MAX} services"
        )));
    }
    Ok(())
}

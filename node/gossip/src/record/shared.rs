//! One copy of each service record. The providers of a service mostly publish the same record.

use super::{RecordView, manifest::is_service};
use bytes::Bytes;
use p2p_proto::v1::{OwnerState, Record, ServiceRecord};
use p2p_types::ServiceName;
use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

/// What an entry takes besides its body, in bytes.
const OVERHEAD: usize = 256;
/// Records that nobody uses may take as many bytes as those in use, and this many more.
const UNUSED_BYTES: usize = 256 * 1024;

/// The shared copy of a service record. It lives as long as any owner's view uses it.
#[derive(Debug)]
struct SharedService {
    name: ServiceName,
    decoded: Weak<ServiceRecord>,
}

/// Decoded records and their names, by their body.
#[derive(Debug, Default)]
pub(super) struct SharedServices {
    records: HashMap<Bytes, SharedService>,
    /// What all entries take, used or not.
    bytes: usize,
    /// The value of `bytes` above which unused entries are dropped.
    sweep_above: usize,
}

impl SharedServices {
    /// Replaces the services of a verified `state`, and of its `view`, with known copies.
    pub(super) fn share(&mut self, state: &mut OwnerState, view: &mut RecordView) {
        for record in &mut state.records {
            if is_service(record) {
                self.share_record(record, view);
            }
        }
        if self.bytes > self.sweep_above {
            self.drop_unused();
        }
    }

    /// Replaces one service with the known copy. If there is no such copy, this service becomes the shared copy.
    fn share_record(&mut self, record: &mut Record, view: &mut RecordView) {
        let Some((name, decoded)) = view.services.get_key_value(record.name.as_str()) else { return };
        if let Some((body, shared)) = self.records.get_key_value(&record.body)
            && let Some(known) = shared.decoded.upgrade()
        {
            record.body = body.clone();
            // `insert` does not replace an existing key, and the name is to be shared, too.
            view.services.remove(&shared.name);
            view.services.insert(shared.name.clone(), known);
            return;
        }
        let shared = SharedService { name: name.clone(), decoded: Arc::downgrade(decoded) };
        let replaced = self.records.insert(record.body.clone(), shared);
        if replaced.is_none() {
            self.bytes += record.body.len() + OVERHEAD;
        }
    }

    fn drop_unused(&mut self) {
        self.records.retain(|_, shared| shared.decoded.strong_count() > 0);
        self.bytes = self.records.keys().map(|body| body.len() + OVERHEAD).sum();
        self.sweep_above = 2 * self.bytes + UNUSED_BYTES;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        record::Store,
        testing::{START_MS, TestKeyring, cluster, node, records},
    };
    use p2p_types::Epoch;

    fn publish(store: &mut Store, owner: &str, sequence: u64, service: &str) {
        let (owner, keyring) = (node(owner), TestKeyring::of(&node(owner)));
        let state = records(&owner, &[service]).seal(&cluster(), &owner, Epoch(1), sequence, &keyring);
        store.merge(state, START_MS, &keyring).unwrap();
    }

    #[test]
    fn providers_share_a_record_and_one_that_nobody_publishes_is_dropped() {
        let mut store = Store::new(cluster());
        publish(&mut store, "a", 1, "shop.Stock");
        for sequence in 1..10_000 {
            publish(&mut store, "restless", sequence, &format!("shop.S{sequence}"));
            assert!(store.services.bytes < UNUSED_BYTES + 4096);
        }
        publish(&mut store, "b", 1, "shop.Stock");
        let [a, b] = ["a", "b"].map(|owner| store.get(&node(owner)).unwrap());
        assert!(Arc::ptr_eq(&a.view.services["shop.Stock"], &b.view.services["shop.Stock"]));
        let name = |view: &RecordView| view.services.keys().next().unwrap().as_str().as_ptr();
        assert_eq!(name(&a.view), name(&b.view));
        assert_eq!(a.state.records[1].body.as_ptr(), b.state.records[1].body.as_ptr());
    }
}

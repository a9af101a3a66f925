//! Merging, and every reason to refuse a state.

mod compare;
mod merge;
mod refusals;

use super::{Merge, OwnRecords, RecordRefusal, Store};
use crate::testing::{START_MS, TestKeyring, cluster, node, records};
use p2p_proto::v1::OwnerState;
use p2p_types::{Epoch, NodeId};

fn store() -> Store {
    Store::new(cluster())
}

fn merge(store: &mut Store, state: OwnerState) -> Result<Merge, RecordRefusal> {
    store.merge(state, START_MS, &TestKeyring::of(&node("reader")))
}

fn seal(own: &OwnRecords, owner: &NodeId, epoch: u64, sequence: u64) -> OwnerState {
    own.seal(&cluster(), owner, Epoch(epoch), sequence, &TestKeyring::of(owner))
}

/// State number `sequence` of `name`'s start `epoch`, with these services.
fn state(name: &str, epoch: u64, sequence: u64, services: &[&str]) -> OwnerState {
    let owner = node(name);
    seal(&records(&owner, services), &owner, epoch, sequence)
}

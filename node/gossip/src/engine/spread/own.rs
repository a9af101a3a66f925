//! This node's own records, and the states in which it publishes them.

use crate::{
    engine::context::Context,
    record::{Merge, OwnRecords, RecordRefusal, Version},
};
use p2p_types::MonotonicTime;
use std::time::Duration;

/// How long an outbound-only node that has lost its relays, through which others reach it, assumes that its own network is at
/// fault. After that, the relays may be gone.
const CUT_OFF_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct OwnState {
    records: OwnRecords,
    /// The number of the last state in the present epoch; 0 before the first.
    sequence: u64,
    /// The last state that this life has published.
    version: Option<Version>,
}

impl OwnState {
    pub(crate) fn records(&self) -> &OwnRecords {
        &self.records
    }

    pub(crate) fn version(&self) -> Option<Version> {
        self.version
    }

    /// Starts the sequence of a new epoch, whose first state is due even if the records stay the same.
    pub(crate) fn restart_sequence(&mut self) {
        self.sequence = 0;
    }

    /// Signs and stores `records`. Returns whether that made a new state. Unchanged records make no new state, because every
    /// member would have to verify it. Once the node is leaving, it stays so.
    pub(crate) fn publish(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        unix_ms: u64,
        mut records: OwnRecords,
    ) -> Result<bool, RecordRefusal> {
        records.node.leaving |= self.records.node.leaving;
        if self.sequence > 0 && records == self.records {
            return Ok(false);
        }
        self.sequence += 1;
        let own = cx.membership.own();
        let state = records.seal(&cx.cluster, &own.node, own.epoch, self.sequence, cx.keyring.as_ref());
        let merged = cx.store.merge(state, unix_ms, cx.keyring.as_ref())?;
        // A node that has lost its relays has probably lost its network, and accuses nobody for a while. As soon as it has a
        // relay, that assumption ends.
        if !records.node.relays.is_empty() {
            cx.membership.assume_cut_off(now);
        } else if !self.records.node.relays.is_empty() {
            cx.membership.assume_cut_off(now + CUT_OFF_MAX);
        }
        self.records = records;
        let Merge::New(owner) = merged else { return Ok(false) };
        self.version = cx.store.full_version(&owner);
        Ok(true)
    }
}

//! What a node saves of the members that it expects. When all nodes restart, as after a power cut, nobody has records of a member
//! that stays off, so only the saved entry reveals its absence. `expectations` decides who is expected.

use p2p_types::{Epoch, NodeId};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, ops::Not};

/// Expected members by their ids.
pub type ExpectedMembers = BTreeMap<NodeId, ExpectedMember>;

/// What is saved of a member that has neither been retired nor evicted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedMember {
    /// The epoch of its last start.
    pub epoch: Epoch,
    /// The role in its certificate.
    pub role: String,
    /// Its zone.
    pub zone: String,
    /// The address that it prefers; `None` if it is outbound-only.
    pub address: Option<String>,
    /// The services that it has published.
    pub services: Vec<String>,
    /// Since when it is down or stopped, in Unix ms.
    pub down_since: Option<u64>,
    /// Whether it has declared that it is not ephemeral. A member whose join declared nothing is neither.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_permanent: bool,
    /// Whether it has declared that no name pattern may take its name.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub keeps_name: bool,
    /// Whether it was shut down in order.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub has_stopped: bool,
    /// Whether it has been stopped for `member_absent_after`.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_overdue: bool,
    /// The state of each of its services that was drained or disabled.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub withdrawn: BTreeMap<String, String>,
}

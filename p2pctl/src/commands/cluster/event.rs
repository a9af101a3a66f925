//! One event of the cluster, as `cluster events` and `top` show it.

use super::{evidence::change_label, nodes::tone};
use crate::output::table::Tone;
use p2p_proto::{
    Timestamp,
    v1::{ActiveInstanceChange, Evidence},
};
use serde::Serialize;

/// Something that a node has observed.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub(crate) enum ClusterEvent {
    Member(Evidence),
    Active(ActiveInstanceChange),
}

impl ClusterEvent {
    pub(crate) fn at(&self) -> Option<&Timestamp> {
        match self {
            Self::Member(evidence) => evidence.at.as_ref(),
            Self::Active(change) => change.at.as_ref(),
        }
    }

    /// The member, or the node of the instance that has become active.
    pub(crate) fn node_id(&self) -> &str {
        match self {
            Self::Member(evidence) => &evidence.node_id,
            Self::Active(change) => &change.node_id,
        }
    }

    /// The state after the event.
    pub(crate) fn state(&self) -> &'static str {
        match self {
            Self::Member(evidence) => evidence.to().as_str(),
            Self::Active(_) => "active",
        }
    }

    /// The text of the STATE column.
    pub(crate) fn label(&self) -> String {
        match self {
            Self::Member(evidence) => change_label(evidence),
            Self::Active(_) => self.state().to_owned(),
        }
    }

    pub(crate) fn tone(&self) -> Tone {
        match self {
            Self::Member(evidence) => tone(evidence.to()),
            Self::Active(_) => Tone::Good,
        }
    }

    /// The text of the WHY column.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Member(evidence) => evidence.reason.clone(),
            Self::Active(change) => {
                let ActiveInstanceChange { service, previous, reason, .. } = change;
                let active = active_name(change);
                if previous.is_empty() {
                    return format!("{service} uses {active}: {reason}");
                }
                format!("{service} moved from {previous} to {active}: {reason}")
            }
        }
    }
}

/// The instance that has become active, as `NODE` or `NODE/INSTANCE`.
pub(super) fn active_name(change: &ActiveInstanceChange) -> String {
    match change.instance.as_str() {
        "" => change.node_id.clone(),
        instance => format!("{}/{instance}", change.node_id),
    }
}

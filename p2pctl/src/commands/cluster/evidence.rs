//! Evidence on a member's state, as table cells.
//!
//! A piece of evidence is one event that has changed or confirmed a node's view of a member, such as a failed probe.

use super::nodes::tone;
use crate::output::table::Cell;
use p2p_proto::v1::{Evidence, MemberState};

/// The time of the evidence, to the millisecond.
pub(super) fn time(evidence: &Evidence) -> String {
    evidence.at.as_ref().map(|at| format!("{at}")).unwrap_or_default()
}

/// `alive -> suspect`, or only the state if it did not change; in the colour of the new state.
pub(super) fn change(evidence: &Evidence) -> Cell {
    Cell::new(change_label(evidence), tone(evidence.to()))
}

/// `alive -> suspect`, or only the state if it did not change.
pub(super) fn change_label(evidence: &Evidence) -> String {
    let from = evidence.from();
    let to = evidence.to();
    match from {
        same if same == to => to.as_str().to_owned(),
        MemberState::Unspecified => format!("new -> {}", to.as_str()),
        MemberState::Alive | MemberState::Suspect | MemberState::Down | MemberState::Left => {
            format!("{} -> {}", from.as_str(), to.as_str())
        }
    }
}

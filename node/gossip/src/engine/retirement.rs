//! When a coordinator signs the retirement that a member has announced.
//!
//! A member *retires* by saying in its last record that it is not coming back, so that nobody reports it as missing. That record
//! lasts only a day. So a coordinator also signs an *entry* in its revocation log, which reaches a node that was away for longer.

use super::{
    View,
    expectations::{has_retired, is_ephemeral},
};
use crate::revocation::Notice;
use p2p_types::{Epoch, MonotonicTime, NodeId};
use std::{collections::BTreeMap, time::Duration};

/// The least time between two entries for one name. Entries never expire, so a stolen worker could otherwise fill the log.
const SIGNING_DELAY: Duration = Duration::from_secs(60 * 60);

/// The retirements that this coordinator has signed lately.
#[derive(Debug, Default)]
pub struct Retirements {
    signed_at: BTreeMap<NodeId, MonotonicTime>,
}

impl Retirements {
    /// Takes the entries to sign `now`: one for each member of `view` that has retired, unless its retirement `is_signed`
    /// already. They are recorded as signed.
    pub fn due(
        &mut self,
        now: MonotonicTime,
        view: &View,
        is_signed: impl Fn(&NodeId, Epoch) -> bool,
    ) -> Vec<Notice> {
        self.signed_at.retain(|_, signed| now.since(*signed) < SIGNING_DELAY);
        let mut due = Vec::new();
        for (node, member) in &view.members {
            // An ephemeral member has declared that its absence is no problem, so it needs no entry.
            if !has_retired(member) || is_ephemeral(member) {
                continue;
            }
            if is_signed(node, member.epoch) || self.signed_at.contains_key(node) {
                continue;
            }
            self.signed_at.insert(node.clone(), now);
            due.push(Notice::Retire(node.clone(), member.epoch));
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        engine::expectations::tests::{member, permanent},
        testing::node,
    };
    use p2p_proto::v1::{MemberState::Left, NodeRecord};

    #[test]
    fn a_name_is_retired_at_most_once_an_hour() {
        let view = View::from_iter([
            member("retired", Left, NodeRecord { retired: true, ..permanent() }),
            member("stopped", Left, permanent()),
            member("ephemeral", Left, NodeRecord { retired: true, ephemeral: Some(true), ..permanent() }),
        ]);
        let mut retirements = Retirements::default();
        let mut due = |minutes: u64, is_signed| {
            retirements.due(MonotonicTime::at(Duration::from_secs(60 * minutes)), &view, |_, _| is_signed)
        };
        let entry = [Notice::Retire(node("retired"), Epoch(1))];
        assert_eq!(due(0, false), entry);
        assert_eq!(due(59, false), []);
        assert_eq!(due(60, false), entry);
        assert_eq!(due(999, true), []);
    }
}

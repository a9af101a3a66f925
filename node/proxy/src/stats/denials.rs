//! The denied calls of a caller, by the node at which they have entered the cluster.

use super::TEXT_MAX;
use p2p_proto::v1::{Denial, EntryDenials, StatsRow};

/// The maximum length of a denial's reason, which may end with a command.
const REASON_MAX: usize = 600;
/// The maximum number of entry nodes that a row names.
const ENTRY_NODES_MAX: usize = 16;

/// Adds what `from` says about where and why calls were denied. The reason that is added last stays.
pub(super) fn add(to: &mut StatsRow, from: &StatsRow) {
    let Some(denial) = &from.denial else { return };
    // The denials of the oldest slot may have left the window.
    if from.denied == 0 {
        return;
    }
    to.denial = Some(bounded(denial));
    // A row that is no sum has been counted by one node.
    if from.denials.is_empty() {
        add_at_node(&mut to.denials, &denial.entry_node, &denial.reason, from.denied);
    }
    for part in from.denials.iter().take(ENTRY_NODES_MAX) {
        add_at_node(&mut to.denials, &part.entry_node, &part.reason, part.calls);
    }
}

/// Keeps the first nodes by name, so that the list does not depend on which member has responded first.
fn add_at_node(list: &mut Vec<EntryDenials>, entry_node: &str, reason: &str, calls: u64) {
    let entry_node = cut(entry_node, TEXT_MAX);
    let reason = cut(reason, REASON_MAX);
    match list.binary_search_by(|known| known.entry_node.cmp(&entry_node)) {
        Ok(index) => {
            let known = &mut list[index];
            known.calls = known.calls.saturating_add(calls);
            known.reason = reason;
        }
        Err(index) => list.insert(index, EntryDenials { entry_node, reason, calls }),
    }
    list.truncate(ENTRY_NODES_MAX);
}

pub(super) fn bounded(denial: &Denial) -> Denial {
    Denial { entry_node: cut(&denial.entry_node, TEXT_MAX), reason: cut(&denial.reason, REASON_MAX) }
}

fn cut(text: &str, max: usize) -> String {
    text[..text.floor_char_boundary(max)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    /// A row as one node counts it, and as a member of 0.11.0 sends it.
    fn counted_at(entry_node: &str, reason: &str, denied: u64) -> StatsRow {
        let denial = Denial { entry_node: entry_node.to_owned(), reason: reason.to_owned() };
        StatsRow { denied, denial: Some(denial), ..StatsRow::default() }
    }

    proptest! {
        #[test]
        fn a_sum_counts_each_of_its_first_entry_nodes_exactly(
            reports in prop::collection::vec((0..40_u8, 1..9_u64, any::<bool>()), 1..100),
        ) {
            let mut sum = StatsRow::default();
            let mut expected = BTreeMap::<String, u64>::new();
            for (node, denied, is_sum) in reports {
                let node = format!("w{node}");
                let mut row = counted_at(&node, "no", denied);
                if is_sum {
                    let counted = std::mem::replace(&mut row, StatsRow { denied, ..StatsRow::default() });
                    add(&mut row, &counted);
                }
                add(&mut sum, &row);
                *expected.entry(node).or_default() += denied;
            }
            let found: Vec<_> = sum.denials.into_iter().map(|part| (part.entry_node, part.calls)).collect();
            let expected: Vec<_> = expected.into_iter().take(ENTRY_NODES_MAX).collect();
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn each_entry_node_keeps_its_last_reason_within_the_limit() {
        let mut sum = StatsRow::default();
        add(&mut sum, &counted_at("w2", "old", 1));
        add(&mut sum, &counted_at("w1", &"é".repeat(REASON_MAX), 1));
        add(&mut sum, &counted_at("w2", "new", 1));
        assert_eq!(sum.denials[0].reason.len(), REASON_MAX);
        assert_eq!(sum.denials[1].reason, "new");
        assert_eq!(sum.denial, counted_at("w2", "new", 1).denial);
    }
}

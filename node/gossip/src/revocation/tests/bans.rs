//! Who is banned, and by whose statement.

use super::{
    super::{Bans, MAX_COUNTER},
    NOW,
};
use crate::testing::node;
use p2p_proto::v1::NodeEviction;
use p2p_types::NodeId;
use proptest::prelude::*;
use std::collections::BTreeMap;

fn bans(words: &[(u8, u8, u64, bool)]) -> Bans {
    let mut bans = Bans::default();
    for (signer, target, counter, readmitted) in words {
        let eviction = NodeEviction {
            node_id: format!("c{target}"),
            counter: *counter,
            readmitted: *readmitted,
            at: NOW,
            ..NodeEviction::default()
        };
        bans.record(&node(&format!("c{signer}")), &eviction);
    }
    bans.decide();
    bans
}

fn banned(words: &[(u8, u8, u64, bool)]) -> Vec<String> {
    bans(words).banned().iter().map(NodeId::to_string).collect()
}

#[test]
fn the_higher_counter_decides_and_of_equal_ones_the_ban() {
    assert_eq!(banned(&[(0, 1, 1, false)]), ["c1"]);
    assert_eq!(banned(&[(0, 1, 1, false), (0, 1, 2, true)]), [""; 0]);
    assert_eq!(banned(&[(0, 1, 2, false), (2, 1, 2, true)]), ["c1"]);
    assert_eq!(banned(&[(0, 1, 2, true), (2, 1, 3, false)]), ["c1"]);
    assert_eq!(bans(&[(0, 1, 5, false)]).next_counter(&node("c1")), 6);
    let statement = |counter| NodeEviction { node_id: "c1".into(), counter, ..NodeEviction::default() };
    let bans = bans(&[(0, 1, 2, true)]);
    assert!(bans.is_overruled(&node("c0"), &statement(1)) && !bans.is_overruled(&node("c0"), &statement(2)));
}

#[test]
fn a_stolen_coordinator_stops_counting_once_it_is_evicted_itself() {
    // c1 is stolen and evicts c2 and c3; c0 evicts c1, which voids the statements of c1.
    assert_eq!(banned(&[(1, 2, 1, false), (1, 3, 1, false)]), ["c2", "c3"]);
    assert_eq!(banned(&[(1, 2, 1, false), (1, 3, 1, false), (0, 1, 1, false)]), ["c1"]);
    // Nobody can readmit itself.
    assert_eq!(banned(&[(1, 1, 9, true), (0, 1, 1, false)]), ["c1"]);
    // Two that evict each other are both banned; a third that neither has evicted decides.
    assert_eq!(banned(&[(0, 1, 1, false), (1, 0, 1, false)]), ["c0", "c1"]);
    assert_eq!(banned(&[(0, 1, 1, false), (1, 0, 1, false), (2, 1, 1, false)]), ["c1"]);
}

/// Statements with a counter above the maximum are refused.
#[test]
fn no_counter_keeps_a_node_from_being_evicted() {
    let stated = (0, 1, MAX_COUNTER, true);
    let counter = bans(&[stated]).next_counter(&node("c1"));
    assert_eq!((counter, banned(&[stated, (2, 1, counter, false)])), (MAX_COUNTER, vec!["c1".to_owned()]));
}

#[test]
fn a_reassignment_lasts_unless_its_signer_is_evicted() {
    let statement = |counter, readmitted, held_since| {
        let node_id = "w".to_owned();
        NodeEviction { node_id, counter, readmitted, held_since, ..NodeEviction::default() }
    };
    let since = |at: u64| BTreeMap::from([(node("w"), at)]);
    let (c0, c1, mut bans) = (node("c0"), node("c1"), Bans::default());
    let handed_over = statement(2, true, 100);
    for stated in [&statement(1, false, 0), &handed_over, &statement(3, false, 0), &statement(4, true, 0)] {
        bans.record(&c0, stated);
    }
    bans.record(&c1, &statement(1, true, 200));
    bans.decide();
    assert_eq!(*bans.held_since(), since(200));
    assert!(bans.banned().is_empty());
    assert!(!bans.is_overruled(&c0, &handed_over) && bans.is_overruled(&c0, &statement(3, false, 0)));

    let thief = NodeEviction { node_id: "c1".to_owned(), counter: 1, ..NodeEviction::default() };
    bans.record(&c0, &thief);
    assert!(bans.decide().is_some());
    assert_eq!(*bans.held_since(), since(100));
    bans.record(&c0, &statement(5, true, 101));
    assert!(bans.is_overruled(&c0, &handed_over));
    // Reassigning the id of an evicted coordinator would make valid again what its CA has issued.
    assert!(bans.was_worker(&node("w")) && !bans.was_worker(&c1));
}

proptest! {
    #[test]
    fn bans_do_not_depend_on_the_order_of_statements(
        words in proptest::collection::vec((0_u8..4, 0_u8..4, 1_u64..4, any::<bool>()), 0..12),
        seed in any::<u64>(),
    ) {
        use rand::{SeedableRng as _, seq::SliceRandom as _};
        let mut shuffled = words.clone();
        shuffled.shuffle(&mut rand::rngs::StdRng::seed_from_u64(seed));
        prop_assert_eq!(bans(&words).banned().clone(), bans(&shuffled).banned().clone());
    }
}
